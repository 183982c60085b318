"""The built-in transport: plain TCP and Unix sockets (``toolkit.net.tcp``)."""

from __future__ import annotations

from sheepdog.api import TcpTransport, Transport, hookimpl

SHEEPDOG_API = (1, 1)


@hookimpl
def sheepdog_transport() -> Transport:
    return TcpTransport()
