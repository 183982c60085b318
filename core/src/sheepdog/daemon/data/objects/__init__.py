"""The data path: reads and changes of objects, from a gateway through the primary to all replica nodes.

A write passes ``gateway`` (admission, retries), ``changes`` (the kind of change), ``primary`` and ``queues``
(ordering), ``fanout`` (one result from all nodes), and ``replica`` on the other nodes. A read passes ``gateway`` and
``reads``. ``peer_requests`` and ``batch_decoder`` take requests from the wire, and ``data_path`` assembles the
parts. ``missing`` declares what the package needs from recovery.
"""
