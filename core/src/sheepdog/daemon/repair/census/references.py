"""Tracks the objects that the volumes and snapshots of one family refer to.

A thousand snapshots of a large volume have hundreds of millions of map entries, but few that differ. So the snapshots
of a family form a chain, in which each map is kept only as its difference from the previous one (``map_steps``). A
count for each snapshot is then a running sum. Working volumes change, so they stay outside of that chain.
"""

from __future__ import annotations

import hashlib
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, TypeVar

from sheepdog.contracts.services import Executor
from sheepdog.daemon.repair.census.map_steps import step
from sheepdog.daemon.repair.recovery.records.groups import Bitmaps, bitmaps_from, bitmaps_of
from sheepdog.errors import ProtocolError
from sheepdog.model import btree
from sheepdog.model.ids import data_oid, inode_oid, vmstate_oid
from sheepdog.model.inode import HEADER_BYTES, MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader

INLINE_BYTES_MAX = 4096  # of maps that are compared on the event loop

T = TypeVar("T")
K = TypeVar("K", bound=Hashable)
Read = Callable[[int], Awaitable[bytes | None]]  # as ``Members.read``
Weigh = Callable[[int, int], Iterable[tuple[K, int]]]  # a group and some of its objects -> pairs of counter and amount


class _Step(NamedTuple):
    """A snapshot's map, as its difference from the map with the digest ``base``. An empty base is an empty map."""

    base: bytes
    added: Bitmaps
    removed: Bitmaps


@dataclass(slots=True)
class Volume:
    """What is known of the references of one volume or snapshot."""

    vid: int
    read_at: float = float("-inf")
    snapshot: bool = False
    """As the volume table said when the map was read."""
    unread: bool = False
    """No member returned its inode when it was last asked for."""
    digest: bytes = b""  # of its flat map
    step: _Step | None = None  # of a snapshot
    mapped: Bitmaps = field(default_factory=dict)  # of a working volume or a hypervolume
    entries: bytes = b""  # the compressed flat map of a working volume
    others: Bitmaps = field(default_factory=dict)  # its inode, tree nodes and VM state
    attributes: Bitmaps = field(default_factory=dict)


class Family:
    """The volumes and snapshots that descend from one volume, in depth-first order."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self.volumes: dict[int, Volume] = {}
        self.changed = True
        """Whether any references have changed. The caller resets it."""

    def set_members(self, vids: Sequence[int]) -> None:
        """Sets the family's existing volumes and snapshots, in this order."""
        if list(self.volumes) != vids:
            self.volumes = {vid: self.volumes.get(vid) or Volume(vid, others=_inode(vid)) for vid in vids}
            self.changed = True

    async def update(self, due: Container[int], snapshots: Container[int], read: Read, now: float) -> None:
        """Reads the maps that are due, and those of the snapshots whose predecessor in the chain has changed."""
        before, before_entries = Volume(0), b""  # the last snapshot of the chain, and its map if that was read
        for volume in self.volumes.values():
            if volume.step is not None and volume.step.base not in (b"", before.digest):
                volume.step, volume.digest, volume.read_at, self.changed = None, b"", float("-inf"), True
            elif volume.vid not in due:
                if volume.step is not None:
                    before, before_entries = volume, b""
                continue
            entries = await self._read(volume, read)
            volume.read_at, volume.snapshot = now, volume.vid in snapshots
            if entries is not None and not volume.snapshot:
                await self._follow(volume, entries)
            elif entries is not None and (volume.step is None or volume.digest != _digest(entries)):
                base = before_entries or (await _entries_of(before, read) if before.vid else b"")
                added, removed = await self._run(partial(_difference, base, entries), base, entries)
                volume.step, volume.digest = _Step(before.digest if base else b"", added, removed), _digest(entries)
                volume.mapped, volume.entries, self.changed = {}, b"", True
            if volume.step is not None:
                before, before_entries = volume, entries or b""

    async def _read(self, volume: Volume, read: Read) -> bytes | None:
        """Returns the volume's flat map, if it has a readable one, and records the inode's other references."""
        content = await read(inode_oid(volume.vid))
        known = volume.unread, volume.others, volume.mapped
        entries = None
        try:
            header = None if content is None else InodeHeader.unpack(content[:HEADER_BYTES].ljust(HEADER_BYTES, b"\0"))
            volume.unread = header is None
            if content is not None and header is not None:
                others: list[int] = [inode_oid(volume.vid)]
                if header.is_hypervolume and not header.is_deleted:
                    leaves, volume.mapped = await self._read_tree(content[MAP_OFFSET:], read)
                    others += leaves
                else:
                    entries = b"" if header.is_deleted else _flat_map(content)
                states = header.vmstate_objects if header.is_snapshot else 0
                volume.others = bitmaps_of(others) | bitmaps_from(vmstate_oid(volume.vid, 0), states)
        except ProtocolError:
            volume.unread = True
        self.changed |= known != (volume.unread, volume.others, volume.mapped)
        return entries

    async def _read_tree(self, content: bytes, read: Read) -> tuple[list[int], Bitmaps]:
        """The leaves and the data objects of a hypervolume. A leaf that cannot be read hides its objects."""
        root = btree.BtreeNode.unpack(_whole_node(content)) if content else btree.BtreeNode()
        mapped: Bitmaps = {}
        if root.depth == btree.LEAF_DEPTH:
            await self._run(partial(_add_leaf, mapped, root, -1), content)
            return [], mapped
        after = -1
        for highest, oid in root.items():
            if leaf := await read(oid):
                await self._run(partial(_add_leaf, mapped, btree.BtreeNode.unpack_leaf(_whole_node(leaf)), after), leaf)
            after = highest
        return [oid for _, oid in root.items()], mapped

    async def _follow(self, volume: Volume, entries: bytes) -> None:
        """Updates the references of a working volume to this map."""

        def work() -> tuple[Bitmaps, bytes]:
            before, mapped = zlib.decompress(volume.entries) if volume.entries else b"", dict(volume.mapped)
            for part in _difference(before, entries):
                for group, bits in part.items():
                    mapped[group] = mapped.get(group, 0) ^ bits
            return {group: bits for group, bits in mapped.items() if bits}, zlib.compress(entries, 1)

        if volume.step is not None or volume.digest != _digest(entries):
            volume.mapped, volume.entries = await self._run(work, entries, volume.entries)
            volume.step, volume.digest, self.changed = None, _digest(entries), True

    async def _run(self, work: Callable[[], T], *inputs: bytes) -> T:
        return work() if sum(map(len, inputs)) <= INLINE_BYTES_MAX else await self._executor.run(work)

    # ---- counting

    def referenced(self) -> Bitmaps:
        """The objects that any of the volumes and snapshots refers to."""
        found: Bitmaps = {}
        for volume in self.volumes.values():
            for part in (volume.step.added if volume.step else {}, volume.mapped, volume.others, volume.attributes):
                for group, bits in part.items():
                    found[group] = found.get(group, 0) | bits
        return found

    def tally(self, weigh: Weigh[K]) -> Iterator[tuple[int, Counter[K]]]:
        """For each vid, the sums of ``weigh`` over the objects that it refers to."""

        def add(sums: Counter[K], part: Bitmaps, sign: int = 1) -> None:
            for group, bits in part.items():
                for key, count in weigh(group, bits):
                    sums[key] += sign * count

        running: Counter[K] = Counter()
        for volume in self.volumes.values():
            sums: Counter[K] = Counter()
            if volume.step is not None:
                running = running if volume.step.base else Counter()
                add(running, volume.step.added)
                add(running, volume.step.removed, -1)
                sums.update(running)
            for part in (volume.mapped, volume.others, volume.attributes):
                add(sums, part)
            yield volume.vid, +sums


def _inode(vid: int) -> Bitmaps:
    return bitmaps_of([inode_oid(vid)])


def _flat_map(content: bytes) -> bytes:
    entries = content[MAP_OFFSET:]
    return entries + bytes(-len(entries) % MAP_ENTRY_BYTES)


def _whole_node(content: bytes) -> bytes:
    """The tree node, padded with the zeros that its sender has left out."""
    return content.ljust(btree.used_bytes_max(content), b"\0")


def _digest(entries: bytes) -> bytes:
    return hashlib.sha1(entries, usedforsecurity=False).digest()


async def _entries_of(volume: Volume, read: Read) -> bytes:
    """The map of a snapshot as it was when its step was computed; empty if that map cannot be read."""
    entries = _flat_map(await read(inode_oid(volume.vid)) or b"")
    return entries if _digest(entries) == volume.digest else b""


def _difference(before: bytes, after: bytes) -> tuple[Bitmaps, Bitmaps]:
    added, removed = step(before, after)
    return bitmaps_of(added), bitmaps_of(removed)


def _add_leaf(mapped: Bitmaps, leaf: btree.BtreeNode, after: int) -> None:
    """:param after: entries up to this index belong to the leaf before, and do not count."""
    oids = (data_oid(owner, index) for index, owner in leaf.items() if owner and index > after)
    for group, bits in bitmaps_of(oids).items():
        mapped[group] = mapped.get(group, 0) | bits
