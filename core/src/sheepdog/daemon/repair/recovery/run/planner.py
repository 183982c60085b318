"""The first phase of a recovery: marks stale the shards that belong elsewhere, and lists those to be fetched."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.run.catch_up import CatchUp
from sheepdog.daemon.repair.recovery.run.deferral import Deferral
from sheepdog.daemon.repair.recovery.run.lister import Lister
from sheepdog.daemon.repair.recovery.run.pace import Pace
from sheepdog.daemon.repair.recovery.run.passes import Crowding, Passes
from sheepdog.daemon.repair.recovery.run.stale_marker import StaleMarker
from sheepdog.daemon.repair.recovery.shared_state import RECOVERING, Cause, Causes, RunState, SharedState
from sheepdog.daemon.repair.recovery.transfer.fetch import RingOf
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.state import SheepState
from sheepdog.model.plural import plural

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Planner:
    """Decides which shards the recovery of one node has to fetch or move."""

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _executor: Executor
    _clock: Clock
    _pace: Pace
    _causes: Causes
    _run: RunState
    _marker: StaleMarker
    _catch_up: CatchUp
    _lister: Lister
    _missing: Missing
    _references: ReferenceChecker
    _crowding: Crowding
    _deferral: Deferral
    _passes: Passes
    _ring_of: RingOf

    def __post_init__(self) -> None:
        self._placed_at = 0  # ``Causes.doubts`` when no shard was on the wrong disk
        self._relocated: set[ShardKey] = set()  # the misplaced shards that this recovery has listed
        self._cramped: list[int] = []  # objects with shards here, for which the ring has too few zones to read them
        self.stranded: set[ShardKey] = set()
        """The shards that were still misplaced when the last recovery ended."""

    async def prepare(self, cause: Cause) -> bool:
        """Marks stale the shards that belong elsewhere, and lists the missing ones. False means retry."""
        state, shared, causes, run, missing = self._state, self._shared, self._causes, self._run, self._missing
        epoch, marker = state.epoch, self._marker
        if not shared.has_disks:
            missing.todo, missing.in_vain, run.total, run.held, self._cramped = {}, {}, 0, False, []
            run.phase = RECOVERING
            return True
        head_start = partial(
            self._pace.give_head_start, self._clock.monotonic(), lambda: not cause.lifted or marker.blocks
        )
        await head_start()
        await self.check_store(cause.lifted)
        await head_start()  # a node that has just joined knows only now that there are guests
        if causes.replaced():
            return True
        await self._catch_up.prepare()
        causes.doubts_listed = causes.doubts
        was_clean = not causes.lacking and shared.progress.clean_epoch == state.epoch - 1
        others = await self._lister.others(*self._lister.sources(cause.old_ring, was_clean=was_clean))
        if state.epoch != epoch or causes.replaced():
            return True
        if others is None:
            return False
        misplaced = await self._misplaced()
        clean_epoch, clean_epoch_of = await self._lister.clean_epoch()
        shared.progress.clean_epoch = max(shared.progress.clean_epoch, clean_epoch)
        shared.progress.learn(clean_epoch_of)
        # ``Missing`` checks each shard again, so objects may be created or removed while the list is made.
        survey = await self._lister.survey(
            others, lambda oid: shared.removed_here(oid) or self._references.heirless(oid)
        )
        if survey is None:
            return causes.replaced()
        todo, overfull, self._cramped = survey
        await self._crowding.begin(self._ring_of)
        if todo and shared.progress.clean_epoch:
            await self._deferral.recall(self._ring_of, shared.progress.clean_epoch)
        if state.epoch != epoch or causes.replaced():
            return True
        missing.todo, misplaced = todo, set() if state.conversion_postponed else misplaced
        missing.todo.update(dict.fromkeys(sorted(misplaced)))
        missing.misplaced, self._relocated = misplaced, set(misplaced)
        missing.no_room, missing.in_vain = {}, {}
        run.total, self._pace.received_bytes = len(missing.todo), 0
        run.held, self._passes.paused = overfull, False
        run.phase = RECOVERING
        logger.info("recovery for epoch %d: %s to recover", epoch, plural(run.total, "object"))
        return True

    async def check_store(self, lifted: bool) -> None:
        """Ends a standby that is due, and then runs ``StaleMarker.check``."""
        if self._shared.has_disks:
            await self._catch_up.finish()
            await self._marker.check(lifted)

    async def _misplaced(self) -> set[ShardKey]:
        """The shards on the wrong disk. Without disk classes, a change of members alone makes none."""
        doubts = self._causes.doubts
        if self._placed_at == doubts and not self._state.ring.classes:
            return set()
        found = await self._executor.run(lambda: set(self._shards.store.misplaced()))
        self._placed_at = 0 if found else doubts
        return found

    async def more_misplaced(self) -> bool:
        """Lists the shards that came to a disk of the wrong class since recovery began; says whether there are any.

        A copy-on-write shares the blocks of its source, on the disk where that was at the time.
        """
        self.stranded = set()
        if not self._shared.has_disks or not self._state.ring.classes:
            return False
        self.stranded = await self._executor.run(lambda: set(self._shards.store.misplaced()))
        new = set() if self._state.conversion_postponed else self.stranded - self._relocated
        self._relocated |= new
        self._missing.misplaced |= new
        self._missing.todo.update(dict.fromkeys(sorted(new)))
        self._run.total += len(new)
        return bool(new) or self._causes.replaced()

    async def note_cramped(self) -> None:
        """An object that has fewer nodes than it needs shards counts as missing, so the epoch does not become clean."""
        for oid in self._cramped:
            if await self._references.in_use(oid):
                logger.warning("oid=%016x cannot be read with %s", oid, plural(self._state.ring.zones, "zone"))
                self._missing.in_vain[ShardKey(oid)] = None
                return
