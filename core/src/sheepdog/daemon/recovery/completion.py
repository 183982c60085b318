"""The last phase of a recovery: announces its end, and declares the epoch clean when all members have done so."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import anyio

from sheepdog.daemon.recovery.deferral import Deferral
from sheepdog.daemon.recovery.lister import LIST_RETRY_S
from sheepdog.daemon.recovery.missing import Missing
from sheepdog.daemon.recovery.planner import Planner
from sheepdog.daemon.recovery.purge import Purger
from sheepdog.daemon.recovery.run_state import NOTIFYING, Causes, RunState
from sheepdog.daemon.recovery.saved_progress import SavedProgress
from sheepdog.daemon.recovery.shared_state import Part
from sheepdog.daemon.recovery.stale_marker import StaleMarker
from sheepdog.errors import SheepdogError
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Completion(Part):
    """Ends the recovery of one node, and tracks which members have ended theirs.

    :param _announce: broadcasts that this node has finished the recovery of an epoch.
    :param _sweep: schedules the removal of what deleted volumes have left behind.
    :param _became_clean: is called with each epoch that becomes clean.
    """

    _causes: Causes
    _run: RunState
    _saved: SavedProgress
    _planner: Planner
    _missing: Missing
    _deferral: Deferral
    _marker: StaleMarker
    _purger: Purger
    _announce: Callable[[int], Awaitable[None]]
    _sweep: Callable[[], None]
    _became_clean: Callable[[int], None]

    def __post_init__(self) -> None:
        super().__post_init__()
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
        if causes.replaced():
            return True
        if missing.in_vain:
            logger.warning("keeping the stale objects; objects missing: %d", len(missing.in_vain))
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
        if not missing.in_vain:
            causes.doubts_over = causes.doubts_listed
            if shared.progress.clean_epoch == self._state.epoch:
                self.purge_soon(again)
        elif self._run.deleted_meanwhile:
            self._sweep()
        return True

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
        shared.divergent.trust()
        self._became_clean(epoch)
        if not self._run.active:
            self.purge_soon(again)
        self._saved.end_doubt()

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
