"""Resumes from the progress that an earlier process has saved, and records the loss of disks and data in it."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass

from sheepdog.daemon.recovery.notes import Progress
from sheepdog.daemon.recovery.returning import Returning
from sheepdog.daemon.recovery.shared_state import Part
from sheepdog.daemon.recovery.stale_marker import StaleMarker
from sheepdog.daemon.recovery.state import ABSENT, RETURNING

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class SavedProgress(Part):
    """Loads, resets and saves the ``Progress`` of one node."""

    _returning: Returning
    _marker: StaleMarker

    def __post_init__(self) -> None:
        super().__post_init__()
        self.started = False
        """``start`` or ``reset`` has run."""

    def start(self, *, crashed: bool = True) -> None:
        """Resumes from the saved state of an earlier process, if that belongs to this cluster."""
        self.started = True
        state, shared = self._state, self._shared
        noted = shared.notes.progress
        if noted.ctime != state.ctime:
            shared.progress = shared.notes.progress = Progress(ctime=state.ctime, disabled=state.recovery_disabled)
            shared.notes.forget_removals()
            self.record_disks()
            return
        shared.progress = noted
        if state.lacks_disks:
            return  # the rest is for the time when they are back
        if noted.retired and not shared.replicas.is_sifted and shared.has_disks:
            # The earlier process may have ended before it checked the store against some epochs.
            self._marker.missed(noted.unchecked(state.epoch))
        self.record_disks()
        noted.unproven = noted.unproven and not shared.replicas.is_sifted
        self._unproven.doubt_all(noted.unproven)
        if crashed and not shared.replicas.is_sifted:
            marked = shared.notes.recall()
            shared.divergent.be_cautious(marked)
            if marked:
                logger.info("objects whose replicas may differ: %d", len(marked))

    def reset(self) -> None:
        """Starts with the progress of a cluster that was just formatted."""
        self.started = True
        shared = self._shared
        shared.progress = shared.notes.progress = Progress(ctime=self._state.ctime, clean_epoch=1, retired=1)
        self.record_disks()
        self.end_doubt()

    def end_doubt(self) -> None:
        """Records that no replica is unproven, and saves the progress in the background."""
        self._shared.progress.unproven = False
        self._unproven.doubt_all(False)
        self.save_soon()

    def save_soon(self) -> None:
        """Saves the progress in the background."""
        self._spawn(self._shared.save)

    def record_disks(self, drained: str = "") -> None:
        """Records the disks. If a former one is gone, the lack of a shard here proves nothing up to this epoch.

        :param drained: a disk that had no shard when it was removed.
        """
        if not self._shared.has_disks:
            return
        progress, disks = self._shared.progress, list(self._shards.store.weights())
        gone = sorted(set(progress.disks).difference(disks, [drained]))
        if gone:
            logger.warning("disks that were in use are missing: %s", ", ".join(gone))
            progress.lossy = self._state.epoch
        if disks != progress.disks:
            progress.disks = disks
            self.save_soon()

    async def data_lost(self, epoch: int) -> None:
        """Records durably, before this node serves, that objects which it stored up to ``epoch`` may be gone."""
        self._returning.lossy_before = None
        await self._lost(epoch)

    async def disks_given_up(self, epoch: int, paths: Collection[str]) -> None:
        """As ``data_lost``, on a node that lacks its disks, for those that it will do without."""
        progress, returning = self._shared.notes.progress, self._returning
        if returning.lossy_before is None:
            returning.lossy_before = progress.lossy
        progress.disks = [path for path in progress.disks if path not in paths]
        await self._lost(epoch)

    async def _lost(self, epoch: int) -> None:
        notes = self._shared.notes
        if notes.progress.ctime != self._state.ctime:
            if self._shared.replicas.now is ABSENT:
                self._shared.replicas.move(RETURNING, "it has no shards of this cluster")
            notes.progress = Progress(ctime=self._state.ctime)
            notes.forget_removals()
        notes.progress.lossy = max(notes.progress.lossy, epoch)
        await self._executor.run(notes.save)
        self._index.forget()
