"""Recomputes the reference counts of loaded snapshots.

A saved inode has the reference counts of its source cluster. There, working volumes and snapshots that are not loaded
had references too, and ledgers recorded those already dropped. None of that exists in the target cluster, so with the
saved counts an object would outlive all volumes that refer to it. The counts are therefore recomputed. Among the loaded
inodes that refer to an object, one is its creator (generation 0, with a count of all the others), and the others hold
copies of its reference (generation 1, count 0).

If the creator of an object was deleted or is not loaded, the first inode that refers to the object becomes its creator,
and the object gets the matching oid. Otherwise it could never be freed.
"""

from __future__ import annotations

from collections import Counter

from sheepdog.model.ids import data_oid, index_of, is_data, vid_of
from sheepdog.model.inode import REFS_OFFSET, InodeHeader, allocated, map_view, refs_view
from sheepdog.model.overlays import volume_of


class LoadedReferences:
    """Collects the references of all loaded inodes, and then gives each a new map and (generation, count) pairs."""

    def __init__(self) -> None:
        self._named: Counter[int] = Counter()
        self._makers: dict[int, int] = {}

    def add(self, inode: bytes | bytearray) -> None:
        """Registers an inode that will be loaded. Add all inodes before calling the other methods."""
        vid = InodeHeader.unpack(inode).vdi_id
        for index, owner in allocated(map_view(inode)):
            oid = data_oid(owner, index)
            self._named[oid] += 1
            if volume_of(owner) == vid:
                self._makers[oid] = vid
            else:
                self._makers.setdefault(oid, vid)

    def oid(self, saved: int) -> int:
        """The new oid of a saved object."""
        if not is_data(saved):
            return saved
        return data_oid(self._makers.get(saved, vid_of(saved)), index_of(saved))

    def renewed(self, inode: bytes | bytearray) -> bytearray:
        """The inode with a map and references that are correct among the loaded inodes."""
        vid = InodeHeader.unpack(inode).vdi_id
        made = bytearray(inode[:REFS_OFFSET]) + bytes(len(inode) - REFS_OFFSET)
        entries, pairs = map_view(made), refs_view(made)
        for index, owner in allocated(entries):
            oid = data_oid(owner, index)
            maker, others = self._makers[oid], self._named[oid] - 1
            entries[index] = maker
            if maker == vid:
                pairs[2 * index + 1] = others
            else:
                pairs[2 * index] = 1
        return made
