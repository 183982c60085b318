"""Compares a whole shard with its checksums, and replaces them. The caller holds the family's lock."""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Iterator

from sheepdog_store_packs import reading
from sheepdog_store_packs.changes import BlockChange, Kind
from sheepdog_store_packs.checksums import UNKNOWN, checksums_of, mismatches
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import HOLE, Layout, Name, layer_runs

PART_BYTES = 1 << 20


def parts(
    disk: PackDisk, layout: Layout, unreadable: reading.IfUnreadable
) -> Iterator[tuple[int, memoryview, array[int]]]:
    """The first block, the unverified content and the checksums of each part. A part is valid until the next one."""
    buffer = memoryview(bytearray(min(layout.size, PART_BYTES)))
    for at in range(0, layout.size, PART_BYTES):
        content = buffer[: layout.size - at]
        sums = reading.load(disk, layout, content, at >> 12, unreadable)
        assert sums is not None, "a read that waits has a result"
        yield at >> 12, content, sums


def bad_blocks(disk: PackDisk, layout: Layout) -> dict[int, int]:
    """The checksums of the blocks that differ from them, by block; 0 for an unreadable one without any."""
    return {
        first + at: 0 if sums[at] == reading.wrong_checksum(content[at << 12 : at + 1 << 12]) else sums[at]
        for first, content, sums in parts(disk, layout, reading.FILL)
        for at in mismatches(content, sums)
    }


def accept(disk: PackDisk, name: Name, layout: Layout, digest: bytes) -> bool:
    """Gives all blocks the checksums of their content, if the shard has this SHA-1. Returns whether it has."""
    sha1, found, stored = hashlib.sha1(usedforsecurity=False), array("I"), array("I")
    try:
        for _, content, sums in parts(disk, layout, reading.RAISE):
            sha1.update(content)
            found += checksums_of(content)
            stored += sums
    except reading.BadBlock:
        return False
    if sha1.digest() != digest:
        return False
    if found != stored:
        disk.complete_writes(name.oid)
        runs = [run for run in _runs(layout) if found[run[0] : run[1]] != stored[run[0] : run[1]]]
        if disk.durable:  # a process that was killed may have left the data in the page cache
            disk.files.flush({layout.slots[layer] >> 32 for _, _, layer in runs})
        disk.add_changes(
            sums_change(name.oid, layout.slots[layer], first, found[first:end]) for first, end, layer in runs
        )
    return True


def doubt(disk: PackDisk, name: Name, layout: Layout) -> None:
    """Makes the checksums of the private blocks unknown. The shared ones are equal to those of a relative."""
    for first, end, layer in _runs(layout):
        if layer in layout.private:
            disk.blocks.note(sums := array("I", (UNKNOWN,)) * (end - first))
            disk.add_changes((sums_change(name.oid, layout.slots[layer], first, sums),))


def sums_change(oid: int, slot: int, first: int, sums: array[int]) -> BlockChange:
    """A change that sets only checksums."""
    return BlockChange(Kind.SUMS, oid, slot, first, len(sums) << 12, sums)


def _runs(layout: Layout) -> list[tuple[int, int, int]]:
    return [run for run in (layer_runs(layout.layers) if layout.layers else ()) if run[2] != HOLE]
