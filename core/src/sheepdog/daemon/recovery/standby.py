"""Knows which of this node's live shards are on *standby*: it keeps them in an epoch with a layout, and serves none.

These are the shards of a node that has returned or is sick, and those that a node has made for the end of the layout
(``model.vacancies``). They miss the writes of the epoch. ``catch_up`` applies these, and must have finished before the
node serves such a shard. To other nodes, one counts as a stale version of the epoch ``Progress.standby``.

The set is not stored. While ``Progress.standby`` is not 0, it consists of the live shards that do not belong here in
the epoch ``Progress.retired``. So a node that restarts can mark them stale.
"""

from __future__ import annotations

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.recovery.block_record import WHOLE, Changes, add_changes
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import REPLICAS_MIN, follows_layout

NOWHERE = Ring(())  # the ring of a node that serves nothing


class Standby:
    """A set of shard keys. It also contains keys for which the node has no shard."""

    def __init__(self, state: SheepState) -> None:
        self._state = state
        self._ring: Ring | None = None  # under which the node does not serve them
        self._zones = 0  # of the layout, which decide the erasure codes that it applies to
        self._copies: dict[int, int] = {}  # by vid, the replica counts from before a change
        self._copied: Changes = {}
        self.is_due = False
        """The node may have to serve some of them now, so the standby must end."""
        self.is_lost = False
        """There is no way to tell what they have missed."""
        state.observe(self._state_changed)

    def __bool__(self) -> bool:
        return self._ring is not None

    def __contains__(self, key: ShardKey) -> bool:
        ring = self._ring
        return ring is not None and self.can_hold(key, self._zones) and self._index_in(key.oid, ring) != key.index

    def keys_of(self, oid: int) -> list[ShardKey]:
        """The keys of the object that are in the set."""
        copies, policy = self._redundancy(oid)
        if self._ring is None or not self._can_hold(oid, self._zones):
            return []
        served = self._index_in(oid, self._ring)
        return [ShardKey(oid, index) for index in (range(copies) if policy else (REPLICA,)) if index != served]

    def can_hold(self, key: ShardKey, zones: int) -> bool:
        """Whether the shard is of a kind that can be on standby under a layout of so many zones."""
        return (key.index == REPLICA) != bool(self._redundancy(key.oid)[1]) and self._can_hold(key.oid, zones)

    def wanted(self, oid: int) -> int | None:
        """The index of the shard that the node does not serve now, and will when the layout ends."""
        ring = self._state.ring
        index = self._index_in(oid, ring.plain) if self._can_hold(oid, ring.layout_zones) else None
        return None if index is None or index == self._index_in(oid, ring) else index

    def takes(self, key: ShardKey) -> bool:
        """Whether a shard that is fetched now is put on standby."""
        return not self.is_due and key in self and self.wanted(key.oid) == key.index

    def _redundancy(self, oid: int) -> tuple[int, int]:
        vid = vid_of(oid)
        copies, policy, *_ = self._state.vdis.schemes.get(vid) or (0, 0)
        return self._copies.get(vid, copies), policy

    def _can_hold(self, oid: int, zones: int) -> bool:
        copies, policy = self._redundancy(oid)
        return is_data(oid) and copies >= REPLICAS_MIN and follows_layout(policy, zones)

    def _index_in(self, oid: int, ring: Ring) -> int | None:
        """The index of the shard that this node serves under that ring."""
        (copies, policy), state = self._redundancy(oid), self._state
        for at, node in state.vdis.placing.positions_of(ring, oid, copies, policy) if ring is not NOWHERE else ():
            if node.id == state.me.id:
                return at if policy else REPLICA
        return None

    def begin(self, ring: Ring, zones: int) -> None:
        """Puts the shards on standby that do not belong here in that ring.

        :param zones: of the layout.
        """
        self._ring, self._zones = NOWHERE if ring.vacancies.is_idle(self._state.me.id) else ring, zones

    def copied(self, key: ShardKey, blocks: int = WHOLE) -> None:
        """Records that these blocks of a shard have arrived from other nodes."""
        if key in self:
            add_changes(self._copied, ((key.oid, blocks),))

    def take_copied(self) -> Changes:
        """What has arrived since the last call."""
        copied, self._copied = self._copied, {}
        return copied

    def lose(self) -> None:
        """Makes the standby due, and all its shards outdated."""
        if self:
            self.is_due = self.is_lost = True

    def end(self) -> None:
        """The shards are current or stale now."""
        self._ring, self._copies, self._copied, self.is_due, self.is_lost = None, {}, {}, False, False

    def copies_changed(self, vid: int, before: int) -> None:
        """A change of a replica count moves objects within an epoch, which no record covers."""
        if self:
            self._copies.setdefault(vid, before)
            self.lose()

    def _state_changed(self) -> None:
        state, ring = self._state, self._ring
        now = state.ring.vacancies
        if state.status is not OK:
            self.lose()
        elif ring is NOWHERE:
            self.is_due |= not now.is_idle(state.me.id) or state.ring.layout_zones != self._zones
        elif ring is not None:
            self.is_due |= (now.layout, now.vacant) != (ring.vacancies.layout, ring.vacancies.vacant)
