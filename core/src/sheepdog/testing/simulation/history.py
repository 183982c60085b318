"""Whether what clients of one disk have read can be explained by some order of what they wrote.

Each block is a register of its own. A read may return what was written last before it began, or what was being written
while it ran; nothing else. Time is the order in which this object was called, so it serves threads, tasks and processes
that one test drives alike.
"""

from __future__ import annotations

import itertools
from collections.abc import Hashable
from dataclasses import dataclass, field

NEVER = 1 << 62


@dataclass(slots=True, eq=False)
class Written:
    """One write of a block. One that failed may have been applied, or be applied at any later time."""

    value: Hashable
    begin: int
    end: int = NEVER


@dataclass(slots=True)
class History:
    """The writes of all blocks of a disk that held ``empty`` everywhere."""

    empty: Hashable = 0
    _clock: itertools.count[int] = field(default_factory=itertools.count)
    _blocks: dict[int, list[Written]] = field(default_factory=dict)

    def now(self) -> int:
        """For ``read``: the moment before a read begins."""
        return next(self._clock)

    def begin(self, block: int, value: Hashable) -> Written:
        """A write begins. Values of one block should differ, or a wrong read may look right."""
        written = Written(value, next(self._clock))
        self._blocks.setdefault(block, [Written(self.empty, -1, -1)]).append(written)
        return written

    def acknowledged(self, written: Written) -> None:
        """The write was answered with success: from now on it counts, or what came after it."""
        written.end = next(self._clock)

    def possible(self, block: int, began: int, ended: int = NEVER) -> list[Hashable]:
        """What the block may have held at some time between ``began`` and ``ended``."""
        writes = self._blocks.get(block, [Written(self.empty, -1, -1)])
        return [
            write.value
            for write in writes
            if write.begin <= ended and not any(write.end < other.begin and other.end < began for other in writes)
        ]

    def read(self, block: int, began: int, value: Hashable) -> None:
        """A read that began at ``began`` has returned ``value``.

        :raises AssertionError: no order of the writes explains that.
        """
        possible = self.possible(block, began)
        assert value in possible, f"block {block} reads {value!r}; possible are {possible!r}"
