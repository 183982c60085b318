"""Moves blocks to a new slot, in every layout that names them. ``merging`` and ``emptying`` choose the blocks.

A move writes only to a slot that no layout names yet, and flushes it before one record of the log changes all layouts.
It frees nothing: the family is due from the start, and its next reclaim pass frees whichever places no durable layout
names. So a crash at any step leaves the old layouts or the new ones, each with all its blocks.

What is shared stays shared, and what is private stays private. So the family takes no more space after that pass, and
its shards can still overwrite their own blocks on a full disk.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping

from sheepdog.api import StoreFull
from sheepdog_store_packs import reading, writing
from sheepdog_store_packs.changes import BlockChange
from sheepdog_store_packs.checksums import mismatches
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import HOLE, LAYERS_MAX, Layout, Name, lock_number, marked_runs

BLOCKS_MAX = 4096  # of one move, for which the writes to the family wait


def move(disk: PackDisk, members: Mapping[Name, Layout], source: Layout) -> bool:
    """Returns False if there is no space, or a block is bad. The caller holds the family's lock.

    :param members: the present layouts of the whole family.
    :param source: has the moving blocks, and no others. Its slots are all shared, or all private to one member. That
        member gives them up, so all its blocks in them must be among the moving ones.
    """
    if source.used > BLOCKS_MAX or not disk.files.has_room(source.used << 12):
        return False
    oid = min(members).oid
    disk.set_due(source.family, lock_number(oid))
    try:
        for name in members:
            disk.complete_writes(name.oid)
        slot = _copy(disk, oid, source) if source.used else 0
    except StoreFull, reading.BadBlock:
        return False
    moved = {name: _redirected(layout, source, slot) for name, layout in members.items()}
    with disk.lock:
        for name, layout in moved.items():
            if layout is not None:
                disk.put(name, layout, (slot,) if slot else ())
    return True


def _copy(disk: PackDisk, oid: int, source: Layout) -> int:
    """Returns a new slot that durably has the blocks, even on a disk that does not flush the writes of guests."""
    target = Layout(source.size, source.family, source.serial)
    changes: list[BlockChange] = []
    for first, content, sums in _verified_runs(disk, source):
        slot = target.slots[min(target.private) if target.private else disk.new_slot(target)]
        changes.append(writing.store_new(disk, oid, slot, first, content, sums, logged=False))
    disk.files.flush((slot >> 32,))
    disk.add_changes(changes, flushed=True)
    return slot


def _verified_runs(disk: PackDisk, source: Layout) -> Iterator[tuple[int, memoryview, array[int]]]:
    """The first block, the content and the checksums of each run.

    :raises BadBlock: it may read correctly later, or be repaired in place, while a bad copy would stay bad.
    """
    for start in range(0, len(source.layers), writing.COPIED_BLOCKS_MAX):
        if runs := list(marked_runs(source.layers[start : start + writing.COPIED_BLOCKS_MAX])):
            content = memoryview(bytearray(min(start + runs[-1][1] << 12, source.size) - (start << 12)))
            sums = reading.load(disk, source, content, start)
            assert sums is not None, "a read that waits has a result"
            if bad := mismatches(content, sums):
                raise reading.BadBlock(start + bad[0])
            yield from ((start + first, content[first << 12 : end << 12], sums[first:end]) for first, end in runs)


def _redirected(layout: Layout, source: Layout, slot: int) -> Layout | None:
    """A layout that has its share of the moving blocks in ``slot``; ``None`` if the present one stays."""
    old = set(source.slots) - {source.slots[HOLE]}
    if old.isdisjoint(layout.slots):
        return None
    marks = bytearray(source.layers)
    for first, end in layout.unshared(source):
        marks[first:end] = bytes(end - first)
    runs, copy = list(marked_runs(marks)), layout.compacted()
    given_up = {layer for layer in copy.private if copy.slots[layer] in old}
    for first, end in runs:
        copy.layers[first:end] = bytes(end - first)
    assert not any(layer in copy.layers for layer in given_up), "a private slot moves as a whole"
    copy.private -= given_up
    copy = copy.compacted()
    if not runs:
        return copy if given_up else None
    if len(copy.slots) > LAYERS_MAX:
        return None
    layer = copy.add_layer(slot)
    for first, end in runs:
        copy.layers[first:end] = bytes([layer]) * (end - first)
    if given_up:
        copy.private |= {layer}
    return copy
