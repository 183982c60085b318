"""Runs the recovery of one node, which restores the shards that belong to it and are missing.

These steps follow each change of the members, the disks or a replica count:

1. *Mark stale.* A shard that the ring no longer assigns to this node becomes stale, with the last epoch in which it was
   valid (``stale_marker``). If several epochs have passed, a shard must have belonged here in each of them, or it has
   missed changes. Until that is checked, ``Shards.gate`` makes requests for such shards retry.
2. *List.* The other members report their live and stale objects (``lister``), from which the node derives its missing
   shards. In a large cluster that was clean before a single membership change, it asks only the previous replica nodes
   of its objects and the new members.
3. *Fetch.* The node finds (``fetch``) and stores (``missing``) each shard, inodes first. The primary rebuilds
   erasure-coded shards (``resyncer``). A shard that a request needs is fetched at once. The shards of a node that is
   expected back wait for its return (``deferral``).
4. *Finish.* A member announces completion when it misses nothing, and the ring has enough zones to read all that it
   stores. When all members have done so, they delete the stale shards that are not needed (``purge``).

In ``run``, ``planner`` performs the first two steps, ``fetch_loop`` the third and ``completion`` the last.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.placement import SchemeOf
from sheepdog.daemon.data.storage.absent_store import StoreAbsent
from sheepdog.daemon.interfaces import Objects, RecoveryStatus
from sheepdog.daemon.repair.recovery import peer_queries
from sheepdog.daemon.repair.recovery.records.change_record import ChangeRecord, Logs
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.run.absent_data import AbsentData, HasData
from sheepdog.daemon.repair.recovery.run.allowance import Allowance, Answered
from sheepdog.daemon.repair.recovery.run.catch_up import CatchUp
from sheepdog.daemon.repair.recovery.run.completion import Completion, Runner
from sheepdog.daemon.repair.recovery.run.deferral import Deferral
from sheepdog.daemon.repair.recovery.run.fetch_loop import FetchLoop
from sheepdog.daemon.repair.recovery.run.lister import Lister
from sheepdog.daemon.repair.recovery.run.passes import Crowding, Passes
from sheepdog.daemon.repair.recovery.run.planner import Planner
from sheepdog.daemon.repair.recovery.run.purge import Purger
from sheepdog.daemon.repair.recovery.run.returning import Returning, SavedProgress
from sheepdog.daemon.repair.recovery.run.stale_marker import StaleMarker
from sheepdog.daemon.repair.recovery.run.sweep import Sweeper
from sheepdog.daemon.repair.recovery.shared_state import PREPARING, RECOVERING, Causes, RunState, SharedState
from sheepdog.daemon.repair.recovery.state import ABSENT, SERVING
from sheepdog.daemon.repair.recovery.transfer.batches import Batches
from sheepdog.daemon.repair.recovery.transfer.block_copier import BlockCopier
from sheepdog.daemon.repair.recovery.transfer.coded import StandbyShards
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder, RingOf
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.repair.recovery.transfer.patching import Patcher
from sheepdog.daemon.repair.recovery.transfer.resyncer import InspectAll, Resyncer
from sheepdog.daemon.repair.recovery.transfer.salvage import Salvage
from sheepdog.daemon.repair.recovery.transfer.serve import VersionServer
from sheepdog.daemon.repair.recovery.transfer.staging import Staging
from sheepdog.daemon.state import OK
from sheepdog.errors import ClusterUnavailable, RequestError, TransportError
from sheepdog.model.ids import vid_of
from sheepdog.model.ring import Ring
from sheepdog.wire.results import Result

SAVE_S = 2.0


async def _ring_or_none(ring_of: RingOf, epoch: int) -> Ring | None:
    """For a node that joins, which must not wait for a silent member."""
    try:
        return await ring_of(epoch)
    except TransportError:
        return None


class Recovery:
    """Builds the parts of one node's recovery, and passes events to them. ``run`` is its background task."""

    def __init__(
        self,
        shared: SharedState,
        gateway: Callable[[], Gateway],
        *,
        ring_of: RingOf,
        announce: Callable[[int], Awaitable[None]],
        withdraw: Callable[[int], Awaitable[None]],
        inspect_all: InspectAll,
        answered: Answered = lambda: (0, 0.0),
        delay_s: float = 0.0,
        logs: Logs = tuple,
        confirm: Callable[[], Awaitable[None]] = checkpoint,
        has_data: HasData = lambda *_: True,
        former_addresses: Callable[[], Collection[str]] = tuple,
    ) -> None:
        """Builds the parts of recovery.

        :param gateway: returns the gateway, which is constructed later because it needs this object.
        :param ring_of: finds the ring of an earlier epoch.
        :param announce: broadcasts that this node has finished the recovery of an epoch.
        :param withdraw: takes that back, in an epoch with a kept ring.
        :param delay_s: the grace period of a member that leaves.
        :param logs: as for ``ChangeRecord``.
        :param confirm: as for ``Sweeper``.
        """
        state, shards, placer, peers, ask = shared.state, shared.shards, shared.placer, shared.peers, shared.ask
        executor, batcher, clock, spawn = shared.executor, shared.batcher, shared.clock, shared.spawn
        index, reader, writer, unproven, pace = shared.index, shared.reader, shared.writer, shared.unproven, shared.pace
        self._state, self._placer, self._spawn = state, placer, spawn
        self._causes, self._run = causes, run = Causes(), RunState()
        self.shared, self.pace, own_ring = shared, pace, partial(_ring_or_none, ring_of)
        self._allowance = Allowance(clock, answered, self.whole)
        announce = partial(self._announce, announce)

        def release(key: ShardKey) -> bool:
            return gateway().striped.undo.release(key)

        # The parts that read, find and store single shards.
        answers = VersionServer(shared, state, shards, index, reader, unproven, pace)
        self.batches = batches = Batches(shared, state, shards, placer, executor, batcher, index, unproven, ask, pace)
        self.finder = finder = Finder(
            shared, state, shards, peers, executor, reader, ask, pace, ring_of,
            lambda *asked: gateway().striped.undo.missed(*asked),
        )  # fmt: skip
        self._references = references = ReferenceChecker(shared, state, batcher, gateway)
        self._salvage = salvage = Salvage(
            shared, state, shards, executor, index, reader, unproven, ask, finder, references
        )
        standby_shards = StandbyShards(shared, shards, executor, writer, finder, release)
        self._copier = BlockCopier(state, shards, placer, executor, writer, ask, pace, release)
        self.missing = missing = Missing(
            shared, state, shards, placer, peers, executor, batcher, spawn, index, writer, pace, references, finder,
            salvage, standby_shards, causes.wake, self._finish,
        )  # fmt: skip
        shared.disputed.request_resync = missing.request_resync
        patcher = Patcher(shared, executor, finder, references, batches)
        resyncer = Resyncer(
            shared, state, shards, placer, executor, batcher, spawn, writer, unproven, pace, missing, references,
            finder, patcher, salvage, inspect_all,
        )  # fmt: skip
        self.resyncer = None if shared.is_gateway else resyncer

        # The phases of a recovery.
        self._record = ChangeRecord(state, shards, shared, logs)
        self._marker = marker = StaleMarker(shared, state, shards, placer, executor, index, writer, finder.ring)
        self._lister = lister = Lister(
            shared, state, shards, placer, peers, executor, index, ask, finder,
            lambda *who: gateway().primary.former.met(*who),
        )  # fmt: skip
        self.sweeper = Sweeper(
            state, shards, placer, executor, batcher, spawn, self.whole, references, finder, lister, confirm
        )
        purger = Purger(shared, state, shards, placer, executor, index, finder, references, batches)
        crowding = Crowding(shared, state, shards, placer, executor, clock, index)
        self._deferral = deferral = Deferral(state, placer, executor, clock, index, delay_s)
        self._passes = passes = Passes(shared, pace, missing, batches, marker, crowding)
        self._catch_up = catch_up = CatchUp(
            shared, state, shards, executor, clock, spawn, ask, marker, self._copier, missing, passes, own_ring,
            purger.make_room,
        )  # fmt: skip
        self._returning = returning = Returning(
            shared, state, shards, placer, executor, writer, ask, marker, catch_up, own_ring
        )
        self._saved = saved = SavedProgress(shared, state, shards, executor, spawn, index, unproven, marker)
        self.absent_data = absent_data = AbsentData(shared, state, own_ring, has_data, former_addresses)
        self._planner = planner = Planner(
            shared, state, shards, executor, clock, pace, causes, run, marker, catch_up, lister, missing, references,
            crowding, deferral, passes, finder.ring,
        )  # fmt: skip
        self._fetch_loop = loop = FetchLoop(
            shared, state, clock, causes, run, missing, passes, deferral, purger, catch_up, announce, withdraw
        )
        self._completion = completion = Completion(
            shared, state, shards, executor, spawn, causes, run, saved, planner, missing, deferral, marker, purger,
            absent_data, announce, self.volume_deleted, lambda epoch: gateway().striped.undo.epoch_is_clean(epoch),
        )  # fmt: skip
        self._runner = Runner(state, writer, causes, run, planner, loop, completion, missing)

        # The operations of ``objects.missing.Recovery`` and ``interfaces.Recovery`` that one part performs alone.
        # They are bound here, so that the data path pays for no forwarding call.
        self.serve, self.point, self.patch = answers.serve, answers.point, shared.writer.patch
        self.fetch, self.fetched, self.has_no_room = missing.fetch, missing.fetched, missing.has_no_room
        self.read_remote, self.request_resync = missing.read_remote, missing.request_resync
        self.needs_resync, self.is_kept_ring_intact = shared.needs_resync, shared.is_kept_ring_intact
        self.throttle, self.set_throttle, self.hurried = self.pace.throttle, self.pace.set_throttle, self.pace.hurried
        self.retire_all, self.retire_outdated = returning.retire_all, returning.retire_outdated
        self.note_retired, self.data_lost = returning.note_retired, saved.data_lost
        self.disks_absent, self.disks_in_use, self.awaited = saved.disks_absent, saved.disks_in_use, deferral.awaited
        self.last_valid = returning.last_valid
        self.vids_with_objects = lister.vids_with_objects
        self.maintenance_changed, self.completed = loop.maintenance_changed, completion.completed
        self.withdrawn = completion.withdrawn
        self.run, self.stale, self.is_in_maintenance = self._runner.run, shared.index, deferral.is_in_maintenance

    async def _announce(self, broadcast: Callable[[int], Awaitable[None]], epoch: int) -> None:
        """A node without its disks has nothing to recover, but that ends no epoch that counts on them.

        Nor does a recovery from before an outage, which has not listed the epoch that the node has adopted since.
        """
        if self._state.status is not OK:
            raise ClusterUnavailable("the cluster is not running")
        if self._state.lacks_disks and self._state.me.id in self._state.ring.present:
            raise StoreAbsent
        await broadcast(epoch)

    def make_staging(self, scheme_of: SchemeOf, objects: Callable[[], Objects]) -> Staging | None:
        """Returns what stages shards here. A gateway has none."""
        shared = self.shared
        staging = Staging(
            shared, shared.state, shared.shards, shared.placer, shared.peers, shared.executor, shared.spawn,
            shared.writer, shared.pace, scheme_of, objects, lambda: self.shared.generation if self.whole() else None,
        )  # fmt: skip
        return None if self.shared.is_gateway else staging

    # ---- for the control plane

    def status(self) -> RecoveryStatus:
        """The status of the current recovery. One that has made its list and is switched off does not count."""
        if not self._run.active:
            unfinished = bool(self.missing.in_vain or self._run.gap)
            return RecoveryStatus(unfinished=unfinished, misplaced=len(self._planner.stranded))
        if self._run.phase == PREPARING:  # the counts are still those of the former recovery
            return RecoveryStatus(True, PREPARING, unfinished=True)
        if self._run.phase == RECOVERING and (self._state.recovery_disabled or self._run.held):
            return RecoveryStatus(unfinished=True)
        finished = self._run.total - len(self.missing.todo)
        paused = self._passes.paused and self._run.phase == RECOVERING
        received = self.pace.received_bytes
        return RecoveryStatus(
            True, self._run.phase, finished, self._run.total, True, self._run.waiting_for, 0, paused, received
        )

    def copies_changed(self, vid: int, before: int, after: int) -> None:
        """Starts a recovery because the volume's replica count has changed."""
        if after < before and self.shared.has_disks:
            self._marker.add({vid: after})
            self._record.copies_lowered()
            self._saved.save_soon()
        self.shared.standby.copies_changed(vid, before)
        self.shared.replicas.lose_standby("a replica count has changed")  # no record covers the objects that this moves
        self.membership_changed(self._state.ring, False)

    async def note_lowered(self, copies: Mapping[int, int]) -> None:
        """See ``interfaces.Recovery``."""
        if self.shared.has_disks:
            self._marker.add(copies, lifted=True)
            self._saved.save_soon()
            with anyio.move_on_after(SAVE_S):  # the events of the cluster must not wait for a full disk
                await self.shared.save()

    def volume_deleted(self) -> None:
        """Schedules a sweep for orphans, and recovers again if missing shards belonged to a deleted volume."""
        self._run.deleted_meanwhile = self._run.active
        if not self._run.active and any(self._references.deleted(vid_of(key.oid)) for key in self.missing.in_vain):
            self._finish()
        if self.shared.has_disks:
            self.sweeper.soon()

    def _finish(self) -> None:
        """Repeats a recovery that has ended with missing shards, so that the epoch can become clean."""
        if not self._run.active and self._state.status is OK:
            self.membership_changed(self._state.ring, False)

    def vids_spent(self, vids: set[int]) -> None:
        """See ``interfaces.Recovery``."""
        self._placer.forget(vids)
        self.volume_deleted()
        self.sweeper.hurry()

    def membership_changed(self, old_ring: Ring, lifted: bool) -> None:
        """Starts a recovery for the current ring, which replaces a running one."""
        state = self._state
        if not self._saved.started:
            self._saved.start()
        self.shared.progress.disabled = state.recovery_disabled  # it may have been changed in our absence
        if self.shared.has_disks:
            self._check_store(old_ring, lifted)
        self._causes.add(old_ring, lifted)
        self.shared.recovery_begins(old_ring, is_new_epoch=not self.lacking and lifted)
        self._deferral.members_changed(old_ring)
        self._run.begin()
        self._causes.wake()

    def _check_store(self, old_ring: Ring, lifted: bool) -> None:
        state = self._state
        self._catch_up.recall()
        self.shared.replicas.enter()
        is_sick = state.me.id in state.ring.vacancies.sick & state.ring.vacancies.vacant
        has_served = any(node.id == state.me.id for node in old_ring.storage) and self._marker.is_checked
        if lifted and is_sick and has_served and not self.shared.standby:
            self._catch_up.keep(state.epoch - 1, state.epoch - 1, self._record.unfinished(), state.ring.kept_zones)
        self._marker.add(lifted=lifted)
        if self._marker.blocks:
            self._spawn(self._runner.open_gate, self._marker)
        self.shared.divergent.pinned = frozenset()

    def resumed(self) -> None:
        """The cluster continues in its epoch after a clean shutdown, so there is nothing to recover."""
        if not self._saved.started and self.shared.notes.progress.ctime == self._state.ctime:
            self._saved.start(crashed=False)
            if self.clean_epoch != self._state.epoch:  # others had not finished, and need to hear again that we have
                self.membership_changed(self._state.ring, False)
        if self.shared.has_disks:
            self.shared.replicas.enter()

    def nodes_removed(self, addresses: Iterable[str]) -> None:
        """Retries the shards that have awaited a node. ``addresses`` are those of all that the operator has removed."""
        before, self.shared.removed_nodes = self.shared.removed_nodes, frozenset(addresses)
        if self.shared.removed_nodes - before and self._state.status is OK and self.status().unfinished:
            self.membership_changed(self._state.ring, False)

    def enabled_changed(self) -> None:
        """Applies the cluster-wide switch that enables or disables recovery."""
        self.shared.progress.disabled = self._state.recovery_disabled
        self._saved.save_soon()
        self._causes.wake()

    @property
    def lacking(self) -> bool:
        """Whether more may be missing here than the last membership change explains."""
        return self._causes.lacking

    @property
    def has_lost_disk(self) -> bool:
        """See ``interfaces.Recovery``."""
        return self._fetch_loop.has_lost_disk

    @property
    def is_filled(self) -> bool:
        """See ``interfaces.Recovery``."""
        return self._completion.is_filled

    @property
    def divergent(self) -> bool:
        """Whether any object is marked for resync."""
        return bool(self.shared.divergent.oids)

    @property
    def clean_epoch(self) -> int:
        """The newest epoch in which all members finished recovery, as far as this sheep knows."""
        return self.shared.progress.clean_epoch

    def facts(self) -> Fields:
        """For health: the ``State`` of the replicas (empty on a gateway), whether they wait for space, and ``gap``."""
        no_room = bool(self.missing.no_room) or self._catch_up.lacks_room
        replicas = "" if self.shared.is_gateway else str(self.shared.replicas.now)
        return {"replicas": replicas, "no_room": no_room, "gap": self._run.gap or ""}

    def whole(self) -> bool:
        """Whether the current epoch is clean, and this node is neither recovering nor missing a shard."""
        return (
            not self._run.active and not self.missing.in_vain and self.shared.progress.clean_epoch == self._state.epoch
        )

    def reset(self) -> None:
        """Discards all state, because the cluster was formatted."""
        self._lister.formatted()
        self._completion.clear()
        self.missing.todo, self.missing.in_vain = {}, {}
        self._causes.pending, self._causes.doubts_over = None, self._causes.doubts
        self._run.active, self._run.gap = False, None
        self.finder.forget_rings()
        self.stale.forget()
        self.shared.replicas.move(ABSENT, "the cluster is being formatted")
        self.shared.replicas.end_standby()
        self.shared.divergent.forget()
        self.shared.divergent.turn(())
        self.shared.divergent.turn(())
        self._marker.clear()
        self._saved.reset()
        if self.shared.has_disks:
            self.shared.replicas.move(SERVING, "the cluster was formatted")

    async def cleanup(self) -> None:
        """Starts to delete the stale shards that no node needs.

        :raises RequestError: NODE_IN_RECOVERY; some node may still need the stale shards.
        """
        if not self.whole():
            raise RequestError("the cluster is recovering", result=Result.NODE_IN_RECOVERY)
        # Another node may recover again within the clean epoch, and search for the stale shards here.
        self._completion.purge_soon(True)

    # ---- disks

    def store_replaced(self) -> None:
        """Forgets what it knows about the store, on a node that lacks its disks. The saved progress still holds.

        The marks stay until the node serves again, because its disks may have writes that no other node has.
        """
        shared = self.shared
        shared.divergent.pin([*shared.notes.recall(), *shared.divergent.recent()])
        shared.generation += 1
        self.stale.renew()
        shared.replicas.move(ABSENT, "the node lacks its disks")
        self._marker.clear()

    def disks_returned(self) -> None:
        """Prepares for the join with the disks, which is like the first one of a process."""
        self._saved.started = False
        self._causes.doubts += 1

    def drained_disk(self, path: str) -> None:
        """See ``interfaces.Recovery``."""
        self._saved.record_disks(drained=path)
        self.disks_changed()

    def lost_disk(self) -> None:
        """Records the loss of a disk, after which the lack of a shard here proves nothing up to this epoch."""
        self.shared.progress.lose(self._state.epoch)
        self._saved.save_soon()
        self.disks_changed()

    async def listed_elsewhere(self) -> set[int]:
        """The objects that other members hold, live or stale.

        :raises RequestError: OLD_NODE_VER, the epoch ended before all had answered.
        """
        listed = await self._lister.others()
        if listed is None:
            raise RequestError("the epoch changed", result=Result.OLD_NODE_VER)
        return set(await self._lister.together(listed))

    def disks_changed(self) -> None:
        """Starts a recovery after a disk was added or removed."""
        self._saved.record_disks()
        self.stale.forget()
        self.membership_changed(self._state.ring, False)

    # ---- for other nodes and the data path

    async def answer(self, question: Fields) -> Fields:
        """See ``interfaces.Recovery``."""
        match query := peer_queries.unpack(question):
            case peer_queries.AllowanceQuery():
                return self._allowance.answer()
            case peer_queries.UnchangedQuery():
                return self._record.answer_unchanged(query)
            case peer_queries.BadBlocksQuery() | peer_queries.BlocksQuery():
                return await self._salvage.answer(query)
            case peer_queries.MarksQuery() | peer_queries.LastWritesQuery():
                return self.shared.disputed.answer(query)
            case peer_queries.ChangedBlocksQuery():
                return await self._copier.answer(query)
            case peer_queries.ChangesQuery():
                return self._record.answer_blocks(query)
            case peer_queries.RecordQuery():
                return self._record.answer(query)
        return await self.batches.answer(query)

    def tick(self) -> None:
        """Called from a timer."""
        self.pace.sample()
        self._allowance.tick()
        self._record.tick()

    def may_find(self, oid: int) -> bool:
        """Whether an object that is missing here may still turn up by ``fetch``."""
        if not self._run.active:
            return False
        if self._run.phase == PREPARING:
            return True
        placement = self._placer.placement(oid)
        key = ShardKey(oid, REPLICA if placement.identical else placement.index)
        return key in self.missing.todo or self.missing.under_way(key)

    # ---- removals

    def shard_removed(self, key: ShardKey) -> None:
        """Records a removal before it is made, so that older versions of the object cannot come back."""
        if self.shared.progress.clean_epoch != self._state.epoch or self._run.active:
            self.shared.notes.note_removal(key.oid, self._state.epoch)
        self.missing.forget(key)
