"""The map of a volume: which vid owns which data object, in either of its two forms.

A flat map is an array inside the inode. A hypervolume's is a B-tree whose root lies where the array would; its leaves
are objects of their own (docs/reference/data-model.md#hypervolumes).
"""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog.client.map_base import FLAG_DIRECT, BlockMap, MappedInode
from sheepdog.model.inode import allocated, map_offset, map_view
from sheepdog.wire.opcodes import Flag


class FlatMap(BlockMap):
    """A flat block map: 2^20 entries in the inode."""

    def __init__(self, inode: MappedInode) -> None:
        self._inode = inode
        self._entries = map_view(inode.buffer)

    def get(self, index: int) -> int:
        return self._entries[index] if index < len(self._entries) else 0

    def store(self, index: int, vid: int, *, flags: int = Flag.DIRECT) -> None:
        self._inode.write(vid.to_bytes(4, "little"), offset=map_offset(index), flags=flags)
        self._entries[index] = vid

    def items(self) -> Iterator[tuple[int, int]]:
        return allocated(self._entries[: min(self._inode.header.objects, len(self._entries))])

    def clear(self, first: int, last: int, *, flags: int = Flag.DIRECT) -> None:
        zeros = bytes(4 * (last - first + 1))
        self._inode.write(zeros, offset=map_offset(first), flags=flags)
        self._entries[first : last + 1] = memoryview(zeros).cast("I")


def block_map(inode: MappedInode) -> BlockMap:
    """The map of the inode, in the form that its header says."""
    if inode.header.is_hypervolume:
        from sheepdog.client.tree_map import TreeMap

        return TreeMap(inode)
    return FlatMap(inode)


__all__ = ["FLAG_DIRECT", "BlockMap", "FlatMap", "block_map"]
