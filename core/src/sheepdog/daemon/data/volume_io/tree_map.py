"""The block map of an open hypervolume, which is a B-tree (``model.btree``). Its methods are those of ``FlatMap``.

An entry in the middle of a leaf moves all later ones, so the whole leaf is written. In a thin cluster, such a leaf is
therefore split when it outgrows the small-write log. A classic cluster splits only full leaves, as the original does.

A split is a step of its own, which changes no entry. It stores the new leaves, the counter, the root, and then the old
leaf without its lower half. A crash in between leaves an unused object, or entries in a leaf that the root no longer
assigns to it. Lookups never reach those, and ``load`` drops them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.services import Buffer
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.volume_io.block_map import FlatMap, Owners, Stored
from sheepdog.daemon.data.volume_io.object_io import ObjectIO, read_object
from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.model import btree
from sheepdog.model.btree import INNER_DEPTH, LEAF_DEPTH, BtreeNode
from sheepdog.model.ids import Oid, btree_oid, inode_oid
from sheepdog.model.inode import BTREE_COUNTER_OFFSET, MAP_OFFSET, InodeHeader
from sheepdog.wire.results import Result

SMALL_LEAF_ENTRIES = 2000  # with a batch of new entries, that is just below 16 KiB
FIRST_READ_BYTES = 16 << 10
_HEAD_BYTES = 8

_Writes: TypeAlias = Iterator[Callable[..., None]]
"""Each write is called with ``done``. The iterator advances only after the write has succeeded."""


class Sparse(dict[int, int]):
    """Owners by index. A missing index is a hole."""

    def __missing__(self, index: int) -> int:
        return 0


class TreeMap:
    """The whole tree is kept: its nodes as they are stored, and its entries for look-up."""

    frees = False  # hypervolumes have no reference counts: the gateway that clears an entry removes the object

    def __init__(self, io: ObjectIO, header: InodeHeader, root: BtreeNode, *, thin: bool) -> None:
        self._io = io
        self._vid = header.vdi_id
        self._inode = inode_oid(header.vdi_id)
        self._copies = header.nr_copies
        self._thin = thin
        self._root = root
        self._leaves: dict[Oid, BtreeNode] = {}
        self._counter = header.btree_counter
        self._unsure: set[Oid] = set()  # leaves, and the inode for the root, whose stored node may differ from ours
        self.owners: Owners = Sparse()

    @classmethod
    async def load(cls, io: ObjectIO, header: InodeHeader, *, thin: bool) -> TreeMap:
        """The tree as it is stored now.

        :raises ProtocolError: no B-tree is there.
        """
        stored = await _read_node(io, inode_oid(header.vdi_id), MAP_OFFSET, root=True)
        blank = not any(stored[:_HEAD_BYTES])  # some creators leave the first head to the first write
        root = BtreeNode() if blank else BtreeNode.unpack(stored)
        made = cls(io, header, root, thin=thin)
        if blank:
            made._unsure.add(made._inode)
        begin = 0
        for _, oid in root.items() if root.depth == INNER_DEPTH else ():
            leaf = BtreeNode.unpack_leaf(await _read_node(io, oid, 0, root=False))
            if left_over := leaf.find(begin):
                leaf = leaf.split(left_over)[1]
                made._unsure.add(Oid(oid))
            # Not the root's index, which the original sets one entry too far.
            made._leaves[Oid(oid)], begin = leaf, leaf.index_at(len(leaf) - 1) + 1 if len(leaf) else begin
            made._counter = max(made._counter, (oid & 0xFFFFFFFF) + 1)  # the header may be older than the root
        made.owners = Sparse(
            (index, owner) for node in made._leaves.values() or (root,) for index, owner in node.items() if owner
        )
        return made

    def allocated(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """(index, owner) of what is not a hole, ``first`` <= index < ``last``, ascending."""
        owners = self.owners
        assert isinstance(owners, Sparse), "made by the constructor"
        if last - first < len(owners):
            return ((index, owners[index]) for index in range(first, last) if owners[index])
        return iter(sorted(item for item in owners.items() if first <= item[0] < last and item[1]))

    def store(self, changes: Mapping[int, int], done: Stored, client: Client | None = None) -> None:
        """Writes the new owners to the tree. Only one call may be in progress at a time."""
        self._write_next(self._writes(changes), lambda result: done(dict.fromkeys(changes, result)), client, 0)

    def _write_next(
        self, writes: _Writes, done: Callable[[int], None], client: Client | None, result: int, _: object = None
    ) -> None:
        try:
            write = None if result else next(writes, None)
        except SheepdogError as error:
            write, result = None, int(error.result)
        except KeyError:
            write, result = None, int(Result.EIO)
        if write is None:
            done(result)
        else:
            write(done=partial(self._write_next, writes, done, client), copies=self._copies, client=client)

    def _writes(self, changes: Mapping[int, int]) -> _Writes:
        for index, owner in changes.items():
            while owner and (slot := self._leaf_to_split(index, len(changes))) is not None:
                yield from self._split(slot)
        root, counter = self._root, self._counter
        changed: dict[Oid, BtreeNode] = {}
        for index in sorted(changes):
            steps = btree.insert(root, index, changes[index], vid=self._vid, counter=counter)
            try:
                wanted = next(steps)
                while True:
                    wanted = steps.send(changed.get(wanted) or self._leaves[wanted])
            except StopIteration as stop:
                change = stop.value
            root, counter = change.root, change.counter
            changed.update(change.leaves)
        yield from self._create({oid: leaf for oid, leaf in changed.items() if oid not in self._leaves}, counter)
        yield from self._replace(self._inode, MAP_OFFSET, self._root, root)
        self._root = root
        for oid, leaf in changed.items():
            yield from self._replace(oid, 0, self._leaves[oid], leaf)
            self._leaves[oid] = leaf

    def _leaf_to_split(self, index: int, count: int) -> int | None:
        """The root's slot of the leaf for ``index``, if that has to be split before it gets up to ``count`` entries."""
        root = leaf = self._root
        slot = 0
        if root.depth == INNER_DEPTH:
            slot = min(root.find(index), len(root) - 1)
            leaf = self._leaves[Oid(root.value_at(slot))]
        at = leaf.find(index)
        if len(leaf) < SMALL_LEAF_ENTRIES or (at < len(leaf) and leaf.index_at(at) == index):
            return None
        roomy = len(self._leaves) < btree.INNER_ENTRIES_MAX // 2  # the other half is for full leaves
        costly = self._thin and roomy and at < len(leaf)
        return slot if costly or len(leaf) + count > btree.LEAF_ENTRIES_MAX >= 2 * count else None

    def _split(self, slot: int) -> _Writes:
        root, first = self._root, btree_oid(self._vid, self._counter)
        if root.depth == LEAF_DEPTH:
            second, (lower, upper) = btree_oid(self._vid, self._counter + 1), root.split()
            yield from self._create({first: lower, second: upper}, self._counter + 2)
            root = BtreeNode(INNER_DEPTH).put(0, upper.index_at(len(upper) - 1), second, replace=False)
        else:
            second = Oid(root.value_at(slot))
            lower, upper = self._leaves[second].split()
            yield from self._create({first: lower}, self._counter + 1)
            self._leaves[second] = upper
            self._unsure.add(second)
        # The new shape is in force from here, even if the writes fail, because each later store writes the root first.
        self._root = root.put(slot, lower.index_at(len(lower) - 1), first, replace=False)
        self._unsure.add(self._inode)
        yield from self._replace(self._inode, MAP_OFFSET, self._root, self._root)
        yield from self._replace(second, 0, upper, upper)

    def _create(self, leaves: Mapping[Oid, BtreeNode], counter: int) -> _Writes:
        """Creates the new leaves, and advances the stored counter past them."""
        if leaves:
            for oid, leaf in leaves.items():
                yield partial(self._io.submit_create, oid, 0, leaf.pack())
            yield partial(self._io.submit_write, self._inode, BTREE_COUNTER_OFFSET, counter.to_bytes(4, "little"))
            self._leaves.update(leaves)
            self._counter = counter

    def _replace(self, oid: Oid, offset: int, old: BtreeNode, new: BtreeNode) -> _Writes:
        """Turns a stored node into another. Entries that only follow the old ones come before the head that counts
        them, so a growing volume does not rewrite its index for each object."""
        sure = oid not in self._unsure
        if sure and old == new:
            return
        packed, write = new.pack(), partial(self._io.submit_write, oid)
        self._unsure.add(oid)
        if sure and old.depth == new.depth and len(new) > len(old) and new.entries.startswith(old.entries):
            end = _HEAD_BYTES + len(old.entries)
            yield partial(write, offset + end, packed[end:])
            yield partial(write, offset, packed[:_HEAD_BYTES])
        else:
            yield partial(write, offset, packed)
        self._unsure.remove(oid)


async def _read_node(io: ObjectIO, oid: int, offset: int, *, root: bool) -> Buffer:
    start = bytes(await read_object(io, oid, offset, FIRST_READ_BYTES))
    depth, count = int.from_bytes(start[2:4], "little"), int.from_bytes(start[4:8], "little")
    length = _HEAD_BYTES + count * (16 if root and depth == INNER_DEPTH else 8)
    if length > btree.NODE_BYTES:
        raise ProtocolError(f"oid={oid:016x} is not a B-tree node: {count} entries")
    if length <= len(start):
        return start
    return start + bytes(await read_object(io, oid, offset + len(start), length - len(start)))


async def load_map(io: ObjectIO, header: InodeHeader, *, thin: bool = False) -> FlatMap | TreeMap:
    """The map of the volume that the header describes.

    :raises SheepdogError: the map cannot be read.
    """
    if header.is_hypervolume:
        return await TreeMap.load(io, header, thin=thin)
    return await FlatMap.load(io, header, thin=thin)
