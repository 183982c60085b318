"""Compares a whole shard with its checksums, and replaces or imports them. The caller holds the family's lock."""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Iterator
from itertools import islice

from sheepdog.api import Buffer
from sheepdog_store_packs import reading
from sheepdog_store_packs.changes import BlockChange, Kind
from sheepdog_store_packs.checksums import UNKNOWN, checksums_of, mismatches
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import HOLE, Layout, Name, layer_runs, lock_number

PART_BYTES = 1 << 20
IMPORTED_AT_ONCE = 1024  # shards in one step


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


# ---- the checksums of earlier releases (``importing``)


def import_checksums(disk: PackDisk, name: Name, layout: Layout, *, final: bool = False) -> None:
    """Gives the blocks whose checksums were never recorded those that an earlier release has saved for the shard.

    :param final: another shard is about to share the blocks, so no record under its name may be applied to them later.
    """
    saved = disk.saved
    if saved is None or not (final or saved.is_due(layout)):
        return
    if disk.files.side.losses:
        disk.end_import()
        return
    present, runs = reading.all_checksums(disk, layout), dict[int, Buffer]()
    if bytes(4) in present.tobytes() and ((old := saved.checksums(name, layout)) is not None or final):
        old = old or array("I", bytes(4 * len(present)))
        if final:
            disk.blocks.note(old := array("I", [known or UNKNOWN for known in old]))
        for first, end, layer in _runs(layout):
            address = layout.slots[layer] + (first << 12)
            if present[first:end].tobytes() == bytes(4 * (end - first)):
                runs[address] = old[first:end].tobytes()
            else:  # a checkpoint may be writing the others
                runs |= {
                    address + (at - first << 12): old[at : at + 1].tobytes()
                    for at in range(first, end)
                    if not present[at]
                }
        disk.files.side.write(runs, disk.files.packs)
    if final and disk.durable:
        disk.files.side.flush()  # after a power loss, the source may no longer name these blocks
    saved.imported(layout)


class Importer:
    """Imports the checksums of all shards of one disk, step by step."""

    def __init__(self, disk: PackDisk) -> None:
        self._disk = disk
        self._names: Iterator[Name] | None = None

    @property
    def is_due(self) -> bool:
        return self._disk.saved is not None and self._disk.saved.can_decode

    def step(self) -> None:
        """Takes the locks itself. After an error, the next step begins again, and passes quickly what is done."""
        disk, names, self._names = self._disk, self._names, None
        if names is None:
            disk.commit()
            names = disk.index.names()
        disk.preload(some := list(islice(names, IMPORTED_AT_ONCE)))
        for name in some:
            with disk.lock_of(lock_number(name.oid)):
                if (layout := disk.find(name)) is not None:
                    import_checksums(disk, name, layout)
        if len(some) == IMPORTED_AT_ONCE:
            self._names = names
        else:
            disk.end_import()
