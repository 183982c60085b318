"""The checker: which values a read may return, given all writes and reads so far.

Each block is a register of its own. Time is the order of the calls, so threads and tasks can share a history.

* A read returns the last acknowledged write, or one that overlaps that write or the read.
* All reads agree on the order of overlapping writes: a value does not return once a read has seen its successor. This
  is the zone test of Gibbons and Korach, "Testing Shared Memories" (1997).
* After an advisory write, such as a trim, a block may hold its value or the old one.
* A failed write may appear and disappear until ``settle``. It never replaces a later write of the same guest.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Hashable
from dataclasses import dataclass, field

NEVER = 1 << 62

UNKNOWN_DATA = "a read returned data that nobody had written there"
STALE_READ = "a read returned data that an acknowledged write had replaced"
LATE_WRITE = "a failed write overwrote a later write of the same guest"
DISAGREEMENT = "reads disagree on the order of two writes"


@dataclass(slots=True, eq=False)
class Written:
    """One write of a block. It takes effect, if at all, between ``begin`` and ``end``."""

    value: Hashable
    begin: int
    end: int = NEVER
    guest: str | None = None
    advisory: bool = False
    failed: int = NEVER  # when its guest got an error or stopped waiting
    seen: int = -1  # when the last read began that returned this write alone


@dataclass(slots=True)
class History:
    """The writes of all blocks of a disk that held ``empty`` everywhere."""

    empty: Hashable = 0
    _clock: itertools.count[int] = field(default_factory=itertools.count)
    _blocks: dict[int, list[Written]] = field(default_factory=dict)
    _failed: list[Written] = field(default_factory=list)

    def now(self) -> int:
        """A moment after all earlier calls, such as the start of a read."""
        return next(self._clock)

    def begin(self, block: int, value: Hashable, *, guest: str | None = None, advisory: bool = False) -> Written:
        """A write begins. Values of one block should differ, or a wrong read may look right."""
        written = Written(value, self.now(), guest=guest, advisory=advisory)
        self._writes(block).append(written)
        return written

    def acknowledged(self, written: Written) -> None:
        """The write was answered with success."""
        written.end = self.now()

    def failed(self, written: Written) -> None:
        """The write was answered with an error, or its guest has stopped waiting."""
        written.failed = self.now()
        self._failed.append(written)

    def settle(self, moment: int) -> None:
        """The disk was healthy at some time since ``moment``: each write that had failed before has happened by now, or
        never will."""
        now = self.now()
        while self._failed and self._failed[0].failed < moment:
            self._failed.pop(0).end = now

    def possible(self, block: int, began: int, ended: int = NEVER) -> list[Hashable]:
        """What the block may have held at some time between ``began`` and ``ended``."""
        writes = self._writes(block)
        return [write.value for write in writes if write.begin <= ended and not _objection(write, writes, began)]

    def read(self, block: int, began: int, value: Hashable) -> None:
        """As ``check``, for a read that has just returned one value."""
        self.check(block, (value,), began)

    def check(self, block: int, values: Collection[Hashable], began: int, ended: int = NEVER) -> None:
        """A read or a snapshot between ``began`` and ``ended`` has found these values, several if the block was torn.

        :raises AssertionError: no order of the writes explains that. The message begins with the broken rule.
        """
        writes = self._writes(block)
        for value in values:
            sources = [write for write in writes if write.value == value and write.begin <= ended]
            fitting = [write for write in sources if not _objection(write, writes, began)]
            if not fitting:
                rule = _objection(sources[-1], writes, began) if sources else UNKNOWN_DATA
                allowed = self.possible(block, began, ended)
                raise AssertionError(f"{rule}: block {block} holds {value!r}, allowed are {allowed!r}")
            if len(values) == len(fitting) == 1:
                fitting[0].seen = max(fitting[0].seen, began)

    def _writes(self, block: int) -> list[Written]:
        return self._blocks.get(block) or self._blocks.setdefault(block, [Written(self.empty, -1, -1)])


def _objection(write: Written, writes: list[Written], began: int) -> str | None:
    """The rule by which another write has replaced this one for a read that begins at ``began``, if there is one."""
    for other in reversed(writes):  # for an old write, the newest one ends the search at once
        if other.end >= began or other.advisory or other is write:
            continue
        acknowledged = other.failed == NEVER
        if acknowledged and other.begin > write.end:
            return STALE_READ
        if acknowledged and other.begin > write.failed and write.guest and other.guest == write.guest:
            return LATE_WRITE
        if (acknowledged or other.seen > other.end) and other.seen > write.end and not write.advisory:
            return DISAGREEMENT
    return None
