"""Chooses the slots that have to move, so that nearly empty packs can be removed.

Addresses are never reused, so one slot that outlives its neighbours keeps a pack and its side file. Each start begins a
pack too. The choice follows from the index alone, so after a crash the work simply continues.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from sheepdog_store_packs import files, moving
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import Layout, Name, lock_number

SHARE = 4  # a pack is nearly empty if its slots take less than this fraction of a full one
TOLERATED = 2  # nearly empty packs of a disk, so that not every restart moves data
MEASURED_MAX = 256  # packs in one round
RETRY_ROUNDS = 120  # about an hour


class Emptier:
    """Finds the nearly empty packs of one disk. One thread may use it at a time."""

    def __init__(self, disk: PackDisk) -> None:
        self._disk = disk
        self._tried: dict[int, int] = {}  # the bytes of the slots that could not be moved, by pack
        self._rounds = 0

    def slots(self) -> Iterator[tuple[int, int, int]]:
        """The address, the family and the number of the lock for each slot to move, from the emptiest pack on.

        If a pack remains although all its slots have been tried, it waits until it loses one, or for many rounds.
        """
        disk = self._disk
        sizes = disk.slot_bytes(MEASURED_MAX)
        self._rounds += 1
        if not self._rounds % RETRY_ROUNDS:
            self._tried = {}
        sparse = sorted((size, pack) for pack, size in sizes.items() if size * SHARE < files.PACK_BYTES)
        for size, pack in sparse[: max(0, len(sparse) - TOLERATED)]:
            if disk.files.losses or disk.frozen or not disk.files.has_room(min(size, moving.BLOCKS_MAX << 12)):
                return
            if self._tried.get(pack) != size:
                for family in sorted(disk.index.families_in(pack)):
                    for name, _ in disk.index.members(family)[:1]:
                        found = sorted(at for at in disk.index.slots([family]) if at >> 32 == pack)
                        yield from ((at, family, lock_number(name.oid)) for at in found)
                self._tried[pack] = size


def blocks_in(slot: int, members: Mapping[Name, Layout]) -> Layout | None:
    """The source for a ``move`` that empties the slot; ``None`` if no member needs that slot."""
    blocks, source = 0, None
    for layout in members.values():
        for layer in layout.needed_layers() if slot in layout.slots else ():
            if layout.slots[layer] == slot:
                blocks |= layout.mask(layer)
                source = source or Layout(layout.size, layout.family, layout.serial)
    if source is not None:
        source.add_layer(slot)
        source.layers[:] = blocks.to_bytes(len(source.layers), "little")
    return source
