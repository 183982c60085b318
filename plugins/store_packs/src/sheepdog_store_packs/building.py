"""Creates shards, from data or by sharing the blocks of another shard. The caller holds the family's lock.

A whole shard that arrives from another node or disk is compared with the shards of related volumes, and shares the
blocks that are equal. That is how sharing survives recovery: it depends on no record of the sender, and on no order.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from operator import eq, mul
from typing import NamedTuple

from sheepdog_store_packs import reading, writing
from sheepdog_store_packs.changes import BlockChange, Kind
from sheepdog_store_packs.checksums import UNKNOWN, are_known, checksums_of, checksums_of_zeros, mismatches
from sheepdog_store_packs.constants import BLOCK_BYTES, INSIDE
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
from sheepdog_store_packs.verifying import sums_change

PART_BYTES = 1 << 20  # compared at once
_ZERO_BLOCK = bytes(BLOCK_BYTES)
_ZERO_PART = bytes(PART_BYTES)

type Relatives = Sequence[Relative]


class Content(NamedTuple):
    """The content of a new shard, and how to store it."""

    size: int
    pieces: Iterable[tuple[int, memoryview]]
    """Offsets and data, with zeros between them. No two of them touch the same block."""
    reserve: bool = False
    """Allocate the space of all blocks, and share none."""
    sums: array[int] | None = None
    """The checksums of all blocks, if they are not to be computed from the data."""


def share(
    disk: PackDisk, name: Name, source_name: Name, source: Layout, former: Layout | None, *, reserved: bool = False
) -> None:
    """Gives ``name`` the source's content in the same blocks, in place of its ``former`` layout."""
    disk.complete_writes(source_name.oid)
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


def roll_back(disk: PackDisk, name: Name, former: Layout | None = None) -> bool:
    """Restores the name's ``former`` layout, or none, after an error. False if the new one is durable.

    Recovery would otherwise count a shard that is not durable.

    :param former: only if the family's lock has been held since, because a pass may have freed it otherwise.
    """
    with disk.without_appends():  # another thread's append could succeed meanwhile
        layout = disk.pending.shards.get(name) if disk.pending.is_unlogged(name) else None
        if layout is not None:
            replace(disk, name, former, layout)
        return layout is not None


def build(
    disk: PackDisk,
    name: Name,
    content: Content,
    *,
    relatives: Relatives = (),
    former: Layout | None = None,
    syncs: bool = False,
    logs: bool = True,
) -> None:
    """Creates ``name`` in place of its ``former`` layout.

    :param syncs: the caller syncs the object next.
    :param logs: the log may take the data if there is little of it. Otherwise the pack is flushed.
    :raises StoreFull: nothing has changed.
    """
    size = content.size
    relatives = [] if content.reserve else [relative for relative in relatives if relative.layout.size == size]
    relatives = [relative for relative in relatives if relative.layout.family == relatives[0].layout.family]
    serial = disk.new_serial() if name.epoch == LIVE else serial_of_spare(name)
    layout = Layout(size, relatives[0].layout.family if relatives else serial, serial)
    builder = _Builder(disk, name, layout, relatives, content.sums, writing.LOGGED_BYTES_MAX if logs else 0)
    try:
        if content.reserve and size:
            builder.reserve()
        for offset, data in content.pieces:
            builder.add(offset, data)
        builder.publish(former, syncs)
    except BaseException:
        disk.set_due(layout.family, lock_number(name.oid))  # frees the slot
        raise


def build_small(disk: PackDisk, name: Name, size: int, offset: int, data: memoryview, former: Layout | None) -> bool:
    """The fast path of ``build`` for a few blocks and no relatives. It touches no file, or else returns False."""
    if (offset | len(data)) & INSIDE and data:
        padded = bytes(offset & INSIDE) + data + bytes(-(offset + len(data)) & INSIDE)
        offset, data = offset & ~INSIDE, memoryview(padded)[: size - (offset & ~INSIDE)]
    starts = range(0, len(data), BLOCK_BYTES)
    marks = bytearray([not _ZERO_BLOCK.startswith(data[at : at + BLOCK_BYTES]) for at in starts])
    if len(data) > writing.LOGGED_BYTES_MAX or not disk.may_hold_new_blocks():
        return False
    first, serial = offset >> 12, disk.new_serial()
    layout = Layout(size, serial, serial)
    with disk.lock:  # no record has the slot without the layout
        if 1 in marks and not disk.try_new_slot(layout):
            return False
        for begin, end in marked_runs(marks):
            piece, (layer,) = data[begin << 12 : end << 12], layout.private
            change = writing.hold_new(name.oid, layout.slots[layer], first + begin, piece, checksums_of(piece))
            disk.add_changes((change,))
            layout.layers[first + begin : first + end] = bytes([layer]) * (end - begin)
        replace(disk, name, layout, former)
    return True


class _Builder:
    def __init__(
        self, disk: PackDisk, name: Name, layout: Layout, relatives: Relatives, sums: array[int] | None, log_bytes: int
    ) -> None:
        self._disk = disk
        self._name = name
        self.layout = layout
        self._relatives = relatives
        self._given_sums = None if sums is None else array("I", [known or UNKNOWN for known in sums])
        self._log_bytes = log_bytes  # that the log still takes
        self._changes: list[BlockChange] = []
        self._layer_of: dict[int, int] = {}  # by slot, for the shared ones

    def _own_layer(self) -> int:
        layout = self.layout
        if not layout.private:
            self._disk.new_slot(layout, lock_number(self._name.oid))
        return min(layout.private)

    def reserve(self) -> None:
        layout = self.layout
        self._disk.check_room(self._name, layout.size)
        layout.reserved = True
        layer = self._own_layer()
        self._disk.files.reserve(layout.slots[layer], len(layout.layers) << 12)
        layout.layers[:] = bytes([layer]) * len(layout.layers)
        zeros = checksums_of_zeros(layout.size)
        self._changes.append(BlockChange(Kind.STORED, self._name.oid, layout.slots[layer], 0, layout.size, zeros))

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
        layout, disk, given = self.layout, self._disk, self._given_sums
        if given is None and _ZERO_PART.startswith(data):
            return
        data = data[: layout.size - (first << 12)]
        blocks = [data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES)]
        wanted = bytearray([not _ZERO_BLOCK.startswith(block) for block in blocks])
        found = checksums_of(data)
        sums = found if given is None else given[first : first + len(blocks)]
        corrupt = () if given is None else mismatches(data, sums)
        for block in corrupt:  # it must stay detectable, so it is neither shared nor left out
            wanted[block] = 0
        for relative in self._relatives:
            if 1 in wanted:
                self._share_equal(relative, first, blocks, found, sums, wanted)
        for block in corrupt:
            wanted[block] = 1
        if not layout.reserved and (count := wanted.count(1)):
            disk.check_room(self._name, count << 12)
        self._log_bytes -= wanted.count(1) << 12
        for begin, end in marked_runs(wanted):
            layer, piece, own = self._own_layer(), data[begin << 12 : end << 12], sums[begin:end]
            slot, logged = layout.slots[layer], self._log_bytes >= 0
            self._changes.append(
                writing.store_new(disk, self._name.oid, slot, first + begin, piece, own, logged=logged)
            )
            layout.layers[first + begin : first + end] = bytes([layer]) * (end - begin)
            if given is not None:
                disk.blocks.note(own)

    def _share_equal(
        self,
        other: Relative,
        first: int,
        blocks: Sequence[memoryview],
        found: array[int],
        sums: array[int],
        wanted: bytearray,
    ) -> None:
        """Shares those of the wanted blocks that the relative has, and clears their marks in ``wanted``.

        :param found: the checksums of the blocks as they are.
        :param sums: those that they are to get, which may be unknown.
        """
        relative, disk = other.layout, self._disk
        theirs = relative.layers[first : first + len(blocks)]
        common = bytes(map(mul, wanted, theirs, strict=False))
        if not any(marked_runs(common)):
            return
        known = reading.checksums(disk, relative, first, first + len(blocks))
        assert known is not None, "a read that waits has a result"
        if are_known(known):
            common = bytes(map(mul, common, map(eq, found, known, strict=False), strict=False))
        for begin, end in marked_runs(common):
            stored = bytearray(sum(map(len, blocks[begin:end])))
            try:
                reading.load(disk, relative, memoryview(stored), first + begin)
            except reading.BadBlock:
                continue
            for block in range(begin, end):
                usable = known[block] in (found[block], 0, UNKNOWN)
                if usable and stored.startswith(blocks[block], (block - begin) << 12):
                    slot = relative.slots[theirs[block]]
                    if (layer := self._shared_layer(slot)) != HOLE:
                        self.layout.layers[first + block] = layer
                        self.layout.shared += 1
                        wanted[block] = 0
                        if known[block] != found[block]:
                            self._changes.append(
                                sums_change(self._name.oid, slot, first + block, sums[block : block + 1])
                            )

    def _shared_layer(self, slot: int) -> int:
        """The layer for a shared slot; ``HOLE`` if there is room only for the private layer."""
        if slot not in self._layer_of and len(self._layer_of) < LAYERS_MAX - 1:
            self._layer_of[slot] = self.layout.add_layer(slot)
        return self._layer_of.get(slot, HOLE)

    def publish(self, former: Layout | None, syncs: bool) -> None:
        disk, layout = self._disk, self.layout
        for name, _ in self._relatives if self._layer_of else ():
            disk.complete_writes(name.oid)
        packs = {change.slot >> 32 for change in self._changes if change.kind is Kind.STORED}
        if flushed := syncs and disk.durable and bool(packs):
            disk.files.flush(packs)  # here, so that the append need not make other writers wait for it
        with disk.lock:
            disk.add_changes(self._changes, flushed=flushed)
            for name, relative in self._relatives:
                if layers := frozenset(n for n in relative.private if relative.slots[n] in self._layer_of):
                    _freeze(disk, name, relative, layers)
            if self._relatives:
                disk.set_due(layout.family, lock_number(self._name.oid))
            elif layout.private:
                disk.set_due(layout.family, None)
            replace(disk, self._name, layout, former)
