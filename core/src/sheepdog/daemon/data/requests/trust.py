"""Checks that another sheep can prove its identity, before this one depends on it."""

from __future__ import annotations

import ssl

import anyio

from sheepdog.contracts.transport import Transport
from sheepdog.errors import NotTrusted, TransportError
from sheepdog.model.node import NodeId

POLL_S = 5.0
NOT_VALID_YET, EXPIRED = 9, 10  # the codes of OpenSSL


class IdleReceiver:
    """The receiver of a connection over which nothing is asked."""

    def __init__(self) -> None:
        self._room = memoryview(bytearray(64))
        self.ended = anyio.Event()
        self.error: Exception | None = None

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._room

    def buffer_updated(self, count: int) -> None:
        """Ignores the data, because nothing was requested."""

    def closed(self, error: Exception | None) -> None:
        self.error = error
        self.ended.set()

    def writable(self) -> None:
        """Nothing is written."""


async def distrusted(transport: Transport, node: NodeId) -> NotTrusted | None:
    """Why the sheep is not trusted. ``None`` if it is, or if it does not answer, which other code detects."""
    try:
        with anyio.fail_after(POLL_S):
            (await transport.connect(node.text, lambda _: IdleReceiver())).close()
    except NotTrusted as error:
        return error
    except (TransportError, TimeoutError):
        pass
    return None


def depends_on_clock(error: BaseException | None) -> bool:
    """Whether a certificate was refused because of its dates."""
    while error is not None and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__cause__
    return error is not None and error.verify_code in (NOT_VALID_YET, EXPIRED)
