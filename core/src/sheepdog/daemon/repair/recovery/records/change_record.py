"""Records in which epochs the shards of this node have changed, for the nodes that were absent then.

A returning node keeps the shards that no record names, instead of comparing all of them (``change_sources``). So it
must name every object in which a replica that was current at the end of an epoch may now differ from this node's:

* Each change of a live shard counts for the epoch in which it begins (``Shards.changed``). So does a shard that arrives
  by recovery or resync, because it may have a write that was never acknowledged.
* The objects with recent or unfinished writes also count for the next epoch. A node that has left may lack such a
  write.

The record is in memory only. It starts again when the node ceases to be a storage member, and drops its oldest epochs
when it grows too large. A node whose absence began before the record does compares all its shards.

While a node is absent or catches up, a ``block_record`` also has the blocks that have changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TypeAlias

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.connection import AppliedLog
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.peer_queries import ChangesQuery, RecordQuery, UnchangedQuery
from sheepdog.daemon.repair.recovery.records.block_record import WHOLE, BlockRecord, blocks_of
from sheepdog.daemon.repair.recovery.records.groups import Bitmaps, add_to, bitmaps_of
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import REPLICAS_MIN, follows_kept_ring

GROUPS_MAX = 1 << 14  # of all epochs together; they take 4 MiB, and cover 64 TiB of volumes
EPOCHS_MAX = 256
LOOSE_MAX = 1024  # objects that wait to be added to the bitmaps

Logs: TypeAlias = Callable[[], Iterable[AppliedLog]]


@dataclass(slots=True)
class _Epoch:
    ring: Ring
    changed: Bitmaps = field(default_factory=dict)
    lowered: bool = False


class ChangeRecord:
    """The record of a node that has a store."""

    def __init__(self, state: SheepState, shards: Shards, shared: SharedState, logs: Logs) -> None:
        """:param logs: returns each connection's log of changes that were applied and may not be complete."""
        self._state = state
        self._shards = shards
        self._shared = shared
        self._logs = logs
        self._blocks: BlockRecord | None = None
        self._absent: set[NodeId] = set()  # the storage nodes for whose return it is kept
        self._ctime = 0
        self._epochs: dict[int, _Epoch] = {}  # consecutive; the changes of the first one are never asked for
        state.observe(self._state_changed)

    def tick(self) -> None:
        """Keeps the record small. Called from a timer."""
        state, blocks = self._state, self._blocks
        if len(self._shards.changed) + len(self._shards.written or ()) > LOOSE_MAX:
            self._collect()
        if blocks is not None and not state.ring.vacancies.kept:
            is_over = not self._absent and self._shared.progress.clean_epoch == state.epoch
            if is_over or (blocks.has_overflowed and self._absent):
                self._collect()
                self._blocks = self._shards.written = None

    def copies_lowered(self) -> None:
        """Makes the current epoch unusable as ``since``, because surplus replicas miss changes within it."""
        if (present := self._epochs.get(self._state.epoch)) is not None:
            present.lowered = True

    def _state_changed(self) -> None:
        state = self._state
        self._collect()
        stores = state.status is ClusterStatus.OK and any(node.id == state.me.id for node in state.ring.storage)
        if (
            not stores
            or state.ctime != self._ctime
            or max(self._epochs, default=0) not in (state.epoch - 1, state.epoch)
        ):
            self._epochs, self._ctime, self._absent = {}, state.ctime, set()
            self._blocks = self._shards.written = None
        if stores and state.epoch not in self._epochs:
            assert max(self._epochs, default=state.epoch - 1) == state.epoch - 1, "the record would skip an epoch"
            recent = self._shared.divergent.recent().union(key.oid for key in self._shards.changing())
            self._epochs[state.epoch] = _Epoch(state.ring, bitmaps_of(recent))
            self._continue_blocks(self._epochs.get(state.epoch - 1, self._epochs[state.epoch]).ring, recent)

    def _continue_blocks(self, before: Ring, recent: Iterable[int]) -> None:
        """Begins or continues the record of blocks in a new epoch, if a node may need it."""
        state, present = self._state, {node.id for node in self._state.ring.storage}
        left = {node.id for node in before.storage} - present
        self._absent = left if before.vacancies.kept else (self._absent | left) - present
        is_new = self._blocks is None
        if self._blocks is not None:
            self._cut(self._blocks)
        elif state.ring.vacancies.kept or (left and state.allows_vacancies):
            self._blocks, self._shards.written = BlockRecord(state.epoch), []
        if self._blocks is not None and is_new:
            self._blocks.add((oid, WHOLE) for oid in self.unfinished())  # these may still be rolled back
        if self._blocks is not None and left:
            # The node that has left may lack a write that it has not confirmed, or that it has only cached.
            self._blocks.add((oid, WHOLE) for oid in (recent if state.flushed_volumes else self.unfinished()))

    def unfinished(self) -> set[int]:
        """The objects in which this node's replica may differ from another one."""
        return self._shared.divergent.unfinished(self._logs()).union(key.oid for key in self._shards.changing())

    def _cut(self, blocks: BlockRecord) -> None:
        assert self._shards.written is not None, "the record of blocks is told of no write"
        blocks.cut(max(self._epochs), self.unfinished())

    def _collect(self) -> None:
        epochs, changed, written = self._epochs, self._shards.changed, self._shards.written
        if self._blocks is not None and written is not None:
            self._blocks.add((oid, WHOLE) for oid in changed if ShardKey(oid) not in self._shared.standby)
            self._blocks.add((oid, blocks_of(offset, length)) for oid, offset, length in written)
            changed.update(oid for oid, _, _ in written)
            written.clear()
            if self._blocks.is_full:
                self._cut(self._blocks)
        if len(epochs) > 1:
            add_to(epochs[max(epochs)].changed, bitmaps_of(changed))
        changed.clear()
        while len(epochs) > EPOCHS_MAX or sum(len(one.changed) for one in epochs.values()) > GROUPS_MAX:
            del epochs[min(epochs)]
            epochs[min(epochs)].changed = {}

    def answer(self, query: RecordQuery) -> Fields:
        """The objects that have changed after the epoch ``since``. ``changed`` is left out if the record cannot tell.

        ``nodes`` has the storage nodes of that epoch and of all later ones, each with its zone. ``redundant`` says that
        no object has had all its shards in one zone while another zone had a storage node. ``standby`` has the zones of
        the kept ring that the asker can expect when it joins, or 0. ``coded`` says that an erasure code would follow
        it.
        """
        state, since = self._state, query.since
        self._collect()
        usable = state.thin and not state.flags & ClusterFlag.RECYCLE_VID and since in self._epochs
        if not usable or self._epochs[since].lowered or query.ctime != self._ctime:
            return {"epoch": state.epoch}
        rings = {epoch: one.ring for epoch, one in self._epochs.items() if epoch >= since}
        zones = state.ring.kept_zones or state.ring.zones
        return {
            "epoch": state.epoch,
            "changed": self._changed_after(since),
            "nodes": sorted({(node.id.text, node.zone) for ring in rings.values() for node in ring.storage}),
            "redundant": 1 not in state.widths,
            "standby": zones if state.allows_vacancies and zones >= REPLICAS_MIN else 0,
            "coded": any(policy and follows_kept_ring(policy, zones) for policy in state.vdis.policies),
        }

    def _changed_after(self, since: int) -> Bitmaps:
        changed: Bitmaps = {}
        for epoch, one in self._epochs.items():
            if epoch > since:
                add_to(changed, one.changed)
        return changed

    def answer_unchanged(self, query: UnchangedQuery) -> Fields:
        """For each block, the last epoch in which it may have changed here. Empty if the record cannot tell."""
        self._collect()
        blocks, locator, oid = self._blocks, self._shared.placer.locator, query.oid
        if blocks is None or query.epoch != self._state.epoch or (index := locator(self._state.ring)(oid)) is None:
            return {}
        missed = (epoch for epoch, one in self._epochs.items() if one.lowered or locator(one.ring)(oid) != index)
        first = max(missed, default=min(self._epochs))
        return {"since": [max(first, blocks.last_change(oid, block)) for block in query.blocks]}

    def answer_blocks(self, query: ChangesQuery) -> Fields:
        """The next changed ``blocks``, or whole ``objects``. ``after`` is left out if the record cannot tell.

        ``since`` and ``after`` are for the next query, which should follow at once if there are ``more``. ``nodes`` has
        the nodes that have served replicas in the earlier epochs after ``since``, each with its zone.
        """
        state, since, blocks = self._state, query.since, self._blocks
        later = {epoch: one for epoch, one in self._epochs.items() if epoch > since}
        is_lowered = not query.after and any(one.lowered for one in later.values())  # a member notices that itself
        if query.ctime != self._ctime or not self._epochs or is_lowered:
            return {"epoch": state.epoch}
        self._collect()
        page, last = None, 0
        if blocks is not None:
            self._cut(blocks)
            last = blocks.number - 1
            page = ({}, last) if query.after < 0 else blocks.page(since, query.after)
        if page is None and since not in self._epochs:
            return {"epoch": state.epoch}
        changes, after = page or ({}, last)
        rings = [one.ring for epoch, one in later.items() if epoch < state.epoch]
        nodes = {(one.id.text, one.zone) for ring in rings for one in ring.vacancies.serving or ring.storage}
        return {
            "epoch": state.epoch, "blocks": changes, "objects": {} if page else self._changed_after(since),
            "since": since if after < last else max(since, state.epoch - 1), "after": after, "more": after < last,
            "nodes": sorted(nodes),
        }  # fmt: skip
