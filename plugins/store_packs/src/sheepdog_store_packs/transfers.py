"""Reads, writes and discards of a shard that exists. The caller of a change holds the family's lock."""

from __future__ import annotations

from collections import Counter

from sheepdog.api import StoreError, is_sparse
from sheepdog_store_packs.constants import BLOCK_BYTES, INSIDE, block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import (
    HOLE,
    LAYERS_MAX,
    Layout,
    Name,
    layer_runs,
    lock_number,
    marked_runs,
    runs_without,
)

_ZEROS = memoryview(bytes(1 << 20))
_ZERO_BLOCK = bytes(BLOCK_BYTES)


def read(disk: PackDisk, layout: Layout, buffer: memoryview, offset: int, *, wait: bool = True) -> int | None:
    """The number of bytes read, which is short at the end of the shard.

    Without the family's lock, the caller has to check afterwards that no block was freed meanwhile.

    :param wait: for the disk. Otherwise the result is ``None`` if the page cache lacks something.
    """
    count = min(len(buffer), layout.size - offset)
    if count <= 0:
        return 0
    first, end, files = offset >> 12, offset + count, disk.files
    layers, slots = layout.layers[first : block_count(end)], layout.slots
    if layers.count(layers[0]) == len(layers):
        if layers[0] == HOLE:
            _zero(buffer[:count])
        elif wait:
            files.read(slots[layers[0]] + offset, buffer[:count])
        elif not files.read_cached(slots[layers[0]] + offset, buffer[:count]):
            return None
        return count
    parts, holes, skipped = [], [], offset & INSIDE
    for begin, stop, layer in _largest_layer_first(layers):
        begin, stop = (begin << 12) - skipped if begin else 0, min((stop << 12) - skipped, count)
        if layer != HOLE:
            parts.append((slots[layer] + offset + begin, begin, stop))
        elif parts:
            holes.append(buffer[begin:stop])
        else:
            _zero(buffer[begin:stop])
    if not files.read_parts(parts, buffer, wait=wait):
        return None
    for hole in holes:
        _zero(hole)
    return count


def _zero(buffer: memoryview) -> None:
    for at in range(0, len(buffer), len(_ZEROS)):
        buffer[at : at + len(_ZEROS)] = _ZEROS[: len(buffer) - at]


def _largest_layer_first(layers: bytearray) -> list[tuple[int, int, int]]:
    """One transfer spans all blocks of the layer that has most, and the other runs then overwrite its gaps."""
    largest = max(set(layers), key=layers.count)
    return [(layers.index(largest), layers.rindex(largest) + 1, largest), *runs_without(layers, largest)]


def write_in_place(disk: PackDisk, layout: Layout, data: memoryview, offset: int) -> bool:
    """Writes if all blocks lie in one private layer, so that the layout stays as it is."""
    first, end = offset >> 12, offset + len(data)
    if not offset < end <= layout.size:
        return False
    layer, blocks = layout.layers[first], block_count(end) - first
    if layer not in layout.private or (blocks > 1 and layout.layers.count(layer, first, first + blocks) != blocks):
        return False
    disk.files.write(layout.slots[layer] + offset, data)
    return True


def write(disk: PackDisk, name: Name, layout: Layout, data: memoryview, offset: int) -> None:
    """Replaces bytes. Holes and shared blocks move to a private layer.

    :raises StoreFull: the layout has not changed.
    """
    if not data or write_in_place(disk, layout, data, offset):
        return
    if offset + len(data) > layout.size:
        raise StoreError(f"oid={name.oid:016x} has {layout.size} bytes, and the write ends at {offset + len(data)}")
    first, end = offset >> 12, block_count(offset + len(data))
    if moving := sum(b - a for a, b, layer in layer_runs(layout.layers[first:end]) if layer not in layout.private):
        disk.check_room(name, moving << 12)
        data, offset = _whole_blocks(disk, layout, data, offset)
        if not layout.private:
            layout = _with_private_layer(disk, name, layout)
    target = min(layout.private)
    others = bytes(set(range(len(layout.slots))) - layout.private)
    new = layout.layers[first:end].translate(bytes.maketrans(others, bytes([target]) * len(others)))
    if moving and is_sparse(name.oid):  # a snapshot rewrites megabytes of an inode's tables, nearly all of them zeros
        for block in range(first, end):
            if layout.layers[block] == HOLE and _is_zero(data, (block << 12) - offset):
                new[block - first] = HOLE
    for begin, stop, layer in layer_runs(new):
        at = max((first + begin) << 12, offset)
        if layer != HOLE:
            disk.files.write(layout.slots[layer] + at, data[at - offset : ((first + stop) << 12) - offset])
    if moving:
        _set_layers(disk, name, layout, first, new, flush=layout.slots[target])


def _is_zero(data: memoryview, at: int) -> bool:
    """Whether the block that begins at ``at`` has only zeros."""
    return _ZERO_BLOCK.startswith(data[at : at + BLOCK_BYTES])


def _set_layers(disk: PackDisk, name: Name, layout: Layout, first: int, new: bytearray, *, flush: int = 0) -> None:
    old = layout.layers[first : first + len(new)]
    dropped = len(old.translate(None, bytes((HOLE, *layout.private))))
    with disk.lock:
        layout.layers[first : first + len(new)] = new
        layout.shared = max(0, layout.shared - dropped)
        disk.put(name, layout, (flush,) if flush else ())
        if dropped:
            disk.set_due(layout.family, lock_number(name.oid))


def _whole_blocks(disk: PackDisk, layout: Layout, data: memoryview, offset: int) -> tuple[memoryview, int]:
    """The data with the rest of its first and last block, where these are about to move."""
    end = offset + len(data)
    before = offset & INSIDE if layout.layers[offset >> 12] not in layout.private else 0
    after = -end & INSIDE if layout.layers[(end - 1) >> 12] not in layout.private else 0
    if not before and not after:
        return data, offset
    wide = memoryview(bytearray(before + len(data) + after))
    read(disk, layout, wide[:before], offset - before)
    wide[before : before + len(data)] = data
    read(disk, layout, wide[before + len(data) :], end)
    return wide, offset - before


def _with_private_layer(disk: PackDisk, name: Name, layout: Layout) -> Layout:
    """The layout, or one that replaces it, with a new slot."""
    if len(layout.slots) <= LAYERS_MAX:
        disk.new_slot(layout)
        disk.put(name, layout)
        return layout
    layout = layout.compacted()
    # If that has not made room, the blocks of the smallest layer are copied to the new one.
    counts = Counter(layout.layers)
    del counts[HOLE]
    merged = bytes(layer for layer, _ in counts.most_common()[LAYERS_MAX - 1 :])
    blocks = [(block, layout.slots[layer]) for block, layer in enumerate(layout.layers) if layer in merged]
    layout.layers = layout.layers.translate(bytes.maketrans(merged, bytes(len(merged))))
    layout = layout.compacted()
    disk.set_due(layout.family, lock_number(name.oid))
    target = disk.new_slot(layout)
    buffer = memoryview(bytearray(BLOCK_BYTES))
    for block, slot in blocks:
        disk.files.read(slot + (block << 12), buffer)
        disk.files.write(layout.slots[target] + (block << 12), buffer)
        layout.layers[block] = target
    disk.put(name, layout, (layout.slots[target],))
    return layout


def discard(disk: PackDisk, name: Name, layout: Layout, offset: int, length: int) -> None:
    """The range reads as zeros. Private blocks are freed at once, and shared ones by a reclaim pass."""
    end = min(offset + length, layout.size)
    first, last = block_count(offset), end >> 12 if end < layout.size else block_count(end)
    edges = ((offset, end),) if first > last else ((offset, min(first << 12, end)), (last << 12, end))
    for begin, stop in edges:
        if begin < stop and layout.layers[begin >> 12] != HOLE:
            write(disk, name, layout, _ZEROS[: stop - begin], begin)
            layout = disk.find(name) or layout
    if first >= last or not any(marked_runs(old := layout.layers[first:last])):
        return
    layout.reserved = False
    _set_layers(disk, name, layout, first, bytearray(last - first))
    disk.reclaims += 1
    for layer in sorted(layout.private.intersection(old)):
        disk.punch(layout.slots[layer], first, last)
        if layout.slots[layer] in disk.punched:
            disk.set_due(layout.family, lock_number(name.oid))
