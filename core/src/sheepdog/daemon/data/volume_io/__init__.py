"""I/O on open volumes, for the front ends in this sheep. A request travels downwards through these modules:

``guests``             repeats a guest's request that has failed, and lets it wait for hosts that are away
``tracing``            samples requests for traces
``encryption``         encrypts and decrypts, if the volume is encrypted
``open_volumes``       counts the request, and applies the volume's lock and its limits (``throttles``)
``block_device``       splits it at object boundaries, and has the parts that keep the block map current
``object_requests``    reads, writes, allocates or copies one object; ``discards`` frees space

From there it enters the gateway in ``objects``, whose methods ``object_io`` lists.
"""
