"""Notices at once when the process of another sheep has died, so that guests need not wait for its session to expire.

A member may serve reads until its session expires, so it must not be expelled earlier on a mere suspicion. A refused
connection is only a suspicion: a firewall can refuse connections to a living process. The proof has two parts:

* an idle connection to the sheep was closed in order, with a FIN. Only the other host sends that, and only when the
  process has closed the connection or died. A firewall drops or resets;
* right afterwards, nothing listens at its port.

Each member keeps such a connection to the next ``WATCHED`` members, and to all members on the next host, whose
nodes can die together. Hosts that die or are cut off close nothing, and are left to the cluster driver.
"""

from __future__ import annotations

import logging
import math
from functools import partial

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.contracts.transport import Channel, Transport
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.data.requests.trust import IdleReceiver
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ClusterError, TransportError
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)

WATCHED = 2
PROOF_S = 2.0  # after the FIN, in which a refusal counts: the kernel closes the sockets of a process one by one
CONNECT_S = 5.0
SOON_S, LATER_S = 0.02, 1.0  # between attempts to connect, within that time and after it


def watched(members: list[NodeId], me: NodeId) -> list[NodeId]:
    """Those that a member watches. Each member is watched from another host, if there is one."""
    at = members.index(me)
    others = members[at + 1 :] + members[:at]
    hosts = list(dict.fromkeys(node.address for node in members))
    following = hosts[(hosts.index(me.address) + 1) % len(hosts)]
    return [node for rank, node in enumerate(others) if rank < WATCHED or node.address == following != me.address]


class CrashWatch:
    """Watches the neighbours of one sheep, and expels those whose process has died."""

    def __init__(
        self, state: SheepState, membership: Membership, transport: Transport, clock: Clock, spawn: Spawn
    ) -> None:
        self._state = state
        self._membership = membership
        self._transport = transport
        self._clock = clock
        self._spawn = spawn
        self._watches: dict[NodeId, anyio.CancelScope] = {}
        state.observe(self._state_changed)

    def _state_changed(self) -> None:
        members, me = [node.id for node in self._state.members], self._state.me.id
        wanted = watched(members, me) if me in members and self._state.serving else []
        for node in [node for node in self._watches if node not in wanted]:
            self._watches.pop(node).cancel()
        for node in wanted:
            if node not in self._watches:
                self._watches[node] = scope = anyio.CancelScope()
                self._spawn(self._watch, node, scope)

    async def _watch(self, node: NodeId, scope: anyio.CancelScope) -> None:
        closed_at = -math.inf
        with scope:
            while True:
                receiver = IdleReceiver()
                channel, refused = await self._connect(node, receiver)
                if channel is not None:
                    try:
                        await receiver.ended.wait()
                    finally:
                        channel.abort()
                    if not _caused_by(receiver.error, OSError):
                        closed_at = self._clock.monotonic()
                elif refused and self._clock.monotonic() - closed_at < PROOF_S:
                    await self._expel(node)
                    closed_at = -math.inf
                await anyio.sleep(SOON_S if self._clock.monotonic() - closed_at < PROOF_S else LATER_S)

    async def _connect(self, node: NodeId, receiver: IdleReceiver) -> tuple[Channel | None, bool]:
        """A connection to the node, or else whether it was refused."""
        with anyio.move_on_after(CONNECT_S):
            try:
                return await self._transport.connect(node.text, lambda _: receiver), False
            except TransportError as error:
                return None, _caused_by(error, ConnectionRefusedError)
        return None, False

    async def _expel(self, node: NodeId) -> None:
        try:
            await self._membership.expel(node, partial(self._refuses, node))
        except ClusterError as error:
            logger.debug("node=%s cannot be expelled now: %s", node.text, error)

    async def _refuses(self, node: NodeId) -> bool:
        channel, refused = await self._connect(node, IdleReceiver())
        if channel is not None:
            channel.abort()
        return refused


def _caused_by(error: BaseException | None, kind: type[OSError]) -> bool:
    while error is not None and not isinstance(error, kind):
        error = error.__cause__
    return error is not None
