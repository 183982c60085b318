"""The background task of recovery, and its last phase, which declares the epoch clean when all have finished."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.run.absent_data import AbsentData
from sheepdog.daemon.repair.recovery.run.deferral import Deferral
from sheepdog.daemon.repair.recovery.run.fetch_loop import FetchLoop
from sheepdog.daemon.repair.recovery.run.lister import LIST_RETRY_S
from sheepdog.daemon.repair.recovery.run.planner import Planner
from sheepdog.daemon.repair.recovery.run.purge import Purger
from sheepdog.daemon.repair.recovery.run.returning import SavedProgress
from sheepdog.daemon.repair.recovery.run.stale_marker import StaleMarker
from sheepdog.daemon.repair.recovery.shared_state import NOTIFYING, RECOVERING, Causes, RunState, SharedState
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError, StoreDeviceError
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)
RETRY_S = 0.5
GAP_POLL_S = 2.0


@dataclass(eq=False, repr=False)
class Completion:
    """Ends the recovery of one node, and tracks which members have ended theirs.

    :param _announce: broadcasts that this node has finished the recovery of an epoch.
    :param _sweep: schedules the removal of what deleted volumes have left behind.
    :param _became_clean: is called with each epoch that becomes clean.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _executor: Executor
    _spawn: Spawn
    _causes: Causes
    _run: RunState
    _saved: SavedProgress
    _planner: Planner
    _missing: Missing
    _deferral: Deferral
    _marker: StaleMarker
    _purger: Purger
    _absent_data: AbsentData
    _announce: Callable[[int], Awaitable[None]]
    _sweep: Callable[[], None]
    _became_clean: Callable[[int], None]

    def __post_init__(self) -> None:
        self._finished: dict[int, set[NodeId]] = {}  # by epoch

    @property
    def is_filled(self) -> bool:
        """Whether all members have announced that they are ready for the end of the kept ring."""
        done, members = self._finished.get(self._state.epoch, ()), self._state.ring.nodes
        return len(done) >= len(members) and all(member.id in done for member in members)

    async def finish(self) -> bool:
        """Ends a recovery that has nothing left to fetch. False means that more shards were listed."""
        causes, missing, shared = self._causes, self._missing, self._shared
        if await self._planner.more_misplaced():
            return False
        epoch = self._state.epoch
        again = shared.progress.clean_epoch == epoch
        await self._planner.note_cramped()
        if shared.has_disks:  # a shard that a request has just created counts as present before it is durable
            await self._executor.run(self._shards.store.sync_stale)
        gap = None if again else await self._absent_data.awaited()
        if causes.replaced():
            return True
        self._run.gap = gap
        if missing.in_vain:
            logger.warning("keeping the stale objects; objects missing: %d", len(missing.in_vain))
        elif gap:
            logger.warning("keeping the stale objects until a disk or host is back or given up: %s", gap)
        elif not await self._await_resyncs():
            return True
        else:
            self._run.phase = NOTIFYING
            try:
                await self._announce(epoch)
            except SheepdogError as error:
                logger.warning("completion of recovery could not be announced: %s", error)
        if causes.replaced():
            return True
        self._run.active = shared.wildcard = False
        if not missing.in_vain and not gap:
            causes.doubts_over = causes.doubts_listed
            if again and shared.progress.unrestored_until:  # no other member announces anything
                shared.progress.restored()
                self._saved.save_soon()
            if shared.progress.clean_epoch == self._state.epoch:
                self.purge_soon(again)
        elif self._run.deleted_meanwhile:
            self._sweep()
        return True

    async def check_gap(self) -> None:
        """Continues a recovery that has ended with a gap, if nothing is awaited any more."""
        if await self._absent_data.awaited() is None and self._run.gap and not self._run.active:
            self._run.active, self._run.phase = True, RECOVERING

    async def _await_resyncs(self) -> bool:
        """Waits for the resync of the objects that a crash may have left divergent. False if replaced meanwhile."""
        divergent = self._shared.divergent
        while divergent.cautious and len(divergent.oids) > len(divergent.hopeless):
            await anyio.sleep(LIST_RETRY_S)
            if self._causes.replaced():
                return False
        return True

    def completed(self, epoch: int, node: NodeId) -> None:
        """Records that ``node`` has finished ``epoch``. When all members have, the stale shards are purged."""
        done = self._finished.setdefault(epoch, set())
        state, shared = self._state, self._shared
        if node in done or epoch == shared.progress.clean_epoch:
            self._causes.doubts += 1  # it has recovered again, and may have found objects that others lack
        done.add(node)
        if epoch != state.epoch or not self.is_filled:
            return
        if state.ring.vacancies.kept:
            return  # its objects may lack replicas, so it never becomes clean
        self.clear()
        self._marker.handed = {}
        logger.info("all nodes are recovered, epoch %d", epoch)
        again = shared.progress.clean_epoch == epoch
        shared.progress.clean_epoch = epoch
        shared.progress.learn({member.text: epoch for member in state.ring.present})
        if state.me.id in state.ring.present and not self._causes.replaced() and not self._is_fetching:
            shared.progress.restored()
        shared.divergent.trust()
        self._became_clean(epoch)
        if not self._run.active:
            self.purge_soon(again)
        self._saved.end_doubt()

    @property
    def _is_fetching(self) -> bool:
        """Whether this node recovers again, as after a loss that has followed its announcement."""
        return self._run.active and self._run.phase != NOTIFYING

    def withdrawn(self, epoch: int, node: NodeId) -> None:
        """See ``interfaces.Recovery``."""
        self._finished.get(epoch, set()).discard(node)

    def clear(self) -> None:
        """Forgets what matters only until an epoch is clean: who has finished, who is absent, and what was removed."""
        self._finished = {}
        self._deferral.clear()
        self._shared.notes.forget_removals()

    def purge_soon(self, again: bool) -> None:
        """:param again: the epoch was clean before, so members without a new cause to recover announce nothing."""
        assert self._shared.progress.clean_epoch == self._state.epoch, "a member may still need the stale shards"
        if self._shared.has_disks:
            self._spawn(self._purger.purge, self._shared.generation, again)
        self._sweep()  # for volumes that were deleted before or during the recovery


@dataclass(eq=False, repr=False)
class Runner:
    """Runs the recoveries of one node, one at a time."""

    _state: SheepState
    _writer: ShardWriter
    _causes: Causes
    _run: RunState
    _planner: Planner
    _fetch_loop: FetchLoop
    _completion: Completion
    _missing: Missing

    async def run(self) -> None:
        """Recovers whenever there is a cause, until cancelled."""
        causes = self._causes
        while True:
            if causes.pending is None:
                with anyio.move_on_after(GAP_POLL_S if self._run.gap else None):
                    await causes.wait()
            causes.rearm()
            if self._run.gap and self._state.serving:
                await self._completion.check_gap()
            while causes.pending is not None:
                cause, causes.pending = causes.pending, None
                if not await self._try(partial(self._planner.prepare, cause)):
                    await anyio.sleep(RETRY_S)
                    if not causes.replaced():
                        causes.pending = cause
            if self._run.active and self._run.phase == RECOVERING:
                await self._fetch_loop.fetch_all()
                if not causes.replaced() and not self._missing.todo and not await self._try(self._completion.finish):
                    causes.wake()

    async def open_gate(self, marker: StaleMarker) -> None:
        """Checks the store if ``run`` is late, because the replaced recovery may be waiting for a gated shard."""
        await anyio.sleep(RETRY_S)
        while (cause := self._causes.pending) is not None and marker.blocks:
            await self._try(partial(self._planner.check_store, cause.lifted))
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
