"""The plain blocking connection of ``client.connection`` with TLS around it.

    credentials = Credentials("client.pem")
    with Connection("10.0.0.1:7000", connect=secure(credentials)) as connection:
        ...

The server must present a node's certificate. Its name and address are not checked.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Iterable
from typing import Any

from sheepdog.client.connection import CONNECT_S, CertificateRefused, ConnectError, ConnectionLost, open_socket
from sheepdog.client.tls_errors import forget_tls_error
from sheepdog.model.identity import Identity, Role
from sheepdog.toolkit.pki.credentials import Credentials as Credentials
from sheepdog.toolkit.pki.credentials import reason


class TlsSocket(ssl.SSLSocket):
    """A TLS socket for ``Connection``. It can send several buffers, and reports why it was closed."""

    def sendmsg(self, buffers: Iterable[Any]) -> int:  # type: ignore[override]  # there it only says that it cannot
        """Sends all buffers. The base class does not support this method."""
        sent = 0
        for buffer in buffers:
            self.sendall(buffer)
            sent += len(buffer)
        return sent

    def send(self, data: Any, flags: int = 0) -> int:  # Any: as the socket's own
        """A failure leaves other sockets alone."""
        try:
            return super().send(data, flags)
        except OSError:
            forget_tls_error()
            raise

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:  # Any: as the socket's own
        """:raises ConnectionLost: the other side ended TLS with a reason, such as a certificate that it refuses."""
        try:
            return super().recv_into(buffer, nbytes, flags)
        except OSError as error:
            forget_tls_error()  # a read writes an alert if the peer has gone
            if isinstance(error, ssl.SSLError):
                raise ConnectionLost(f"failed to read a response: {reason(error)}") from error
            raise


def secure(credentials: Credentials) -> Callable[[str], socket.socket]:
    """Opens connections as ``connect`` of a ``Connection``; those to Unix sockets are plain."""

    def connect(address: str) -> socket.socket:
        plain = open_socket(address)
        return plain if address.startswith("unix:") else wrap(plain, address, credentials)

    return connect


def wrap(plain: socket.socket, address: str, credentials: Credentials) -> socket.socket:
    """Wraps ``plain`` in TLS, and checks that the peer is a sheep.

    :param address: the address of that sheep, for messages.
    :raises ConnectError: the peer is not a sheep, or one side refuses the other's certificate. ``plain`` is closed.
    """
    context = credentials.client()
    context.sslsocket_class = TlsSocket
    plain.settimeout(CONNECT_S)
    try:
        stream = context.wrap_socket(plain)
    except OSError as error:
        forget_tls_error()
        plain.close()
        if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | ConnectionResetError | TimeoutError):
            raise ConnectError(f"failed to connect to {address}: it does not speak TLS") from error
        raise CertificateRefused(f"failed to connect to {address}: {reason(error)}") from error
    stream.settimeout(None)
    identity = Identity.of(stream.getpeercert())
    if identity is None or identity.role is not Role.NODE:
        stream.close()
        raise CertificateRefused(
            f"failed to connect to {address}: it has the certificate of {identity or 'an unknown identity'}"
        )
    return stream
