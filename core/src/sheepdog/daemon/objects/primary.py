"""The primary of an object: puts the changes to it in order and brings them to every holder.

Every change of an object goes through the first node of its placement. Changes of one object share a *lane*: plain
writes of replicated objects follow each other without waiting for answers, because a holder applies what comes over one
connection in the order it comes; whatever reads before it writes (creates, erasure-coded writes, map writes, removals,
settling) runs alone in its lane. So two gateways can never leave two copies in different states. A gateway that writes
an object again and again may be lent its lane (see ``loans``).

A change that reached only some holders marks the object as unsettled (see ``unsettled``).

A sheep learns of a new epoch in its own time. Until then it answers reads from copies that may not be among the
object's holders any more; so a change waits until every former holder is known to have come to the present epoch.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.objects.missing import Recovery
from sheepdog.daemon.objects.placement import Placement, Placer
from sheepdog.daemon.objects.unsettled import Unsettled
from sheepdog.daemon.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.requests.retries import RETRYABLE
from sheepdog.daemon.state import OK, SheepState
from sheepdog.daemon.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.storage.shards import INLINE_BYTES_MAX, Shards
from sheepdog.model.ids import is_sparse
from sheepdog.model.moves import moves
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.wire.extensions import DISCARD, LOW_WATER
from sheepdog.wire.header import Response
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

NOT_TOLD = -1  # no low-water mark
WRITE_PEER = int(Op.WRITE_PEER)
MOVED = -1  # result of a write that waited here while its object's order went back to the primary; never sent
FORMER_MAX = 64
UNKNOWN = Ring(())  # stands for rings of which nothing is known here

Done: TypeAlias = Callable[[int], None]
Start: TypeAlias = Callable[[Done], None]


def worse(so_far: int, result: int) -> int:
    """What a write has come to, after an error at one more holder. One that no retry can mend outweighs the others."""
    if so_far and so_far not in RETRYABLE:
        return so_far
    # Who lacks the object gets it when it is settled; then the gateway's retry succeeds.
    return Result.NETWORK_ERROR if result == Result.NO_OBJ else result


class Lane:
    """The order of one object's changes while any is under way."""

    __slots__ = ("advancing", "alone", "running", "waiting", "wanted")

    def __init__(self) -> None:
        self.running = 0
        self.alone = False
        self.advancing = False  # those who wait are being started
        self.wanted: Callable[[], None] | None = None  # told when somebody has to wait
        self.waiting: deque[tuple[bool, Start, Done]] | None = None  # made when somebody has to


class FanOut:
    """Collects the results of one change at its holders and answers when the last is in."""

    __slots__ = ("_count", "_done", "_left", "_sequence", "_unsettled", "missing", "result", "succeeded")

    def __init__(self, count: int, unsettled: Unsettled, oid: int, done: Done) -> None:
        self._count = count
        self._left = count
        self._done = done
        self._unsettled = unsettled
        self._sequence = unsettled.begin(oid)
        self.result = 0
        self.succeeded = 0
        self.missing = 0

    @property
    def sequence(self) -> int:
        return self._sequence

    def one(self, result: int, _: object = None) -> None:
        """A holder's result is in. An error that no retry can mend outweighs one that it can."""
        if not result:
            self.succeeded += 1
        elif result == Result.NO_OBJ:
            self.missing += 1
        elif not self.result or self.result in RETRYABLE:
            self.result = result
        self._left -= 1
        if not self._left:
            self._finish()

    def answered(self, response: Response) -> None:
        """As ``one``, for an answer from another sheep."""
        if response.result:
            self.one(response.result)
            return
        self.succeeded += 1
        self._left -= 1
        if not self._left:
            self._finish()

    def _finish(self) -> None:
        result = self.result
        if self.missing and not result:
            # Some have the object and some do not: settling gives it to all, then the gateway's retry succeeds.
            result = Result.NETWORK_ERROR if self.succeeded else Result.NO_OBJ
        # Whoever did not answer, or answered from a newer epoch, may have applied it nevertheless.
        self._unsettled.end(self._sequence, complete=not result or self.missing == self._count)
        self._done(result)

    def unsent(self, result: int) -> None:
        """Instead of all results: no holder has heard of the change."""
        self._unsettled.end(self._sequence, complete=True)
        self._done(result)


class _Write:
    """A small write that was made here, and is on its way to the other holders."""

    __slots__ = ("done", "epoch", "lane", "left", "oid", "primary", "result", "sequence")

    def __init__(
        self, primary: Primary, epoch: int, oid: int, lane: Lane, sequence: int, left: int, done: Done
    ) -> None:
        self.primary = primary
        self.epoch = epoch
        self.oid = oid
        self.lane = lane
        self.sequence = sequence
        self.left = left
        self.done = done
        self.result = 0

    def flushed(self, result: int, _: object) -> None:
        """It is on stable storage here, or that failed."""
        self.one(self.primary.ended_at(self.epoch, result))

    def answered(self, response: Response) -> None:
        if response.result:
            self.one(response.result)
        elif self.left > 1:
            self.left -= 1
        else:
            self.finish()

    def one(self, result: int) -> None:
        if result:
            self.result = worse(self.result, result)
        self.left -= 1
        if not self.left:
            self.finish()

    def finish(self) -> None:
        self.primary.unsettled.end(self.sequence, complete=not self.result)
        self.primary.leave(self.oid, self.lane)
        self.done(self.result)


class Primary:
    """Orders the changes of the objects whose first holder is this sheep."""

    def __init__(
        self,
        state: SheepState,
        shards: Shards | None,
        peers: PeerPool,
        placer: Placer,
        unsettled: Unsettled,
        recovery: Recovery | None = None,
    ) -> None:
        self._state = state
        self._shards = shards
        self._peers = peers
        self._placer = placer
        self.unsettled = unsettled
        self.recovery = recovery
        self._lanes: dict[int, Lane] = {}
        self.borrowed: set[int] = set()
        """Objects that this sheep orders though others are their primaries (see ``loans``)."""
        self._lone = False  # the last small write began while no other change was under way
        self._ring = state.ring
        self._former: list[Ring] = []  # older rings
        self._behind: dict[NodeId, None] = {}  # sheep of which we do not know that they have left the older rings
        self._asking: set[NodeId] = set()
        self._asked_behind = True  # since the epoch began
        state.observe(self._changed)

    @property
    def shards(self) -> Shards:
        """The local store; only a sheep that stores objects is ever a primary."""
        assert self._shards is not None, "a gateway cannot be a primary"
        return self._shards

    # ---- order

    def enter(self, oid: int, alone: bool, start: Start, done: Done) -> None:
        """``start(finish)`` runs in the object's lane: at once, or after what came before it."""
        lane = self._lanes.get(oid)
        if lane is None:
            lane = self._lanes[oid] = Lane()
        elif lane.waiting or lane.alone or (alone and lane.running):
            if lane.waiting is None:
                lane.waiting = deque()
            lane.waiting.append((alone, start, done))
            if lane.wanted is not None:
                lane.wanted()
            return
        self._run(oid, lane, alone, start, done)

    def last_waiting(self, oid: int) -> Start | None:
        """What has entered the object's lane last, unless it has begun."""
        lane = self._lanes.get(oid)
        return lane.waiting[-1][1] if lane is not None and lane.waiting else None

    def _run(self, oid: int, lane: Lane, alone: bool, start: Start, done: Done) -> None:
        lane.running += 1
        lane.alone = alone
        start(partial(self._finished, oid, lane, done))

    def _finished(self, oid: int, lane: Lane, done: Done, result: int) -> None:
        self.leave(oid, lane)
        done(result)

    def join(self, oid: int) -> Lane | None:
        """A plain write runs in the object's lane until ``leave``, if it has to wait for nothing."""
        lane = self._lanes.get(oid)
        if lane is None:
            lane = self._lanes[oid] = Lane()
        elif lane.alone or lane.waiting:
            return None
        lane.running += 1
        return lane

    def leave(self, oid: int, lane: Lane) -> None:
        """A change has ended, and what waited for that begins."""
        lane.running -= 1
        if not lane.running:
            lane.alone = False
            lane.wanted = None
        if lane.waiting and not lane.advancing:
            # What is refused ends at once and comes here again: the stack must not grow with each that waits.
            lane.advancing = True
            try:
                while lane.waiting and not lane.alone and not (lane.waiting[0][0] and lane.running):
                    self._run(oid, lane, *lane.waiting.popleft())
            finally:
                lane.advancing = False
        if not lane.running and not lane.waiting and self._lanes.get(oid) is lane:
            del self._lanes[oid]

    def busy(self, oid: int) -> bool:
        """A change of this object is under way."""
        return oid in self._lanes

    def yield_lane(self, oid: int, wanted: Callable[[], None]) -> None:
        """Who is alone in the lane of the object makes way: ``wanted()`` when somebody waits behind it."""
        lane = self._lanes[oid]
        lane.wanted = wanted
        if lane.waiting:
            wanted()

    @property
    def lanes(self) -> int:
        """Objects of which changes are under way."""
        return sum(1 for lane in self._lanes.values() if lane.wanted is None or lane.waiting)

    def ended_at(self, epoch: int, result: int) -> int:
        """A change that ended under a newer epoch may have missed a new holder: the gateway repeats it there."""
        return result if result or self._state.epoch == epoch else Result.OLD_NODE_VER

    def is_current(self, placement: Placement) -> bool:
        """The placement is that of the present epoch, and this sheep is a member of it."""
        return placement.ring is self._state.ring and self._state.status is OK

    def refusal(self, oid: int, placement: Placement) -> int:
        """Why a change cannot be made now at the holders of ``placement``; 0 if it can."""
        if not self.is_current(placement):
            return Result.OLD_NODE_VER  # while the change waited for its turn an epoch began, or our session ended
        if self._behind and self._served_elsewhere(oid, placement):
            return Result.NETWORK_ERROR
        return 0

    # ---- the beginning of an epoch

    def _changed(self) -> None:
        """With a new ring, other sheep may go on under an older one for a moment.

        That concerns those which held something that we order now, and do not hold it any more. Recovery may hear from
        them anyhow (``met``); they are asked when a change has to wait for that, or with the next tick.
        """
        state = self._state
        if self._shards is None:
            return  # nothing is changed here
        if state.status is not OK:
            self._ring = UNKNOWN  # others may have epochs now that we hear nothing of
            return
        ring, self._ring = self._ring, state.ring
        if ring is self._ring:
            return
        if state.epoch == 1:
            self._former, self._behind = [], {}
            return  # no ring of this cluster is older
        self._former.append(ring)
        if len(self._former) > FORMER_MAX:
            self._former = [UNKNOWN]
        self._behind = self._relieved()
        if not self._behind:
            self._former.clear()
        self._asked_behind = False

    def _relieved(self) -> dict[NodeId, None]:
        """The members that may answer reads, by one of the former rings, of what we order and they do not hold now."""
        me = self._state.me.id
        relieved: set[NodeId] = set()
        for ring in self._former:
            moved = moves(ring, self._ring, self._state.widths)
            if moved is None:
                relieved.update(node.id for node in self._ring.with_disks)
                break
            for before, now in moved:
                if now[0] == me:
                    relieved.update(node for node in before if node not in now)
        return dict.fromkeys(node.id for node in self._ring.with_disks if node.id in relieved and node.id != me)

    def _served_elsewhere(self, oid: int, placement: Placement) -> bool:
        """A former holder may still answer reads of ``oid`` from its copy, which the change would not reach."""
        behind = [node for node in self._behind if node not in placement.holders]
        if not behind:
            return False  # who holds it now answers the change only when it has come to this epoch
        shards = placement.scheme.shards
        served = any(
            not ring.storage or any(node.id in behind for node in ring.holders(oid, shards)) for ring in self._former
        )
        if served and not self._asked_behind:
            self._ask_behind()
        return served

    def _ask_behind(self) -> None:
        """Every answer tells the epoch of who gives it."""
        self._asked_behind = True
        low_water = self.unsettled.low_water
        for node in list(self._behind):
            if node not in self._asking:
                self._asking.add(node)
                self._peers.link(node).object_request(
                    LOW_WATER, self._state.epoch, 0, partial(self._epoch_told, node), tail=low_water
                )

    def _epoch_told(self, node: NodeId, response: Response) -> None:
        self._asking.discard(node)
        if response.result != Result.NETWORK_ERROR:
            self.met(node, response.epoch)

    def met(self, node: NodeId, epoch: int) -> None:
        """``node`` has answered under ``epoch``."""
        if self._behind and (epoch - self._state.epoch) & 0xFFFFFFFF < 0x80000000:
            self._behind.pop(node, None)
            if not self._behind:
                self._former.clear()

    # ---- replicated objects

    def write(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """Bytes of an existing object are replaced at every holder.

        The object's primary is this sheep, or has lent it the order. If that is over when the write's turn comes, the
        result is ``MOVED``.
        """
        state, unsettled = self._state, self.unsettled
        shards = self._shards if placement.local else None
        lane = self._lanes.get(oid)
        if (
            len(data) <= INLINE_BYTES_MAX and (lane is None or not (lane.alone or lane.waiting))
            and placement.ring is state.ring and state.status is OK and not self._behind
        ):  # fmt: skip
            # Most writes: as below, in one go. What cannot be made at once is left to the long way.
            follows_lone, self._lone = self._lone, not unsettled.in_flight
            if follows_lone and self._lone and placement.writes_well:
                self._write_lone(oid, offset, data, placement, done)
                return
            sequence = unsettled.begin(oid)
            if shards is None or shards.try_write(placement.replica, offset, data) == 0:
                placement.writes_well = shards is not None and bool(placement.links)
                if lane is None:
                    lane = self._lanes[oid] = Lane()
                lane.running += 1
                links, flushing = placement.links, shards if shards is not None and shards.durable else None
                epoch, copies, low_water = state.epoch, placement.copies, unsettled.low_water
                write = _Write(self, epoch, oid, lane, sequence, len(links) + (flushing is not None), done)
                for link in links:
                    link.change_request(
                        WRITE_PEER, epoch, oid, offset, data, copies, 0, 0, sequence, low_water, write.answered
                    )
                if flushing is not None:
                    flushing.commit(placement.replica, write.flushed)
                elif not links:
                    write.finish()
                return
            unsettled.end(sequence, complete=True)
        alone = len(data) > INLINE_BYTES_MAX or (shards is not None and shards.busy(placement.replica))
        self.enter(oid, alone, partial(self.write_now, oid, offset, data, placement), done)

    def _write_lone(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """For a guest that waits for each write: the other holders make it while we do.

        Should it fail here after all, it has failed as at any holder, and the next attempt is made here first.
        """
        lane, links, epoch = self.join(oid), placement.links, self._state.epoch
        assert lane is not None, "the caller has looked"

        def ended(result: int) -> None:
            if result:
                placement.writes_well = False
                result = worse(0, result)  # what nobody has, the next attempt may still find
            self.leave(oid, lane)
            done(result)

        fan = FanOut(1 + len(links), self.unsettled, oid, ended)
        sequence, low_water, copies, answered = fan.sequence, self.unsettled.low_water, placement.copies, fan.answered
        for link in links:
            link.change_request(
                WRITE_PEER, epoch, oid, offset, data, copies, 0, 0, sequence, low_water, answered, None, False, True
            )
        self.shards.write(placement.replica, offset, data, lambda result, _: fan.one(self.ended_at(epoch, result)))

    def write_now(
        self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done, *, fetched: bool = False
    ) -> None:
        """As ``write``, for a caller that is in the lane already.

        :param fetched: a copy that was missing here has been brought.
        """
        refused = self.refusal(oid, placement)
        if refused:
            done(refused)
            return
        if not placement.here and oid not in self.borrowed:
            done(MOVED)
            return
        epoch = self._state.epoch
        if not placement.local:
            self._send_write(
                epoch, oid, offset, data, placement, FanOut(len(placement.links), self.unsettled, oid, done)
            )
            return
        shards = self.shards
        key = placement.replica
        fan = FanOut(1 + len(placement.links), self.unsettled, oid, done)
        # The local write is first: an object that is missing here is fetched before anybody's copy changes.
        result = shards.try_write(key, offset, data)
        if result:
            if result == Result.NO_SPACE and len(data) > BLOCK_BYTES:
                # Where the guest had discarded, space may end inside a write. The copies are brought in step again.
                self.unsettled.end(fan.sequence, complete=False)
                done(result)
                return
            if not placement.here and result == Result.NO_OBJ:
                fan.unsent(MOVED)  # the primary sees to what is missing
                return
            if result != Result.NO_OBJ or self.recovery is None or fetched:
                fan.unsent(result)
                return

            def again(outcome: int) -> None:
                if outcome:
                    fan.unsent(outcome)
                else:
                    self.unsettled.end(fan.sequence, complete=True)
                    self.write_now(oid, offset, data, placement, done, fetched=True)

            # What comes later waits: its client may have sent it after this one's client gave up.
            self._lanes[oid].alone = True
            self.recovery.fetch(oid, REPLICA, again)
            return

        self._send_write(epoch, oid, offset, data, placement, fan)
        if result is None:
            shards.write(key, offset, data, lambda outcome, _: fan.one(self.ended_at(epoch, outcome)))
        elif shards.durable:
            shards.commit(key, lambda outcome, _: fan.one(self.ended_at(epoch, outcome)))
        else:
            fan.one(0)

    def _send_write(self, epoch: int, oid: int, offset: int, data: Buffer, placement: Placement, fan: FanOut) -> None:
        """To all holders but this sheep."""
        sequence, low_water, copies = fan.sequence, self.unsettled.low_water, placement.copies
        for link in placement.links:
            link.change_request(WRITE_PEER, epoch, oid, offset, data, copies, 0, 0, sequence, low_water, fan.answered)

    def discard_now(self, oid: int, offset: int, length: int, placement: Placement, done: Done) -> None:
        """Bytes of an existing object are zeros at every holder and need no space. For a caller alone in the lane."""
        refused = self.refusal(oid, placement)
        if refused:
            done(refused)
            return
        epoch = self._state.epoch
        fan = FanOut(1 + len(placement.others), self.unsettled, oid, done)
        for link in placement.links:
            link.object_request(
                DISCARD, epoch, oid, fan.answered, cow_oid=fan.sequence, copies=placement.copies, offset=offset,
                length=length, tail=self.unsettled.low_water,
            )  # fmt: skip
        self.shards.discard(placement.replica, offset, length, lambda result, _: fan.one(self.ended_at(epoch, result)))

    def create(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """The object exists at every holder, zeros but for ``data``; an older one is replaced."""
        self.enter(oid, True, lambda finish: self.create_now(oid, offset, data, placement, finish), done)

    def create_now(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """As ``create``, for a caller that is in the lane already."""
        refused = self.refusal(oid, placement)
        if refused:
            done(refused)
            return
        epoch = self._state.epoch
        fan = FanOut(1 + len(placement.others), self.unsettled, oid, done)
        for link in placement.links:
            link.change_request(
                Op.CREATE_AND_WRITE_PEER, epoch, oid, offset, data, placement.copies, placement.policy, 0,
                fan.sequence, self.unsettled.low_water, fan.answered,
            )  # fmt: skip
        self.shards.create(
            placement.replica, offset, data, max(placement.object_bytes, offset + len(data)), is_sparse(oid),
            lambda result, _: fan.one(self.ended_at(epoch, result)),
        )  # fmt: skip

    def remove(self, oid: int, placement: Placement, done: Done) -> None:
        """The object is gone at every holder; NO_OBJ when nobody had it. Serves erasure-coded objects too."""
        self.enter(oid, True, lambda finish: self.remove_now(oid, placement, finish), done)

    def remove_now(self, oid: int, placement: Placement, done: Done) -> None:
        refused = self.refusal(oid, placement)
        if refused:
            done(refused)
            return
        epoch = self._state.epoch
        identical = placement.scheme.identical
        placement.writes_well = False

        def finish(result: int) -> None:
            # A holder that lacked it is no obstacle: nobody has it now, which is what was asked for.
            if fan.result not in RETRYABLE:
                self.unsettled.settled(oid)
            done(0 if fan.succeeded and not fan.result else result)

        fan = FanOut(len(placement.holders), self.unsettled, oid, finish)
        for index, node in enumerate(placement.holders):
            if node == self._state.me.id:
                key = ShardKey(oid, REPLICA if identical else index)
                self.shards.remove(key, lambda result, _: fan.one(self.ended_at(epoch, result)))
            else:
                self._peers.link(node).object_request(
                    Op.REMOVE_PEER, epoch, oid, fan.answered, ec_index=index, copy_policy=placement.policy,
                    tail=self.unsettled.low_water,
                )  # fmt: skip

    # ---- settling

    def settle(self, oid: int, done: Done) -> None:
        """Every holder has the same version of the object (see ``recovery.settle``)."""
        mender = self.recovery.mender if self.recovery is not None else None
        if mender is None:
            done(Result.OLD_NODE_VER)
            return
        self.enter(oid, True, partial(mender.settle, oid), done)

    # ---- now and then

    @property
    def behind(self) -> bool:
        """Some sheep may still serve under an older ring, and is asked with each tick."""
        return bool(self._behind)

    def tick(self) -> None:
        """Who has had changes, but nothing since these were complete, is told so; who may be behind is asked."""
        if self._behind:
            self._ask_behind()
        low_water = self.unsettled.low_water
        for link in self._peers.links():
            earlier, link.told_at_tick = link.told_at_tick, link.told
            if link.told != earlier and not link.idle:
                continue  # changes follow each other, and each one tells it
            if link.told and link.told != low_water:
                link.told = link.told_at_tick = low_water
                link.object_request(LOW_WATER, self._state.epoch, 0, partial(_low_water_told, link), tail=low_water)


def _low_water_told(link: PeerLink, response: Response) -> None:
    if response.result == Result.NETWORK_ERROR:
        link.told = NOT_TOLD  # again with the next tick
