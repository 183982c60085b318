"""A deleted volume returns the references that it has inherited unchanged to its parent, without any ledger.

A child gets the reference (g + 1, 0) by adding one to the count of its parent's (g, c). While the child's count is
still 0, that can be undone: its reference vanishes, and the parent's count goes down again. The ledger stays right,
because the two drops that it would have seen cancel each other. Thousands of entries cost two writes this way.

The order makes a crash leak objects at worst, as a lost drop does:

1. The child's pairs become (0, 0). For an object of another volume that means "not counted", so no later step or
   repetition gives the reference up again.
2. The child's entries are read again. One that a late map write has changed was dropped by that write.
3. The parent's counts go down for the others.

All of it needs the cluster-wide lock, under which new children raise those counts.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepdog.daemon.control.catalog.pending_children import PendingChildren
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.interfaces import Objects
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectAbsent, ObjectNotFound
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import (
    MAP_ENTRIES,
    MAP_ENTRY_BYTES,
    REF_BYTES,
    REFS_OFFSET,
    InodeHeader,
    allocated,
    map_offset,
)
from sheepdog.model.overlays import volume_of

STEP_ENTRIES = 8192  # under one hold of the lock


async def read_entries(objects: Objects, vid: int, first: int, count: int) -> memoryview:
    """A part of a flat block map."""
    data = await objects.read(inode_oid(vid), map_offset(first), count * MAP_ENTRY_BYTES) if count else b""
    return memoryview(bytes(data)).cast("I")


async def read_pairs(objects: Objects, vid: int, first: int, count: int) -> memoryview:
    """The generation and the count of each of those entries, in a buffer that the caller may change."""
    data = await objects.read(inode_oid(vid), REFS_OFFSET + first * REF_BYTES, count * REF_BYTES)
    return memoryview(bytearray(data)).cast("i")


class ReturnedReferences:
    """Returns the references of the deleted volumes that one sheep frees."""

    def __init__(self, state: SheepState, sequencer: Sequencer, objects: Objects, half_done: PendingChildren) -> None:
        self._state = state
        self._sequencer = sequencer
        self._objects = objects
        self._half_done = half_done

    async def give_back(self, header: InodeHeader, wanted: Callable[[], bool]) -> None:
        """Returns to the parent all references of the deleted volume that it can take. The rest is left to the ledgers.

        :param wanted: false when the volume is not to be freed now, or its parent's map may be being cleared.
        """
        vid, parent = header.vdi_id, header.parent_vdi_id
        if header.is_hypervolume or not self._takes(parent) or not wanted():
            return
        entries = await read_entries(self._objects, vid, 0, min(header.objects, MAP_ENTRIES))
        steps = {index // STEP_ENTRIES for index, owner in allocated(entries) if volume_of(owner) != vid}
        try:
            for first in (step * STEP_ENTRIES for step in sorted(steps)):
                async with self._sequencer.exclusive() as lock:
                    if not (self._takes(parent) and wanted() and await self._half_done.complete_children(lock, parent)):
                        return
                    await self._step(vid, parent, first, min(STEP_ENTRIES, len(entries) - first))
        except (ObjectNotFound, ObjectAbsent):
            pass  # an inode of the family is lost or on absent nodes, which must not hold the deletion up

    def _takes(self, parent: int) -> bool:
        """An unfinished child tells by a digest of the parent's pairs whether it has been counted (``vdi_child``)."""
        vdis = self._state.vdis
        if parent not in vdis.snapshots or (parent in vdis.deleted and parent not in vdis.going):
            return False
        return all(base != parent for base, _ in vdis.half_done.values())

    async def _step(self, vid: int, parent: int, first: int, count: int) -> None:
        objects = self._objects
        entries, pairs = await read_entries(objects, vid, first, count), await read_pairs(objects, vid, first, count)
        theirs = await read_entries(objects, parent, first, count)
        counts = await read_pairs(objects, parent, first, count)
        returned = [
            at
            for at, owner in allocated(entries)
            if owner == theirs[at]
            and (pairs[2 * at], pairs[2 * at + 1]) == (counts[2 * at] + 1, 0)
            and counts[2 * at + 1] > 0
            and volume_of(owner) != vid
            and (counts[2 * at] > 0 or volume_of(owner) == parent)  # (0, 0) frees only the parent's own objects
        ]
        if not returned:
            return
        for at in returned:
            pairs[2 * at] = 0
        await self._write_pairs(vid, first, pairs, returned)
        now = await read_entries(objects, vid, first, count)
        for at in returned:
            counts[2 * at + 1] -= now[at] == entries[at]
        await self._write_pairs(parent, first, counts, returned)

    async def _write_pairs(self, vid: int, first: int, pairs: memoryview, changed: list[int]) -> None:
        data = bytes(pairs[2 * changed[0] : 2 * changed[-1] + 2])
        await self._objects.write(inode_oid(vid), REFS_OFFSET + (first + changed[0]) * REF_BYTES, data)
