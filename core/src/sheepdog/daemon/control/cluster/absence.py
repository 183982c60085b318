"""Finds out, before a sheep joins, whether the cluster has continued without it.

If it has, the sheep's shards may be outdated and must be marked stale. This is the time for that, because no request
waits for a sheep that is not a member. After the join, the others' requests would wait for each step.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import islice

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.epoch_log import EpochLog
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.epochs import EPOCH_LOG_HEAD_BYTES, EpochLogEntry
from sheepdog.model.node import Node, NodeId
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op

logger = logging.getLogger(__name__)

ASKED_MAX = 8  # members of the newest epoch that we know: enough for one of them to answer
ANSWER_S = 2.0
NOTICED_S = 1.0  # beyond the time in which a cluster driver notices a death
POLL_S = 0.1
MANY_OBJECTS = 1000


class Absence:
    """Queries the members of the newest epoch that this sheep knows."""

    def __init__(self, state: SheepState, log: EpochLog, peers: PeerCaller, backend: Backend, clock: Clock) -> None:
        self._state = state
        self._log = log
        self._peers = peers
        self._backend = backend
        self._clock = clock

    async def mark_stale(self, members: Sequence[Node], noticed_s: float) -> None:
        """Marks the outdated shards stale if the cluster has continued without this sheep. No node waits for that yet.

        The parameters are those of ``_missed``.
        """
        log = self._log
        if self._backend.store is None or not log.own_epoch:
            return
        last, _ = await log.last_with_disks()
        if last < log.own_epoch or await self._missed(members, noticed_s):
            if log.clean:
                log.clean = False
                await log.write_config()
            await self._backend.recovery.retire_outdated(last, members)

    async def _holds_many(self) -> bool:
        """Whether marking the shards would take long enough for others to notice."""
        return await self._backend.use(lambda store: next(islice(store.keys(), MANY_OBJECTS, None), None) is not None)

    async def _missed(self, members: Sequence[Node], noticed_s: float) -> bool:
        """Whether this sheep's cluster runs in an epoch without it.

        :param members: those of the newest epoch that this sheep knows.
        :param noticed_s: the time in which the others notice that a member is gone.
        """
        others = [node.id for node in members if node.id != self._state.me.id][:ASKED_MAX]
        end = self._clock.monotonic() + noticed_s + NOTICED_S
        while True:
            epoch, told_by = await self._newest(others)
            if epoch == 0:
                return False
            if epoch > self._log.own_epoch:
                ring = await self._log.ring(epoch, told_by)
                return ring is not None and all(node.id != self._state.me.id for node in ring.nodes)
            if self._clock.monotonic() > end or not await self._holds_many():
                return False
            await anyio.sleep(POLL_S)

    async def _newest(self, members: Sequence[NodeId]) -> tuple[int, list[NodeId]]:
        """The newest epoch in which the cluster runs, and the nodes that report it; 0 if none does."""
        found: dict[NodeId, int] = {}

        async def ask(node: NodeId) -> None:
            request = Request(Op.STAT_CLUSTER, data_length=EPOCH_LOG_HEAD_BYTES)
            try:
                response = await self._peers.call(node, request)
                if response.result == 0:
                    entry = EpochLogEntry.unpack(response.body)
                    if entry.ctime == self._log.own_ctime:
                        found[node] = entry.epoch
            except (TransportError, ProtocolError):
                logger.debug("node=%s did not report its epoch", node.text)

        with anyio.move_on_after(ANSWER_S):
            async with anyio.create_task_group() as tasks:
                for node in members:
                    tasks.start_soon(ask, node)
        newest = max(found.values(), default=0)
        return newest, [node for node, epoch in found.items() if epoch == newest]
