"""Whether another sheep can prove who it is, before anybody depends on it."""

from __future__ import annotations

import anyio

from sheepdog.contracts.transport import Transport
from sheepdog.errors import NotTrusted, TransportError
from sheepdog.model.node import NodeId

LOOK_S = 5.0


class IdleReceiver:
    """The receiver of a connection over which nothing is asked."""

    def __init__(self) -> None:
        self._room = memoryview(bytearray(64))
        self.ended = anyio.Event()
        self.error: Exception | None = None

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._room

    def buffer_updated(self, count: int) -> None:
        """Whatever it says, it was not asked."""

    def closed(self, error: Exception | None) -> None:
        self.error = error
        self.ended.set()

    def writable(self) -> None:
        """Nothing is written."""


async def distrusted(transport: Transport, node: NodeId) -> str | None:
    """Why the sheep is not believed; ``None`` if it is, or does not answer, which is for others to find out."""
    try:
        with anyio.fail_after(LOOK_S):
            (await transport.connect(node.text, lambda _: IdleReceiver())).close()
    except NotTrusted as error:
        return str(error)
    except (TransportError, TimeoutError):
        pass
    return None
