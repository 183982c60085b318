"""Volume leases: one request gets the write leases of all idle objects that a volume has at one primary.

A guest that writes all over a large volume seldom meets an object twice, so it would never earn the leases of single
objects (``leases``). A volume lease stands for those leases, and adds no rule of its own:

* The primary's response lists the *exceptions*: the objects that are busy or marked there. It keeps ordering these.
* Before anything enters the queue of another object, the primary turns that part into an ordinary lease, revokes it,
  and makes the object an exception (``ObjectQueues.volume_leases``). The lessee does the same when it gets the
  revocation, or forwards a change of the object. So its exceptions include all that the primary may be ordering.
* After many exceptions, or when another lease is asked for, the primary revokes the whole lease. The lessee waits for
  its writes, and then for a response from every node. Until it has answered, the rule above stays in force.

On the wire, the id of the volume's inode takes the place of the object. A clone's overlays have leases of their own,
so the tables here are by *owner*, the upper half of an object id.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from struct import Struct
from typing import TypeAlias

from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.data.requests.retries import collect
from sheepdog.daemon.state import SheepState
from sheepdog.model.ids import INODE_BIT, VID_MASK, VID_SHIFT
from sheepdog.wire.extensions import LEND, RECALL
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import LeaseRequest
from sheepdog.wire.results import Result

FORWARDED_MAX = 64  # plain writes of a volume that go to one primary before its lease is asked for
PENALTY = 8  # so many more after each other change, for which the lease would cost a revocation
SHARED = -4096  # the count restarts here after a revocation or a refusal
COUNTED_MAX = 1 << 14  # pairs of a volume and a primary
REVOKED_MAX = 256  # objects of one lease; the next one ends it
EXCEPTIONS_MAX = 1 << 13  # at the grant
GRANTED_MAX = 1 << 10  # by one primary; the oldest is revoked for another

_OID = Struct("<Q")

Answer: TypeAlias = Callable[[int], None]


def is_volume(oid: int) -> bool:
    """Whether a request for a lease means a volume."""
    return bool(oid & INODE_BIT)


def _owner_of(volume: int) -> int:
    return (volume & ~INODE_BIT) >> VID_SHIFT


def _request(opcode: int, owner: int, number: int) -> LeaseRequest:
    return LeaseRequest(opcode, INODE_BIT | owner << VID_SHIFT, number)


@dataclass(slots=True)
class _Held:
    number: int
    is_granted: bool = False
    exceptions: set[int] = field(default_factory=set)


class HeldVolumes:
    """The volume leases that a gateway holds, or has asked for."""

    def __init__(
        self,
        state: SheepState,
        primary: Primary,
        peers: PeerPool,
        next_number: Callable[[], int],
        reach: Callable[[Iterable[PeerLink], Answer], None],
    ) -> None:
        """:param reach: calls back when each of the nodes has responded."""
        self._state = state
        self._primary = primary
        self._peers = peers
        self._next_number = next_number
        self._reach = reach
        self._held: dict[int, dict[PeerLink | None, _Held]] = {}  # by owner and primary
        self._counts: dict[tuple[int, PeerLink], int] = {}

    def admit(self, oid: int, placement: Placement) -> bool:
        """Whether a lease covers this write of a plain object. If so, the write must enter its queue in this pass."""
        leases = self._held.get(oid >> VID_SHIFT)
        lease = leases.get(placement.primary_link) if leases else None
        if lease is None or not lease.is_granted or oid in lease.exceptions or not placement.identical:
            return False
        self._primary.leased.add(oid)
        return True

    def exclude(self, oid: int) -> None:
        """Makes the object an exception, because its primary has ordered a change of it, or is going to."""
        if leases := self._held.get(oid >> VID_SHIFT):
            for lease in leases.values():
                lease.exceptions.add(oid)

    def count(self, oid: int, placement: Placement, is_plain: bool) -> None:
        """Counts a forwarded change of a plain object, and asks for the lease after enough plain writes."""
        owner, link, counts = oid >> VID_SHIFT, placement.primary_link, self._counts
        if link is None or not placement.identical or len(placement.links) < 2:
            return  # a lease would save no hop
        key = owner, link
        if is_plain and link in self._held.get(owner, ()):
            return
        count = counts.get(key, 0) + (1 if is_plain else -PENALTY)
        if len(counts) >= COUNTED_MAX:
            counts.clear()
        counts[key] = max(count, SHARED) if count < FORWARDED_MAX else 0
        if count >= FORWARDED_MAX and is_plain:
            lease = self._held.setdefault(owner, {})[link] = _Held(self._next_number())
            link.request(_request(LEND, owner, lease.number), self._state.epoch, partial(self._answered, *key, lease))

    def _answered(self, owner: int, link: PeerLink, lease: _Held, response: Response) -> None:
        if self._held.get(owner, {}).get(link) is not lease:
            return  # it is revoked or abandoned already, or its epoch has ended
        if response.result or len(response.body) % _OID.size:
            self._drop(owner, link)
            self._counts[owner, link] = 0 if response.result == Result.AGAIN else SHARED
        else:
            lease.exceptions.update(oid for (oid,) in _OID.iter_unpack(response.body))
            lease.is_granted = True

    def _drop(self, owner: int, link: PeerLink | None) -> None:
        del self._held[owner][link]
        if not self._held[owner]:
            del self._held[owner]

    def abandon(self, link: PeerLink) -> None:
        """Stops using the leases from this primary."""
        for owner in [owner for owner, leases in self._held.items() if link in leases]:
            self._drop(owner, link)

    def clear(self) -> None:
        """Forgets all leases, because their epoch has ended."""
        self._held.clear()
        self._counts.clear()

    def release(self, volume: int, number: int, answer: Answer) -> None:
        """Returns a revoked lease. Calls ``answer(0)`` when no write under it can take effect any more."""
        owner, primary = _owner_of(volume), self._primary
        for link, lease in list(self._held.get(owner, {}).items()):
            if lease.number == number and link is not None:
                self._drop(owner, link)
                self._counts[owner, link] = SHARED

        def reach_all(_: int) -> None:
            me = self._state.me.id
            self._reach([self._peers.link(node.id) for node in self._state.ring.with_disks if node.id != me], answer)

        oids = [oid for oid in primary.queues.busy_oids() if oid >> VID_SHIFT == owner and oid in primary.leased]
        passed = collect(len(oids), reach_all)
        for oid in oids:
            primary.queues.enter(oid, lambda finish: finish(0), passed)


@dataclass(slots=True)
class _Granted:
    link: PeerLink
    number: int
    exceptions: set[int]
    revoked: int = 0  # objects
    revoking: bool = False  # a revocation of the whole lease awaits its response
    waiting: list[Answer] = field(default_factory=list)  # for its end


class GrantedVolumes:
    """The volume leases that a primary has granted."""

    def __init__(
        self, state: SheepState, placer: Placer, primary: Primary, revoke_object: Callable[[int, PeerLink, int], None]
    ) -> None:
        """:param revoke_object: makes an ordinary lease with this lessee and number, and revokes it."""
        self._state = state
        self._placer = placer
        self._primary = primary
        self._revoke_object = revoke_object
        self._granted: dict[int, _Granted] = {}  # by owner
        self.unreached: list[int] = []
        """The owners whose revocation failed. The next tick tries again."""

    def grant(self, volume: int, link: PeerLink, number: int) -> tuple[int, bytes]:
        """The result and the body of the response to a request for the lease."""
        owner, primary = _owner_of(volume), self._primary
        placement, marked = self._placer.plain()[owner << VID_SHIFT], primary.divergent.oids
        if placement is None or not placement.identical:
            return Result.INVALID_PARMS, b""
        if owner in self._granted:
            self._revoke(owner)
            return Result.AGAIN, b""
        if not self._state.serving or primary.former.behind or primary.divergent.cautious:
            return Result.AGAIN, b""
        if len(marked) > EXCEPTIONS_MAX:
            return Result.NETWORK_ERROR, b""
        exceptions = {oid for oid in (*primary.queues.busy_oids(), *marked) if oid >> VID_SHIFT == owner}
        self._granted[owner] = _Granted(link, number, exceptions)
        primary.queues.volume_leases[owner] = self._wanted
        if len(self._granted) > GRANTED_MAX:
            self._revoke(next(iter(self._granted)))
        return 0, b"".join(map(_OID.pack, sorted(exceptions)))

    def _wanted(self, oid: int) -> None:
        """Is called before a change enters the empty queue of an object of a leased volume."""
        lease = self._granted[oid >> VID_SHIFT]
        if oid not in lease.exceptions and self._placer.placement(oid).here:
            lease.exceptions.add(oid)
            lease.revoked += 1
            self._revoke_object(oid, lease.link, lease.number)
            if lease.revoked > REVOKED_MAX:
                self._revoke(oid >> VID_SHIFT)

    def revoke(self, vid: int, done: Answer) -> None:
        """Calls ``done(0)`` when the present leases of the volume have ended."""
        owners = [owner for owner in self._granted if owner & VID_MASK == vid]
        ended = collect(len(owners), done)
        for owner in owners:
            self._granted[owner].waiting.append(ended)
            self._revoke(owner)

    def _revoke(self, owner: int) -> None:
        lease = self._granted.get(owner)
        if lease is not None and not lease.revoking:
            lease.revoking = True
            returned = partial(self._returned, owner, lease)
            lease.link.request(_request(RECALL, owner, lease.number), self._state.epoch, returned, patient=True)

    def _returned(self, owner: int, lease: _Granted, response: Response) -> None:
        if self._granted.get(owner) is not lease:
            return
        if response.result:
            self.unreached.append(owner)
            return
        del self._granted[owner], self._primary.queues.volume_leases[owner]
        for done in lease.waiting:
            done(0)

    def lapse(self) -> list[Answer]:
        """Ends all leases, because their epoch has. Returns the callbacks that have waited for that."""
        leases, self._granted, self.unreached = self._granted, {}, []
        self._primary.queues.volume_leases.clear()
        return [done for lease in leases.values() for done in lease.waiting]

    def tick(self) -> None:
        """Repeats the revocations that have failed."""
        unreached, self.unreached = self.unreached, []
        for owner in unreached:
            self._granted[owner].revoking = False
            self._revoke(owner)
