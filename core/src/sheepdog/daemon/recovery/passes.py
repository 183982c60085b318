"""Tries once to recover each missing shard: first in batches, and then the rest one by one, a few at a time."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Set
from dataclasses import dataclass
from itertools import islice

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.recovery.batches import Batches
from sheepdog.daemon.recovery.crowding import Crowding
from sheepdog.daemon.recovery.missing import Missing
from sheepdog.daemon.recovery.shared_state import Part
from sheepdog.daemon.recovery.stale_marker import StaleMarker
from sheepdog.errors import SheepdogError

logger = logging.getLogger(__name__)

AT_ONCE = 1024  # shards that are tried in batches before the rest of them is fetched singly


@dataclass(eq=False, repr=False)
class Passes(Part):
    """Runs the passes of one node over its list of missing shards."""

    _missing: Missing
    _batches: Batches
    _marker: StaleMarker
    _crowding: Crowding
    _parallel: int

    def __post_init__(self) -> None:
        super().__post_init__()
        self.paused = False
        """The last pass has left shards out because a disk is nearly full."""
        self.batched: Set[ShardKey] = frozenset()
        """The shards that may be under way in batches."""
        self.is_running = False

    async def run(self, deferred: Set[ShardKey], halted: Callable[[], bool]) -> None:
        """Runs one pass, which ends early if ``halted()`` is true."""
        missing, paused = self._missing, False
        listed = iter([key for key in missing.todo if key not in deferred])

        async def work(keys: Iterator[ShardKey]) -> None:
            nonlocal paused
            for key in keys:
                if not halted() and await self._pauses(key):
                    paused = True
                    await checkpoint()
                    continue
                await self._pace.turn(halted)
                if halted():
                    return
                if key in missing.todo:
                    self.paused = paused
                    await missing.bring(key)

        self.is_running = True
        try:
            while not halted() and (some := list(islice(listed, AT_ONCE))):
                await self._try_batches(some, halted)
                left = (key for key in some if key in missing.todo)
                async with anyio.create_task_group() as tasks:
                    for _ in range(self._parallel):
                        tasks.start_soon(work, left)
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
