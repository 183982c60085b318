"""Keeps one host's lost writes from spreading after a crash of all nodes.

A disk may drop its last writes in a power loss, or a host may be restored from a copy of its last second. Nothing on
that host shows it. But the other nodes have marked the objects of those writes, and their logs have the checksums. So a
node that starts after a crash asks all members for their marks. The objects that any of them names are *disputed*:

* The node serves no read of such an object before its primary has resynced it. A read has that done at once.
* In that resync, the primary takes the newest content of each block from the replicas (``transfer.merge``).

An epoch becomes clean only after all marked objects are resynced, which ends the dispute. A node that returns to a
running cluster has none, because it marks stale whatever has changed lately.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TypeAlias

import anyio

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.contracts.store_interfaces import LoggedWrite
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.peer_queries import Ask, LastWritesQuery, MarksQuery
from sheepdog.daemon.state import SheepState
from sheepdog.errors import RequestError, SheepdogError, TransportError
from sheepdog.model.node import NodeId
from sheepdog.wire.results import Result

RequestResync: TypeAlias = Callable[[int, Callable[[int], None]], None]

RETRY_S_FIRST, RETRY_S_MAX = 0.01, 0.5


class DisputedObjects:
    """The dispute on one node."""

    request_resync: RequestResync
    """Recovery sets it."""

    def __init__(self, state: SheepState, placer: Placer, divergent: DivergentObjects, ask: Ask, spawn: Spawn) -> None:
        self._state, self._placer, self._divergent, self._ask, self._spawn = state, placer, divergent, ask, spawn
        self.is_on = False
        self._has_started = False
        self._marked: dict[int, Sequence[LoggedWrite]] = {}  # here at the crash, each with its last writes
        self._unheard: set[NodeId] = set()
        self._named: set[int] = set()
        self._decided: set[int] = set()
        self._requested: set[int] = set()

    def begin(self, marked: Collection[int], writes: Mapping[int, Sequence[LoggedWrite]]) -> None:
        """The node starts after a crash, with these marks and with these writes at the end of its logs."""
        self.is_on = self._has_started = True
        self._marked = {oid: writes.get(oid, ()) for oid in marked}
        self._named, self._decided = set(marked), set()
        others = [node.id for node in self._state.ring.with_disks if node.id != self._state.me.id]
        self._unheard = set(others)
        for node in others:
            self._spawn(self._hear, node)

    def end(self) -> None:
        """Nothing is disputed."""
        self.is_on, self._has_started = False, True
        self._marked, self._unheard, self._named, self._decided = {}, set(), set(), set()

    def decide(self, oid: int) -> None:
        """Records that the object's resync has decided on its content, or cannot."""
        if self.is_on:
            self._decided.add(oid)

    def _is_decided(self, oid: int) -> bool:
        return oid in self._decided or (oid in self._marked and not self._divergent.marked(oid))

    async def _hear(self, node: NodeId) -> None:
        pause_s = RETRY_S_FIRST
        while node in self._unheard:
            try:
                is_member = any(one.id == node for one in self._state.ring.with_disks)
                marks = (await self._ask(node, MarksQuery())).get("marks") if is_member else None
            except SheepdogError as error:
                if error.result != Result.INVALID_PARMS:  # otherwise its release does not know the query
                    await anyio.sleep(pause_s)
                    pause_s = min(2 * pause_s, RETRY_S_MAX)
                    continue
                marks = None
            if self.is_on and isinstance(marks, bytes) and not len(marks) & 7:
                self._named.update(array("Q", marks))
            self._unheard.discard(node)

    def withholds(self, key: ShardKey) -> bool:
        """Whether nothing may depend on the local replica yet. If the object is disputed, it has that resynced."""
        oid = key.oid
        if key.index != REPLICA or not (self._unheard or oid in self._named) or self._is_decided(oid):
            return False
        placement = self._placer.placement(oid)
        if not placement.others:
            return False
        if oid not in self._named:
            return not self._unheard.isdisjoint(placement.others)
        if oid not in self._requested:
            self._requested.add(oid)
            self.request_resync(oid, partial(self._resynced, oid))
        return True

    def _resynced(self, oid: int, result: int) -> None:
        self._requested.discard(oid)
        if result not in RETRYABLE:
            self.decide(oid)

    # ---- between nodes

    def answer(self, query: MarksQuery | LastWritesQuery) -> Fields:
        """:raises RequestError: AGAIN, the node does not take part in the cluster yet."""
        if not self._has_started:
            raise RequestError("this node has not read its marks yet", result=Result.AGAIN)
        if isinstance(query, MarksQuery):
            return {"marks": array("Q", self._marked).tobytes()}
        if not (self._unheard or query.oid in self._named) or self._is_decided(query.oid):
            return {}
        return {"writes": [[age, first, sums.tobytes()] for age, first, sums in self._marked.get(query.oid, ())]}

    async def last_writes(self, oid: int, nodes: Sequence[NodeId]) -> dict[NodeId, list[LoggedWrite]]:
        """The logged writes of those nodes whose replicas are from before a crash, and may still be disputed.

        :raises TransportError: a node does not answer.
        """

        async def ask(node: NodeId) -> Fields:
            try:
                return await self._ask(node, LastWritesQuery(oid))
            except SheepdogError as error:
                if error.result == Result.INVALID_PARMS:
                    return {}
                raise TransportError(f"node {node.text} cannot list its writes to oid={oid:016x}: {error}") from error

        if self._is_decided(oid):
            return {}
        answers = await each({node: partial(ask, node) for node in nodes})
        return {
            node: [LoggedWrite(age, first, array("I", sums)) for age, first, sums in messages.sequence(one, "writes")]
            for node, one in answers.items()
            if "writes" in one
        }
