"""Keeps the failure of one blocking TLS socket away from the others of its thread."""

import ssl


def forget_tls_error() -> None:
    """Empties OpenSSL's error queue of this thread. Call it when a TLS socket has raised an ``OSError``.

    With OpenSSL 3.2 or later, Python leaves a failed write in that queue, and reports it again for the next socket that
    has to wait. It has no function for this, but empties the queue when it makes a connection.
    """
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True)
