"""Computes the space of volumes from their block maps and from the sizes of the shards, on a worker thread.

A thousand snapshots of a large volume have hundreds of millions of map entries, but few that differ. So the volumes are
put in a row, relatives next to each other, and each map is reduced to its ``Step`` from the map before it. The real
bytes are then a running sum, and an object belongs to one volume alone if it is added once and removed by the next
step. The order affects only the cost, which grows with the number of objects.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from struct import Struct
from typing import NamedTuple

from sheepdog.contracts.store import ObjectStore
from sheepdog.daemon.vdi_table import VdiPicture
from sheepdog.model.ids import data_oid, index_of, is_data, vid_of
from sheepdog.model.inode import MAP_ENTRY_BYTES
from sheepdog.model.overlays import owner_of

SHARD = Struct("<QII")  # oid, used bytes, exclusive bytes
SPANS = (16 << 10, 1 << 10, 64)  # bytes of two maps that are compared at once, from coarse to fine
_FIELD_BITS = 48
_FIELD_MASK = (1 << _FIELD_BITS) - 1


class Step(NamedTuple):
    """The objects that a map names and the map before it does not, and the reverse."""

    added: Sequence[int]
    removed: Sequence[int]


def families(picture: VdiPicture) -> dict[int, int]:
    """The oldest known ancestor of each living volume. The keys are in depth-first order of the family trees."""
    children: dict[int, list[int]] = {}
    for state in picture.states():
        children.setdefault(state.parent_vid, []).append(state.vid)
    living = set(picture.in_use) - set(picture.deleted)
    found = {}
    for root in (*children.pop(0, ()), *sorted(children.keys() - picture.known.keys())):
        stack = [root]
        while stack:
            vid = stack.pop()
            stack += children.pop(vid, ())
            if vid in living:
                found[vid] = root
    return found | {vid: vid for vid in sorted(living - found.keys())}


def step(before: bytes, after: bytes) -> Step:
    """The difference between two flat maps, which may have different lengths."""
    size = max(len(before), len(after))
    before, after = before.ljust(size, b"\0"), after.ljust(size, b"\0")
    starts, length = [0], size
    for span in SPANS:
        inside = (at for start in starts for at in range(start, min(start + length, size), span))
        starts, length = [at for at in inside if before[at : at + span] != after[at : at + span]], span
    old, new = memoryview(before).cast("I"), memoryview(after).cast("I")
    added, removed = array("Q"), array("Q")
    for start in starts:
        for index in range(start // MAP_ENTRY_BYTES, min(start + length, size) // MAP_ENTRY_BYTES):
            if old[index] != new[index]:
                if old[index]:
                    removed.append(data_oid(old[index], index))
                if new[index]:
                    added.append(data_oid(new[index], index))
    return Step(added, removed)


def advance(entries: bytes, steps: Iterable[Step]) -> bytes:
    """The map that follows from ``entries`` by these steps."""
    owners = array("I", entries)
    for added, removed in steps:
        for oid in removed:
            owners[index_of(oid)] = 0
        for oid in added:  # ascending
            if index_of(oid) >= len(owners):
                owners.frombytes(bytes((index_of(added[-1]) + 1 - len(owners)) * MAP_ENTRY_BYTES))
            owners[index_of(oid)] = owner_of(oid)
    return owners.tobytes()


def list_shards(store: ObjectStore) -> bytearray:
    """A ``SHARD`` for each live shard of a data object."""
    listed = bytearray()
    for key, used, exclusive in store.allocations():
        if is_data(key.oid):
            listed += SHARD.pack(key.oid, used, exclusive)
    return listed


class ShardSizes:
    """The mean size of the shards of each object, over the nodes that have listed one.

    The shards of an object have the same written ranges. They differ in what they share, because the object of a clone
    meets that of its snapshot only on some nodes.
    """

    def __init__(self, lists: Iterable[bytes | bytearray | memoryview]) -> None:
        # Three sums share one integer, which halves the memory and gives the garbage collector nothing to visit.
        sums: dict[int, int] = {}
        for listed in lists:
            for oid, used, exclusive in SHARD.iter_unpack(listed):
                sums[oid] = sums.get(oid, 0) + ((1 << _FIELD_BITS | exclusive) << _FIELD_BITS | used)
        self._sums = sums

    def total(self, oids: Iterable[int]) -> tuple[int, int]:
        """The used and the exclusive bytes of one shard of each object that has shards."""
        used = exclusive = 0
        for oid in oids:
            if sums := self._sums.get(oid):
                count = sums >> 2 * _FIELD_BITS
                used += (sums & _FIELD_MASK) // count
                exclusive += (sums >> _FIELD_BITS & _FIELD_MASK) // count
        return used, exclusive

    def by_owner(self, vids: Iterable[int]) -> dict[int, tuple[int, int]]:
        """The ``total`` of all objects that each of the volumes has created."""
        owned = {vid: array("Q") for vid in vids}
        for oid in self._sums if owned else ():
            if (oids := owned.get(vid_of(oid))) is not None:
                oids.append(oid)
        return {vid: self.total(oids) for vid, oids in owned.items()}

    def by_map(self, steps: Mapping[int, Step]) -> Iterator[tuple[int, tuple[int, int]]]:
        """For each volume, the used bytes of what its map names, and the exclusive bytes of what no other map names.

        A volume is left out if its map names an object without shards, which may be on a node that has left.

        :param steps: by vid, in order. The first one starts from an empty map.
        """
        row = list(steps.values())
        additions = Counter(oid for one in row for oid in one.added)
        used = missing = 0
        for position, (vid, (added, removed)) in enumerate(steps.items(), 1):
            used += self.total(added)[0] - self.total(removed)[0]
            missing += sum(oid not in self._sums for oid in added) - sum(oid not in self._sums for oid in removed)
            if missing:
                continue
            here = {oid for oid in added if additions[oid] == 1}
            gone = row[position].removed if position < len(row) else added
            yield vid, (used, self.total(oid for oid in gone if oid in here)[1])
