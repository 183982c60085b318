"""Remembers which sheep were refused for their directories, so that ``dog cluster health`` can name them.

A sheep that refuses its own directories is no member and cannot broadcast. It sends one request to a few members that
it remembers. A service manager repeats the start, and with it the request, for as long as the problem lasts.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

import anyio
import cbor2

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.interfaces import PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import TransportError
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import START_REFUSED
from sheepdog.wire.header import Request, Response

logger = logging.getLogger(__name__)

KEEP_S = 3600.0  # then a host that has not tried to start again is forgotten
HOSTS_MAX = 8
REASON_CHARACTERS_MAX = 1500
TELL_S = 3.0


class Refusals:
    """The refusals that this sheep has heard of."""

    def __init__(self, state: SheepState, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        self._reasons: dict[str, tuple[float, str]] = {}  # address -> when and why, the oldest first

    def note(self, address: str, reason: str) -> None:
        """Records that the sheep at ``address`` was refused just now."""
        self.forget(address)
        self._reasons[address] = (self._clock.monotonic(), reason[:REASON_CHARACTERS_MAX])
        if len(self._reasons) > HOSTS_MAX:
            self.forget(next(iter(self._reasons)))

    def forget(self, address: str) -> None:
        """Forgets the refusal of the sheep at ``address``."""
        self._reasons.pop(address, None)

    def current(self) -> dict[str, str]:
        """The reason for each sheep that was refused lately and is no member, by address."""
        members = {node.id.text for node in self._state.members}
        since_s = self._clock.monotonic() - KEEP_S
        return {name: why for name, (when_s, why) in self._reasons.items() if when_s > since_s and name not in members}

    async def serve(self, request: Request) -> Response:
        """START_REFUSED, in any status of the cluster."""
        fields = messages.decode(bytes(request.body))
        self.note(messages.text(fields, "node")[:64], messages.text(fields, "why"))
        return Response()


async def tell_refusal(peers: PeerCaller, members: Iterable[NodeId], address: str, reason: str) -> None:
    """Tells the members why the sheep at ``address`` does not take part, and waits a limited time for them."""
    body = cbor2.dumps({"v": messages.VERSION, "node": address, "why": reason[:REASON_CHARACTERS_MAX]})

    async def tell(node: NodeId) -> None:
        try:
            await peers.call(node, Request(START_REFUSED, body=body))
        except TransportError as error:
            logger.debug("cannot notify node=%s of the refusal: %s", node.text, error)

    with anyio.move_on_after(TELL_S):
        async with anyio.create_task_group() as tasks:
            for node in members:
                tasks.start_soon(tell, node)
