"""The changes of one disk on their way from memory, through the write log, into the packs and the index."""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum

from sheepdog.api import Buffer
from sheepdog_store_packs.layout import Layout, Name, Row
from sheepdog_store_packs.records import Slot

NO_SUMS = array("I")


class Kind(IntEnum):
    """What happens to a run of blocks. The log stores these numbers."""

    DATA = 1
    """The log has the data and its checksums."""
    INTENT = 2
    """The blocks are about to be overwritten. The log has only the new checksums."""
    FLUSHED = 3
    """The data of an earlier ``INTENT`` is durable in the pack."""
    STORED = 4
    """New blocks are durable in the pack. The log has their checksums."""
    SUMS = 5
    """Only the checksums change."""
    PUNCH = 6
    """The blocks are freed."""
    HOLES = 7
    """The blocks of a live shard are discarded. It names no slot, and serves only ``replay.last_writes``."""


@dataclass(slots=True, eq=False)
class BlockChange:
    """A change of consecutive blocks in one slot. They are whole, except for the last block of a shard."""

    kind: Kind
    oid: int
    slot: int
    first: int
    length: int
    """In bytes."""
    sums: array[int] = field(default_factory=lambda: NO_SUMS)
    data: Buffer = b""
    held: bool = False
    """The data is not in the pack yet."""
    number: int = 0
    """Of the log record that has it, or that has the intent which it completes."""


@dataclass(slots=True, eq=False)
class Batch:
    """The content of a log record, or of several in a row. ``None`` removes a row of the index."""

    shards: dict[Name, Row | None] = field(default_factory=dict)
    slots: dict[int, Slot | None] = field(default_factory=dict)
    due: dict[int, int | None] = field(default_factory=dict)
    packs: dict[int, int] = field(default_factory=dict)
    """The length of each pack that has to be flushed before the index gets these rows."""
    end: int = 0
    """No slot lies at or above this address."""
    blocks: list[BlockChange] = field(default_factory=list)

    def add_rows(self, later: Batch) -> None:
        """Adds everything of a later batch except for its block changes."""
        self.shards |= later.shards
        self.slots |= later.slots
        self.due |= later.due
        self.packs |= later.packs
        self.end = max(self.end, later.end)

    @property
    def has_rows(self) -> bool:
        return bool(self.shards or self.slots or self.due or self.packs)


class Pending:
    """The changes that the index lacks. The caller holds the disk's lock.

    A change is first *new*. ``capture`` copies it into ``unsent``, an append moves it to ``logged``, and a commit takes
    it through ``committing`` into the index.
    """

    def __init__(self) -> None:
        self.shards: dict[Name, Layout | None] = {}
        """The present layout of each version whose row is outdated."""
        self.slots: dict[int, Slot | None] = {}
        self.new = Batch()
        """Its rows and the lengths of its packs are filled in by ``capture``."""
        self.unsent = Batch()
        self.logged = Batch()
        self.committing = Batch()
        self.is_new = False
        self.oids: set[int] = set()
        """The objects with new changes."""
        self.unsent_oids: set[int] = set()
        self.new_bytes = 0
        """The memory that the new block changes take."""
        self.unflushed: set[int] = set()
        """The packs with ``STORED`` blocks that must be flushed before the next append."""

    def capture(self, packs: dict[int, int], end: int) -> Batch:
        """Returns all changes that are not logged yet, with copies of the layouts as they are now."""
        batch, self.new = self.new, Batch()
        for name in batch.shards:
            if (layout := self.shards[name]) is not None:
                batch.shards[name] = layout.row()
        batch.packs, batch.end = packs, end
        if self.unsent.blocks or self.unsent.has_rows:  # the last append has failed
            self.unsent.add_rows(batch)
            self.unsent.blocks += batch.blocks
            self.unsent_oids |= self.oids
        else:
            self.unsent, self.unsent_oids = batch, self.oids
        self.oids, self.new_bytes, self.is_new = set(), 0, False
        return self.unsent

    def appended(self) -> None:
        """Records that the log has the batch from ``capture``."""
        if self.unsent.has_rows:
            self.logged.add_rows(self.unsent)
        self.unsent, self.unsent_oids = _EMPTY, set()

    def is_unlogged(self, name: Name) -> bool:
        """Whether a crash would undo the last change of this version."""
        return name in self.new.shards or name in self.unsent.shards

    def has_unlogged(self, oids: Iterable[int]) -> bool:
        """Whether a crash would undo a change of one of these objects."""
        return not (self.oids.isdisjoint(oids) and self.unsent_oids.isdisjoint(oids))

    def begin_commit(self) -> Batch:
        """Returns the logged rows that the index lacks, including those of a commit that has failed."""
        self.committing.add_rows(self.logged)
        self.logged = Batch()
        return self.committing

    def committed(self) -> None:
        """Records that the index has the rows from ``begin_commit``."""
        batch, self.committing = self.committing, Batch()
        later = (self.new, self.unsent, self.logged)
        for name in batch.shards.keys() - {name for one in later for name in one.shards}:
            del self.shards[name]
        for at in batch.slots.keys() - {at for one in later for at in one.slots}:
            del self.slots[at]

    def earlier_rows(self) -> list[tuple[Name, Row]]:
        """The layouts that a crash could bring back, besides those in the index."""
        batches = (self.unsent, self.logged, self.committing)
        return [(name, row) for one in batches for name, row in one.shards.items() if row is not None]


_EMPTY = Batch()  # never changed: ``capture`` replaces an empty batch
