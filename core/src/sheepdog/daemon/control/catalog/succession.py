"""Finds the vid that a working volume has now, for a node that may have missed any number of its snapshots.

A snapshot gives the volume a new vid, which is a child of the old one and has the next snapshot id. A rollback, a clone
and another volume of the same name are not such a step. A deleted snapshot keeps its parent and its id.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias

from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.errors import VdiNotFound
from sheepdog.model.inode import InodeHeader
from sheepdog.model.spent_ids import SpentIds

Read: TypeAlias = Callable[[int], Awaitable[InodeHeader]]
Find: TypeAlias = Callable[[bytes], Awaitable[tuple[int, InodeHeader]]]


async def present_vid(vid: int, table: VdiTable, read: Read, find: Find) -> int:
    """
    :param find: returns the working volume of a name.
    :raises VdiNotFound: the volume was deleted or rolled back.
    """
    vid, header = await _first_living(vid, table, read)
    if not header.is_snapshot and not table.readonly(vid):
        return vid
    heir, child = await find(header.name)
    while child.vdi_id != vid:
        below = await read(child.parent_vdi_id) if child.parent_vdi_id else child
        if below.snap_id + 1 != child.snap_id:
            raise VdiNotFound(f"vid={vid:x} was deleted, vid={heir:x} is another volume of that name")
        child = below
    return heir


async def _first_living(vid: int, table: VdiTable, read: Read) -> tuple[int, InodeHeader]:
    """Skips the snapshots that were deleted, because they no longer have the volume's name."""
    candidates = [(vid, await read(vid))]
    while candidates:
        number, header = candidates.pop()
        if not header.is_deleted and number not in table.deleted:
            return number, header
        for child in [one for one in sorted(table.children(table.spent.unspent(number))) if table.may_live_on(one)]:
            if _continues(its := await read(child), number, header.snap_id, table.spent):
                candidates.append((child, its))
    raise VdiNotFound(f"vid={vid:x} was deleted")


def _continues(header: InodeHeader, vid: int, snap_id: int, spent: SpentIds) -> bool:
    """Whether only snapshots lead from that vid to the header. The vids in between are spent."""
    parent, expected = header.parent_vdi_id, header.snap_id - 1
    while parent != vid and (between := spent.get(parent)) is not None and between.snap_id == expected:
        parent, expected = between.parent, expected - 1
    return parent == vid and expected == snap_id > 0
