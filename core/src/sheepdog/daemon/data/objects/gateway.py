"""The gateway: the one entry to the objects for all front ends of a sheep, and for its control plane.

A read goes to the best replica (``reads``). Changes collect into a batch until the end of the pass, or until the batch
is full. Then each one is admitted and goes to the sheep that orders its object: this one if it is the primary or has
the write lease, otherwise the primary. Some new objects need no order (``direct_creations``). ``attempts`` retries what
fails. This module starts no tasks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.objects.attempts import Done, Operation, Parked
from sheepdog.daemon.data.objects.changes import Changes
from sheepdog.daemon.data.objects.direct_creations import DirectCreations
from sheepdog.daemon.data.objects.flushes import Flushes, View
from sheepdog.daemon.data.objects.leases import Leases
from sheepdog.daemon.data.objects.object_fences import ObjectFences
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.primary import BATCH_MAX, MOVED, OrderedChange, Primary
from sheepdog.daemon.data.objects.reads import Read
from sheepdog.daemon.data.objects.striped import Striped
from sheepdog.daemon.data.requests.client import LATE_S, Client
from sheepdog.daemon.data.requests.fencing import Fences
from sheepdog.daemon.data.requests.peers import LOST, PeerPool
from sheepdog.daemon.data.requests.retries import RETRYABLE, collect
from sheepdog.daemon.data.runtime.awaiting import each, result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.unexpected import failure_result
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import ATTRIBUTE_BIT, INODE_BIT, LEDGER_BIT, inode_oid, is_data, vid_of
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import DISCARD, FORWARD_CREATE, FORWARD_DECREF, FORWARD_REMOVE, FORWARD_WRITE
from sheepdog.wire.header import Request, Response
from sheepdog.wire.payloads import RefRequest
from sheepdog.wire.peer_messages import ForwardedChange
from sheepdog.wire.results import Result

RESOLVED_AT_ONCE = 16  # objects, before a snapshot


class Gateway:
    """Object requests of this sheep's clients, front ends and control plane."""

    def __init__(
        self,
        state: SheepState,
        placer: Placer,
        primary: Primary,
        striped: Striped,
        leases: Leases,
        fences: Fences,
        peers: PeerPool,
        shards: Shards | None,
        batcher: Batcher,
        clock: Clock,
        make_changes: Callable[[Gateway], Changes],
    ) -> None:
        """:param make_changes: gets the gateway, because a change can need requests for other objects."""
        self.state = state
        self.placer = placer
        self.primary = primary
        self.recovery = primary.recovery
        self.striped = striped
        self.leases = leases
        self.fences = fences
        self.peers = peers
        self.shards = shards
        self.parked = Parked(state, batcher, clock)
        self.flushes = Flushes(self.parked, placer, peers, primary)
        self._direct = DirectCreations(state, primary, peers, clock)
        self._object_fences = ObjectFences(self.parked, placer, primary, fences)
        self.in_flight: dict[int, int] = {}  # oid -> changes in flight through us
        self.drains: list[_Drain] = []
        self.interrupted: set[int] = set()  # erasure-coded objects with a failed change that some shards may have
        self.unanswered: set[int] = set()  # inodes with a change that was given up, and that its primary may still make
        self._batcher = batcher
        self._batch: list[_Submitted] = []
        self._starting = False
        self.changes = make_changes(self)

    # ---- reads

    def submit_read(
        self, oid: int, offset: int, length: int, done: Done, *, copies: int = 0, to_send: bool = False
    ) -> None:
        """Calls ``done(SUCCESS, bytes)`` with exactly ``length`` bytes. Bytes that were never stored read as zeros.

        :param to_send: as in ``Shards.read``.
        """
        Read(self, oid, offset, length, done, copies, to_send).start()

    def submit_read_whole(self, oid: int, offset: int, length: int, done: Done) -> None:
        """As ``submit_read``, but the shards of an erasure-coded object are never read during a change."""
        Read(self, oid, offset, length, done, 0, whole=True).start()

    def reads_here(self, oid: int, placement: Placement) -> bool:
        """Whether the local replica may be read: this sheep is the primary, or knows of no unfinished change."""
        return (
            placement.local
            and self.shards is not None
            and (placement.here or (oid not in self.in_flight and oid not in self.primary.divergent.oids))
        )

    # ---- changes

    def submit_write(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        *,
        copies: int = 0,
        policy: int = 0,
        checked: bool = True,
        client: Client | None = None,
        cacheable: bool = False,
        wanted: Callable[[], bool] | None = None,
        if_mapped: bool = False,
        still_mapped: Callable[[], bool] | None = None,
    ) -> None:
        """Writes to an existing object.

        :param checked: refuse data objects of snapshots.
        :param client: ``None`` for this sheep itself. When a client disconnects, its unsent changes are dropped, and
            none is applied after a change of a later client (see ``fencing``).
        :param cacheable: the client sends flushes, so on a write-back volume the write need not be durable yet.
        :param wanted: whether a change that has had to wait, or must be tried again, is still valid.
        :param if_mapped: the primary writes only if the volume's flat map names the object, and else answers NO_OBJ.
        :param still_mapped: is asked before each retry. Once it returns False, the write is made ``if_mapped``.
        """
        change = _Submitted(self, FORWARD_WRITE, oid, offset, data, done, copies, policy, checked, client)
        change.condition, change.still_mapped = wanted, still_mapped
        if if_mapped:
            change.source = inode_oid(vid_of(oid))
        if cacheable and self.state.cached_volumes:
            change.cacheable = True
        self.attempt(change)

    def submit_create(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        *,
        cow_oid: int = 0,
        copies: int = 0,
        policy: int = 0,
        checked: bool = True,
        client: Client | None = None,
        wanted: Callable[[], bool] | None = None,
        unmapped: bool = False,
    ) -> None:
        """Creates the object with ``data``, and around it the bytes of ``cow_oid`` or zeros.

        :param unmapped: the caller has the volume's map lease, and the map names the object only after a success.
        """
        change = _Submitted(self, FORWARD_CREATE, oid, offset, data, done, copies, policy, checked, client)
        change.source, change.condition, change.fresh = cow_oid, wanted, unmapped and not cow_oid
        self.attempt(change)

    def submit_remove(
        self,
        oid: int,
        done: Callable[[int], None],
        *,
        client: Client | None = None,
        wanted: Callable[[], bool] | None = None,
    ) -> None:
        """Removes the object from all its nodes. The result is NO_OBJ if no node had it.

        :param client: as in ``submit_write``.
        :param wanted: whether a retry is still valid. Another client may have created the object again.
        """
        change = _Submitted(self, FORWARD_REMOVE, oid, 0, b"", lambda result, _: done(result), 0, 0, False, client)
        change.condition = wanted
        self.attempt(change)

    def submit_discard(
        self,
        oid: int,
        offset: int,
        length: int,
        done: Done,
        *,
        copies: int = 0,
        policy: int = 0,
        client: Client | None = None,
    ) -> None:
        """Turns a range of an existing object into zeros that need no space.

        NO_OBJ means that the object does not exist. If the discard emptied it, its volume now has a hole there.
        """
        change = _Submitted(self, DISCARD, oid, offset, b"", done, copies, policy, True, client)
        change.length = length
        self.attempt(change)

    def submit_decref(self, ledger: int, generation: int, count: int, done: Callable[[int], None]) -> None:
        """Drops a reference to the ledger's data object, at most once. EIO means that the outcome is unknown."""
        _Decref(self, ledger, generation, count, lambda result, _: done(result)).start()

    def submit_flush(self, vid: int, done: Done, client: Client | None = None) -> None:
        """Makes all acknowledged writes to the volume durable (except with ``-n``). EIO means that some may be lost."""
        self.flushes.flush(vid, done, client=client)

    def submit_fence(self, oid: int, done: Callable[[int], None], client: Client | None = None) -> None:
        """Waits until each change that any sheep has sent to the object is on all its nodes, or can never be applied.

        :param client: as in ``submit_write``.
        """
        self._object_fences.fence(oid, done, client)

    def submit_resync(self, oid: int, done: Callable[[int], None]) -> None:
        """As ``submit_fence``, for the changes that have reached the object's primary. It ends no connection."""
        self._object_fences.resync(oid, done)

    def has_fenced(self, client: Client, oid: int) -> bool:
        """Whether the client's last fence was one of this object, and in this epoch."""
        return client.fenced_object == (oid, self.state.epoch)

    def attempt(self, change: _Submitted) -> None:
        """Adds the change to the current batch."""
        if change.is_first:
            if change.client is not None and not change.client.is_open():
                change.done(Result.NETWORK_ERROR, None)
                return
            in_flight, oid = self.in_flight, change.oid
            in_flight[oid] = in_flight[oid] + 1 if oid in in_flight else 1
            if self.drains:
                change.earlier_drains = tuple(self.drains)
        trace = self.peers.trace
        if trace is not None and self._batch:  # a traced change is a batch of its own, so that its hops are its own
            self.peers.trace = None
            self._start_batch()
            self.peers.trace = trace
        batch = self._batch
        batch.append(change)
        if (count := len(batch)) == 1:
            self._batcher.defer(self._start_batch)
        if count == BATCH_MAX or trace is not None:
            self._start_batch()

    def _start_batch(self) -> None:
        if self._starting or not self._batch:
            return  # what a callback submits in the middle of a batch starts at the end of the pass
        batch, self._batch = self._batch, []
        self._starting = True
        try:
            ordered_here, direct = self._route(batch)
            if direct:
                self._direct.create(direct)
            self.changes.apply(ordered_here)
        finally:
            self._starting = False

    def _route(self, batch: list[_Submitted]) -> tuple[list[OrderedChange], list[OrderedChange]]:
        """Admits the changes and forwards those that another sheep orders.

        Returns those that this sheep orders, and the direct creations.
        """
        state, ordered_here, direct = self.state, list[OrderedChange](), list[OrderedChange]()
        serving = state.serving
        epoch, plain, leases = state.epoch, self.placer.plain(), self.leases
        volumes = leases.held_volumes
        restricted = state.writers or not state.settings_complete
        for change in batch:
            assert not change.running, f"two attempts of one change of oid={change.oid:016x}"
            oid, client, is_first = change.oid, change.client, change.is_first
            change.is_first = False
            if not serving:
                self.parked.add(change)
                continue
            if restricted and client is not None and self.withholds(change):
                if state.settings_complete:
                    change.finish(Result.NOT_ATTACHED, None)
                else:
                    self.parked.add(change)
                continue
            known = plain[oid]
            placement = known or self._admit(change)
            if placement is None:
                continue
            change.placement, change.epoch, change.running = placement, epoch, True
            if client is not None and (primary := placement.primary) not in client.fenced:
                assert primary is not None, "an object without nodes is not admitted"
                self.fences.ask(client, primary, partial(change.fenced, primary, self.parked.now))
                continue
            if change.cacheable:
                change.view = self.flushes.view_for(oid) if placement.identical else None
                change.cached = change.view is not None
            elif change.fresh and is_first and known is not None and self._direct.claim(change, placement):
                direct.append(change)
                continue
            link = placement.primary_link
            # What the lessee could not do goes to the primary, which then revokes the lease.
            is_plain = change.opcode == FORWARD_WRITE and not change.source
            may_lease = is_plain and is_first and known is not None and client is not None
            if link is None or (
                may_lease
                and (
                    oid in leases.held
                    or volumes.admit(oid, placement)
                    or leases.asks_first(oid, change.data, placement)
                )
            ):
                ordered_here.append(change)
                continue
            message = ForwardedChange(
                change.opcode, oid, change.offset, change.data, placement.copies, placement.policy,
                change.source, change.length, change.cached,
            )  # fmt: skip
            slow = bool(change.source or change.length)
            link.request(message, epoch, change.answered, wanted=change.may_continue, patient=slow)
            volumes.exclude(oid)
            if is_first and known is not None:
                volumes.count(oid, placement, may_lease)
            if may_lease:
                leases.forwarded(oid, placement)
        return ordered_here, direct

    def withholds(self, change: _Submitted) -> bool:
        """Whether the attachments of the volume forbid a client's change, or are not known yet.

        Every host may write an inode's header, because that is how dog resizes a volume and tags a snapshot.
        """
        oid, state = change.oid, self.state
        if change.client is None or oid & (ATTRIBUTE_BIT | LEDGER_BIT):
            return False
        if oid & INODE_BIT and change.opcode == FORWARD_WRITE and change.offset + len(change.data) <= MAP_OFFSET:
            return False
        return not (state.settings_complete and state.may_write(vid_of(oid), change.client.host))

    def _admit(self, change: _Submitted) -> Placement | None:
        """The placement of an object that is not known to be plain, or ``None`` after refusing the change."""
        try:
            placement = self.placer.placement(change.oid, change.copies, change.policy)
        except Exception as error:  # a redundancy plugin is missing, or has failed
            change.finish(failure_result(error, f"placing oid={change.oid:016x}"), None)
            return None
        strict = self.state.flags & ClusterFlag.STRICT and change.opcode != FORWARD_REMOVE
        if change.checked and not self.placer.writable(change.oid):
            change.finish(Result.READONLY, None)
        elif not placement.replica_nodes or (strict and placement.short):
            change.finish(Result.HALT, None)
        else:
            return placement
        return None

    # ---- waiting

    async def await_changes(self, vid: int) -> None:
        """Waits for the changes of the volume's objects that are now in flight through this gateway."""
        if oids := {oid: count for oid, count in self.in_flight.items() if vid_of(oid) == vid}:
            drain = _Drain(oids)
            self.drains.append(drain)
            await drain.event.wait()

    async def drain(self, vid: int) -> int:
        """As ``await_changes``, and makes sure that the changes which have failed alter nothing later.

        Returns an error if one may still be applied or rolled back. The next call then tries again.
        """
        await self.await_changes(vid)
        if (inode := inode_oid(vid)) in self.unanswered:
            if result := await result_of(self._batcher, partial(self.submit_fence, inode)):
                return result
            self.unanswered.discard(inode)
        marked = self.primary.divergent.oids.keys() - self.primary.divergent.hopeless
        oids = sorted(oid for oid in marked | self.interrupted if vid_of(oid) == vid)
        results = await each({oid: partial(self._resolve, oid) for oid in oids}, at_once=RESOLVED_AT_ONCE)
        return max(results.values(), default=0)

    async def _resolve(self, oid: int) -> int:
        """Has the primary keep or roll back an interrupted erasure-coded change, which direct reads would see."""
        placement = self.placer.placement(oid)
        if not placement.identical:
            result = await result_of(self._batcher, partial(self.striped.read_computed, oid, 0, 1, placement))
            if result in RETRYABLE:
                return result
        self.interrupted.discard(oid)
        return 0

    async def fence(self, vid: int) -> None:
        """Waits until each change of the volume that was sent to this sheep has ended, or can no longer arrive."""
        queues = self.primary.queues

        def pass_queues(done: Callable[[int], None]) -> None:
            # An empty exclusive change ends after all earlier ones, and revokes the object's lease.
            oids = [oid for oid in queues.busy_oids() if vid_of(oid) == vid]
            passed = collect(len(oids), done)
            for oid in oids:
                queues.enter(oid, lambda finish: finish(0), passed)

        # No step can fail: the first ends the connections that do not answer.
        await result_of(self._batcher, self.fences.make)
        await result_of(self._batcher, partial(self.leases.granted_volumes.revoke, vid))
        await result_of(self._batcher, pass_queues)

    async def flush(self, vid: int) -> int:
        """As ``submit_flush``, for a snapshot. A loss is left for the client's next flush to report."""
        return await result_of(self._batcher, partial(self.flushes.flush, vid, report=False))

    @property
    def changes_in_flight(self) -> int:
        """The number of changes that have not ended."""
        return sum(self.in_flight.values())


class _Drain:
    """Waits for a set of changes to end."""

    def __init__(self, oids: dict[int, int]) -> None:
        self.left = oids
        self.event = anyio.Event()

    def ended(self, oid: int) -> None:
        if oid in self.left:
            self.left[oid] -= 1
            if not self.left[oid]:
                del self.left[oid]
                if not self.left:
                    self.event.set()


class _Submitted(Operation):
    """A write, creation, removal or discard, from its submission to its final result."""

    placement: Placement  # of the present attempt
    epoch = 0  # in which that began
    source = 0
    fresh = False  # a creation of data and zeros, which no map names yet
    length = 0
    interrupted = False  # an attempt on an erasure-coded object has ended with an unknown outcome
    cacheable = cached = False  # the client allows it; the present attempt does it
    view: View | None = None  # under which the present attempt is cached
    condition: Callable[[], bool] | None = None  # for another attempt
    still_mapped: Callable[[], bool] | None = None
    earlier_drains: tuple[_Drain, ...] = ()  # these began before the change, and do not count it

    def __init__(
        self,
        gateway: Gateway,
        opcode: int,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        copies: int,
        policy: int,
        checked: bool,
        client: Client | None,
    ) -> None:
        self.gateway = gateway
        self.parked = gateway.parked
        self.opcode = opcode
        self.oid = oid
        self.offset = offset
        self.data = data
        self.done = done
        self.copies = copies
        self.policy = policy
        self.checked = checked
        self.client = client
        self.is_first = True  # no attempt has begun
        self.running = False  # an attempt has begun and has no result yet

    def start(self) -> None:
        if self.still_mapped is not None and not self.still_mapped():
            self.source = inode_oid(vid_of(self.oid))
        self.gateway.attempt(self)

    def wanted(self) -> bool:
        return (self.client is None or self.client.may_wait()) and (self.condition is None or self.condition())

    def is_there(self) -> bool:
        return self.client is None or self.client.is_there()

    def may_continue(self) -> bool:
        return self.wanted() and self.is_there() and not self.gateway.withholds(self)

    def answered(self, response: Response) -> None:
        self.applied(response.result)

    def applied(self, result: int) -> None:
        """Handles the result of the current attempt."""
        assert self.running, f"a change of oid={self.oid:016x} gets a result without an attempt"
        self.running = False
        if not result:
            if self.view is not None:
                self.gateway.flushes.cached(self.oid, self.view, self.placement.replica_nodes)
            self.finish(0, None)
        elif not (self.placement.identical or result in (MOVED, Result.NO_OBJ) or result in RETRYABLE):
            # Some shards may have the change. This read has the primary roll it back, before another client sees it.
            epoch, now = self.epoch, self.gateway.placer.placement(self.oid, self.copies, self.policy)
            self.gateway.striped.read_computed(self.oid, 0, 1, now, lambda *_: self.ended(epoch, result, None))
        elif result != MOVED:
            self.interrupted |= result in RETRYABLE and not self.placement.identical
            self.ended(self.epoch, result, None)
        elif self.may_continue():
            self.start()
        else:
            self.ended(self.epoch, Result.NETWORK_ERROR, None)

    def fenced(self, primary: NodeId, asked_at: float, result: int) -> None:
        """Continues a client's first change at this primary, after the fence there has succeeded or failed."""
        if result:
            self.applied(result)
            return
        self.running = False
        self.gateway.leases.abandon(primary)
        assert self.client is not None, "only the changes of clients are fenced"
        # Each first change waits for this, also that of a client which has stopped sending.
        if (self.client.is_open() and self.parked.now - asked_at < LATE_S) or self.may_continue():
            self.start()
        else:
            self.ended(self.epoch, Result.NETWORK_ERROR, None)

    def finish(self, result: int, data: Any) -> None:  # Any: as in Operation
        if result in RETRYABLE and self._may_outlive_lease():
            self.gateway.submit_fence(self.oid, partial(self._report_fenced, result))
        else:
            self._report(result, data)

    def _report_fenced(self, result: int, fence_result: int) -> None:
        if fence_result and self.oid & INODE_BIT:
            self.gateway.unanswered.add(self.oid)  # the next drain repeats the fence
        self._report(result, None)

    def _may_outlive_lease(self) -> bool:
        """Whether the change needs the map lease and may have been sent. The lease can pass on once it has ended."""
        plain = self.opcode == FORWARD_WRITE and is_data(self.oid)
        return bool(self.epoch) and self.client is not None and not plain

    def _report(self, result: int, data: Any) -> None:  # Any: as in Operation
        gateway, oid = self.gateway, self.oid
        if (count := gateway.in_flight.pop(oid)) > 1:
            gateway.in_flight[oid] = count - 1
        if result in (Result.NETWORK_ERROR, Result.EIO) and oid & INODE_BIT:  # EIO: also when the retries ran out
            gateway.unanswered.add(oid)
        if result and self.interrupted:
            gateway.interrupted.add(oid)
        if gateway.drains:
            for drain in gateway.drains:
                if drain not in self.earlier_drains:
                    drain.ended(oid)
            gateway.drains = [drain for drain in gateway.drains if drain.left]
        Operation.finish(self, result, data)


class _Decref(Operation):
    """Sends a dropped reference to the primary of the ledger."""

    def __init__(self, gateway: Gateway, oid: int, generation: int, count: int, done: Done) -> None:
        self.parked = gateway.parked
        self.oid = oid
        self.done = done
        self.gateway = gateway
        self.generation = generation
        self.count = count

    def start(self) -> None:
        gateway = self.gateway
        placement = gateway.placer.placement(self.oid)
        if placement.primary is None:
            self.finish(Result.HALT, None)
            return
        if placement.primary == gateway.state.me.id:
            gateway.changes.references.decref(self.oid, self.generation, self.count, placement, self._applied)
            return
        request = Request(
            FORWARD_DECREF,
            epoch=gateway.state.epoch,
            variant=RefRequest(self.oid, self.generation, self.count).pack(),
        )
        gateway.peers.link(placement.primary).send(request, self._answered)

    def _applied(self, result: int) -> None:
        # A new epoch does not excuse an error here: the reference may have been dropped before the error occurred.
        self.ended(self.gateway.state.epoch, result, None)

    def _answered(self, response: Response) -> None:
        if response is LOST:
            # A reference must not be dropped twice. At worst it stays, and the object with it.
            self.finish(Result.EIO, None)
        else:
            self._applied(response.result)
