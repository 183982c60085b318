"""Merges the layers of a shard with many snapshots behind it, so that a large read needs few disk reads.

The shared blocks of the newest generation move to one new slot, in every layout that names them. What is shared stays
shared, so the family takes no more space once a reclaim pass has freed the old places. Private blocks stay where they
are, so that they can still be overwritten on a full disk.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from sheepdog.api import StoreFull, is_overlay
from sheepdog_store_packs import reading, writing
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import HOLE, LAYERS_MAX, LIVE, Layout, Name, lock_number, marked_runs

LAYERS_MIN = 16  # shared ones, each of which is a generation that has changed the object
SIZE_BYTES_MAX = 16 << 20  # the shard is in memory, and writes to it wait


def is_long(members: Mapping[Name, Layout]) -> bool:
    """Whether the newest shard of the family has enough layers for a merge."""
    return bool(members) and len(_shared_layers(members[max(members)])) >= LAYERS_MIN


def _shared_layers(layout: Layout) -> set[int]:
    return set(layout.layers) - layout.private - {HOLE}


def merge(disk: PackDisk, members: Mapping[Name, Layout], placement_oid: Callable[[int], int]) -> int:
    """Returns the number of blocks that have moved. The caller holds the family's lock.

    :param members: the present layouts of the whole family, which ``is_long``.
    """
    name = max(members)
    newest = members[name]
    shared = _shared_layers(newest)
    if newest.size > SIZE_BYTES_MAX:
        return 0
    # A merge for one clone would scatter the blocks of its template and of all other clones.
    placed_as = placement_oid(name.oid)
    if any(one.epoch != LIVE or is_overlay(one.oid) or placement_oid(one.oid) != placed_as for one in members):
        return 0
    moving = newest.layers.translate(bytes(layer in shared for layer in range(256)))
    try:
        reading.load(disk, newest, memoryview(bytearray(newest.size)), 0)  # an unreadable block may return where it is
        slot = _copy(disk, name, newest, moving)
    except (StoreFull, reading.BadBlock):
        return 0
    merged = {one: _redirected(layout, newest, moving, slot) for one, layout in members.items()}
    with disk.lock:
        for one, layout in merged.items():
            if layout is not None:
                disk.put(one, layout, (slot,))
    return moving.count(1)


def _copy(disk: PackDisk, name: Name, source: Layout, moving: bytearray) -> int:
    """Returns a new slot that has the marked blocks."""
    disk.check_room(name, moving.count(1) << 12)
    target = Layout(source.size, source.family, source.serial)
    disk.set_due(source.family, lock_number(name.oid))  # frees the old blocks, or the slot after a failure
    layer = disk.new_slot(target)
    slot = target.slots[layer]
    changes = list(writing.copy_blocks(disk, name.oid, source, moving, slot))
    if disk.durable:
        disk.files.flush((slot >> 32,))
    disk.add_changes(changes, flushed=True)
    return slot


def _redirected(layout: Layout, source: Layout, moving: bytearray, slot: int) -> Layout | None:
    """A layout that has its share of the moving blocks in ``slot``; ``None`` if the present one stays."""
    marks = bytearray(moving)
    for first, end in layout.unshared(source):
        marks[first:end] = bytes(end - first)
    runs, copy = list(marked_runs(marks)), layout.compacted()
    for first, end in runs:
        copy.layers[first:end] = bytes(end - first)
    copy = copy.compacted()
    if not runs or len(copy.slots) > LAYERS_MAX:
        return None
    layer = copy.add_layer(slot)
    for first, end in runs:
        copy.layers[first:end] = bytes([layer]) * (end - first)
    return copy
