"""Records which blocks of this node's replicas change, for the nodes that have standby replicas (``catch_up``).

The record is a series of numbered *periods*. Each answer ends one, and the asker sends that number with its next query.
A change that is not yet known to be on all its nodes is also put into the next period. So an asker may read the blocks
from any replica node, and the record of one of them is enough.

The record is in memory. When it is full, it *merges* its oldest periods: the blocks of an object move to the newest
merged period that has the object. An asker may then get a block again, but misses none. Only when each object is in one
period, and the record is still full, does it drop the oldest. ``change_record`` then names whole objects.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from typing import TypeAlias

WHOLE = -1
"""In place of a bitmap of blocks."""
OFFSET_MAX = 16 << 20  # a change beyond this counts for the whole object, so that no bitmap is large
OBJECTS_MAX = 1 << 18  # entries in all periods; with objects of 4 MiB they take up to 70 MiB
PERIODS_MAX = 1 << 14
PAGE = 4096  # entries in one period, and about as many in one answer

Changes: TypeAlias = dict[int, int]
"""By oid, a bitmap of blocks."""


def add_changes(changes: Changes, more: Iterable[tuple[int, int]]) -> None:
    """Makes ``changes`` the union of both."""
    for oid, blocks in more:
        changes[oid] = changes.get(oid, 0) | blocks


def blocks_of(offset: int, length: int) -> int:
    """The bitmap for a range of bytes."""
    return WHOLE if offset + length > OFFSET_MAX else (1 << (offset + length + 4095 >> 12)) - (1 << (offset >> 12))


@dataclass(slots=True)
class _Period:
    number: int
    epoch: int
    changes: Changes = field(default_factory=dict)
    room: int = 0  # of a merged one: the entries for which its dict has memory


class BlockRecord:
    """A record that begins with an epoch."""

    def __init__(self, epoch: int) -> None:
        number = epoch << 32  # higher than all that an earlier record has handed out
        self._merged: OrderedDict[int, _Period] = OrderedDict()  # by number; they are older than ``_periods``
        self._merged_in: dict[int, _Period] = {}  # by oid
        self._periods: deque[_Period] = deque()
        self._open = _Period(number, epoch)
        self._size = 0
        self._missing = _Period(number - 1, epoch - 1)  # the last period that it does not have
        self.has_overflowed = False

    @property
    def number(self) -> int:
        """Of the period that takes new changes."""
        return self._open.number

    @property
    def is_full(self) -> bool:
        """Whether it is time for ``cut``."""
        return len(self._open.changes) >= PAGE

    def add(self, changes: Iterable[tuple[int, int]]) -> None:
        add_changes(self._open.changes, changes)

    def cut(self, epoch: int, unfinished: Iterable[int]) -> None:
        """Begins the next period.

        :param unfinished: the objects with changes that some replica node may lack.
        """
        last = self._open
        assert epoch >= last.epoch, f"a period of epoch {epoch} follows one of epoch {last.epoch}"
        self._open = _Period(
            last.number + 1, epoch, {oid: last.changes[oid] for oid in unfinished if oid in last.changes}
        )
        if last.changes:
            self._periods.append(last)
            self._size += len(last.changes)
        while self._size > OBJECTS_MAX or len(self._merged) + len(self._periods) > PERIODS_MAX:
            if self._periods:
                self._merge(self._periods.popleft())
            else:
                self._drop()

    def _merge(self, period: _Period) -> None:
        for oid in period.changes:
            if (earlier := self._merged_in.get(oid)) is not None:
                period.changes[oid] |= earlier.changes.pop(oid)
                self._size -= 1
                if not earlier.changes:
                    del self._merged[earlier.number]
                elif earlier.room > 2 * len(earlier.changes):  # a dict does not shrink by itself
                    earlier.changes, earlier.room = dict(earlier.changes), len(earlier.changes)
            self._merged_in[oid] = period
        self._merged[period.number], period.room = period, len(period.changes)

    def _drop(self) -> None:
        _, dropped = self._merged.popitem(last=False)
        for oid in dropped.changes:
            del self._merged_in[oid]
        self._size -= len(dropped.changes)
        self._missing, self.has_overflowed = _Period(dropped.number, dropped.epoch), True

    def last_change(self, oid: int, block: int) -> int:
        """The last epoch in which that block may have changed."""
        periods = chain((self._open,), reversed(self._periods), reversed(self._merged.values()))
        return next((one for one in periods if one.changes.get(oid, 0) >> block & 1), self._missing).epoch

    def page(self, since: int, after: int) -> tuple[Changes, int] | None:
        """The first changes that an asker lacks, and the number of their last period; ``None`` if some are not here.

        :param since: the asker has all changes up to the end of this epoch.
        :param after: and those up to the period with this number.
        """
        if after < self._missing.number and since < self._missing.epoch:
            return None
        due: list[_Period] = []
        for period in chain(reversed(self._periods), reversed(self._merged.values())):
            if period.number <= after or period.epoch <= since:
                break
            due.append(period)
        changes: Changes = {}
        for period in reversed(due):
            add_changes(changes, period.changes.items())
            if len(changes) >= PAGE:
                return changes, period.number
        return changes, self._open.number - 1
