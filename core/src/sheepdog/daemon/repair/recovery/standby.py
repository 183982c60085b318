"""Knows which of this node's live shards are on *standby*: it keeps them in an epoch with a kept ring, and serves none.

These are the shards of a node that has returned or is sick, and those that a node has made for the end of the kept ring
(``model.vacancies``). They miss the writes of the epoch. ``catch_up`` applies these, and must have finished before the
node serves such a shard. To other nodes, one counts as a stale version of the epoch ``Progress.standby``.

The set is not stored. While ``Progress.standby`` is not 0, it consists of the live shards that do not belong here in
the epoch ``Progress.retired``. So a node that restarts can mark them stale.
"""

from __future__ import annotations

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.repair.recovery.decide.validity import can_stand_by, index_on, standby_lasts
from sheepdog.daemon.repair.recovery.records.block_record import WHOLE, Changes, add_changes
from sheepdog.daemon.state import SheepState
from sheepdog.model.ids import vid_of
from sheepdog.model.ring import Ring


class Standby:
    """A set of shard keys. It also contains keys for which the node has no shard."""

    def __init__(self, state: SheepState) -> None:
        self._state = state
        self._ring: Ring | None = None  # under which the node does not serve them; ``None`` if it serves nothing
        self._zones = 0  # of the kept ring, which decide the erasure codes that it applies to; 0 without a standby
        self._copies: dict[int, int] = {}  # by vid, the replica counts from before a change
        self._copied: Changes = {}

    def __bool__(self) -> bool:
        return self._zones > 0

    def __contains__(self, key: ShardKey) -> bool:
        return bool(self) and self.can_hold(key, self._zones) and self._index_in(key.oid, self._ring) != key.index

    def keys_of(self, oid: int) -> list[ShardKey]:
        """The keys of the object that are in the set."""
        copies, policy = self._redundancy(oid)
        if not can_stand_by(oid, copies, policy, self._zones):
            return []
        served = self._index_in(oid, self._ring)
        return [ShardKey(oid, index) for index in (range(copies) if policy else (REPLICA,)) if index != served]

    def can_hold(self, key: ShardKey, zones: int) -> bool:
        """Whether the shard is of a kind that can be on standby under a kept ring of so many zones."""
        copies, policy = self._redundancy(key.oid)
        return (key.index == REPLICA) != bool(policy) and can_stand_by(key.oid, copies, policy, zones)

    def wanted(self, oid: int) -> int | None:
        """The index of the shard that the node does not serve now, and will when the kept ring ends."""
        ring = self._state.ring
        index = self._index_in(oid, ring.plain) if can_stand_by(oid, *self._redundancy(oid), ring.kept_zones) else None
        return None if index is None or index == self._index_in(oid, ring) else index

    def _redundancy(self, oid: int) -> tuple[int, int]:
        vid = vid_of(oid)
        copies, policy, *_ = self._state.vdis.schemes.get(vid) or (0, 0)
        return self._copies.get(vid, copies), policy

    def _index_in(self, oid: int, ring: Ring | None) -> int | None:
        state = self._state
        return None if ring is None else index_on(state.me.id, state.vdis.placing, ring, *self._redundancy(oid), oid)

    def begin(self, ring: Ring | None, zones: int) -> None:
        """Puts the shards on standby that do not belong here in that ring, or all. ``zones`` are of the kept ring."""
        self._ring, self._zones = None if ring and ring.vacancies.is_idle(self._state.me.id) else ring, max(zones, 1)

    def lasts(self) -> bool:
        """Whether the node serves none of them in the current ring."""
        return standby_lasts(self._state.me.id, self._ring, self._zones, self._state.ring)

    def copied(self, key: ShardKey, blocks: int = WHOLE) -> None:
        """Records that these blocks of a shard have arrived from other nodes."""
        if key in self:
            add_changes(self._copied, ((key.oid, blocks),))

    def take_copied(self) -> Changes:
        """What has arrived since the last call."""
        copied, self._copied = self._copied, {}
        return copied

    def end(self) -> None:
        """Empties the set."""
        self._ring, self._zones, self._copies, self._copied = None, 0, {}, {}

    def copies_changed(self, vid: int, before: int) -> None:
        """Keeps the set as it is, although the volume has another replica count now."""
        if self:
            self._copies.setdefault(vid, before)
