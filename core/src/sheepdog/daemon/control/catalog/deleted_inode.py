"""Replaces the inode of a deleted volume with a tombstone.

The inode must stay, or its vid would be reused while snapshots still refer to it, but only its header is needed. The
map and references of a 1 TB volume take 3 MB on each replica, and overwriting them with zeros frees nothing. Replacing
the file does, with one small request.
"""

from __future__ import annotations

from dataclasses import replace

from sheepdog.daemon.interfaces import Objects
from sheepdog.errors import StoreFull
from sheepdog.model.anchors import with_record
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import VDI_SIZE_OFFSET, InodeHeader

_WIPED_BYTES = VDI_SIZE_OFFSET + 8


async def leave_header(objects: Objects, vid: int, header: InodeHeader, anchor_record: bytes) -> None:
    """Replaces the inode with a tombstone, which has only a header, without name and size.

    This is one step, so that there is never a name without a size or the reverse. The map's references were dropped
    before. The anchor stays, because later generations may still refer to the volume's objects.
    """
    fields = with_record(replace(header, name=b"", vdi_size=0).pack(), 0, anchor_record)
    try:
        await objects.create(inode_oid(vid), 0, fields, copies=header.nr_copies, policy=header.copy_policy)
    except StoreFull:
        # A new file needs a few blocks, but a deletion must not fail for lack of space.
        await objects.write(inode_oid(vid), 0, fields[:_WIPED_BYTES])
