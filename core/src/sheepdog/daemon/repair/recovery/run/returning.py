"""Prepares the shards and the saved progress of a node that has been absent, or has lost data, before it serves."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.decide.validity import excluded_in
from sheepdog.daemon.repair.recovery.peer_queries import Ask
from sheepdog.daemon.repair.recovery.records.change_sources import changed_in_absence
from sheepdog.daemon.repair.recovery.records.notes import Absence, Progress
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.run.catch_up import CatchUp
from sheepdog.daemon.repair.recovery.run.stale_marker import AT_ONCE, StaleMarker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.standby import Standby
from sheepdog.daemon.repair.recovery.state import ABSENT, EMPTIED, RETURNING
from sheepdog.daemon.repair.recovery.transfer.fetch import RingOf
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.repair.recovery.unproven import UnprovenReplicas
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError, StoreDeviceError
from sheepdog.model.ids import is_data
from sheepdog.model.node import Node

logger = logging.getLogger(__name__)

RETRY_S = 0.5


@dataclass(eq=False, repr=False)
class Returning:
    """Implements ``retire_all``, ``retire_outdated`` and ``note_retired`` of ``interfaces.Recovery``.

    :param _ring_of: reads the log, since the state has no ring of its epoch before the join. It raises nothing.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _writer: ShardWriter
    _ask: Ask
    _marker: StaleMarker
    _catch_up: CatchUp
    _ring_of: RingOf

    async def retire_all(self, epoch: int, why: str = "its directory may lack writes") -> None:
        self._shared.replicas.move(EMPTIED, why)
        await self._retire(StaleMarker.retire_all, epoch)

    async def retire_outdated(self, epoch: int, members: Sequence[Node], joined: int = 0) -> None:
        had_standby = bool(self._shared.notes.progress.standby)
        if not joined and (had_standby or self._unchecked(epoch)):
            return  # the volume table is needed to tell what belonged here, and it comes with the join
        state, shared, missed = self._state, self._shared, None
        # A node that does not flush its writes may have lost any of them.
        is_sound = not shared.is_gateway and state.thin and self._shards.durable and not had_standby
        if is_sound and shared.replicas.now is not EMPTIED:
            missed = await changed_in_absence(self._ask, shared, state.me, members, last=epoch, joined=joined)
        if missed is None:
            await self.retire_all(epoch, "no records tell which shards have changed")
            return
        count = sum(bits.bit_count() for bits in missed.changed.values())
        logger.info("objects that may have changed since epoch %d: %d", epoch, count)
        shared.replicas.move(RETURNING, "the records name the shards that have changed")

        def is_kept(key: ShardKey) -> bool:
            if joined:
                return shared.standby.can_hold(key, missed.zones)
            # The redundancies of the volumes come with the join.
            return bool(missed.zones) and is_data(key.oid) and (key.index == REPLICA or missed.is_coded)

        async def retire(marker: StaleMarker, valid: int) -> None:
            await marker.retire_changed(missed.changed, valid, is_kept)
            if missed.zones and joined:
                recent = [*shared.notes.recall(), *shared.divergent.recent()]
                self._catch_up.keep(valid, missed.since, recent, missed.zones)

        await self._retire(retire, epoch)

    async def note_retired(self, epoch: int) -> None:
        noted = self._shared.notes.progress
        is_new = noted.retired != epoch or noted.lowered or noted.standby
        is_sifted = self._shared.replicas.is_sifted and not self._state.lacks_disks
        if is_sifted and is_new and noted.ctime == self._state.ctime:
            noted.retired, noted.lowered = epoch, []
            await self._executor.run(self._shared.notes.save)

    async def last_valid(self, keys: Sequence[ShardKey], disk: Absence) -> dict[ShardKey, int]:
        """For each live shard of a disk that returns, the last epoch in which it was valid.

        A lower epoch would be as wrong as a higher one: the node's lack of the shard in the epochs between would prove
        that the object had not changed in them.
        """
        checked, standby = Progress(retired=disk.retired, lowered=disk.lowered), Standby(self._state)
        if disk.standby:
            standby.begin(await self._ring_of(disk.retired), disk.standby_zones)
        locators = [
            (epoch, self._placer.locator(ring, lowered))
            for epoch, lowered in checked.unchecked(disk.last + 1)
            if (ring := await self._ring_of(epoch)) is not None
        ]
        epochs: dict[ShardKey, int] = {}
        for first in range(0, len(keys), AT_ONCE):
            for key in keys[first : first + AT_ONCE]:
                first_missed = disk.standby + 1 if key in standby else excluded_in(key, locators) or disk.last + 1
                epochs[key] = max(first_missed - 1, 1)
            await checkpoint()
        return epochs

    def _unchecked(self, last: int) -> list[tuple[int, dict[int, int]]]:
        """The epochs before ``last`` in which a live shard may have missed changes, although it belonged here later."""
        noted = self._shared.notes.progress
        known = noted.retired and noted.ctime == self._state.ctime
        return [one for one in noted.unchecked(last) if one[0] < last] if known else []

    async def _retire(self, retire: Callable[[StaleMarker, int], Awaitable[None]], epoch: int) -> None:
        self._shared.generation += 1
        if self._shared.is_gateway:
            return
        self._marker.clear()
        epoch = await self._surely_valid(epoch)
        unchecked = self._unchecked(epoch)
        rings = [(one, ring, lowered) for one, lowered in unchecked if (ring := await self._ring_of(one)) is not None]
        while True:
            try:
                await self._catch_up.give_up()
                await self._marker.retire_unchecked(rings)
                return await retire(self._marker, epoch)
            except StoreDeviceError as error:
                await self._writer.disk_failed(error)
            except SheepdogError as error:
                logger.warning("cannot mark objects stale, will retry: %s", error)
                await anyio.sleep(RETRY_S)

    async def _surely_valid(self, epoch: int) -> int:
        """``epoch``, or the last one that the live shards were checked against if this node has a new address.

        In that case the rings no longer show what belonged to it.
        """
        noted = self._shared.notes.progress
        if noted.ctime != self._state.ctime or not 0 < noted.retired < epoch:
            return epoch
        ring = await self._ring_of(epoch)
        moved = ring is not None and all(node.id != self._state.me.id for node in ring.nodes)
        return noted.retired if moved else epoch


@dataclass(eq=False, repr=False)
class SavedProgress:
    """Loads, resets and saves the ``Progress`` of one node."""

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _executor: Executor
    _spawn: Spawn
    _index: StaleIndex
    _unproven: UnprovenReplicas
    _marker: StaleMarker

    def __post_init__(self) -> None:
        self.started = False
        """``start`` or ``reset`` has run."""

    def start(self, *, crashed: bool = True) -> None:
        """Resumes from the saved state of an earlier process, if that belongs to this cluster."""
        self.started = True
        state, shared = self._state, self._shared
        noted = shared.notes.progress
        shared.disputed.end()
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
        store = self._shards.store
        writes = store.checked.take_last_writes()
        if crashed and not shared.replicas.is_sifted:
            marked = shared.notes.recall()
            shared.divergent.be_cautious(marked)
            if store.abilities.tells_bad_blocks:
                shared.disputed.begin(marked, writes)
            if marked:
                logger.info("objects whose replicas may differ: %d", len(marked))
        self._unproven.doubt_all(noted.unproven)

    def reset(self) -> None:
        """Starts with the progress of a cluster that was just formatted."""
        self.started = True
        shared = self._shared
        shared.progress = shared.notes.progress = Progress(ctime=self._state.ctime, clean_epoch=1, retired=1)
        self.record_disks()
        self.end_doubt()

    def end_doubt(self) -> None:
        """Records that no replica is unproven, and saves the progress in the background."""
        progress = self._shared.progress
        if progress.unproven:
            progress.proven = progress.clean_epoch
        progress.unproven = False
        if self._shared.has_disks:  # otherwise no member has compared its suspect versions, which are still there
            progress.doubted = 0
        self._shared.disputed.end()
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
            progress.lose(self._state.epoch)
        if disks != progress.disks:
            progress.disks = disks
            self.save_soon()

    async def data_lost(self, epoch: int, *, lacks_writes: bool = False) -> None:
        """See ``interfaces.Recovery``."""
        progress = self._own_progress()
        progress.lose(epoch)
        progress.doubted = max(progress.doubted, epoch * lacks_writes)
        await self._save_loss()

    async def disks_absent(self, last: int, disks: Mapping[str, str]) -> None:
        """Records, on a node that lacks its disks, that it will continue without these.

        :param last: the last epoch in which it has used them.
        :param disks: their ids, by path.
        :raises ConfigError: that cannot be stored.
        """
        progress = self._own_progress()
        absence = Absence(last, progress.retired, progress.standby, progress.standby_zones, progress.lowered)
        progress.disks = [path for path in progress.disks if path not in disks]
        progress.absent = progress.absent | dict.fromkeys(disks.values(), absence)
        await self._save_loss()

    async def disks_in_use(self, ids: Collection[str], *, have_all: bool) -> None:
        """See ``interfaces.Recovery``."""
        progress = self._shared.notes.progress
        if back := [disk for name, disk in progress.absent.items() if name in ids]:
            if not have_all:
                progress.lose(max(disk.last for disk in back))
            progress.absent = {name: disk for name, disk in progress.absent.items() if name not in ids}
            await self._save_loss()

    def _own_progress(self) -> Progress:
        notes = self._shared.notes
        if notes.progress.ctime != self._state.ctime:
            if self._shared.replicas.now is ABSENT:
                self._shared.replicas.move(RETURNING, "it has no shards of this cluster")
            notes.progress = Progress(ctime=self._state.ctime)
            notes.forget_removals()
        return notes.progress

    async def _save_loss(self) -> None:
        await self._executor.run(self._shared.notes.save)
        self._index.forget()
