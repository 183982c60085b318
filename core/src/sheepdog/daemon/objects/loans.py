"""The order of an object is lent to the gateway that writes it.

Changes of an object go through its primary, which puts them in order. But most volumes have one guest. So a gateway
that has brought several writes of an object to its primary, or has a large one, asks to put them in order itself, until
somebody else wants to change it. Then a write takes one hop instead of two, and where the gateway has a copy, one
message less.

At every moment of an epoch exactly one sheep orders an object:

* A loan is an operation that runs alone in the primary's lane of the object: it begins when all earlier changes have
  ended, and whatever comes later waits behind it. Nothing else at the primary has to know of loans.
* Who waits there has the loan called back. The gateway sends no more changes of the object, waits for those under way,
  and then until every holder has answered once more: what a broken connection may have left on its way is dead then,
  because a new one ends the older ones of the same sheep (see ``fencing``).
* An epoch ends all loans. A gateway that has not heard of it goes on for a moment, as a primary does that was replaced:
  holders that are further on refuse, and without all of them no change is complete.
* A fence at a primary (see ``fencing``) lets a new client of the gateway write only after older requests, which other
  sheep had brought there. These may wait for the return of a loan, so the gateway first lets go of all it has from that
  primary.
* Strips are handed over (``StripUndo.hand_over``) before a loan begins and before it leaves the lane, so that nobody
  builds on a change that the other one left half-way. A loan of strips that an epoch has ended is *lapsed*: it stays
  in the lane, and they are handed over when somebody wants the object.

What a borrower cannot do at once goes to the primary as ever, which so gets its loan back.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from sheepdog.daemon.objects.placement import Placement, Placer
from sheepdog.daemon.objects.primary import Primary
from sheepdog.daemon.objects.striped_undo import StripUndo
from sheepdog.daemon.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import LEND, LOW_WATER, RECALL
from sheepdog.wire.header import Response
from sheepdog.wire.results import Result

HABIT = 4  # writes of an object that go to its primary before its order is asked for
MUCH_BYTES = 1 << 20  # of a write that does not wait for a habit
SHARED = -64  # where the count begins again after somebody else wanted it
HABITS_MAX = 1 << 14  # objects whose writes are counted
LENT_MAX = 1 << 12  # by one primary; the oldest is called back for another

Answer = Callable[[int], None]


class _Loan:
    """What a primary has lent."""

    __slots__ = ("called_back", "finish", "link", "loans", "number", "oid", "wanted")

    def __init__(self, loans: Loans, oid: int, link: PeerLink, number: int, finish: Answer) -> None:
        self.loans = loans
        self.oid = oid
        self.link = link
        self.number = number  # of the borrower
        self.finish = finish
        self.wanted = False
        self.called_back = False  # and no answer is here yet

    def call_back(self) -> None:
        self.wanted = True
        if not self.called_back:
            self.called_back = True
            self.link.object_request(
                RECALL, self.loans.state.epoch, self.oid, self._returned, cow_oid=self.number, patient=True
            )

    def _returned(self, response: Response) -> None:
        if response.result:
            self.called_back = False
            self.loans.unreached.append(self)
        else:
            self.back()

    def lapse(self, placement: Placement | None) -> None:
        """Its epoch is over. ``placement`` is the object's present one, ``None`` while this sheep does not serve."""
        self.back()

    def back(self) -> None:
        """Nothing of the borrower can reach a holder any more."""
        self.loans.ended(self)


class _StripLoan(_Loan):
    """A loan of an erasure-coded object."""

    __slots__ = ("holders", "lapsed", "returning")

    def __init__(
        self, loans: Loans, oid: int, link: PeerLink, number: int, finish: Answer, holders: tuple[NodeId, ...]
    ) -> None:
        super().__init__(loans, oid, link, number, finish)
        self.holders: tuple[NodeId, ...] | None = holders  # None when there may have been others since
        self.lapsed = False
        self.returning = False

    def call_back(self) -> None:
        if self.lapsed:
            self.back()
        else:
            super().call_back()

    def lapse(self, placement: Placement | None) -> None:
        self.lapsed = True
        if placement is None or placement.holders != self.holders:
            self.holders = None
        if self.wanted or (placement is not None and not placement.here):
            self.back()

    def back(self) -> None:
        if not self.returning:
            self.returning = True
            self.loans.hand_over(self.oid, self.holders, lambda _: self.loans.ended(self))


class Loans:
    """Of one sheep that stores objects: those it has, and those it gave."""

    def __init__(self, state: SheepState, placer: Placer, primary: Primary, peers: PeerPool, undo: StripUndo) -> None:
        self._undo = undo
        self.state = state
        self._placer = placer
        self._primary = primary
        self._peers = peers
        self.borrowed: dict[int, int] = {}
        """The objects whose writes do not go to their primaries, with the numbers of the loans. Also those that were
        asked for: their writes wait in the lane until the answer is here."""
        self._ours = primary.borrowed
        self._asking: dict[int, int] = {}
        self._number = 0
        self._habits: dict[int, int] = {}
        self._lent: dict[int, _Loan] = {}
        self.unreached: list[_Loan] = []
        """Loans that were called back in vain: again with the next tick."""
        self._epoch = state.epoch
        self._status = state.status
        state.observe(self._changed)

    def _changed(self) -> None:
        state = self.state
        if (state.epoch, state.status) == (self._epoch, self._status):
            return
        self._epoch, self._status = state.epoch, state.status
        self.borrowed.clear()
        self._ours.clear()
        self._habits.clear()
        if self._lent:
            self._peers.outbox.defer(partial(self._lapse, list(self._lent.values())))

    def _lapse(self, loans: list[_Loan]) -> None:
        serves = self.state.status is ClusterStatus.OK
        for loan in loans:
            loan.lapse(self._placer.placement(loan.oid) if serves else None)

    # ---- as a gateway

    def wrote(self, oid: int, placement: Placement) -> None:
        """A write of a plain object is on its way to the primary."""
        habits = self._habits
        count = habits.get(oid, 0) + 1
        if count < HABIT or self._primary.busy(oid):
            if len(habits) >= HABITS_MAX:
                habits.clear()
            habits[oid] = count
            return
        self._borrow(oid, placement)

    def will_write_much(self, oid: int, placement: Placement) -> None:
        """A large write of a plain object is about to be made. Asking first costs less than sending it once more."""
        saves = placement.local or not placement.identical  # whole copies for others have as far to go from here
        if saves and oid not in self.borrowed and self._habits.get(oid, 0) >= 0 and not self._primary.busy(oid):
            self._borrow(oid, placement)

    def _borrow(self, oid: int, placement: Placement) -> None:
        self._habits.pop(oid, None)
        self._number += 1
        self.borrowed[oid] = self._asking[oid] = self._number
        self._primary.enter(oid, True, partial(self._ask, oid, self._number, placement), _ignore)

    def _ask(self, oid: int, number: int, placement: Placement, finish: Answer) -> None:
        link = placement.primary_link
        assert link is not None, "the primary is another sheep"
        epoch = self.state.epoch
        self._ours.discard(oid)  # an earlier loan that we let go

        def answered(response: Response) -> None:
            del self._asking[oid]
            if not response.result and self.state.epoch == epoch:
                self._ours.add(oid)
            elif self.borrowed.get(oid) == number:
                del self.borrowed[oid]
                self._habits[oid] = SHARED
            finish(0)

        link.object_request(LEND, epoch, oid, answered, cow_oid=number, patient=True)

    def let_go(self, primary: NodeId) -> None:
        """What is written from now on goes to that primary, which will call back what we have."""
        for oid in [oid for oid in self.borrowed if self._placer.placement(oid).primary == primary]:
            del self.borrowed[oid]

    def give_back(self, oid: int, number: int, answer: Answer) -> None:
        """The primary wants to order the object: ``answer(0)`` when nothing of ours can reach a holder any more.

        What waits in the lane is made first. Sent to the primary now, it could come after what was written since by a
        client that has gone from here to another sheep.
        """
        if self._asking.get(oid, number) != number:
            # A loan that we let go. Nothing of it is under way, and we get the next one only after this answer.
            self._reach_all(oid, answer)
            return
        if self.borrowed.pop(oid, None) is not None:  # else we let it go by ourselves, and nobody else may want it
            self._habits[oid] = SHARED
        self._primary.enter(oid, True, partial(self._return, oid), answer)

    def _return(self, oid: int, finish: Answer) -> None:
        self._ours.discard(oid)
        self._reach_all(oid, finish)

    def _reach_all(self, oid: int, done: Answer) -> None:
        """``done(0)`` when every other holder has answered."""
        links = self._placer.placement(oid).links
        results: list[int] = []

        def answered(response: Response) -> None:
            results.append(response.result)
            if len(results) == len(links):
                done(Result.NETWORK_ERROR if Result.NETWORK_ERROR in results else 0)

        for link in links:
            link.object_request(LOW_WATER, self.state.epoch, 0, answered, tail=self._primary.unsettled.low_water)
        if not links:
            done(0)

    # ---- as a primary

    def lend(self, oid: int, borrower: NodeId, number: int, answer: Answer) -> None:
        """``borrower`` is to order the object's changes: ``answer(0)`` when it may begin."""
        placement = self._placer.plain()[oid]
        if placement is None or not placement.here or borrower == self.state.me.id:
            answer(Result.INVALID_PARMS)
            return
        if refused := self._refusal(oid, placement):
            answer(refused)
            return
        self._primary.enter(oid, True, partial(self._lend, oid, borrower, number, placement, answer), _ignore)

    def _refusal(self, oid: int, placement: Placement) -> int:
        """Why the object cannot be lent now; 0 if it can."""
        primary = self._primary
        mends = not placement.identical and primary.recovery is not None and primary.recovery.must_mend(oid)
        if mends or primary.behind or oid in primary.unsettled.oids:
            return Result.NETWORK_ERROR
        return primary.refusal(oid, placement)

    def _lend(
        self, oid: int, borrower: NodeId, number: int, placement: Placement, answer: Answer, finish: Answer
    ) -> None:
        def begin(result: int) -> None:
            refused = result or self._refusal(oid, placement)
            answer(refused)
            if refused:
                finish(0)
                return
            terms = (self, oid, self._peers.link(borrower), number, finish)
            loan = self._lent[oid] = _Loan(*terms) if placement.identical else _StripLoan(*terms, placement.holders)
            self._primary.yield_lane(oid, loan.call_back)
            if len(self._lent) > LENT_MAX:
                next(iter(self._lent.values())).call_back()

        if placement.identical or self._refusal(oid, placement):
            begin(0)
        else:
            self.hand_over(oid, placement.holders, begin)

    def hand_over(self, oid: int, holders: tuple[NodeId, ...] | None, done: Answer) -> None:
        """As ``StripUndo.hand_over``. If that cannot be done, the object is settled before its next change.

        :param holders: ``None`` if they have changed: all members are asked then.
        """

        def handed(result: int) -> None:
            if result:
                self._primary.unsettled.oids[oid] = None
            done(result)

        if self.state.status is not ClusterStatus.OK or not (placement := self._placer.placement(oid)).here:
            handed(Result.OLD_NODE_VER)
        elif holders is None:
            self._undo.resolve(oid, placement.scheme.shards_to_read, handed)
        else:
            self._undo.hand_over(oid, holders, handed)

    @property
    def lent(self) -> int:
        """Objects of ours that others order."""
        return len(self._lent)

    def ended(self, loan: _Loan) -> None:
        """The order of its object is ours again."""
        if self._lent.get(loan.oid) is loan:
            del self._lent[loan.oid]
            loan.finish(0)

    def tick(self) -> None:
        """Loans are called back again where the borrower could not be reached."""
        if self.unreached:
            unreached, self.unreached = self.unreached, []
            for loan in unreached:
                if self._lent.get(loan.oid) is loan:
                    loan.call_back()


def _ignore(_: int) -> None:
    """Asking and lending answer for themselves."""
