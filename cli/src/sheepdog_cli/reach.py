"""Connects to sheep, with or without a certificate.

The certificate is that of the option, else that of the environment, else the one in the configuration of this host's
sheep. The last is presented only to sheep of other hosts. The sheep of this host is reached without TLS: through its
Unix socket if local access is by socket, otherwise by TCP.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import suppress

from sheepdog.client.connection import CertificateRefused, ConnectError, Connection, open_socket
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.places import local_certificate, local_sheep, local_sockets

VARIABLE = "SHEEPDOG_CERTIFICATE"
AS_ROOT = "; run it as root, or name a certificate with --certificate FILE"
PROBE_S = 2.0

type Connect = Callable[[str], socket.socket]


def certificate_path(certificate: str | None) -> str | None:
    """The absolute path of the certificate that the option or else the environment names, for later or other processes.

    It is empty if they ask for none, and ``None`` if they say nothing.
    """
    path = os.environ.get(VARIABLE) if certificate is None else certificate
    return os.path.abspath(path) if path else path


def opener(certificate: str | None = None) -> Connect:
    """Opens connections to sheep.

    :param certificate: path of the file; ``None``: found as above; empty: none.
    :raises ConfigError: the file that was named cannot be used.
    """
    path = os.environ.get(VARIABLE) if certificate is None else certificate
    if path:
        from sheepdog.client.tls import Credentials, secure

        return secure(Credentials(path))
    return open_socket if path == "" else _as_this_host


def with_timeout(connect: Connect, timeout_s: float) -> Connect:
    """As ``connect``, for sockets on which no request waits longer than ``timeout_s``."""

    def open_stream(address: str) -> socket.socket:
        stream = connect(address)
        stream.settimeout(timeout_s)
        return stream

    return open_stream


def _as_this_host(address: str) -> socket.socket:
    stream = open_socket(address)
    if stream.family == socket.AF_UNIX:
        return stream
    host, port = stream.getpeername()[:2]
    if host == stream.getsockname()[0]:
        try:
            sockets, own_host = local_sockets(), local_sheep()[0]
        except ValueError:  # an ordinary user cannot read the base directory, which has the mode of local access
            if not _refuses_strangers(address):
                return stream
            stream.close()
            raise ConnectError(f"failed to connect to {address}: local access is by socket{AS_ROOT}") from None
        if not sockets:
            return stream
        if port in sockets and own_host in (None, host):
            stream.close()
            return _open_own(sockets[port])
    try:
        files = local_certificate()
        if files is None:
            return stream
        from sheepdog.client.tls import Credentials, wrap

        return wrap(stream, address, Credentials(*files))
    except (ConfigError, ValueError) as error:
        stream.close()
        raise CertificateRefused(
            f"failed to connect to {address}: {error}. Use --certificate FILE for another certificate, or "
            "--certificate '' for none",
            ours=True,
        ) from error


def _refuses_strangers(address: str) -> bool:
    """Such a sheep answers every request without TLS with the one refusal that all releases know."""
    with suppress(SheepdogError), Connection(address, connect=with_timeout(open_socket, PROBE_S)) as sheep:
        return sheep.request(Op.STAT_RECOVERY).result == Result.VER_MISMATCH
    return False


def _open_own(path: str) -> socket.socket:
    from sheepdog.toolkit.net.socket_paths import within_reach

    try:
        with within_reach(path) as short:
            return open_socket(f"unix:{short}")
    except (ConnectError, OSError) as error:
        cause = error if isinstance(error, OSError) else error.__cause__
        reason = f"{getattr(cause, 'strerror', error)}{AS_ROOT if isinstance(cause, PermissionError) else ''}"
        raise ConnectError(f"failed to connect to {path}: {reason}") from cause
