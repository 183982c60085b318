"""Creates shards, from data or by sharing the blocks of another shard. The caller holds the family's lock.

A whole shard that arrives from another node or disk is compared with the shards of related volumes, and shares the
blocks that are equal. That is how sharing survives recovery: it depends on no record of the sender, and on no order.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from operator import eq, mul
from typing import TypeAlias

from sheepdog_store_packs import transfers
from sheepdog_store_packs.constants import BLOCK_BYTES, INSIDE, block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import (
    HOLE,
    LAYERS_MAX,
    LIVE,
    Layout,
    Name,
    lock_number,
    marked_runs,
    serial_of_spare,
)
from sheepdog_store_packs.relatives import Relative

PART_BYTES = 1 << 20  # compared at once
_ZERO_BLOCK = bytes(BLOCK_BYTES)
_ZERO_PART = bytes(PART_BYTES)

Relatives: TypeAlias = Sequence[Relative]


def share(
    disk: PackDisk, name: Name, source_name: Name, source: Layout, former: Layout | None, *, reserved: bool = False
) -> None:
    """Gives ``name`` the source's content in the same blocks, in place of its ``former`` layout."""
    with disk.lock:
        _freeze(disk, source_name, source, source.private)
        source.shared = source.used
        layout = source.compacted()
        layout.serial, layout.reserved = disk.new_serial(), reserved
        replace(disk, name, layout, former)


def _freeze(disk: PackDisk, name: Name, layout: Layout, layers: frozenset[int]) -> None:
    """Marks these private layers as shared, because another shard is about to refer to them."""
    layout.private -= layers
    layout.reserved = False
    disk.put(name, layout, (layout.slots[layer] for layer in layers))


def replace(disk: PackDisk, name: Name, layout: Layout | None, former: Layout | None) -> None:
    """Gives the name another layout, or none. The family of the ``former`` one is then due for a reclaim pass."""
    with disk.lock:
        disk.put(name, layout, () if layout is None else (layout.slots[layer] for layer in layout.private))
        if former is not None:
            disk.set_due(former.family, lock_number(name.oid))


def take_back(disk: PackDisk, name: Name, former: Layout | None = None) -> bool:
    """Restores the name's ``former`` layout, or none, after an error. False if the new one is committed.

    Recovery would otherwise count a shard that is not durable.

    :param former: only if the family's lock has been held since, because a pass may have freed it otherwise.
    """
    with disk.without_commits():  # another thread's commit could succeed meanwhile
        if (layout := disk.pending().get(name)) is not None:
            replace(disk, name, former, layout)
            disk.sums.drop([layout.serial])
        return layout is not None


def build(
    disk: PackDisk,
    name: Name,
    size: int,
    pieces: Iterable[tuple[int, memoryview]],
    *,
    reserve: bool,
    relatives: Relatives = (),
    former: Layout | None = None,
    serial: int = 0,
) -> None:
    """Creates ``name`` from these pieces with zeros between them, in place of its ``former`` layout.

    :param pieces: offsets and data. No two of them touch the same block.
    :param reserve: allocate the space of all blocks, and share none.
    :param serial: from ``new_serial``, if the caller has needed it earlier.
    :raises StoreFull: nothing has changed.
    """
    relatives = [] if reserve else [relative for relative in relatives if relative.layout.size == size]
    relatives = [relative for relative in relatives if relative.layout.family == relatives[0].layout.family]
    serial = (serial or disk.new_serial()) if name.epoch == LIVE else serial_of_spare(name)
    builder = _Builder(disk, name, Layout(size, relatives[0].layout.family if relatives else serial, serial), relatives)
    try:
        if reserve and size:
            builder.reserve()
        for offset, data in pieces:
            builder.add(offset, data)
    except BaseException:
        disk.set_due(builder.layout.family, lock_number(name.oid))  # frees the slot
        raise
    builder.publish(former)


def build_small(disk: PackDisk, name: Name, size: int, offset: int, data: memoryview, former: Layout | None) -> None:
    """The fast path of ``build`` for one piece and no relatives. It falls back if a block is all zeros."""
    first, end = offset >> 12, block_count(offset + len(data))
    for at in range((first << 12) - offset, max(len(data), 1), BLOCK_BYTES):
        if _ZERO_BLOCK.startswith(data[max(at, 0) : at + BLOCK_BYTES]):
            build(disk, name, size, [(offset, data)], reserve=False, former=former)
            return
    disk.check_room(name, (end - first) << 12)
    serial = disk.new_serial()
    layout = Layout(size, serial, serial)
    with disk.lock:  # no commit records the slot without the layout
        layer = disk.new_slot(layout)
        try:
            disk.files.write(layout.slots[layer] + offset, data)
        except BaseException:
            disk.set_due(serial, lock_number(name.oid))  # frees the slot
            raise
        layout.layers[first:end] = bytes([layer]) * (end - first)
        replace(disk, name, layout, former)


class _Builder:
    def __init__(self, disk: PackDisk, name: Name, layout: Layout, relatives: Relatives) -> None:
        self._disk = disk
        self._name = name
        self.layout = layout
        self._relatives = relatives
        self._checksums = next((one.checksums for one in relatives if one.sums is not None), None)
        self._layer_of: dict[int, int] = {}  # by slot, for the shared ones

    def _own_layer(self) -> int:
        layout = self.layout
        if not layout.private:
            with self._disk.lock:
                # A commit may record the slot before the layout exists, and a crash must not leak it.
                self._disk.set_due(layout.family, lock_number(self._name.oid))
                self._disk.new_slot(layout)
        return min(layout.private)

    def reserve(self) -> None:
        layout = self.layout
        self._disk.check_room(self._name, layout.size)
        layout.reserved = True
        layer = self._own_layer()
        self._disk.files.reserve(layout.slots[layer], len(layout.layers) << 12)
        layout.layers[:] = bytes([layer]) * len(layout.layers)

    def add(self, offset: int, data: memoryview) -> None:
        if data and (offset | len(data)) & INSIDE:
            before = offset & INSIDE
            aligned = 0 if before else len(data) & ~INSIDE
            self.add(offset, data[:aligned])
            padded = bytes(before) + data[aligned:] + bytes(-(offset + len(data)) & INSIDE)
            offset, data = offset + aligned - before, memoryview(padded)
        for at in range(0, len(data), PART_BYTES):
            self._add_blocks((offset + at) >> 12, data[at : at + PART_BYTES])

    def _add_blocks(self, first: int, data: memoryview) -> None:
        if _ZERO_PART.startswith(data):
            return
        blocks = [data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES)]
        wanted = bytearray(not _ZERO_BLOCK.startswith(block) for block in blocks)
        sums = array("I") if self._checksums is None else self._checksums.of_blocks(data)
        for relative in self._relatives:
            if 1 in wanted:
                self._share_equal(relative, first, blocks, sums, wanted)
        layout = self.layout
        if not layout.reserved and (count := wanted.count(1)):
            self._disk.check_room(self._name, count << 12)
        for begin, end in marked_runs(wanted):
            layer = self._own_layer()
            self._disk.files.write(layout.slots[layer] + ((first + begin) << 12), data[begin << 12 : end << 12])
            layout.layers[first + begin : first + end] = bytes([layer]) * (end - begin)

    def _share_equal(
        self, other: Relative, first: int, blocks: Sequence[memoryview], sums: array[int], wanted: bytearray
    ) -> None:
        """Shares those of the wanted blocks that the relative has, and clears their marks in ``wanted``."""
        relative = other.layout
        theirs = relative.layers[first : first + len(blocks)]
        common = bytes(map(mul, wanted, theirs))
        if other.sums is not None and 0 not in (known := other.sums[first : first + len(blocks)]):
            common = bytes(map(mul, common, map(eq, sums, known)))
        for begin, end in marked_runs(common):
            stored = bytearray((end - begin) << 12)
            transfers.read(self._disk, relative, memoryview(stored), (first + begin) << 12)
            for block in range(begin, end):
                if stored.startswith(blocks[block], (block - begin) << 12):
                    layer = self._shared_layer(relative.slots[theirs[block]])
                    if layer != HOLE:
                        self.layout.layers[first + block] = layer
                        self.layout.shared += 1
                        wanted[block] = 0

    def _shared_layer(self, slot: int) -> int:
        """The layer for a shared slot; ``HOLE`` if there is room only for the private layer."""
        if slot not in self._layer_of and len(self._layer_of) < LAYERS_MAX - 1:
            self._layer_of[slot] = self.layout.add_layer(slot)
        return self._layer_of.get(slot, HOLE)

    def publish(self, former: Layout | None) -> None:
        disk, layout = self._disk, self.layout
        with disk.lock:
            for name, relative, *_ in self._relatives:
                if layers := frozenset(n for n in relative.private if relative.slots[n] in self._layer_of):
                    _freeze(disk, name, relative, layers)
            if self._relatives:
                disk.set_due(layout.family, lock_number(self._name.oid))
            elif layout.private:
                disk.set_due(layout.family, None)
            replace(disk, self._name, layout, former)
