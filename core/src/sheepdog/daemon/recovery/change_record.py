"""Records in which epochs the shards of this node have changed, for the nodes that were absent then.

A returning node keeps the shards that no record names, instead of comparing all of them (``unchanged``). So the record
must name every object in which a replica that was current at the end of an epoch may now differ from this node's:

* Each change of a live shard counts for the epoch in which it begins (``Shards.changed``). So does a shard that arrives
  by recovery or resync, because it may have a write that was never acknowledged.
* The objects with recent or unfinished writes also count for the next epoch. A node that has left may lack such a
  write.

The record is in memory only. It starts again when the node ceases to be a storage member, and drops its oldest epochs
when it grows too large. A node whose absence began before the record does compares all its shards.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.objects.divergent import DivergentObjects
from sheepdog.daemon.recovery.groups import Bitmaps, add_to, bitmaps_of
from sheepdog.daemon.recovery.peer_queries import RecordQuery
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.shards import Shards
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.ring import Ring

GROUPS_MAX = 1 << 14  # of all epochs together; they take 4 MiB, and cover 64 TiB of volumes
EPOCHS_MAX = 256
LOOSE_MAX = 1024  # objects that wait to be added to the bitmaps


@dataclass(slots=True)
class _Epoch:
    ring: Ring
    changed: Bitmaps = field(default_factory=dict)
    lowered: bool = False


class ChangeRecord:
    """The record of a node that has a store."""

    def __init__(self, state: SheepState, shards: Shards, divergent: DivergentObjects) -> None:
        self._state = state
        self._shards = shards
        self._divergent = divergent
        self._ctime = 0
        self._epochs: dict[int, _Epoch] = {}  # consecutive; the changes of the first one are never asked for
        state.observe(self._state_changed)

    def tick(self) -> None:
        """Keeps the record small. Called from a timer."""
        if len(self._shards.changed) > LOOSE_MAX:
            self._collect()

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
            self._epochs, self._ctime = {}, state.ctime
        if stores and state.epoch not in self._epochs:
            self._epochs[state.epoch] = _Epoch(state.ring)
            self._shards.changed.update(self._divergent.recent(), (key.oid for key in self._shards.changing()))

    def _collect(self) -> None:
        epochs = self._epochs
        if len(epochs) > 1:
            add_to(epochs[max(epochs)].changed, bitmaps_of(self._shards.changed))
        self._shards.changed.clear()
        while len(epochs) > EPOCHS_MAX or sum(len(one.changed) for one in epochs.values()) > GROUPS_MAX:
            del epochs[min(epochs)]
            epochs[min(epochs)].changed = {}

    def answer(self, query: RecordQuery) -> Fields:
        """The objects that have changed after the epoch ``since``. ``changed`` is left out if the record cannot tell.

        ``nodes`` has the storage nodes of that epoch and of all later ones, each with its zone. ``redundant`` says that
        no object has had all its shards in one zone while another zone had a storage node.
        """
        state, since = self._state, query.since
        self._collect()
        usable = state.thin and not state.flags & ClusterFlag.RECYCLE_VID and since in self._epochs
        if not usable or self._epochs[since].lowered or query.ctime != self._ctime:
            return {"epoch": state.epoch}
        changed: Bitmaps = {}
        for epoch, one in self._epochs.items():
            if epoch > since:
                add_to(changed, one.changed)
        rings = {epoch: one.ring for epoch, one in self._epochs.items() if epoch >= since}
        return {
            "epoch": state.epoch,
            "changed": changed,
            "nodes": sorted({(node.id.text, node.zone) for ring in rings.values() for node in ring.storage}),
            "redundant": 1 not in state.widths and not any(ring.classes for ring in rings.values()),
        }
