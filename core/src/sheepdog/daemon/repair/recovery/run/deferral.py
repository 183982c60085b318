"""Decides which missing shards can wait, because the node that has them is expected back.

A node that leaves always starts a new epoch, in which other nodes take its place, or prepare to (``model.vacancies``).
Deferring changes only *when* they fetch its shards in the background. A shard that a request needs is still fetched at
once, so every acknowledged write is on all nodes that serve its object, and no guarantee of recovery depends on this
module or on a clock. Each node decides alone; one that decides differently only moves data sooner or later.

An absent or sick node is *awaited* while it is in maintenance, or during the grace period if its zone is the only
absent one. As soon as any absent node is not awaited, nothing is deferred. Neither is the shard of an object whose
writes this node may have missed while its position was vacant: its stale version would not count in a further failure.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.interfaces import Awaited
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.transfer.fetch import RingOf
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring, weighted_ring

AT_ONCE = 64  # objects that are placed without yielding


@dataclass(eq=False, repr=False)
class Deferral:
    """Tracks the absent nodes, as this node knows them."""

    _state: SheepState
    _placer: Placer
    _executor: Executor
    _clock: Clock
    _index: StaleIndex
    _grace_s: float

    def __post_init__(self) -> None:
        self._vacant_in = 0  # the last epoch in which this node's position was vacant, since the last clean one
        self._maintenance: dict[NodeId, Awaited] = {}
        # The nodes that have left since the last clean epoch, and the end of their grace period. One that returns stays
        # in here, so that a host which keeps crashing cannot put off the rebuild for ever.
        self._left: dict[NodeId, Awaited] = {}

    def members_changed(self, before: Ring) -> None:
        """The grace period starts for the storage nodes of ``before`` that are no longer members."""
        until_s = self._clock.monotonic() + self._grace_s
        present = self._present()
        for node in before.storage:
            if node.id not in present:
                known = self._left.get(node.id)
                self._left[node.id] = Awaited(node, until_s if known is None else known.until_s)

    async def recall(self, ring_of: RingOf, clean_epoch: int) -> None:
        """Learns from the epochs since the last clean one. Nodes that left while this sheep was away get no grace."""
        clean, present, self._vacant_in = await ring_of(clean_epoch), self._present(), 0
        for node in clean.storage if clean is not None else ():
            if node.id not in present:
                self._left.setdefault(node.id, Awaited(node, 0.0))
        for epoch in range(self._state.epoch, clean_epoch, -1) if self._left or self._maintenance else ():
            if (ring := await ring_of(epoch)) is not None and self._state.me.id in ring.vacancies.vacant:
                self._vacant_in = epoch
                return

    def maintenance_changed(self, nodes: Iterable[Awaited], ended: str) -> None:
        """See ``interfaces.Recovery``."""
        self._maintenance = {one.node.id: one for one in nodes}
        for node in self._left.keys() - self._present():
            if node.text == ended:
                self._left[node] = replace(self._left[node], until_s=0.0)

    def is_in_maintenance(self, node: NodeId) -> bool:
        """Whether the operator has announced that the node may leave."""
        return node in self._maintenance

    def clear(self) -> None:
        """Forgets the absent nodes. Called when the epoch is clean, so that no data depends on them."""
        self._left, self._vacant_in = {}, 0

    def awaited(self) -> list[Awaited]:
        """The absent nodes whose shards can wait at this moment."""
        present, now_s = self._present(), self._clock.monotonic()
        planned = {node: one for node, one in self._maintenance.items() if one.node.vnodes and one.until_s > now_s}
        absent = [one for node, one in (self._left | planned).items() if node not in present]
        unplanned = [one for one in absent if one.node.id not in planned]
        if unplanned and (len({one.node.zone for one in absent}) > 1 or any(one.until_s <= now_s for one in unplanned)):
            return []
        return absent

    @property
    def keeps_sick(self) -> bool:
        """Whether a sick member keeps its positions however long it takes, because no other zone can take them."""
        return self._state.ring.zones < max(self._state.widths)

    async def deferred(self, keys: Iterable[ShardKey], awaited: Iterable[Awaited]) -> set[ShardKey]:
        """The shards that would not belong here if the awaited nodes were members, and no kept ring applied."""
        state, me = self._state, self._state.me.id
        present, classes = self._present(), state.ring.plain.classes
        nodes = {node.id: node for node in state.ring.nodes if node.id in present}
        if self.keeps_sick:
            nodes |= {node.id: node for node in state.members if node.id in state.ring.vacancies.sick and node.space}
        nodes |= {one.node.id: one.node for one in awaited}
        ring = weighted_ring(nodes.values(), state.mode, auto=ClusterFlag.AUTO_VNODES in state.flags, classes=classes)
        found, shifted = set[ShardKey](), dict[ShardKey, ShardKey]()
        for number, key in enumerate(keys):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()
            positions = self._placer.placement(key.oid).positions_in(ring)
            if me not in (positions.values() if key.index == REPLICA else (positions.get(key.index),)):
                found.add(key)
                shifted.update((key, ShardKey(key.oid, at)) for at, node in positions.items() if node == me)
        if not (shifted and self._vacant_in):
            return found
        newest = await self._executor.run(self._index.newest_versions)
        return found.difference(key for key, former in shifted.items() if newest.get(former, 0) < self._vacant_in)

    def _present(self) -> set[NodeId]:
        return self._state.ring.present - self._state.ring.vacancies.sick
