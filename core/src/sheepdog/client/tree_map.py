"""The map of a hypervolume: a B-tree whose root is in the inode and whose leaves are objects."""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog.client.map_base import BlockMap, MappedInode
from sheepdog.model.btree import INNER_DEPTH, NODE_BYTES, BtreeNode, insert, lookup, run
from sheepdog.model.inode import BTREE_COUNTER_OFFSET, HEADER_BYTES, MAP_OFFSET, REFS_OFFSET
from sheepdog.wire.opcodes import Flag


class TreeMap(BlockMap):
    """A change stores new leaves, then the root with the counter, then an old leaf, so a crash loses no entry."""

    def __init__(self, inode: MappedInode) -> None:
        """:raises ProtocolError: the map area holds no B-tree."""
        self._inode = inode
        self._root = BtreeNode.unpack(memoryview(inode.buffer)[MAP_OFFSET:REFS_OFFSET])
        self._counter = inode.header.btree_counter
        self._leaf: tuple[int, bytes] | None = None  # the leaf used last, because accesses are often sequential

    def get(self, index: int) -> int:
        return run(lookup(self._root, index), self._read_leaf)

    def items(self) -> Iterator[tuple[int, int]]:
        if self._root.depth != INNER_DEPTH:
            nodes: Iterator[BtreeNode] = iter((self._root,))
        else:
            nodes = (BtreeNode.unpack(self._read_leaf(oid)) for _, oid in self._root.items())
        return ((index, vid) for node in nodes for index, vid in node.items() if vid)

    def nodes(self) -> Iterator[int]:
        return iter([oid for _, oid in self._root.items()] if self._root.depth == INNER_DEPTH else ())

    def store(self, index: int, vid: int, *, flags: int = Flag.DIRECT) -> None:
        inode = self._inode
        known = set(self.nodes())
        change = run(insert(self._root, index, vid, vid=inode.header.vdi_id, counter=self._counter), self._read_leaf)
        counter = change.counter.to_bytes(4, "little")
        self._leaf = None
        for oid in sorted(change.leaves.keys() - known):
            self._write_leaf(oid, change.leaves[oid], create=True, flags=flags)
        inode.buffer[BTREE_COUNTER_OFFSET : BTREE_COUNTER_OFFSET + 4] = counter
        self._counter = change.counter
        if change.root != self._root:
            inode.write(bytes(inode.buffer[:HEADER_BYTES]) + change.root.pack(), flags=flags)
            self._root = change.root
        for oid in change.leaves.keys() & known:
            self._write_leaf(oid, change.leaves[oid], create=False, flags=flags)
        inode.write(counter, offset=BTREE_COUNTER_OFFSET, flags=flags)

    def clear(self, first: int, last: int, *, flags: int = Flag.DIRECT) -> None:
        for index, _ in [entry for entry in self.items() if first <= entry[0] <= last]:
            self.store(index, 0, flags=flags)

    def _write_leaf(self, oid: int, leaf: BtreeNode, *, create: bool, flags: int) -> None:
        content = leaf.pack()
        self._inode.write_node(oid, content, create=create, flags=flags)
        self._leaf = (oid, content)

    def _read_leaf(self, oid: int) -> bytes:
        if self._leaf is None or self._leaf[0] != oid:
            leaf, slot = self._stored_leaf(oid), list(self.nodes()).index(oid)
            if slot and len(leaf) and leaf.index_at(0) <= self._root.index_at(slot - 1):
                # A split was interrupted, or the original has set the root's index one entry too far.
                before = self._stored_leaf(self._root.value_at(slot - 1))
                leaf = leaf.split(leaf.find(before.index_at(len(before) - 1) + 1) if len(before) else 0)[1]
            self._leaf = (oid, leaf.pack())
        return self._leaf[1]

    def _stored_leaf(self, oid: int) -> BtreeNode:
        return BtreeNode.unpack_leaf(self._inode.read_node(oid, NODE_BYTES))
