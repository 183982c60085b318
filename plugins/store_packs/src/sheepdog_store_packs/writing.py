"""Writes to a shard that exists, and discards its blocks. The caller holds the family's lock.

A private block is overwritten in place, once the log has the change (``blocks``). Any other block moves to a private
slot. No durable layout names its new place, so the data may go there at once, which also allocates the space. The event
loop never writes to a file, because the disk may hang: it holds such blocks like the others, if there is ample room.

The log takes the data of a small write. For a large one it takes only the checksums, and the pack is flushed.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from sheepdog.api import REPLICA, TYPE_BITS, ShardCorrupt, StoreError, StoreFull, is_sparse, sum_of
from sheepdog_store_packs import reading
from sheepdog_store_packs.changes import BlockChange, Kind
from sheepdog_store_packs.checksums import UNKNOWN, checksums_of
from sheepdog_store_packs.constants import BLOCK_BYTES, INSIDE, block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import HOLE, LAYERS_MAX, Layout, Name, layer_runs, lock_number, marked_runs

LOGGED_BYTES_MAX = 64 << 10  # above this, writing the data twice costs more than a flush of the pack
KEPT_RESERVE = 0.5  # for the log and the index; inodes and ledgers may take the rest
COPIED_BLOCKS_MAX = 256  # with one read

_ZERO_BLOCK = bytes(BLOCK_BYTES)


def overwrite_small(disk: PackDisk, oid: int, layout: Layout, data: memoryview, offset: int) -> bool:
    """The fast path of ``write``, for a few whole blocks of one private layer. It touches no file."""
    length, first = len(data), offset >> 12
    if (length | offset) & INSIDE or not 0 < length <= LOGGED_BYTES_MAX or offset + length > layout.size:
        return False
    layer, count = layout.layers[first], length >> 12
    if layer not in layout.private or (count > 1 and layout.layers.count(layer, first, first + count) != count):
        return False
    change = BlockChange(Kind.DATA, oid, layout.slots[layer], first, length, checksums_of(data), bytes(data), True)
    disk.add_changes((change,))
    return True


def write(
    disk: PackDisk, name: Name, layout: Layout, data: memoryview, offset: int, *, wait: bool = True, syncs: bool = False
) -> bool:
    """Replaces bytes. Without ``wait``, it changes nothing and returns False if it would have to wait for the disk.

    :param syncs: the caller syncs the object before it reuses the buffer, or else calls ``copy_borrowed_data``.
    :raises StoreFull: the shard has not changed.
    :raises ShardCorrupt: neither has it; the write is to a part of a replica's bad block.
    """
    if not data or overwrite_small(disk, name.oid, layout, data, offset):
        return True
    if offset + len(data) > layout.size:
        raise StoreError(f"oid={name.oid:016x} has {layout.size} bytes, and the write ends at {offset + len(data)}")
    partial = bool(offset & INSIDE or (offset + len(data) & INSIDE and offset + len(data) < layout.size))
    whole = _whole_blocks(disk, name, layout, data, offset, wait) if partial else (data, checksums_of(data))
    if whole is None:
        return False
    (data, sums), first = whole, offset >> 12
    old = layout.layers[first : first + len(sums)]
    kept = [run for run in layer_runs(old) if run[2] in layout.private]
    moved = list(marked_runs(_moving(name, layout, old, data)))
    logged = sum(end - begin for begin, end, *_ in (*kept, *moved)) << 12 <= LOGGED_BYTES_MAX
    changes = []
    for run_begin, run_end, layer in kept:
        # A replay recognizes the blocks of an intent by their checksums, which a partly written block may not have.
        cuts = {cut for cut in (1, len(sums) - 1) if partial and not logged and run_begin < cut < run_end}
        for begin, end in pairwise(sorted({run_begin, run_end, *cuts})):
            piece, kind = data[begin << 12 : end << 12], Kind.DATA if logged or end == begin + 1 else Kind.INTENT
            held = piece if kind is Kind.INTENT and syncs else bytes(piece)
            slot = layout.slots[layer]
            changes.append(BlockChange(kind, name.oid, slot, first + begin, len(piece), sums[begin:end], held, True))
    if not moved:
        disk.add_changes(changes)
        return True
    if wait:
        disk.check_room(name, sum(end - begin for begin, end in moved) << 12)
        layout = layout if layout.private else _with_private_layer(disk, name, layout)
    elif not (logged and disk.may_hold_new_blocks() and (layout.private or _try_private_layer(disk, name, layout))):
        return False
    slot, new = layout.slots[target := min(layout.private)], layout.layers[first : first + len(sums)]
    for begin, end in moved:
        run = name.oid, slot, first + begin, data[begin << 12 : end << 12], sums[begin:end]
        changes.append(store_new(disk, *run, logged=logged) if wait else hold_new(*run))
        new[begin:end] = bytes([target]) * (end - begin)
    if flushed := syncs and disk.durable and not logged:
        disk.files.flush((slot >> 32,))  # here, so that the append need not make other writers wait for it
    with disk.lock:
        disk.add_changes(changes, flushed=flushed)
        _set_layers(disk, name, layout, first, new, flush=slot)
    return True


def store_new(
    disk: PackDisk, oid: int, slot: int, first: int, data: memoryview, sums: array[int], *, logged: bool
) -> BlockChange:
    """Writes blocks that no layout names yet. The caller adds the change before it lets a layout name them."""
    while True:
        try:
            disk.files.write(slot + (first << 12), data)
            break
        except StoreFull:
            # A snapshot or a deletion that stops halfway would block its volume until there is space again.
            if not (oid & TYPE_BITS and disk.index.reserve.give(KEPT_RESERVE)):
                raise
    kind, kept = (Kind.DATA, bytes(data)) if logged else (Kind.STORED, b"")
    return BlockChange(kind, oid, slot, first, len(data), sums, kept)


def hold_new(oid: int, slot: int, first: int, data: memoryview, sums: array[int]) -> BlockChange:
    """As ``store_new``, but the data reaches the pack after the log."""
    return BlockChange(Kind.DATA, oid, slot, first, len(data), sums, bytes(data), True)


def _moving(name: Name, layout: Layout, layers: bytearray, data: memoryview) -> bytearray:
    """Marks the blocks of a write that need a new place."""
    marks = layers.translate(bytes([layer not in layout.private for layer in range(len(layout.slots))]).ljust(256))
    if is_sparse(name.oid):  # a snapshot rewrites megabytes of an inode's tables, nearly all of them zeros
        for at, layer in enumerate(layers):
            if layer == HOLE and _ZERO_BLOCK.startswith(data[at << 12 : at + 1 << 12]):
                marks[at] = 0
    return marks


def _set_layers(disk: PackDisk, name: Name, layout: Layout, first: int, new: bytearray, *, flush: int = 0) -> None:
    old = layout.layers[first : first + len(new)]
    dropped = len(old.translate(None, bytes((HOLE, *layout.private))))
    with disk.lock:
        layout.layers[first : first + len(new)] = new
        layout.shared = max(0, layout.shared - dropped)
        disk.put(name, layout, (flush,) if flush else ())
        if dropped:
            disk.set_due(layout.family, lock_number(name.oid))


def _whole_blocks(
    disk: PackDisk, name: Name, layout: Layout, data: memoryview, offset: int, wait: bool
) -> tuple[memoryview, array[int]] | None:
    """The data with the rest of its first and last block, and their checksums.

    An unverified block stays so. A replica refuses the write to a bad block, which can still be repaired then. A replay
    and an erasure-coded shard must take it. The block then stays bad, and its former content no longer matches.
    """
    begin, end = offset & ~INSIDE, offset + len(data)
    wide = memoryview(bytearray(min(end + INSIDE & ~INSIDE, layout.size) - begin))
    unverified, bad, takes_bad = list[int](), list[int](), name.shard != REPLICA or disk.replaying
    unreadable = reading.GIVE_UP if takes_bad else reading.FILL
    for at in {0, end - 1 - begin & ~INSIDE}:
        block = wide[at : at + BLOCK_BYTES]
        if begin + at < offset or begin + at + len(block) > end:
            if (found := reading.load(disk, layout, block, begin + at >> 12, unreadable, wait=wait)) is None:
                return None
            if found[0] == sum_of(block):
                continue
            if found[0] in (0, UNKNOWN):
                unverified.append(at >> 12)
            elif takes_bad:
                bad.append(at >> 12)
            elif wait:
                raise ShardCorrupt(name.oid, name.shard, str(reading.BadBlock(begin + at >> 12)))
            else:
                return None
    wide[offset - begin : end - begin] = data
    sums = checksums_of(wide)
    for number in bad:
        sums[number] ^= 0xAAAAAAAA
    for number in unverified:
        sums[number] = UNKNOWN
    if unverified:
        disk.blocks.note(sums)
    return wide, sums


def _try_private_layer(disk: PackDisk, name: Name, layout: Layout) -> bool:
    """Gives the layout a new slot, if that touches no file."""
    if added := len(layout.slots) <= LAYERS_MAX and bool(disk.try_new_slot(layout)):
        disk.put(name, layout)
    return added


def _with_private_layer(disk: PackDisk, name: Name, layout: Layout) -> Layout:
    """The layout, or one that replaces it, with a new slot."""
    if len(layout.slots) <= LAYERS_MAX:
        disk.new_slot(layout)
        disk.put(name, layout)
        return layout
    source = layout.compacted()
    # If that has not made room, the blocks of the smallest layer are copied to the new one.
    counts = Counter(source.layers)
    del counts[HOLE]
    merged = bytes(layer for layer, _ in counts.most_common()[LAYERS_MAX - 1 :])
    moving = source.layers.translate(bytes(layer in merged for layer in range(256)))
    layout = source.compacted()
    layout.layers = layout.layers.translate(bytes.maketrans(merged, bytes(len(merged))))
    layout = layout.compacted()
    disk.set_due(layout.family, lock_number(name.oid))
    target = disk.new_slot(layout)
    disk.add_changes(list(copy_blocks(disk, name.oid, source, moving, layout.slots[target])))
    for first, end in marked_runs(moving):
        layout.layers[first:end] = bytes([target]) * (end - first)
    disk.put(name, layout, (layout.slots[target],))
    return layout


def copy_blocks(disk: PackDisk, oid: int, source: Layout, marks: bytearray, slot: int) -> Iterator[BlockChange]:
    """Copies the marked blocks to a new slot. They keep their checksums, so a corrupt one stays detectable."""
    for start in range(0, len(marks), COPIED_BLOCKS_MAX):
        if runs := list(marked_runs(marks[start : start + COPIED_BLOCKS_MAX])):
            content = memoryview(bytearray(min(start + runs[-1][1] << 12, source.size) - (start << 12)))
            sums = reading.load(disk, source, content, start, reading.GIVE_UP)
            assert sums is not None, "a read that waits has a result"
            for first, end in runs:
                piece = content[first << 12 : end << 12]
                yield store_new(disk, oid, slot, start + first, piece, sums[first:end], logged=False)


def discard(disk: PackDisk, name: Name, layout: Layout, offset: int, length: int) -> None:
    """The range reads as zeros. Private blocks are freed at once, and shared ones by a reclaim pass."""
    end = min(offset + length, layout.size)
    first, last = block_count(offset), end >> 12 if end < layout.size else block_count(end)
    edges = ((offset, end),) if first > last else ((offset, min(first << 12, end)), (last << 12, end))
    if first > last:
        first = last = end >> 12
    for begin, stop in edges:
        if begin < stop and layout.layers[block := begin >> 12] != HOLE:
            if _has_only(disk, layout, begin, stop):
                first, last = min(first, block), max(last, block + 1)
            else:
                write(disk, name, layout, memoryview(bytes(stop - begin)), begin)
                layout = disk.find(name) or layout
    if first >= last or not any(marked_runs(old := layout.layers[first:last])):
        return
    slots = [layout.slots[layer] for layer in sorted(layout.private.intersection(old))]
    with disk.lock:
        layout.reserved = False
        _set_layers(disk, name, layout, first, bytearray(last - first))
        disk.add_changes((BlockChange(Kind.HOLES, name.oid, 0, first, last - first << 12),))
        for slot in slots:
            disk.log_punch(slot, first, last)
    if slots:
        disk.sync()  # a crash must not bring back a layout that names these blocks
    disk.reclaims += 1
    for slot in slots:
        disk.punch(slot, first, last)
        if slot in disk.punched:
            disk.set_due(layout.family, lock_number(name.oid))


def _has_only(disk: PackDisk, layout: Layout, begin: int, stop: int) -> bool:
    """Whether the rest of the block around this range is zeros."""
    start = begin & ~INSIDE
    block = memoryview(bytearray(min(BLOCK_BYTES, layout.size - start)))
    try:
        reading.read(disk, layout, block, start)
    except reading.BadBlock:
        return False
    return _ZERO_BLOCK.startswith(block[: begin - start]) and _ZERO_BLOCK.startswith(block[stop - start :])
