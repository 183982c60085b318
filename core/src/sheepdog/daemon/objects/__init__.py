"""The data path: reads and changes of objects, from a gateway through the primary to all nodes.

A write goes ``gateway`` (admission, retries), ``changes`` (which kind it is), ``primary`` (order, by ``queues``),
``fanout`` (one result), and at the other nodes ``replica``. A read goes ``gateway``, ``reads``. ``client_requests``,
``peer_requests`` and ``batch_decoder`` bring requests from the wire, and ``data_path`` puts the parts together.
What the package needs of recovery is declared in ``missing``.
"""
