"""Caches the tags of snapshots.

The volume table has the name and vid of every snapshot, but only the inode has the tag. Without a cache, each search
for a tag, including the one before every new snapshot, would read all inodes of the name. An entry is invalidated on
all members when a client rewrites the header or the vid is reused.

A hit is confirmed by reading the inode. A miss is final.
"""

from __future__ import annotations

from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.inode import InodeHeader

SNAPSHOTS_MAX = 1 << 16  # some 300 bytes for each


class SnapshotNames:
    """Name, tag and number of snapshots, by vid."""

    def __init__(self) -> None:
        self.headers: dict[int, InodeHeader] = {}
        """By vid. Only the name, the tag and the ids in these headers are valid."""
        self.changes = 0
        """Grows with each invalidation, so that a header that was read before it is not cached after it."""

    def learn(self, vdis: VdiTable, vid: int, header: InodeHeader, changes: int) -> None:
        """Caches the header of a complete inode that was just read.

        :param changes: the value of ``changes`` before the read.
        """
        if changes != self.changes or not header.is_snapshot or not vdis.readonly(vid) or vid in vdis.deleted:
            return
        if len(self.headers) >= SNAPSHOTS_MAX:
            self.headers.clear()
        known = vdis.get(vid)
        name = known.name if known is not None and known.name == header.name else header.name  # one object for all
        self.headers[vid] = InodeHeader(name, header.tag, snap_ctime=1, snap_id=header.snap_id, vdi_id=vid)

    def forget(self, vid: int) -> None:
        """Invalidates the entry of a vid that was changed, reused or freed."""
        self.changes += 1
        self.headers.pop(vid, None)

    def clear(self) -> None:
        """Invalidates all entries."""
        self.changes += 1
        self.headers.clear()
