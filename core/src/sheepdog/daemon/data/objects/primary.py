"""The primary of an object: puts its changes in order and sends them to all its nodes.

Every change of an object goes through the first node of its placement, so two gateways can never leave two replicas in
different states. ``queues`` keeps the order, and ``fanout`` collects the results. A gateway that writes an object
repeatedly can get its write lease, and then runs ``write`` in place of the primary (see ``leases``).

Writes come in batches; a single write is a batch of one. The writes of a batch that go to the same nodes are encoded
once and sent together, and each one has its own result.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.fanout import FanOut
from sheepdog.daemon.data.objects.former_replicas import FormerReplicas
from sheepdog.daemon.data.objects.missing import Recovery
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.queues import Done, ObjectQueues
from sheepdog.daemon.data.requests.peers import Answer, PeerLink, PeerPool
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.data.storage.shards import INLINE_BYTES_MAX, Shards
from sheepdog.daemon.data.storage.write_cache import WriteCache
from sheepdog.daemon.state import OK, SheepState
from sheepdog.wire.extensions import FORWARD_WRITE
from sheepdog.wire.header import Response
from sheepdog.wire.opcodes import Op
from sheepdog.wire.peer_messages import (
    LowWater,
    Message,
    ReplicaDiscard,
    ReplicaWrite,
    Resync,
    ShardChange,
    ShardRemoval,
)
from sheepdog.wire.results import Result

BATCH_MAX = 8  # writes; the other nodes work on one batch while the next is made here
NOT_TOLD = -1  # the node's low-water mark is unknown
MOVED = -1  # result of a change that has to go to the primary after all; never sent


class OrderedChange(Protocol):
    """A change that has been admitted, and that this sheep orders."""

    opcode: int  # one of the FORWARD opcodes, or DISCARD
    oid: int
    offset: int
    data: Buffer
    placement: Placement
    source: int  # as in ``ForwardedChange``
    length: int  # of a discard
    cached: bool  # of a write: the replicas may acknowledge it before it is durable

    @property
    def applied(self) -> Done:
        """Called once, with the result."""


@dataclass(slots=True)
class PlainChange:
    """An ``OrderedChange`` with no other state."""

    oid: int
    offset: int
    data: Buffer
    placement: Placement
    applied: Done
    opcode: int = FORWARD_WRITE
    source: int = 0
    length: int = 0
    cached: bool = False


class Primary:
    """Orders the changes of the objects whose first node is this sheep."""

    def __init__(
        self,
        state: SheepState,
        shards: Shards | None,
        cache: WriteCache | None,
        peers: PeerPool,
        divergent: DivergentObjects,
        recovery: Recovery,
    ) -> None:
        self._state = state
        self._shards = shards
        self.cache = cache
        self._peers = peers
        self.divergent = divergent
        self.recovery = recovery
        self.queues = ObjectQueues()
        self.former = FormerReplicas(state, peers, divergent, stores=shards is not None)
        self.leased: set[int] = set()
        """Objects of other primaries whose write leases this sheep has."""
        self._unsent: list[tuple[Message, Answer]] = []  # writes of the present batch that go to the same nodes
        self._unsent_to: Placement | None = None

    @property
    def shards(self) -> Shards:
        """The local store; only a sheep that stores objects is ever a primary."""
        assert self._shards is not None, "a gateway cannot be a primary"
        return self._shards

    # ---- the rules of all changes

    def is_current(self, placement: Placement) -> bool:
        """Whether the placement is that of the current ring, and this sheep serves."""
        return placement.ring is self._state.ring and self._state.status is OK

    def preallocates(self, data: Buffer) -> bool:
        """Whether a creation asks a thin cluster for all the object's space. Clients say that by sending no data."""
        return not len(data) and self._state.thin

    def refusal(self, oid: int, placement: Placement) -> int:
        """The result code that refuses a change at the nodes of ``placement`` now, or 0 if it can be made."""
        state = self._state
        if placement.ring is not state.ring or state.status is not OK:
            return Result.OLD_NODE_VER  # while the change waited for its turn an epoch began, or our session ended
        if self.former.behind and self.former.may_serve(oid, placement):
            return Result.NETWORK_ERROR
        return 0

    def is_quiet(self, oid: int) -> bool:
        """Whether the object has no running or incomplete change here and no lease, and recovery will not fetch it."""
        if oid in self.queues or oid in self.divergent.oids:
            return False
        return not (self.former.behind or self.recovery.may_find(oid))

    def fan_out(self, oid: int, placement: Placement, done: Done) -> FanOut | None:
        """Begins to send an exclusive change. If it is refused, calls ``done`` and returns ``None``."""
        assert self.queues.is_exclusive(oid), f"an exclusive change of oid={oid:016x} does not run alone"
        if refused := self.refusal(oid, placement):
            done(refused)
            return None
        return FanOut(self._state, self.divergent, oid, len(placement.replica_nodes), done)

    # ---- replicated objects

    def write(self, batch: Sequence[OrderedChange], *, queued: bool = False, fetched: bool = False) -> None:
        """Writes to all replicas of existing objects.

        This sheep is the primary of each object, or had its lease. A write ends with ``MOVED`` if the lease is gone
        when its turn comes.

        :param queued: the writes are parts of changes that are running in their objects' queues.
        :param fetched: the local replicas were missing, and have just been fetched.
        """
        state, divergent, queues = self._state, self.divergent, self.queues
        lone = len(batch) == 1 and not queued and not divergent.in_flight
        for write in batch:
            oid, offset, data, placement, done = write.oid, write.offset, write.data, write.placement, write.applied
            shards, key = self._shards if placement.local else None, placement.replica
            if queued:
                assert oid in queues, f"a write of oid={oid:016x} runs outside of its queue"
            else:
                length = len(data)
                span = offset, offset + length, length > INLINE_BYTES_MAX or (shards is not None and shards.busy(key))
                if not queues.join(oid, span):
                    start = partial(self.write_now, oid, offset, data, placement, cached=write.cached)
                    queues.enter(oid, start, done, span)
                    continue
            refused = self.refusal(oid, placement) or (0 if placement.here or oid in self.leased else MOVED)
            if refused:
                self._send()
                if not queued:
                    queues.leave(oid)
                done(refused)
                continue
            # The local write comes first, so that a missing replica is fetched before any other one changes. A guest
            # that waits for each write gains a tenth if the other nodes work at the same time.
            overlapped = lone and placement.writes_well
            if overlapped:
                done = partial(_after_overlap, placement, done)
            fan = FanOut(state, divergent, oid, len(placement.replica_nodes), done, None if queued else queues)
            result = 0 if shards is None else None if overlapped else shards.try_write(key, offset, data)
            if result is None and self.recovery.has_no_room(key):
                result = (
                    Result.NO_OBJ
                )  # otherwise the other replicas would change, and the gateway would retry for ever
            if result:
                self._send()
                self._failed_here(write, fan, result, fetched)
                continue
            if self._unsent_to is not None and self._unsent_to.replica_set != placement.replica_set:
                self._send()
            self._unsent_to = placement
            message = ReplicaWrite(oid, offset, data, placement.copies, fan.sequence, divergent.low_water, write.cached)
            self._unsent.append((message, fan.answered))
            if shards is None:
                continue
            cache = self.cache if write.cached and self.cache is not None and self.cache.accepts(oid) else None
            if result is None:
                self._send(at_once=overlapped)
                stored = fan.stored if placement.links else partial(self._stored_alone, oid, fan)
                (cache or shards).write(key, offset, data, stored)
                continue
            placement.writes_well = True
            if cache is not None and cache.add(key, offset, data):
                fan.made_here()
            elif shards.durable:
                shards.commit(key, fan.stored)
            else:
                fan.made_here()
        self._send(at_once=len(batch) >= BATCH_MAX)

    def _send(self, at_once: bool = False) -> None:
        """Sends the collected writes to the other replica nodes."""
        placement = self._unsent_to
        if placement is not None:
            unsent, self._unsent, self._unsent_to = self._unsent, [], None
            if placement.links:
                self._peers.broadcast(placement.links, self._state.epoch, unsent, at_once=at_once)

    def _failed_here(self, write: OrderedChange, fan: FanOut, result: int, fetched: bool) -> None:
        """Handles a write that failed on the local replica before it was sent to another node."""
        if result != Result.NO_OBJ:
            # Space can end inside a write where the guest had discarded, and an unexpected error can leave anything.
            torn = result == Result.SYSTEM_ERROR or (result == Result.NO_SPACE and len(write.data) > BLOCK_BYTES)
            fan.unsent(result, unchanged=not torn)
        elif not write.placement.here:
            fan.unsent(MOVED)  # the primary takes care of a missing replica
        elif fetched:
            fan.unsent(result)
        else:
            again = PlainChange(write.oid, write.offset, write.data, write.placement, fan.unsent)
            # Later writes wait: their client may have sent them after the client of this one gave up.
            self.queues.hold_back(write.oid)
            self.recovery.fetch(
                write.oid,
                REPLICA,
                lambda outcome: fan.unsent(outcome) if outcome else self.write((again,), queued=True, fetched=True),
            )

    def _stored_alone(self, oid: int, fan: FanOut, result: int, _: object) -> None:
        """Handles the store's result for an object's only replica. If that is missing, no resync would fetch it."""
        if result == Result.NO_OBJ and self.recovery.may_find(oid):
            self.recovery.fetch(oid, REPLICA, lambda outcome: fan.unsent(outcome or Result.NETWORK_ERROR))
        else:
            fan.stored(result)

    def write_now(
        self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done, *, cached: bool = False
    ) -> None:
        """Makes one write, as part of a change that is running in the object's queue."""
        self.write((PlainChange(oid, offset, data, placement, done, cached=cached),), queued=True)

    def discard_now(self, oid: int, offset: int, length: int, placement: Placement, done: Done) -> None:
        """Turns a range of an existing object into zeros that need no space, as part of an exclusive change."""
        if fan := self.fan_out(oid, placement, done):
            message = ReplicaDiscard(oid, offset, length, placement.copies, fan.sequence, self.divergent.low_water)
            self._peers.broadcast(placement.links, self._state.epoch, ((message, fan.answered),))
            stored = fan.stored if placement.links else partial(self._stored_alone, oid, fan)
            self.shards.discard(placement.replica, offset, length, stored)

    def create_now(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """Creates the object from ``data`` and zeros, as part of an exclusive change. It replaces an existing one."""
        reserves = self.preallocates(data)
        if fan := self.fan_out(oid, placement, done):
            message = ShardChange(
                Op.CREATE_AND_WRITE_PEER, oid, offset, data, placement.copies, placement.policy,
                sequence=fan.sequence, low_water=self.divergent.low_water, reserves=reserves,
            )  # fmt: skip
            self._peers.broadcast(placement.links, self._state.epoch, ((message, fan.answered),))
            size = max(placement.object_bytes, offset + len(data))
            sparse = self._state.sparse(oid, reserve=reserves)
            self.shards.create(placement.replica, offset, data, size, sparse, fan.stored)

    # ---- all objects

    def remove_now(self, oid: int, placement: Placement, done: Done) -> None:
        """Removes the object from all nodes, as part of an exclusive change. NO_OBJ means that no node had it."""
        missing: list[int] = []

        def finish(result: int) -> None:
            if result not in RETRYABLE:
                self.divergent.resynced(oid)
            done(Result.NO_OBJ if len(missing) == len(placement.replica_nodes) and not result else result)

        fan = self.fan_out(oid, placement, finish)
        if fan is None:
            return

        def gone(result: int) -> int:
            if result == Result.NO_OBJ:  # not an error for a removal
                missing.append(result)
                return 0
            return result

        placement.writes_well = False
        links = iter(placement.links)
        for index in placement.positions:
            if index == placement.index:
                key = ShardKey(oid, REPLICA if placement.identical else index)
                self.shards.remove(key, lambda result, _: fan.stored(gone(result)))
            else:
                message = ShardRemoval(oid, index, placement.policy, self.divergent.low_water)
                next(links).request(message, self._state.epoch, lambda said: fan.answered(Response(gone(said.result))))

    def resync_here(self, oid: int, done: Done, *, if_needed: bool = False) -> None:
        """Waits for the object's changes, and then resyncs it (see ``recovery.transfer.resyncer``).

        :param if_needed: the versions are compared only if a change has failed, or the epoch is not clean yet.
        """

        def start(finish: Done) -> None:
            resyncer = self.recovery.resyncer
            if if_needed and not self.recovery.needs_resync(oid):
                finish(0)
            elif resyncer is None:
                finish(Result.OLD_NODE_VER)
            else:
                resyncer.resync(oid, finish)

        self.queues.enter(oid, start, done)

    def resync(self, oid: int, placer: Placer, done: Done, *, if_needed: bool = False) -> None:
        """As ``resync_here``, at whichever sheep is the primary of the object."""
        link = placer.placement(oid).primary_link
        if link is None:
            self.resync_here(oid, done, if_needed=if_needed)
        else:
            message = Resync(oid, False, if_needed)
            link.request(message, self._state.epoch, lambda response: done(response.result), patient=True)

    def tick(self) -> None:
        """Sends the low-water mark to nodes that no later change has carried it to, and polls former replica nodes."""
        if self.former.behind:
            self.former.ask()
        low_water = self.divergent.low_water
        for link in self._peers.links():
            earlier, link.told_at_tick = link.told_at_tick, link.told
            if link.told != earlier and not link.idle:
                continue  # the link is busy, and each change carries the mark
            if link.told and link.told != low_water:
                link.told = link.told_at_tick = low_water
                link.request(LowWater(low_water), self._state.epoch, partial(_low_water_told, link))


def _after_overlap(placement: Placement, done: Done, result: int) -> None:
    """After an overlapped write has failed, makes the next attempt write the local replica first."""
    if result:
        placement.writes_well = False
    done(Result.NETWORK_ERROR if result == Result.NO_OBJ else result)  # recovery may still find the object


def _low_water_told(link: PeerLink, response: Response) -> None:
    if response.result == Result.NETWORK_ERROR:
        link.told = NOT_TOLD  # the next tick sends it again
