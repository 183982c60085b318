"""Derives from the records of a log what the packs and the checksums must contain. Changes nothing.

Addresses are never reused, so the last entry for a block decides, whichever shards refer to the block by now. An
intent without its ``FLUSHED`` belongs to a write that was in flight. Each of its blocks may have the old content, the
new one, or sectors of both. Only in the last case is its checksum unknown, unless the log has the old content.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from sheepdog.api import LoggedWrite
from sheepdog_store_packs.changes import Batch, BlockChange, Kind
from sheepdog_store_packs.checksums import UNKNOWN, checksums_of, checksums_of_zeros
from sheepdog_store_packs.constants import BLOCK_BYTES, block_count
from sheepdog_store_packs.layout import LIVE, runs_of
from sheepdog_store_packs.log_format import Record

type Stored = Callable[[int, int], tuple[memoryview, array[int]]]
"""From an address and a length to the bytes in the pack and the checksums in its side file."""


@dataclass(slots=True)
class SlotReplay:
    """What the log says about the blocks of one slot, by their numbers."""

    sums: dict[int, int] = field(default_factory=dict)
    data: dict[int, bytes] = field(default_factory=dict)
    punched: set[int] = field(default_factory=set)

    def supersede(self, blocks: range) -> None:
        """Drops the earlier data and holes of these blocks."""
        if self.data:
            for block in self.data.keys() & blocks:
                del self.data[block]
        if self.punched:
            self.punched.difference_update(blocks)


@dataclass(slots=True)
class BlockReplay:
    """The outcome of all block changes."""

    slots: dict[int, SlotReplay] = field(default_factory=dict)
    freed: dict[int, int] = field(default_factory=dict)
    """The size of each slot that is gone."""
    interrupted: list[BlockChange] = field(default_factory=list)
    """The intents without a ``FLUSHED``."""
    is_torn: bool = False
    """A block of one has neither the old nor the new content. It may also have been acknowledged, and then damaged."""


def rows_of(records: Sequence[Record]) -> Batch:
    """The last version of each row."""
    rows = Batch()
    for record in records:
        rows.add_rows(record.batch)
    return rows


def unmarked(records: Sequence[Record]) -> set[int]:
    """The objects that have changed since core last flushed its marks."""
    oids: set[int] = set()
    for record in reversed(records):
        if record.marked:
            break
        oids.update(change.oid for change in record.batch.blocks if change.kind is not Kind.SUMS)
        oids.update(name.oid for name, row in record.batch.shards.items() if row is not None and name.epoch == LIVE)
    return oids - {0}


def last_writes(earlier: Sequence[Record], records: Sequence[Record]) -> dict[int, list[LoggedWrite]]:
    """See ``ChecksummedStore.take_last_writes``. :param earlier: as in ``LogContent``."""
    writes: dict[int, list[LoggedWrite]] = {}
    for at, record in enumerate((*earlier, *records)):
        for change in record.batch.blocks:
            if change.oid and change.kind is not Kind.SUMS:
                sums = checksums_of_zeros(change.length) if change.kind is Kind.HOLES else change.sums
                writes.setdefault(change.oid, []).append(LoggedWrite(max(0, len(earlier) - at), change.first, sums))
    return writes


def blocks_of(records: Sequence[Record], rows: Batch, stored: Stored) -> BlockReplay:
    """:param rows: the ``rows_of`` these records, as far as they take effect."""
    changes = [change for record in records for change in record.batch.blocks if change.kind is not Kind.HOLES]
    flushed = {(one.number, one.slot, one.first) for one in changes if one.kind is Kind.FLUSHED}
    replay = BlockReplay()
    for change in changes:
        kind, blocks = change.kind, range(change.first, change.first + block_count(change.length))
        if rows.slots.get(change.slot, True) is None:
            if kind is Kind.PUNCH:
                replay.freed[change.slot] = max(blocks.stop << 12, replay.freed.get(change.slot, 0))
            continue
        slot = replay.slots.setdefault(change.slot, SlotReplay())
        if kind is Kind.INTENT and (change.number, change.slot, change.first) not in flushed:
            replay.interrupted.append(change)
            replay.is_torn |= _examine(slot, change, stored)
        elif kind is Kind.PUNCH:
            slot.supersede(blocks)
            slot.punched.update(blocks)
        elif kind is not Kind.FLUSHED:
            slot.sums.update(zip(blocks, change.sums, strict=True))
            if kind is not Kind.SUMS:
                slot.supersede(blocks)
            for at in range(0, len(change.data), BLOCK_BYTES):
                slot.data[change.first + (at >> 12)] = bytes(change.data[at : at + BLOCK_BYTES])
    return replay


def outcomes(replay: BlockReplay) -> Iterator[BlockChange]:
    """What the interrupted intents have left in the packs. Once that is logged, a later replay need not examine it."""
    for intent in replay.interrupted:
        slot = replay.slots[intent.slot]
        blocks = range(intent.first, intent.first + len(intent.sums))
        for first, end in runs_of(b for b in blocks if b in slot.sums and b not in slot.data and b not in slot.punched):
            sums = array("I", map(slot.sums.__getitem__, range(first, end)))
            yield BlockChange(Kind.STORED, 0, intent.slot, first, end - first << 12, sums)


def _examine(slot: SlotReplay, intent: BlockChange, stored: Stored) -> bool:
    """Returns whether a block is torn."""
    content, saved = stored(intent.slot + (intent.first << 12), intent.length)
    is_torn = False
    for block, (found, new, old) in enumerate(
        zip(checksums_of(content), intent.sums, saved, strict=True), intent.first
    ):
        if found == new:
            slot.sums[block] = new
            slot.supersede(range(block, block + 1))
        elif found != slot.sums.get(block, old):
            is_torn = True
            if block not in slot.data:
                slot.sums[block] = UNKNOWN
    return is_torn
