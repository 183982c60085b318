"""Reads a shard, and verifies it against its checksums.

Without the family's lock, a read may overlap a change. The caller then repeats it under the lock if a block seems
corrupt, or if blocks may have been freed meanwhile. A function with ``wait=False`` returns ``None`` if it needs a file.
Even a read of cached bytes may wait for the disk, because Linux reads ahead and updates the file's access time.

An unreadable block counts as a corrupt one, for as long as the disk fails to read it.
"""

from __future__ import annotations

from array import array
from enum import Enum, auto
from functools import partial

from sheepdog.api import file_io, sum_of
from sheepdog_store_packs.blocks import Changes
from sheepdog_store_packs.checksums import UNKNOWN, are_known, checksums_of_zeros, mismatches
from sheepdog_store_packs.constants import BLOCK_BYTES, INSIDE, block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.files import FILLER, Unreadable
from sheepdog_store_packs.layout import HOLE, Layout, layer_runs, runs_without

_ZEROS = memoryview(bytes(1 << 20))

Runs = list[tuple[int, int, int]]


class BadBlock(Exception):
    """A block differs from its checksum, or is unreadable."""

    def __init__(self, block: int, fault: str = "differs from its checksum") -> None:
        super().__init__(f"the block at {block << 12} {fault}")


class IfUnreadable(Enum):
    """What ``load`` does with an unreadable block."""

    RAISE = auto()
    FILL = auto()
    """It gets a content that differs from its checksum, even if that is unknown."""
    GIVE_UP = auto()
    """The same for a caller that stores the result, which makes the error last. So it is read ``patiently`` first."""


RAISE, FILL, GIVE_UP = IfUnreadable


def read(
    disk: PackDisk,
    layout: Layout,
    buffer: memoryview,
    offset: int,
    *,
    wait: bool = True,
    verify: bool = True,
    strict: bool = False,
) -> int | None:
    """The number of bytes read, which is short at the end of the shard.

    :param strict: it returns ``None`` if a block has no checksum.
    :raises BadBlock: with ``verify``, for the first one in the range.
    """
    count = min(len(buffer), layout.size - offset)
    if count <= 0:
        return 0
    end = offset + count
    if offset & INSIDE or (end & INSIDE and end < layout.size):  # only whole blocks can be verified
        begin = offset & ~INSIDE
        wide = memoryview(bytearray(min(end + INSIDE & ~INSIDE, layout.size) - begin))
        if read(disk, layout, wide, begin, wait=wait, verify=verify, strict=strict) is None:
            return None
        buffer[:count] = wide[offset - begin : end - begin]
        return count
    if count < len(buffer):
        buffer = buffer[:count]
    sums = load(disk, layout, buffer, offset >> 12, RAISE if verify else FILL, wait=wait)
    if sums is None or (strict and not are_known(sums)):
        return None
    if count <= BLOCK_BYTES:
        if verify and sums[0] not in (sum_of(buffer), 0, UNKNOWN):
            raise BadBlock(offset >> 12)
    elif verify and (bad := mismatches(buffer, sums)):
        raise BadBlock((offset >> 12) + bad[0])
    return count


def load(
    disk: PackDisk,
    layout: Layout,
    buffer: memoryview,
    first: int,
    unreadable: IfUnreadable = RAISE,
    *,
    wait: bool = True,
) -> array[int] | None:
    """Fills the buffer with whole blocks from ``first`` on, and returns their checksums. Verifies nothing.

    :raises BadBlock: with ``RAISE``, for the first unreadable one.
    """
    layers, files, blocks = layout.layers[first : first + block_count(len(buffer))], disk.files, disk.blocks
    if layers.count(HOLE) == len(layers):
        _zero(buffer)
        return checksums_of_zeros(len(buffer))
    if not wait:
        return None
    try:
        if layers.count(layer := layers[0]) < len(layers):
            return _load_layers(disk, layout, buffer, first, layers)
        slot = layout.slots[layer]
        changes = blocks.unapplied.get(slot, ())
        sums = blocks.checksums(slot, first, first + len(layers), changes, wait=True)
        files.read(slot + (first << 12), buffer)
    except Unreadable:
        return _load_readable(disk, layout, buffer, first, layers, unreadable)
    if changes:
        _add_held(buffer, first, 0, len(layers), changes)
    return sums


def _load_readable(
    disk: PackDisk, layout: Layout, buffer: memoryview, first: int, layers: bytearray, unreadable: IfUnreadable
) -> array[int]:
    """``load`` after a read error."""
    runs, changes = list(layer_runs(layers)), _changes_of(disk, layout, layers)
    sums = _checksums(disk, layout, first, len(buffer), layers, runs, changes, True)
    assert sums is not None, "a read that waits has a result"
    attempt = partial(_read_by_block, disk, layout, buffer, first, runs, changes)
    for block in file_io.patiently(attempt, bool) if unreadable is GIVE_UP else attempt():
        if unreadable is RAISE:
            raise BadBlock(first + block, f"cannot be read from {disk.files.path(layout.slots[layers[block]] >> 32)}")
        if sums[block] in (0, UNKNOWN):
            sums[block] = wrong_checksum(buffer[block << 12 : block + 1 << 12])
    return sums


def wrong_checksum(block: memoryview) -> int:
    """Keeps an unreadable block bad that had no checksum."""
    return sum_of(block) ^ 0xAAAAAAAA


def _read_by_block(
    disk: PackDisk, layout: Layout, buffer: memoryview, first: int, runs: Runs, changes: dict[int, Changes]
) -> list[int]:
    """Returns the blocks of the buffer that neither the packs nor the held data have filled."""
    bad: list[int] = []
    for begin, end, layer in runs:
        if layer == HOLE:
            _zero(buffer[begin << 12 : end << 12])
        else:
            address = layout.slots[layer] + (first + begin << 12)
            bad += (begin + block for block in disk.files.read_blocks(address, buffer[begin << 12 : end << 12]))
            _add_held(buffer, first, begin, end, changes[layer])
    return [block for block in bad if FILLER.startswith(buffer[block << 12 : block + 1 << 12])]


def _load_layers(
    disk: PackDisk, layout: Layout, buffer: memoryview, first: int, layers: bytearray
) -> array[int] | None:
    runs, changes = _largest_layer_first(layers), _changes_of(disk, layout, layers)
    sums = _checksums(disk, layout, first, len(buffer), layers, runs, changes, True)
    parts, holes, slots, count = [], [], layout.slots, len(buffer)
    for begin, stop, layer in runs:
        if layer != HOLE:
            parts.append((slots[layer] + (first + begin << 12), begin << 12, min(stop << 12, count)))
        elif parts:
            holes.append(buffer[begin << 12 : stop << 12])
        else:
            _zero(buffer[begin << 12 : stop << 12])
    disk.files.read_parts(parts, buffer)
    for hole in holes:
        _zero(hole)
    for layer, its in changes.items():
        for at in range(len(layers)) if its else ():
            if layers[at] == layer:
                _add_held(buffer, first, at, at + 1, its)
    return sums


def _add_held(buffer: memoryview, first: int, begin: int, stop: int, changes: Changes) -> None:
    """Copies the data that the pack may lack over a run of blocks. The buffer begins with block ``first``."""
    for change in changes:
        data, start = change.data, change.first - first << 12
        low, high = max(begin << 12, start), min(stop << 12, start + len(data), len(buffer))
        if low < high:
            buffer[low:high] = memoryview(data)[low - start : high - start]


def checksums(disk: PackDisk, layout: Layout, first: int, end: int, *, wait: bool = True) -> array[int] | None:
    """The checksums of a range of blocks. A hole has that of zeros."""
    layers = layout.layers[first:end]
    if not layers:
        return array("I")
    length = min(len(layers) << 12, layout.size - (first << 12))
    runs, changes = _largest_layer_first(layers), _changes_of(disk, layout, layers)
    return _checksums(disk, layout, first, length, layers, runs, changes, wait)


def all_checksums(disk: PackDisk, layout: Layout) -> array[int]:
    """The checksums of all blocks."""
    sums = checksums(disk, layout, 0, len(layout.layers))
    assert sums is not None, "a read that waits has a result"
    return sums


def _changes_of(disk: PackDisk, layout: Layout, layers: bytearray) -> dict[int, Changes]:
    """For each layer that occurs, the changes that its files may lack."""
    unapplied, slots = disk.blocks.unapplied, layout.slots
    return {layer: unapplied.get(slots[layer], ()) for layer in range(1, len(slots)) if layer in layers}


def _checksums(
    disk: PackDisk,
    layout: Layout,
    first: int,
    length: int,
    layers: bytearray,
    runs: Runs,
    changes: dict[int, Changes],
    wait: bool,
) -> array[int] | None:
    """Reads the span of each layer once, and takes each run from there."""
    zeros = checksums_of_zeros(length)
    spans = {HOLE: (0, zeros)}
    for layer, its in changes.items():
        begin, end = layers.index(layer), layers.rindex(layer) + 1
        if (found := disk.blocks.checksums(layout.slots[layer], first + begin, first + end, its, wait=wait)) is None:
            return None
        spans[layer] = begin, found
    sums = zeros[:]
    for begin, end, layer in runs:
        start, span = spans[layer]
        sums[begin:end] = span[begin - start : end - start]
    return sums


def _zero(buffer: memoryview) -> None:
    for at in range(0, len(buffer), len(_ZEROS)):
        buffer[at : at + len(_ZEROS)] = _ZEROS[: len(buffer) - at]


def _largest_layer_first(layers: bytearray) -> Runs:
    """One transfer spans all blocks of the layer that has most, and the other runs then overwrite its gaps."""
    if layers.count(layers[0]) == len(layers):
        return [(0, len(layers), layers[0])]
    largest = max(set(layers), key=layers.count)
    return [(layers.index(largest), layers.rindex(largest) + 1, largest), *runs_without(layers, largest)]
