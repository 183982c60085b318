"""Computes the space of volumes from their block maps and from the sizes of the shards, on a worker thread.

A thousand snapshots of a large volume have hundreds of millions of map entries, but few that differ. So the volumes are
put in a row, relatives next to each other, and each map is reduced to its ``Step`` from the map before it. The real
bytes are then a running sum, and an object belongs to one volume alone if it is added once and removed by the next
step. The order affects only the cost, which grows with the number of objects.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from struct import Struct

from sheepdog.contracts.store import ObjectStore
from sheepdog.daemon.repair.census.map_steps import Step
from sheepdog.model.ids import is_data, vid_of

SHARD = Struct("<QII")  # oid, used bytes, exclusive bytes
_FIELD_BITS = 48
_FIELD_MASK = (1 << _FIELD_BITS) - 1


def list_shards(store: ObjectStore) -> bytearray:
    """A ``SHARD`` for each live shard of a data object."""
    listed = bytearray()
    for key, used, exclusive in store.allocations():
        if is_data(key.oid):
            listed += SHARD.pack(key.oid, used, exclusive)
    return listed


class ShardSizes:
    """The mean size of the shards of each object, over the nodes that have listed one.

    They differ in what they share, because the object of a clone meets that of its snapshot only on some nodes. With a
    stripe unit they also differ in their written ranges, and the parity of a partly written stripe raises the mean.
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
