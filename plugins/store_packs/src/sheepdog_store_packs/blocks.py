"""The blocks of one disk with their checksums, including the changes that the files do not have yet.

A block and its checksum are in different files, so a power loss can keep one change and lose the other. The log must
therefore have a change before either file does. Until then the store *holds* the data in memory, where reads find it.
It writes the data to the pack right after the append. The checksums stay in memory until the next checkpoint, because a
write of 4 bytes would wait for the rest of its page.

Reads take no lock. They look at the three places in the order in which a change passes them, so they never miss one.
They may still overlap a newer change, and so a mismatch proves corruption only under the family's lock.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence

from sheepdog.api import Buffer
from sheepdog_store_packs.changes import BlockChange
from sheepdog_store_packs.checksums import SideFiles, are_known
from sheepdog_store_packs.files import PackFiles

Changes = tuple[BlockChange, ...]


class Blocks:
    """The caller of a method that changes these tables holds the disk's lock."""

    def __init__(self, files: PackFiles) -> None:
        self._files = files
        self._side: SideFiles = files.side
        self.unapplied: dict[int, Changes] = {}
        """By slot, the changes that are not logged yet, or whose data is still held. The oldest first."""
        self._sums: dict[int, dict[int, int]] = {}  # by slot and block, of the changes that are applied
        self._saving: dict[int, dict[int, int]] = {}  # the same, of a checkpoint that has not ended
        self.unsaved = 0
        """About how many checksums wait for the next checkpoint."""
        self.doubts = 0
        """Grows whenever a checksum becomes unknown."""

    # ---- reads

    def checksums(self, slot: int, first: int, end: int, changes: Changes, *, wait: bool) -> array[int] | None:
        """The checksums of these blocks. Without ``wait``, ``None`` unless all are in memory.

        :param changes: what ``unapplied`` has had for the slot before this call.
        """
        recent = self.recent(slot, first, end, changes)
        if len(recent) == end - first:
            return array("I", map(recent.__getitem__, range(first, end)))
        if not wait:
            return None
        sums = self._side.read(slot + (first << 12), end - first)
        for block, value in recent.items():
            sums[block - first] = value
        return sums

    def recent(self, slot: int, first: int, end: int, changes: Changes) -> dict[int, int]:
        """By block, those of the checksums that the side file may lack."""
        new, old = self._sums.get(slot), self._saving.get(slot)
        recent: dict[int, int] = {}
        for table in (old, new):
            if table is not None:
                recent.update(_within(table, first, end))
        for change in changes:
            begin = max(first, change.first)
            recent.update(zip(range(begin, end), change.sums[begin - change.first :], strict=False))
        return recent

    # ---- changes

    def add(self, change: BlockChange) -> None:
        """Makes the change visible to reads."""
        self.unapplied[change.slot] = (*self.unapplied.get(change.slot, ()), change)

    def write(self, changes: Sequence[BlockChange]) -> None:
        """Writes the held data of these logged changes to the packs. Needs no lock, and may be repeated."""
        self._files.write_many([(one.slot + (one.first << 12), one.data) for one in changes if one.held])

    def applied(self, changes: Iterable[BlockChange]) -> None:
        """Records that the packs have the data of these changes, which are the oldest ones of their slots."""
        for change in changes:
            slot, sums = change.slot, change.sums
            change.held = False
            if (waiting := self.unapplied.get(slot)) is None or waiting[0] is not change:
                continue  # it has no checksums, or its slot is freed
            self.set_sums(slot, enumerate(sums, change.first), len(sums))
            if len(waiting) == 1:
                del self.unapplied[slot]
            else:
                self.unapplied[slot] = waiting[1:]

    def set_sums(self, slot: int, sums: Iterable[tuple[int, int]], count: int) -> None:
        """Sets ``count`` checksums that the log has, by their blocks."""
        table = self._sums.get(slot)
        if table is None:
            self._sums[slot] = dict(sums)
        else:
            table.update(sums)
        self.unsaved += count

    def note(self, sums: array[int]) -> None:
        """Is told of all checksums that are not computed from their data."""
        self.doubts += not are_known(sums)

    def forget(self, slot: int) -> None:
        """Drops the changes of a slot that is freed."""
        for change in self.unapplied.pop(slot, ()):
            change.held = False
        self._sums.pop(slot, None)

    # ---- checkpoints

    def changed_slots(self) -> list[tuple[int, int]]:
        """The ranges (address, length) that have changed since the last checkpoint, in order."""
        tables = sorted((slot, table.copy()) for slot, table in self._sums.copy().items() if table)
        return [(slot + (min(table) << 12), max(table) + 1 - min(table) << 12) for slot, table in tables]

    def begin_checkpoint(self) -> set[int]:
        """Returns the packs whose checksums ``save`` is going to write."""
        if self._saving:  # the last checkpoint has failed
            self._saving = self._saving | {at: self._saving.get(at, {}) | new for at, new in self._sums.items()}
        else:
            self._saving = self._sums
        self._sums, self.unsaved = {}, 0
        return {slot >> 32 for slot in self._saving}

    def save(self) -> None:
        """Writes the checksums of ``begin_checkpoint`` to the side files. Needs no lock."""
        runs = {slot + (first << 12): raw for slot, table in self._saving.items() for first, raw in _runs(table)}
        self._side.write(runs, self._files.packs)
        self._saving = {}


def _within(table: dict[int, int], first: int, end: int) -> Iterable[tuple[int, int]]:
    """The entries for these blocks. Another thread may be adding some."""
    if end - first <= len(table):
        return [(block, table[block]) for block in range(first, end) if block in table]
    return [entry for entry in table.copy().items() if first <= entry[0] < end]


def _runs(table: dict[int, int]) -> Iterator[tuple[int, Buffer]]:
    """The first block and the packed checksums of each run of consecutive blocks."""
    blocks = sorted(table)
    raw, begin = array("I", map(table.__getitem__, blocks)).tobytes(), 0
    for at in range(1, len(blocks)) if blocks and blocks[-1] - blocks[0] >= len(blocks) else ():
        if blocks[at] != blocks[at - 1] + 1:
            yield blocks[begin], raw[4 * begin : 4 * at]
            begin = at
    if blocks:
        yield blocks[begin], raw[4 * begin :]
