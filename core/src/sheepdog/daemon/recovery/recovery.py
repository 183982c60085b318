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
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import anyio

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.interfaces import Awaited, Objects, PeerCaller, RecoveryStatus
from sheepdog.daemon.objects.gateway import Gateway
from sheepdog.daemon.objects.placement import Placer, SchemeOf
from sheepdog.daemon.recovery.allowance import Allowance, Allowances, Answered
from sheepdog.daemon.recovery.batches import Batches
from sheepdog.daemon.recovery.change_record import ChangeRecord
from sheepdog.daemon.recovery.crowding import Crowding
from sheepdog.daemon.recovery.deferral import Deferral
from sheepdog.daemon.recovery.fetch import Finder, RingOf
from sheepdog.daemon.recovery.lister import LIST_RETRY_S, Lister
from sheepdog.daemon.recovery.missing import Missing
from sheepdog.daemon.recovery.notes import Notes, Progress
from sheepdog.daemon.recovery.pace import Pace
from sheepdog.daemon.recovery.passes import Passes
from sheepdog.daemon.recovery.patching import Patcher
from sheepdog.daemon.recovery.purge import Purger
from sheepdog.daemon.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.recovery.resyncer import Resyncer
from sheepdog.daemon.recovery.returning import Returning
from sheepdog.daemon.recovery.serve import VersionServer
from sheepdog.daemon.recovery.shard_writer import ShardWriter
from sheepdog.daemon.recovery.shared_state import RecoveryState
from sheepdog.daemon.recovery.staging import Staging
from sheepdog.daemon.recovery.stale_marker import StaleMarker
from sheepdog.daemon.recovery.sweep import Sweeper
from sheepdog.daemon.recovery.unchanged import Ask
from sheepdog.daemon.recovery.versions import StaleIndex, VersionReader
from sheepdog.daemon.requests.peers import PeerPool
from sheepdog.daemon.runtime.batcher import Batcher
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.local_store import LocalStore
from sheepdog.daemon.storage.shards import Shards
from sheepdog.errors import RequestError, SheepdogError, StoreDeviceError
from sheepdog.model.ids import vid_of
from sheepdog.model.node import NodeId
from sheepdog.model.plural import plural
from sheepdog.model.ring import Ring
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

PREPARING, RECOVERING, NOTIFYING = 0, 1, 2
PARALLEL_PER_DISK = 4  # objects, each of which is fetched piece by piece
PIECES_SPARE = 2  # pieces in flight, besides one for every second object; the others are being written
RETRY_S = 0.5
ROOM_RETRY_S = 5.0  # between attempts to store a shard that has found no space


class Recovery:
    """The recovery of one node. ``run`` is its background task."""

    def __init__(
        self,
        state: SheepState,
        shards: Shards | None,
        placer: Placer,
        peers: PeerPool,
        executor: Executor,
        clock: Clock,
        batcher: Batcher,
        spawn: Callable[..., None],
        gateway: Callable[[], Gateway],
        *,
        ring_of: RingOf,
        announce: Callable[[int], Awaitable[None]],
        requests: Callable[[], int] = int,
        answered: Answered = lambda: (0, 0.0),
        disks: int = 1,
        wildcard: bool = False,
        notes: Notes | None = None,
        delay_s: float = 0.0,
        ask: Ask | None = None,
    ) -> None:
        """Builds the parts of recovery.

        :param gateway: returns the gateway, which is constructed later because it needs this object.
        :param ring_of: finds the ring of an earlier epoch.
        :param announce: broadcasts that this node has finished the recovery of an epoch.
        :param requests: returns the number of requests from clients and other nodes so far.
        :param wildcard: the first recovery accepts the newest version on any member, even if it is doubtful.
        :param delay_s: the grace period of a member that leaves.
        :param ask: without it, this node uses neither summaries nor batches.
        """
        self._state = state
        self._shards = shards
        self._placer = placer
        self._executor = executor
        self._clock = clock
        self._spawn = spawn
        self._parallel = PARALLEL_PER_DISK * max(1, disks)
        self._deferral = Deferral(state, placer, clock, delay_s)
        self.shared = shared = RecoveryState(state, notes if notes is not None else Notes(), wildcard=wildcard)
        self._writer = ShardWriter(state, shards, batcher)
        self._index = StaleIndex(self._store)
        reader = VersionReader(self._store, self._index) if shards is not None else None
        answers = VersionServer(state, shards, reader, shared, lambda: self.pace.busy_here())
        self.serve, self.point = answers.serve, answers.point
        self._allowance, rate = Allowance(clock, answered, self.whole), Allowances(state, clock, ask, spawn).lowest
        self.pace = Pace(clock, lambda: requests() - answers.served, PIECES_SPARE + self._parallel // 2, rate)
        self.throttle, self.set_throttle, self.hurried = self.pace.throttle, self.pace.set_throttle, self.pace.hurried
        self.finder = Finder(state, peers, executor, reader, shared, self.pace, shards, ring_of)
        self._crowding = Crowding(state, shared, placer, self._writer, self._index, executor, clock)
        self._references = references = ReferenceChecker(state, shared, batcher, gateway)
        self.missing = missing = Missing(
            shared, self._writer, references, self.finder, self._index, state, placer, peers, executor, batcher, spawn,
            self.pace, lambda: self._wake.set(),
        )  # fmt: skip
        self._wake = anyio.Event()
        self.fetch, self.fetched, self.has_no_room = missing.fetch, missing.fetched, missing.has_no_room
        self.read_remote, self.patch = missing.read_remote, self._writer.patch
        self.request_resync, self.needs_resync = missing.request_resync, shared.needs_resync
        self._lister = Lister(
            state, peers, placer, self.finder, executor, lambda *who: gateway().primary.former.met(*who), ask
        )
        self.resyncer: Resyncer | None = None
        self._marker: StaleMarker | None = None
        self._purger: Purger | None = None
        self.sweeper: Sweeper | None = None
        self._record: ChangeRecord | None = None
        self.batches: Batches | None = None
        if shards is not None:
            self._record = ChangeRecord(state, shards, shared.divergent)
            if ask is not None:
                self.batches = Batches(state, shards, placer, shared, self._index, self.pace, executor, batcher, ask)
            self._purger = Purger(
                state, shards, placer, executor, self._index, self.finder, shared, references, self.batches
            )
            self._marker = StaleMarker(
                state, shared, shards, placer, executor, self._index, self.finder.ring, self._writer.in_queues
            )
            self.resyncer = Resyncer(
                missing, shared, self._writer, references, self.finder, state, placer, shards, executor, batcher, spawn,
                self.pace, Patcher(self.finder, shared, references, executor, self.batches),
            )  # fmt: skip
            self.sweeper = Sweeper(
                self.whole, references, self.finder, self._lister, state, placer, shards, executor, batcher, spawn
            )
            shards.removed = self._shard_removed
            shards.created = self._shard_created
        self._passes = Passes(missing, self.batches, self._marker, self._crowding, self.pace, self._parallel)
        self._returning = Returning(state, shared, self._marker, self._writer, executor, ring_of, ask)
        self.retire_all, self.retire_outdated = self._returning.retire_all, self._returning.retire_outdated
        self.note_retired = self._returning.note_retired
        self._announce = announce
        self._started = False  # ``_start`` or ``reset`` has run
        self._doubts = 1  # counts the events after which more may be missing than a membership change explains
        self._doubts_listed = 0  # that count when the current list was made
        self._placed_at = 0  # that count when no shard was on the wrong disk
        self._doubts_over = 0  # that count when the last complete recovery made its list
        self._pending: tuple[Ring, bool] | None = None  # (old ring, lifted) of a cause that ``run`` has yet to handle
        self._deleted_meanwhile = False  # a volume was deleted during this recovery
        self._active = False
        self._held = False  # some node lacks the space for its objects (``Lister.overfull``)
        self._waiting_for: tuple[Awaited, ...] = ()  # set while only deferred shards are left
        self._maintenance_changes = 0
        self._phase = PREPARING
        self._total = 0
        self._relocated: set[ShardKey] = set()  # the misplaced shards that this recovery has listed
        self._stranded: set[ShardKey] = set()  # those of them that are still misplaced
        self._cramped: list[int] = []  # objects with shards here, for which the ring has too few zones to read them
        self._complete: dict[int, set[NodeId]] = {}

    def make_staging(self, scheme_of: SchemeOf, objects: Callable[[], Objects], peers: PeerCaller) -> Staging | None:
        """Returns what stages shards here, and keeps those from being marked stale. A gateway has none."""
        if self._marker is None:
            return None
        staging = Staging(
            self._state, self._placer, scheme_of, self._writer, objects, peers, self._executor, self.pace, self._spawn,
            lambda: self.shared.generation if self.whole() else None,
        )  # fmt: skip
        self._marker.staged = staging.keeps
        return staging

    @property
    def stale(self) -> StaleIndex:
        """The stale versions on this node."""
        return self._index

    def _store(self) -> LocalStore:
        assert self._shards is not None, "only a sheep with a store holds objects"
        return self._shards.store

    # ---- for the control plane

    def status(self) -> RecoveryStatus:
        """The status of the current recovery. One that has made its list and is switched off does not count."""
        if not self._active:
            return RecoveryStatus(unfinished=bool(self.missing.in_vain), misplaced=len(self._stranded))
        if self._phase == PREPARING:  # the counts are still those of the former recovery
            return RecoveryStatus(True, PREPARING, unfinished=True)
        if self._phase == RECOVERING and (self._state.recovery_disabled or self._held):
            return RecoveryStatus(unfinished=True)
        finished = self._total - len(self.missing.todo)
        paused = self._passes.paused and self._phase == RECOVERING
        received = self.pace.received_bytes
        return RecoveryStatus(True, self._phase, finished, self._total, True, self._waiting_for, 0, paused, received)

    def copies_changed(self, vid: int, before: int, after: int) -> None:
        """Starts a recovery because the volume's replica count has changed."""
        if after < before and self._marker is not None and self._record is not None:
            self._marker.add((vid, after))
            self._record.copies_lowered()
            self._save_soon()
        self.membership_changed(self._state.ring, False)

    def volume_deleted(self) -> None:
        """Schedules a sweep for orphans, and recovers again if missing shards belonged to a deleted volume."""
        self._deleted_meanwhile = self._active
        if not self._active and any(self._references.deleted(vid_of(key.oid)) for key in self.missing.in_vain):
            self.membership_changed(self._state.ring, False)
        if self.sweeper is not None:
            self.sweeper.soon()

    def membership_changed(self, old_ring: Ring, lifted: bool) -> None:
        """Starts a recovery for the current ring, which replaces a running one."""
        state = self._state
        if not self._started:
            self._start()
        self.shared.progress.disabled = state.recovery_disabled  # it may have been changed in our absence
        if self._marker is not None:
            self._marker.add(lifted=lifted)
            if self._marker.blocks:
                self._spawn(self._open_gate, self._marker)
        self._doubts += not lifted
        self._returning.served()
        self.shared.generation += 1
        self._pending = (old_ring, lifted or (self._pending is not None and self._pending[1]))
        self._deferral.members_changed(old_ring)
        self._waiting_for = ()
        self._active = True
        self._held = False
        self._phase = PREPARING
        self._wake.set()

    def resumed(self) -> None:
        """The cluster continues in its epoch after a clean shutdown, so there is nothing to recover."""
        if not self._started and self.shared.notes.progress.ctime == self._state.ctime:
            self._start(crashed=False)
            if self.clean_epoch != self._state.epoch:  # others had not finished, and need to hear again that we have
                self.membership_changed(self._state.ring, False)

    def _start(self, *, crashed: bool = True) -> None:
        """Resumes from the saved state of an earlier process, if that belongs to this cluster."""
        self._started = True
        state = self._state
        noted = self.shared.notes.progress
        if noted.ctime != state.ctime:
            progress = Progress(ctime=state.ctime, disabled=state.recovery_disabled)
            self.shared.progress = self.shared.notes.progress = progress
            self.shared.notes.forget_removals()
            self._record_disks()
        else:
            self.shared.progress = noted
            if noted.retired and not self._returning.fresh and self._marker is not None:
                # The earlier process may have ended before it checked the store against some epochs.
                self._marker.missed(noted.unchecked(state.epoch))
            self._record_disks()
            if crashed and not self._returning.fresh:
                marked = self.shared.notes.recall()
                self.shared.divergent.be_cautious(marked)
                if marked:
                    logger.info("objects whose replicas may differ: %d", len(marked))

    def enabled_changed(self) -> None:
        """Applies the cluster-wide switch that enables or disables recovery."""
        self.shared.progress.disabled = self._state.recovery_disabled
        self._save_soon()
        self._wake.set()

    def maintenance_changed(self, nodes: Sequence[Awaited], ended: str) -> None:
        """See ``interfaces.Recovery``."""
        self._deferral.maintenance_changed(nodes, ended)
        self._maintenance_changes += 1
        self._wake.set()

    def completed(self, epoch: int, node: NodeId) -> None:
        """Records that ``node`` has finished ``epoch``. When all members have, the stale shards are purged."""
        done = self._complete.setdefault(epoch, set())
        state = self._state
        if node in done or epoch == self.shared.progress.clean_epoch:
            self._doubts += 1  # it has recovered again, and may have found objects that others lack
        done.add(node)
        if epoch != state.epoch or len(done) < len(state.ring.nodes):
            return
        if not done.issuperset(member.id for member in state.ring.nodes):
            return
        self._complete = {}
        self._deferral.clear()
        if self._marker is not None:
            self._marker.handed = {}
        self.shared.notes.forget_removals()
        logger.info("all nodes are recovered, epoch %d", epoch)
        again = self.shared.progress.clean_epoch == epoch
        self.shared.progress.clean_epoch = epoch
        self.shared.progress.learn({member.id.text: epoch for member in state.ring.nodes})
        self.shared.divergent.trust()
        if not self._active:
            self._purge_soon(again)
        self._save_soon()

    @property
    def lacking(self) -> bool:
        """Whether more may be missing here than the last membership change explains."""
        return self._doubts > self._doubts_over

    @property
    def divergent(self) -> bool:
        """Whether any object is marked for resync."""
        return bool(self.shared.divergent.oids)

    @property
    def clean_epoch(self) -> int:
        """The newest epoch in which all members finished recovery, as far as this sheep knows."""
        return self.shared.progress.clean_epoch

    def whole(self) -> bool:
        """Whether the current epoch is clean, and this node is neither recovering nor missing a shard."""
        return not self._active and not self.missing.in_vain and self.shared.progress.clean_epoch == self._state.epoch

    def reset(self) -> None:
        """Discards all state, because the cluster was formatted."""
        self._started = self._returning.fresh = True
        self._lister.formatted()
        self._deferral.clear()
        self._complete = {}
        self.shared.notes.forget_removals()
        self.missing.todo, self.missing.in_vain = {}, {}
        self._pending = None
        self._active = False
        self._doubts_over = self._doubts
        self.finder.forget_rings()
        self._index.forget()
        self.shared.divergent.forget()
        self.shared.divergent.turn(())
        self.shared.divergent.turn(())
        if self._marker is not None:
            self._marker.clear()
        self.shared.progress = self.shared.notes.progress = Progress(ctime=self._state.ctime, clean_epoch=1, retired=1)
        self._record_disks()
        self._save_soon()

    async def cleanup(self) -> None:
        """Starts to delete the stale shards that no node needs.

        :raises RequestError: NODE_IN_RECOVERY; some node may still need the stale shards.
        """
        if not self.whole():
            raise RequestError("the cluster is recovering", result=Result.NODE_IN_RECOVERY)
        # Another node may recover again within the clean epoch, and search for the stale shards here.
        self._purge_soon(True)

    def _purge_soon(self, again: bool) -> None:
        """:param again: the epoch was clean before, so members without a new cause to recover announce nothing."""
        if self._purger is not None:
            self._spawn(self._purger.purge, self.shared.generation, again)
        self.volume_deleted()  # sweeps for volumes that were deleted before or during the recovery

    def _save_soon(self) -> None:
        self._spawn(self.shared.save, self._executor)

    # ---- disks

    def _record_disks(self) -> None:
        """Records the disks. If a former one is gone, the lack of a shard here proves nothing up to this epoch."""
        progress = self.shared.progress
        disks = list(self._store().weights()) if self._shards is not None else []
        gone = sorted(set(progress.disks).difference(disks))
        if gone:
            logger.warning("disks that were in use are missing: %s", ", ".join(gone))
            progress.lossy = self._state.epoch
        if disks != progress.disks:
            progress.disks = disks
            self._save_soon()

    async def data_lost(self, epoch: int) -> None:
        """Records durably, before this node serves, that objects which it stored up to ``epoch`` may be gone."""
        notes = self.shared.notes
        if notes.progress.ctime != self._state.ctime:
            self._returning.fresh = True
            notes.progress = Progress(ctime=self._state.ctime)
            notes.forget_removals()
        notes.progress.lossy = max(notes.progress.lossy, epoch)
        await self._executor.run(notes.save)
        self._index.forget()

    def lost_disk(self) -> None:
        """Records the loss of a disk, after which the lack of a shard here proves nothing up to this epoch."""
        self.shared.progress.lossy = self._state.epoch
        self._save_soon()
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
        self._record_disks()
        self._index.forget()
        self.membership_changed(self._state.ring, False)

    # ---- for other nodes and the data path

    async def answer(self, question: Fields) -> Fields:
        """See ``interfaces.Recovery``."""
        if question["do"] == "allowance":
            return self._allowance.answer()
        assert self._record is not None and self.batches is not None, "asked of a sheep with a store"
        return self._record.answer(question) if question["do"] == "record" else await self.batches.answer(question)

    def tick(self) -> None:
        """Called from a timer."""
        self.pace.sample()
        self._allowance.tick()
        if self._record is not None:
            self._record.tick()

    def may_find(self, oid: int) -> bool:
        """Whether an object that is missing here may still turn up by ``fetch``."""
        if not self._active:
            return False
        if self._phase == PREPARING:
            return True
        placement = self._placer.placement(oid)
        key = ShardKey(oid, REPLICA if placement.identical else placement.index)
        return key in self.missing.todo or self.missing.under_way(key)

    # ---- removals

    def _shard_removed(self, key: ShardKey) -> None:
        """Records a removal before it is made, so that older versions of the object cannot come back."""
        self._writer.shards.touched(key)
        if self.shared.progress.clean_epoch != self._state.epoch or self._active:
            self.shared.notes.note_removal(key.oid, self._state.epoch)
        self.missing.todo.pop(key, None)
        self.missing.no_room.pop(key, None)

    def _shard_created(self, key: ShardKey) -> None:
        self._writer.shards.touched(key)
        if key.oid in self.shared.notes.removed:
            self.shared.notes.forget_removal(key.oid)

    # ---- the background task

    async def run(self) -> None:
        """Recovers whenever there is a cause, until cancelled."""
        while True:
            if self._pending is None:
                await self._wake.wait()
            self._wake = anyio.Event()
            while self._pending is not None:
                old_ring, lifted = self._pending
                self._pending = None
                if not await self._try(partial(self._prepare, old_ring, lifted)):
                    await anyio.sleep(RETRY_S)
                    if self._pending is None:
                        self._pending = (old_ring, lifted)
            if self._active and self._phase == RECOVERING:
                await self._recover()
                if not self._replaced() and not self.missing.todo and not await self._try(self._finish):
                    self._wake.set()

    async def _open_gate(self, marker: StaleMarker) -> None:
        """Checks the store if ``run`` is late, because the replaced recovery may be waiting for a gated shard."""
        await anyio.sleep(RETRY_S)
        while self._pending is not None and marker.blocks:
            await self._try(partial(marker.check, self._pending[1]))
            await anyio.sleep(RETRY_S)

    async def _try(self, step: Callable[[], Awaitable[bool | None]]) -> bool:
        """The result of ``step()``, or False after an error, which this method handles as far as it can."""
        try:
            return bool(await step())
        except StoreDeviceError as error:
            await self._writer.disk_failed(error)
        except SheepdogError as error:
            logger.warning("recovery will retry: %s", error)
            await anyio.sleep(RETRY_S)
        return False

    def _replaced(self) -> bool:
        """Whether a newer cause for recovery is pending."""
        return self._pending is not None

    # ---- listing

    async def _prepare(self, old_ring: Ring, lifted: bool) -> bool:
        """Marks stale the shards that belong elsewhere, and lists the missing ones. False means retry."""
        epoch = self._state.epoch
        marker = self._marker
        if marker is None:
            self.missing.todo, self.missing.in_vain, self._total = {}, {}, 0
            self._phase = RECOVERING
            return True
        head_start = partial(self.pace.give_head_start, self._clock.monotonic(), lambda: not lifted or marker.blocks)
        await head_start()
        await marker.check(lifted)
        await head_start()  # a node that has just joined knows only now that there are guests
        if self._replaced():
            return True
        self._doubts_listed = self._doubts
        was_clean = not self.lacking and self.clean_epoch == self._state.epoch - 1
        others = await self._lister.others(*self._lister.sources(old_ring, was_clean=was_clean))
        if self._state.epoch != epoch or self._replaced():
            return True
        if others is None:
            return False
        misplaced = await self._misplaced()
        clean_epoch, clean_epoch_of = await self._lister.clean_epoch()
        self.shared.progress.clean_epoch = max(self.shared.progress.clean_epoch, clean_epoch)
        self.shared.progress.learn(clean_epoch_of)
        # ``Missing`` checks each shard again, so objects may be created or removed while the list is made.
        survey = await self._lister.survey(
            others,
            self._store(),
            self._index,
            lambda oid: self.shared.removed_here(oid) or self._references.heirless(oid),
        )
        if survey is None:
            return self._replaced()
        todo, overfull, self._cramped = survey
        await self._crowding.begin(self.finder.ring)
        clean = await self.finder.ring(self.clean_epoch) if todo and self.clean_epoch else None
        if self._state.epoch != epoch or self._replaced():
            return True
        if clean is not None:
            self._deferral.missed(clean)
        self.missing.todo, misplaced = todo, set() if self._state.conversion_postponed else misplaced
        self.missing.todo.update(dict.fromkeys(sorted(misplaced)))
        self.missing.misplaced, self._relocated = misplaced, set(misplaced)
        self.missing.no_room, self.missing.in_vain = {}, {}
        self._total, self.pace.received_bytes = len(self.missing.todo), 0
        self._held, self._passes.paused = overfull, False
        self._phase = RECOVERING
        logger.info("recovery for epoch %d: %s to recover", epoch, plural(self._total, "object"))
        return True

    async def _misplaced(self) -> set[ShardKey]:
        """The shards on the wrong disk. Without disk classes, a change of members alone makes none."""
        doubts = self._doubts
        if self._placed_at == doubts and not self._state.ring.classes:
            return set()
        found = await self._executor.run(lambda: set(self._store().misplaced()))
        self._placed_at = 0 if found else doubts
        return found

    # ---- recovering

    async def _recover(self) -> None:
        """Fetches everything listed, a few at a time, until done, switched off or replaced."""
        while self.missing.todo and not self._halted():
            if not self._state.settings_complete:  # after a total outage, they may say that a host is in maintenance
                await anyio.sleep(LIST_RETRY_S)
                continue
            changes, awaited = self._maintenance_changes, self._awaited()
            deferred = await self._deferral.deferred(list(self.missing.todo), awaited) if awaited else set()
            deferred -= self.missing.misplaced
            await self._passes.run(deferred, partial(self._halted, changes))
            if deferred and self.missing.todo.keys() <= deferred:
                await self._wait_for(awaited, changes)
                continue
            if (
                (self.missing.no_room or self._passes.paused)
                and self._purger is not None
                and await self._purger.make_room()
            ):
                continue
            if self.missing.no_room:
                logger.warning("no space to recover objects, retrying; objects left: %d", len(self.missing.no_room))
            # The remaining shards wait for a node that does not answer now, or for space.
            until = self._clock.monotonic() + (ROOM_RETRY_S if self.missing.no_room or self._passes.paused else RETRY_S)
            while self.missing.todo and not self._halted() and self._clock.monotonic() < until:
                await anyio.sleep(RETRY_S)

    def _halted(self, changes: int | None = None) -> bool:
        """Whether fetching must stop. It also must if ``_maintenance_changes`` no longer equals ``changes``."""
        outdated = changes not in (None, self._maintenance_changes)
        return self._replaced() or self._state.recovery_disabled or self._held or outdated

    def _awaited(self) -> list[Awaited]:
        """The absent nodes to wait for. None after the loss of a disk, since an object may then lack two shards."""
        lossy = self.shared.progress.lossy
        return [] if self.lacking and lossy and lossy >= self.clean_epoch else self._deferral.awaited()

    async def _wait_for(self, awaited: Sequence[Awaited], changes: int) -> None:
        """Returns when the first of the nodes has run out of time, or anything else has changed."""
        wait_s = min(one.until_s for one in awaited) - self._clock.monotonic()
        with anyio.move_on_after(wait_s):
            while self.missing.todo and not self._halted(changes):
                if not self._waiting_for:
                    names = ", ".join(one.node.id.text for one in awaited)
                    objects = plural(len(self.missing.todo), "object")
                    logger.info("waiting up to %.0f s for %s before recovering %s", wait_s, names, objects)
                self._waiting_for = tuple(awaited)
                await self._wake.wait()
                self._wake = anyio.Event()
        self._waiting_for = ()

    # ---- finishing

    async def _finish(self) -> bool:
        if await self._more_misplaced():
            return False
        epoch = self._state.epoch
        again = self.shared.progress.clean_epoch == epoch
        await self._note_cramped()
        if self._replaced():
            return True
        if self.missing.in_vain:
            logger.warning("keeping the stale objects; objects missing: %d", len(self.missing.in_vain))
        elif not await self._await_resyncs():
            return True
        else:
            self._phase = NOTIFYING
            try:
                await self._announce(epoch)
            except SheepdogError as error:
                logger.warning("completion of recovery could not be announced: %s", error)
        if self._replaced():
            return True
        self._active = self.shared.wildcard = False
        if not self.missing.in_vain:
            self._doubts_over = self._doubts_listed
            if self.shared.progress.clean_epoch == self._state.epoch:
                self._purge_soon(again)
        elif self._deleted_meanwhile:
            self.volume_deleted()
        return True

    async def _note_cramped(self) -> None:
        """An object that has fewer nodes than it needs shards counts as missing, so the epoch does not become clean."""
        for oid in self._cramped:
            if await self._references.in_use(oid):
                logger.warning("oid=%016x cannot be read with %s", oid, plural(self._state.ring.zones, "zone"))
                self.missing.in_vain[ShardKey(oid)] = None
                return

    async def _more_misplaced(self) -> bool:
        """Lists the shards that came to a disk of the wrong class since recovery began; says whether there are any.

        A copy-on-write shares the blocks of its source, on the disk where that was at the time.
        """
        self._stranded = set()
        if self._shards is None or not self._state.ring.classes:
            return False
        self._stranded = await self._executor.run(lambda: set(self._store().misplaced()))
        new = set() if self._state.conversion_postponed else self._stranded - self._relocated
        self._relocated |= new
        self.missing.misplaced |= new
        self.missing.todo.update(dict.fromkeys(sorted(new)))
        self._total += len(new)
        return bool(new) or self._replaced()

    async def _await_resyncs(self) -> bool:
        """Waits for the resync of the objects that a crash may have left divergent. False if replaced meanwhile."""
        divergent = self.shared.divergent
        while divergent.cautious and len(divergent.oids) > len(divergent.hopeless):
            await anyio.sleep(LIST_RETRY_S)
            if self._replaced():
                return False
        return True
