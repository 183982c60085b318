"""Incoming and outgoing connections, and the dispatch of requests to their handlers.

Other packages use ``server.Server``, ``dispatch.Dispatcher`` (the opcode table), ``peers.PeerPool`` and
``fencing.Fences``. Handlers see a ``connection.ClientConnection``, and each source of changes is a ``client.Client``.
This package may use ``runtime`` only.
"""
