"""Finds the hosts and disks that are away, and that may return with an object.

A node counts if it was a replica node of the object in a recent epoch, until the operator removes it. A member counts
while it does not serve from its disks. A disk counts while its node would use it again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.coverage import EPOCHS_MAX
from sheepdog.daemon.control.cluster.features import AskAll
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.state import SheepState
from sheepdog.model.absentees import Absentee
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.settings import REMOVED

DISKS_S = 1.0  # for so long, what the members have said about their disks is used again

NodesOf: TypeAlias = Callable[[int, Ring], Collection[NodeId]]
"""Gives the replica nodes of an object under a ring."""


@dataclass(eq=False, repr=False)
class Absentees:
    """Is asked only after a request has failed."""

    _state: SheepState
    _membership: Membership
    _ask_all: AskAll
    _clock: Clock
    _nodes_of: NodesOf

    def __post_init__(self) -> None:
        self._looking = anyio.Lock()
        self._rings: list[Ring] = []  # the distinct ones of the recent epochs
        self._rings_of = (0, 0)  # that cluster and epoch
        self._disks: dict[NodeId, Sequence[str] | None] = {}  # ``None`` for a member that cannot tell
        self._disks_until_s = -math.inf

    async def of(self, oids: Collection[int] = (), *, every: bool = False) -> tuple[Absentee, ...]:
        """Those that may have one of these objects, or any object. A classic cluster waits for none.

        :param every: also ask the members for their absent disks if a host is absent.
        """
        state = self._state
        if not state.thin:
            return ()
        if not state.serving:
            return tuple(Absentee(node.text) for node in self._membership.awaited() if node != state.me.id)
        async with self._looking:
            await self._read_rings()
            nodes = self._replica_nodes(oids)
            members, idle = {node.id for node in state.ring.nodes}, state.ring.vacancies.is_idle
            removed = state.settings.of(REMOVED)
            found = [Absentee(node.text) for node in nodes - members if node.text.encode() not in removed]
            found += (Absentee(node.text, is_aside=True) for node in nodes & members if idle(node))
            if every or not found:
                await self._ask_for_disks()
                for node, paths in self._disks.items():
                    if node in nodes:
                        found += [Absentee(node.text)] if paths is None else (Absentee(node.text, at) for at in paths)
        return tuple(sorted(found))

    async def _read_rings(self) -> None:
        state = self._state
        if self._rings_of == (now := (state.ctime, state.epoch)):
            return
        rings: dict[object, Ring] = {}
        for epoch in range(state.epoch - 1, max(state.epoch - EPOCHS_MAX, 0), -1):
            if (ring := await self._membership.epoch_ring(epoch)) is not None:
                rings.setdefault((ring.nodes, ring.vacancies.vacant), ring)
        self._rings, self._rings_of, self._disks_until_s = list(rings.values()), now, -math.inf

    def _replica_nodes(self, oids: Collection[int]) -> set[NodeId]:
        rings = (self._state.ring, *self._rings)
        if oids:
            return {node for ring in rings for oid in oids for node in self._nodes_of(oid, ring)}
        return {node.id for ring in rings for node in ring.storage}

    async def _ask_for_disks(self) -> None:
        if self._clock.monotonic() > self._disks_until_s:
            nodes = self._state.ring.nodes
            answers = zip(nodes, await self._ask_all(nodes), strict=True)
            self._disks = {node.id: self._absent_disks(one.health) for node, one in answers}
            self._disks_until_s = self._clock.monotonic() + DISKS_S

    def _absent_disks(self, health: Mapping[str, Any] | None) -> Sequence[str] | None:  # Any: as HEALTH says
        """A member that is joining again may have its disks back already, which the present epoch does not show."""
        epoch = self._state.epoch
        can_tell = health is not None and health.get("serving", True) and health.get("epoch", epoch) == epoch
        return health.get("absent_disks", ()) if health is not None and can_tell else None
