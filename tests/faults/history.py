"""The record of what the guests asked of a volume and what they were told."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

from tests.support.verifying.guest import Change, Guest
from tests.support.verifying.history import History

from .clock import NEVER, wall

BLOCK_BYTES = 4096
ATOMIC_BYTES = 128  # a block can tear at multiples of this, between the shards of an erasure-coded stripe


class Kind(enum.Enum):
    OPEN = "open"
    READ = "read"
    WRITE = "write"
    FLUSH = "flush"
    TRIM = "trim"
    ZEROES = "write zeroes"
    IMAGE = "image"  # a snapshot, or a read of the whole volume; no stall limit applies to it


@dataclass(slots=True, eq=False)
class Request:
    """One request. If it is neither acknowledged nor has an ``error``, the guest gave up waiting at ``end``."""

    kind: Kind
    guest: str
    host: int
    start: float
    end: float = NEVER
    first: int = 0
    count: int = 0
    acknowledged: bool = False
    error: str | None = None
    began: int = 0  # ``start`` by the clock of the history
    change: Change | None = None

    def __str__(self) -> str:
        what = f"write #{self.change.number}" if self.change and self.change.number else self.kind.value
        blocks = f" of blocks {self.first}+{self.count}" if self.count else ""
        outcome = "ok" if self.acknowledged else self.error or "given up"
        return f"{wall(self.start)} to {wall(self.end)} {what}{blocks} by {self.guest} on host {self.host}: {outcome}"


@dataclass(slots=True, eq=False)
class Volume:
    """A volume, its history, and the reads that the history does not explain."""

    name: str
    block_count: int
    history: History = field(default_factory=History)
    requests: list[Request] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        return self.block_count * BLOCK_BYTES

    def guest(self, name: str | None = None) -> Guest:
        return Guest(self.history, name, BLOCK_BYTES, ATOMIC_BYTES)

    def check(self, read: Request, data: bytes, ended: int | None = None) -> None:
        """Checks the data of a read that has just ended, or of a snapshot that was complete at ``ended``."""
        try:
            self.guest().check(read.first, data, read.began, ended or self.history.now())
        except AssertionError as error:
            self.violations.append(f"{error}\n  {read}")
