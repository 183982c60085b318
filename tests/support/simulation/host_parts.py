"""What a simulated sheep has in place of its host's clock, worker threads and base directory."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import trio
from tests.support.fakes.transport import Timers

from sheepdog.contracts.services import completed
from sheepdog.daemon.repair.recovery.records.notes import Notes, Progress
from sheepdog.errors import SheepdogError
from sheepdog.model.clusterinfo import DiskConfig
from sheepdog.model.epochs import EpochRecord
from sheepdog.model.node import VnodeMode

T = TypeVar("T")

START_TIME = 1_600_000_000.0  # of the simulated world, seconds since 1970


class SimulatedClock:
    """``services.Clock`` in virtual time."""

    skew_s = 0.0
    """How far the wall clock is ahead."""

    def monotonic(self) -> float:
        return trio.current_time()

    def time(self) -> float:
        return START_TIME + self.skew_s + trio.current_time()


class SimulatedExecutor:
    """``services.Executor`` without threads: work is done at once after a random delay; pieces may overtake."""

    def __init__(self, timers: Timers, rng: random.Random, delay_s: tuple[float, float] = (0.00005, 0.002)) -> None:
        self._timers = timers
        self._random = rng
        self._delay_s = delay_s
        self.dead = False

    def submit(self, work: Callable[[], T], done: Callable[[Exception | None, T | None], None]) -> None:
        self._timers.after(self._random.uniform(*self._delay_s), lambda: self._finish(work, done))

    def _finish(self, work: Callable[[], T], done: Callable[[Exception | None, T | None], None]) -> None:
        if self.dead:
            return
        try:
            result = work()
        except SheepdogError as error:
            done(error, None)
        else:
            done(None, result)

    async def run(self, work: Callable[[], T]) -> T:
        result: T = await completed(lambda done: self.submit(work, done))
        return result


class SimulatedStoreDirectory:
    """Config and epoch files that survive a simulated sheep."""

    base = "/simulated"

    def __init__(self, mode: VnodeMode) -> None:
        self._mode = mode
        self._config: bytes | None = None
        self._epochs: dict[int, bytes] = {}
        self._features = self._metadata = b""

    def reserved_bytes(self, disk: str) -> int:
        return 0

    def read_config(self) -> DiskConfig | None:
        return DiskConfig.unpack(self._config) if self._config is not None else None

    def write_config(self, config: DiskConfig) -> None:
        self._config = config.pack()

    def epochs(self) -> list[int]:
        return sorted(self._epochs)

    def latest_epoch(self) -> int:
        return max(self._epochs, default=0)

    def read_epoch(self, epoch: int) -> EpochRecord | None:
        return EpochRecord.unpack(self._epochs[epoch], self._mode) if epoch in self._epochs else None

    def write_epoch(self, epoch: int, record: EpochRecord) -> None:
        self._epochs[epoch] = record.pack(self._mode)

    def remove_epochs(self, after: int = 0) -> None:
        self._epochs = {epoch: data for epoch, data in self._epochs.items() if epoch <= after}

    def read_features(self) -> bytes:
        return self._features

    def write_features(self, data: bytes) -> None:
        self._features = data

    def read_metadata(self) -> list[bytes]:
        return [self._metadata]

    def write_metadata(self, data: bytes, *, more: bool) -> None:
        self._metadata = self._metadata + data if more else data


class SimulatedNotes(Notes):
    """Notes of recovery that survive a simulated sheep, as far as they would on a real disk."""

    def __init__(self) -> None:
        super().__init__()
        self._saved = Progress()
        self._safe = [dict(half) for half in self._halves]
        self._safe_removed: dict[int, int] = {}

    def save(self) -> None:
        self._saved = replace(self.progress, disks=list(self.progress.disks))

    def flush(self) -> None:
        self._safe = [dict(half) for half in self._halves]
        self._safe_removed = dict(self.removed)

    def ended(self, *, power: bool) -> None:
        """Drops the unsaved state, as the end of the process does; with ``power``, also what was not flushed."""
        self.progress = replace(self._saved)
        if power:
            self._halves = [dict(half) for half in self._safe]
            self.removed = dict(self._safe_removed)
