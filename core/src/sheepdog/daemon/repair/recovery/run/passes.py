"""Tries once to recover each missing shard: first in batches, and then the rest one by one, a few at a time.

A join, a drain, a move or a conversion leaves every object its redundancy while it waits, so it pauses before it fills
a disk. A rebuild after a failure does not pause, and neither does a shard that a request waits for.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Set
from dataclasses import dataclass
from itertools import islice

from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.runtime.awaiting import for_each
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.run.pace import Pace
from sheepdog.daemon.repair.recovery.run.stale_marker import StaleMarker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.batches import Batches
from sheepdog.daemon.repair.recovery.transfer.fetch import RingOf
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.capacity import headroom
from sheepdog.model.ids import always_replicated, vid_of

POLL_S = 1.0  # how long a measurement of the disks stays valid
logger = logging.getLogger(__name__)

AT_ONCE = 1024  # shards that are tried in batches before the rest of them is fetched singly


@dataclass(eq=False, repr=False)
class Crowding:
    """Tracks how much space the disks of one node have left for recovery."""

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _clock: Clock
    _index: StaleIndex

    def __post_init__(self) -> None:
        self._failure = True  # a node or disk has been missing since the last clean epoch
        self._room: dict[str, int] = {}  # free bytes for recovery by path, at the last measurement
        self._taken = 0  # bytes that recovery has claimed since then
        self._until = 0.0

    async def begin(self, ring_of: RingOf) -> None:
        """Finds out whether a failure has caused this recovery. Called when it has listed its work."""
        progress, state = self._shared.progress, self._state
        members = state.ring.present
        self._failure, self._until = not progress.clean_epoch or progress.lossy >= progress.clean_epoch, 0.0
        for epoch in range(state.epoch - 1, progress.clean_epoch - 1, -1):
            if self._failure:
                return
            ring = await ring_of(epoch)
            self._failure = ring is None or any(node.id not in members for node in ring.storage)
            members &= (ring or state.ring).present

    async def pauses(self, key: ShardKey, *, local: bool) -> bool:
        """Whether the shard has to wait. If not, its space counts as taken.

        :param local: it only moves between the disks of this node, or from a file into the packs.
        """
        if not self._can_wait(key, local):
            return False
        size, paths = self._placer.placement(key.oid).shard_bytes, self._state.disks_for(key.oid)

        def room() -> int:
            # A local move may be what empties a crowded disk, and then needs room only on another one.
            return (max if local else min)(
                (its for at, its in self._room.items() if at in paths or not paths), default=0
            )

        if self._clock.monotonic() >= self._until or (self._taken and self._taken + size > room() // 2):
            disks = await self._executor.run(self._shards.store.disks)
            self._room = {
                disk.path: headroom(disk.usage.used_bytes + disk.usage.free_bytes, disk.usage.free_bytes)
                for disk in disks
            }
            self._taken, self._until = 0, self._clock.monotonic() + POLL_S
        self._taken += size if room() >= 0 else 0
        return room() < 0

    def _can_wait(self, key: ShardKey, local: bool) -> bool:
        if always_replicated(key.oid) or (not local and self._index.newest(key)):
            return False  # it is small, or needs only the blocks that have changed
        state, vid = self._state, vid_of(key.oid)
        known, move = state.vdis.get(vid), state.ring.classes.moved.get(state.vdis.anchors.get(vid, vid))
        moved_in = max(known.revision if known else 0, move.epoch if move else 0)
        return local or not self._failure or moved_in > self._shared.progress.clean_epoch


@dataclass(eq=False, repr=False)
class Passes:
    """Runs the passes of one node over its list of missing shards."""

    _shared: SharedState
    _pace: Pace
    _missing: Missing
    _batches: Batches
    _marker: StaleMarker
    _crowding: Crowding

    def __post_init__(self) -> None:
        self.paused = False
        """The last pass has left shards out because a disk is nearly full."""
        self.batched: Set[ShardKey] = frozenset()
        """The shards that may be under way in batches."""
        self.is_running = False

    async def run(self, deferred: Set[ShardKey], halted: Callable[[], bool]) -> None:
        """Runs one pass, which ends early if ``halted()`` is true."""
        missing, paused = self._missing, False
        listed = iter([key for key in missing.todo if key not in deferred])

        async def recover(key: ShardKey) -> None:
            nonlocal paused
            if await self._pauses(key):
                paused = True
                return await checkpoint()
            await self._pace.turn(halted)
            if not halted() and key in missing.todo:
                self.paused = paused
                await missing.bring(key)

        self.is_running = True
        try:
            while not halted() and (some := list(islice(listed, AT_ONCE))):
                await self._try_batches(some, halted)
                left = (key for key in some if key in missing.todo and not halted())
                await for_each(left, recover, at_once=self._shared.parallel)
        finally:
            self.is_running = False
        if paused and not self.paused:
            logger.warning("recovery pauses, because a disk is nearly full; objects left: %d", len(missing.todo))
        self.paused = paused

    async def _try_batches(self, keys: list[ShardKey], halted: Callable[[], bool]) -> None:
        if not self._batches.usable or self._pace.throttle()[2]:
            return
        missing, self.batched = self._missing, frozenset(keys)
        try:
            missing.arrived(await self._batches.revive(keys, self._marker.handed))
            due = [key for key in keys if key in missing.todo and key not in missing.misplaced]
            missing.arrived(await self._batches.fetch([key for key in due if not await self._pauses(key)], halted))
        finally:
            self.batched = frozenset()

    async def _pauses(self, key: ShardKey) -> bool:
        try:
            return key in self._missing.todo and await self._crowding.pauses(key, local=key in self._missing.misplaced)
        except SheepdogError:
            return False  # the recovery of the shard meets the same error, and handles it
