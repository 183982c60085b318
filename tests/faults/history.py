"""The record of what the guests asked of a volume and what they were told."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field

from .blocks import BLOCK_BYTES, ZERO, Value
from .clock import NEVER, wall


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
    number: int = ZERO
    acknowledged: bool = False
    error: str | None = None
    values: Sequence[Value] = ()

    def __str__(self) -> str:
        what = f"write #{self.number}" if self.kind is Kind.WRITE else self.kind.value
        blocks = f" of blocks {self.first}+{self.count}" if self.count else ""
        outcome = "ok" if self.acknowledged else self.error or "given up"
        return f"{wall(self.start)} to {wall(self.end)} {what}{blocks} by {self.guest} on host {self.host}: {outcome}"


@dataclass(slots=True, eq=False)
class Volume:
    """A volume and its history.

    :param initial: for a clone, the values of the snapshot that it was made from. Other volumes begin with zeros.
    """

    name: str
    block_count: int
    initial: Sequence[Value] = ()
    requests: list[Request] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        return self.block_count * BLOCK_BYTES
