"""Write leases: the gateway that writes an object orders its writes in place of the primary.

Most volumes have one guest. So a gateway that has forwarded several writes of an object, or has a large one, asks the
primary for the object's lease, and keeps it until another sheep wants to change the object. A write then takes one hop
instead of two, and one message less where the gateway has a replica.

At every moment of an epoch exactly one sheep orders an object:

* At the primary a lease is an exclusive change in the object's queue: it begins when all earlier changes have ended,
  and later ones wait behind it. No other part of the primary has to know of leases.
* A change that waits there has the lease revoked. The lessee sends no more changes of the object and waits for those
  under way. Then it waits until every node has responded once more: requests on a broken connection can no longer
  arrive by then, because a new connection closes the older ones of the same sheep (see ``fencing``).
* A new epoch ends all leases. A lessee that has not heard of it continues for a moment, as a replaced primary does. But
  the nodes in the new epoch refuse its changes, and no change is complete without all nodes.
* A fence at a primary (see ``fencing``) lets a new client of the gateway write only after the older requests that other
  sheep have sent there. These may wait for a lease, so the gateway first abandons all its leases from that primary.
* The undo records of an erasure-coded object are handed over (``ShardUndo.hand_over``) before a lease begins and before
  it ends, so that no sheep builds on a change that the other one left half-way. If an epoch ends such a lease, it has
  *lapsed*: it stays in the queue, and the records are handed over when another change wants the object.

What a lessee cannot do at once goes to the primary, which then revokes the lease. One request can also get the
leases of most objects of a volume (``volume_leases``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.striped_undo import ShardUndo
from sheepdog.daemon.data.objects.volume_leases import GrantedVolumes, HeldVolumes
from sheepdog.daemon.data.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import LEND, RECALL
from sheepdog.wire.header import Buffer, Response
from sheepdog.wire.peer_messages import LeaseRequest, LowWater
from sheepdog.wire.results import Result

FORWARDED_MAX = 4  # writes of an object that go to its primary before its lease is asked for
LARGE_BYTES = 1 << 20  # of a write that asks for the lease at once
SHARED = -64  # the count restarts here after another sheep wanted the object
COUNTED_MAX = 1 << 14  # objects whose writes are counted
GRANTED_MAX = 1 << 12  # by one primary; the oldest is revoked for another
IDLE_MAX = 1 << 12  # objects that ``Primary.leased`` may keep after their writes under a volume lease

Answer = Callable[[int], None]


class _Lease:
    """A lease that this primary has granted."""

    __slots__ = ("finish", "leases", "link", "number", "oid", "revoking", "wanted")

    def __init__(self, leases: Leases, oid: int, link: PeerLink, number: int, finish: Answer) -> None:
        self.leases = leases
        self.oid = oid
        self.link = link
        self.number = number  # chosen by the lessee
        self.finish = finish
        self.wanted = False
        self.revoking = False  # a revocation awaits its response

    def revoke(self) -> None:
        self.wanted = True
        if not self.revoking:
            self.revoking = True
            message = LeaseRequest(RECALL, self.oid, self.number)
            self.link.request(message, self.leases.state.epoch, self._returned, patient=True)

    def _returned(self, response: Response) -> None:
        if response.result:
            self.revoking = False
            self.leases.unreached.append(self)
        else:
            self.back()

    def lapse(self, placement: Placement | None) -> None:
        """Handles the end of its epoch. ``placement`` is the current one, or ``None`` if this sheep does not serve."""
        self.back()

    def back(self) -> None:
        """Ends the lease. No request of the lessee can take effect any more."""
        self.leases.ended(self)


class _ShardLease(_Lease):
    """A lease of an erasure-coded object."""

    __slots__ = ("lapsed", "replica_nodes", "returning")

    def __init__(
        self, leases: Leases, oid: int, link: PeerLink, number: int, finish: Answer, replica_nodes: tuple[NodeId, ...]
    ) -> None:
        super().__init__(leases, oid, link, number, finish)
        self.replica_nodes: tuple[NodeId, ...] | None = replica_nodes  # None if the nodes may have changed since
        self.lapsed = False
        self.returning = False

    def revoke(self) -> None:
        if self.lapsed:
            self.back()
        else:
            super().revoke()

    def lapse(self, placement: Placement | None) -> None:
        self.lapsed = True
        if placement is None or placement.replica_nodes != self.replica_nodes:
            self.replica_nodes = None
        if self.wanted or (placement is not None and not placement.here):
            self.back()

    def back(self) -> None:
        if not self.returning:
            self.returning = True
            self.leases.hand_over(self.oid, self.replica_nodes, lambda _: self.leases.ended(self))


class Leases:
    """The write leases that one storage node holds, and those that it has granted."""

    def __init__(self, state: SheepState, placer: Placer, primary: Primary, peers: PeerPool, undo: ShardUndo) -> None:
        self._undo = undo
        self.state = state
        self._placer = placer
        self._primary = primary
        self._peers = peers
        self.held: dict[int, int] = {}
        """The lease numbers of the objects whose writes bypass their primaries.

        This includes requested leases, whose writes wait in the queue for the response.
        """
        self._ours = primary.leased
        self._asking: dict[int, int] = {}
        self._number = 0
        self._forwarded: dict[int, int] = {}
        self._granted: dict[int, _Lease] = {}
        self.unreached: list[_Lease] = []
        """Leases whose revocation failed. The next tick tries again."""
        self.held_volumes = HeldVolumes(state, primary, peers, self._next_number, self._reach)
        self.granted_volumes = GrantedVolumes(state, placer, primary, self._revoke_part)
        self._epoch = state.epoch
        self._status = state.status
        state.observe(self._changed)

    def _changed(self) -> None:
        state = self.state
        if (state.epoch, state.status) == (self._epoch, self._status):
            return
        self._epoch, self._status = state.epoch, state.status
        self.held.clear()
        self._ours.clear()
        self._forwarded.clear()
        self.held_volumes.clear()
        waiting = self.granted_volumes.lapse()
        if self._granted:
            self._peers.batcher.defer(partial(self._lapse, list(self._granted.values())))
        for done in waiting:
            self._peers.batcher.defer(partial(done, 0))

    def _lapse(self, leases: list[_Lease]) -> None:
        serves = self.state.status is ClusterStatus.OK
        for lease in leases:
            lease.lapse(self._placer.placement(lease.oid) if serves else None)

    # ---- as a gateway

    def forwarded(self, oid: int, placement: Placement) -> None:
        """Counts a write of a plain object that was forwarded to the primary, and asks for the lease after enough."""
        if len(placement.links) < 2:
            return  # a lease would save no hop
        counts = self._forwarded
        count = counts.get(oid, 0) + 1
        if count < FORWARDED_MAX or oid in self._primary.queues:
            if len(counts) >= COUNTED_MAX:
                counts.clear()
            counts[oid] = count
            return
        self._acquire(oid, placement)

    def asks_first(self, oid: int, data: Buffer, placement: Placement) -> bool:
        """Asks for the lease before a write of a plain object, if that costs less than sending the data once more."""
        saves = placement.local or not placement.identical  # replicas on other nodes are as far away from here
        if saves and len(data) >= LARGE_BYTES and self._forwarded.get(oid, 0) >= 0 and oid not in self._primary.queues:
            self._acquire(oid, placement)
        return oid in self.held

    def _acquire(self, oid: int, placement: Placement) -> None:
        self._forwarded.pop(oid, None)
        self.held_volumes.exclude(oid)
        number = self.held[oid] = self._asking[oid] = self._next_number()
        self._primary.queues.enter(oid, partial(self._ask, oid, number, placement), _ignore)

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    def _ask(self, oid: int, number: int, placement: Placement, finish: Answer) -> None:
        link = placement.primary_link
        assert link is not None, "the primary is another sheep"
        epoch = self.state.epoch
        self._ours.discard(oid)  # an earlier lease that we abandoned

        def answered(response: Response) -> None:
            del self._asking[oid]
            if not response.result and self.state.epoch == epoch:
                self._ours.add(oid)
            elif self.held.get(oid) == number:
                del self.held[oid]
                self._forwarded[oid] = SHARED
            finish(0)

        link.request(LeaseRequest(LEND, oid, number), epoch, answered, patient=True)

    def abandon(self, primary: NodeId) -> None:
        """Stops using the leases from this primary. Later writes go to it, and it then revokes the leases."""
        for oid in [oid for oid in self.held if self._placer.placement(oid).primary == primary]:
            del self.held[oid]
        if primary != self.state.me.id:
            self.held_volumes.abandon(self._peers.link(primary))

    def release(self, oid: int, number: int, answer: Answer) -> None:
        """Returns a revoked lease. Calls ``answer(0)`` when no request of this sheep can take effect any more.

        The writes that wait in the queue are made first. If they were forwarded now, they could overwrite newer data of
        a client that has moved to another sheep.
        """
        self.held_volumes.exclude(oid)
        if self._asking.get(oid, number) != number:
            # A lease that we abandoned. Nothing of it is under way, and we get the next one only after this answer.
            self._reach_all(oid, answer)
            return
        if self.held.pop(oid, None) is not None:  # else we abandoned it, and no other sheep may want it
            self._forwarded[oid] = SHARED
        self._primary.queues.enter(oid, partial(self._return, oid), answer)

    def _return(self, oid: int, finish: Answer) -> None:
        self._ours.discard(oid)
        self._reach_all(oid, finish)

    def _reach_all(self, oid: int, done: Answer) -> None:
        """Calls ``done(0)`` when every other node of the object has responded."""
        self._reach(self._placer.placement(oid).links, done)

    def _reach(self, nodes: Iterable[PeerLink], done: Answer) -> None:
        links = tuple(nodes)
        results: list[int] = []

        def answered(response: Response) -> None:
            results.append(response.result)
            if len(results) == len(links):
                done(Result.NETWORK_ERROR if Result.NETWORK_ERROR in results else 0)

        for link in links:
            link.request(LowWater(self._primary.divergent.low_water), self.state.epoch, answered)
        if not links:
            done(0)

    # ---- as a primary

    def grant(self, oid: int, lessee: NodeId, number: int, answer: Answer) -> None:
        """Grants the object's lease to ``lessee``. Calls ``answer(0)`` when it may begin."""
        placement = self._placer.plain()[oid]
        if placement is None or not placement.here or lessee == self.state.me.id:
            answer(Result.INVALID_PARMS)
            return
        if refused := self._refusal(oid, placement):
            answer(refused)
            return
        self._primary.queues.enter(oid, partial(self._grant, oid, lessee, number, placement, answer), _ignore)

    def _refusal(self, oid: int, placement: Placement) -> int:
        """The result code that refuses the lease now, or 0 if it can be granted."""
        primary = self._primary
        needs_resync = not placement.identical and primary.recovery.needs_resync(oid)
        if needs_resync or primary.former.behind or oid in primary.divergent.oids:
            return Result.NETWORK_ERROR
        return primary.refusal(oid, placement)

    def _grant(
        self, oid: int, lessee: NodeId, number: int, placement: Placement, answer: Answer, finish: Answer
    ) -> None:
        def begin(result: int) -> None:
            refused = result or self._refusal(oid, placement)
            answer(refused)
            if refused:
                finish(0)
                return
            terms = (self, oid, self._peers.link(lessee), number, finish)
            lease = self._granted[oid] = (
                _Lease(*terms) if placement.identical else _ShardLease(*terms, placement.replica_nodes)
            )
            self._primary.queues.yield_to_others(oid, lease.revoke)
            if len(self._granted) > GRANTED_MAX:
                next(iter(self._granted.values())).revoke()

        if placement.identical or self._refusal(oid, placement):
            begin(0)
        else:
            self.hand_over(oid, placement.replica_nodes, begin)

    def _revoke_part(self, oid: int, link: PeerLink, number: int) -> None:
        """Puts one object's part of a volume lease into its empty queue, and revokes it."""

        def begin(finish: Answer) -> None:
            lease = self._granted[oid] = _Lease(self, oid, link, number, finish)
            self._primary.queues.yield_to_others(oid, lease.revoke)
            lease.revoke()

        self._primary.queues.enter(oid, begin, _ignore)

    def hand_over(self, oid: int, replica_nodes: tuple[NodeId, ...] | None, done: Answer) -> None:
        """As ``ShardUndo.hand_over``. If that fails, the object is resynced before its next change.

        ``replica_nodes`` are the object's nodes, or ``None`` if they have changed. All members are asked then.
        """

        def handed(result: int) -> None:
            if result:
                self._primary.divergent.oids[oid] = None
            done(result)

        if self.state.status is not ClusterStatus.OK or not (placement := self._placer.placement(oid)).here:
            handed(Result.OLD_NODE_VER)
        elif replica_nodes is None:
            self._undo.resolve(oid, placement.scheme.shards_to_read, handed)
        else:
            self._undo.hand_over(oid, replica_nodes, handed)

    @property
    def granted(self) -> int:
        """The number of leases that this primary has granted."""
        return len(self._granted)

    def ended(self, lease: _Lease) -> None:
        """Ends the lease, so that this primary orders the object again."""
        if self._granted.get(lease.oid) is lease:
            del self._granted[lease.oid]
            lease.finish(0)

    def tick(self) -> None:
        """Repeats the revocations that have failed, and forgets idle objects of volume leases."""
        if len(self._ours) > len(self.held) + IDLE_MAX:
            self._ours.intersection_update((*self.held, *self._primary.queues.busy_oids()))
        if self.granted_volumes.unreached:
            self.granted_volumes.tick()
        if self.unreached:
            unreached, self.unreached = self.unreached, []
            for lease in unreached:
                if self._granted.get(lease.oid) is lease:
                    lease.revoke()


def _ignore(_: int) -> None:
    """Ignores the result, because requests and grants of leases send their own responses."""
