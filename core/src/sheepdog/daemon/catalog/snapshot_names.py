"""What snapshots are called, as far as this sheep has read it from their inodes.

The volume table knows the name and number of every snapshot, but only its inode knows the tag. Who looks for a tag
would read all inodes of the name each time; and each new snapshot has its tag looked for. As none of it changes once a
volume is a snapshot, an inode that was read is not read again for that. A client can still write a whole header back,
and a number can be given to another volume: all members hear of either, and forget what they knew.

What a search finds here is read before it is believed. What it does not find is not there.
"""

from __future__ import annotations

from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.inode import InodeHeader

SNAPSHOTS_MAX = 1 << 16  # some 300 bytes for each


class SnapshotNames:
    """Name, tag and number of snapshots, by vid."""

    def __init__(self) -> None:
        self.headers: dict[int, InodeHeader] = {}
        """Nothing else in them is true."""
        self._changes = 0

    @property
    def changes(self) -> int:
        """Grows when something is forgotten: what was read before is not to be learnt after."""
        return self._changes

    def learn(self, vdis: VdiTable, vid: int, header: InodeHeader, changes: int) -> None:
        """The inode of the volume was read, and is complete.

        :param changes: as ``changes`` was before that.
        """
        if changes != self._changes or not header.is_snapshot or not vdis.readonly(vid) or vid in vdis.deleted:
            return
        if len(self.headers) >= SNAPSHOTS_MAX:
            self.headers.clear()
        known = vdis.get(vid)
        name = known.name if known is not None and known.name == header.name else header.name  # one object for all
        self.headers[vid] = InodeHeader(name, header.tag, snap_ctime=1, snap_id=header.snap_id, vdi_id=vid)

    def forget(self, vid: int) -> None:
        """The volume was changed, is another one, or none."""
        self._changes += 1
        self.headers.pop(vid, None)

    def clear(self) -> None:
        """All volumes may be others."""
        self._changes += 1
        self.headers.clear()
