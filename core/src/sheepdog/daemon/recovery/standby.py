"""Knows which of this node's live replicas are on *standby*: it keeps them in an epoch with a layout, and serves none.

These are the replicas of a node that has returned or is sick, and those that a node has copied for the end of the
layout (``model.vacancies``). They miss the writes of the epoch. ``catch_up`` applies these, and must have finished
before the node serves such a replica. To other nodes, one counts as a stale version of the epoch ``Progress.standby``.

The set is not stored. While ``Progress.standby`` is not 0, it consists of the live replicas that do not belong here in
the epoch ``Progress.retired``. So a node that restarts can mark them stale.
"""

from __future__ import annotations

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import REPLICAS_MIN

NOWHERE = Ring(())  # the ring of a node that serves nothing


class Standby:
    """A set of shard keys. It also contains keys for which the node has no replica."""

    def __init__(self, state: SheepState) -> None:
        self._state = state
        self._ring: Ring | None = None  # under which the node does not serve them
        self._copies: dict[int, int] = {}  # by vid, the replica counts from before a change
        self.is_due = False
        """The node may have to serve some of them now, so the standby must end."""
        self.is_lost = False
        """There is no way to tell what they have missed."""
        state.observe(self._state_changed)

    def __bool__(self) -> bool:
        return self._ring is not None

    def __contains__(self, key: ShardKey) -> bool:
        return self._ring is not None and key.index == REPLICA and self._belongs(key.oid, self._ring) is False

    def can_hold(self, oid: int) -> bool:
        """Whether the object is of a kind that has standby replicas."""
        return self._belongs(oid, NOWHERE) is not None

    def is_wanted(self, oid: int) -> bool:
        """Whether the node does not serve the object now, and will when the layout ends."""
        ring = self._state.ring
        return bool(ring.vacancies.layout and self._belongs(oid, ring.plain) and not self._belongs(oid, ring))

    def takes(self, oid: int) -> bool:
        """Whether a replica that is fetched now is put on standby."""
        return not self.is_due and ShardKey(oid) in self and self.is_wanted(oid)

    def _belongs(self, oid: int, ring: Ring) -> bool | None:
        """``None`` unless it is a data object with several replicas."""
        state, vid = self._state, vid_of(oid)
        copies, policy, *_ = state.vdis.schemes.get(vid) or (0, 0)
        copies, me = self._copies.get(vid, copies), state.me.id
        if policy or copies < REPLICAS_MIN or not is_data(oid):
            return None
        return ring is not NOWHERE and any(node.id == me for node in state.vdis.placing.nodes_of(ring, oid, copies))

    def begin(self, ring: Ring) -> None:
        """Puts the replicas on standby that do not belong here in that ring."""
        self._ring = NOWHERE if ring.vacancies.is_idle(self._state.me.id) else ring

    def lose(self) -> None:
        """Makes the standby due, and all its replicas outdated."""
        if self:
            self.is_due = self.is_lost = True

    def end(self) -> None:
        """The replicas are current or stale now."""
        self._ring, self._copies, self.is_due, self.is_lost = None, {}, False, False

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
            self.is_due |= not now.is_idle(state.me.id)
        elif ring is not None:
            self.is_due |= (now.layout, now.vacant) != (ring.vacancies.layout, ring.vacancies.vacant)
