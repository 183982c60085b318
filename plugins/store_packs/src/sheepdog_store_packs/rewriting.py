"""Makes btrfs free the blocks that were punched out of a slot.

btrfs frees an extent only when none of its blocks is in use. Writing the remaining blocks again moves them to new
extents. That is safe across a power loss, because btrfs never overwrites in place, and the bytes are the same anyway.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.files import Unreadable
from sheepdog_store_packs.records import Slot

PART_BYTES = 1 << 20
COST_MAX = 4  # bytes that are written for each one that may be freed


def rewrite_punched(disk: PackDisk, slots: Mapping[int, Slot]) -> int:
    """Returns the number of blocks that it has written. The caller holds the lock of the slots' family."""
    files, written = disk.files, 0
    if slots:
        disk.sync()  # otherwise this could write old data over a block that another thread has just applied
    for at, slot in slots.items():
        punched = disk.punched.get(at, 0)
        ranges = files.stored(at, slot.size) if punched else []
        stored = sum(end - begin for begin, end in ranges)
        if stored > COST_MAX * punched or at in disk.blocks.unapplied or not files.has_room(stored):
            continue
        for begin, end in ranges:
            for offset in range(begin, end, PART_BYTES):
                buffer = memoryview(bytearray(min(PART_BYTES, end - offset)))
                with suppress(Unreadable):
                    files.read(at + offset, buffer)
                    files.write(at + offset, buffer)
        disk.punched.pop(at, None)
        written += stored >> 12
    return written
