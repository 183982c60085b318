"""Finds the data objects that a volume refers to, in its flat block map or B-tree. The caller does the I/O."""

from __future__ import annotations

from collections.abc import Generator
from typing import NamedTuple, TypeAlias

from sheepdog.model.btree import LEAF_DEPTH, NODE_BYTES, BtreeNode
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import HEADER_BYTES, MAP_ENTRIES, MAP_ENTRY_BYTES, MAP_OFFSET, Buffer, InodeHeader


class BlockMap(NamedTuple):
    header: InodeHeader
    objects: dict[int, int]
    """The oid at each index that is not a hole."""


Reads: TypeAlias = Generator[tuple[int, int, int], Buffer, BlockMap]
"""Yields an oid, an offset and a length, and is sent those bytes."""


def read_block_map(vid: int) -> Reads:
    """:raises ProtocolError: the inode or a node of the tree is malformed."""
    header = InodeHeader.unpack((yield inode_oid(vid), 0, HEADER_BYTES))
    entries: list[tuple[int, int]] = []
    if header.store_policy:
        data = yield inode_oid(vid), MAP_OFFSET, NODE_BYTES
        root = BtreeNode.unpack(data) if any(data[:2]) else BtreeNode()
        if root.depth == LEAF_DEPTH:
            entries += root.items()
        else:
            for _, leaf in root.items():
                entries += BtreeNode.unpack_leaf((yield leaf, 0, NODE_BYTES)).items()
    elif count := min(-(-header.vdi_size >> header.block_size_shift), MAP_ENTRIES):
        data = yield inode_oid(vid), MAP_OFFSET, count * MAP_ENTRY_BYTES
        entries = [entry for entry in enumerate(memoryview(data).cast("I")) if entry[1]]
    return BlockMap(header, {index: data_oid(owner, index) for index, owner in entries if owner})
