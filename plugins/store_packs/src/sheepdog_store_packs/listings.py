"""Lists the shards on all disks of a store."""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby

from sheepdog.api import INDEX_MASK, Allocation, ObjectStore, ShardKey, in_order
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.disks import PackDisks
from sheepdog_store_packs.layout import LIVE, Name
from sheepdog_store_packs.records import columns

_SHARD_BITS = 9  # for the index of a shard plus one
_SHARD_MASK = (1 << _SHARD_BITS) - 1


class KeyList:
    """Sorts keys with eight bytes of memory for each. A key that was added twice is listed once."""

    def __init__(self) -> None:
        self._by_high: defaultdict[int, array[int]] = defaultdict(partial(array, "q"))

    def add(self, keys: Iterable[ShardKey]) -> None:
        for oid, shard in keys:
            self._by_high[oid >> 32].append((oid & INDEX_MASK) << _SHARD_BITS | shard + 1)

    def add_disk(self, disk: PackDisk) -> None:
        changes, by_high = disk.changes(), self._by_high
        changed = set(map(columns, changes))
        for page in disk.index.pages():
            for low, shard, high, epoch in page if changed.isdisjoint(page) else set(page) - changed:
                if epoch == LIVE:
                    by_high[high].append(low << _SHARD_BITS | shard + 1)
        self.add(name.key for name, layout in changes.items() if layout is not None and name.epoch == LIVE)

    def __iter__(self) -> Iterator[ShardKey]:
        for high, numbers in sorted(self._by_high.items()):
            for number, _ in groupby(in_order(numbers)):
                yield ShardKey(high << 32 | number >> _SHARD_BITS, (number & _SHARD_MASK) - 1)


class PackedListings(ObjectStore):
    """The listing methods of ``PackedStore``, which sets the attribute."""

    _disks: PackDisks

    def keys(self) -> Iterator[ShardKey]:
        return iter(self._add_keys(KeyList(), self._disks.moves))

    def _add_keys(self, found: KeyList, moves: int) -> KeyList:
        """:param moves: the count of moves before the listing began."""
        # A shard that moves between two disks can be missed on both, but it moves only once.
        for _ in range(2):
            for disk in self._disks.open:
                found.add_disk(disk)
            if moves == self._disks.moves:
                break
        return found

    def existing(self, keys: Sequence[ShardKey]) -> set[ShardKey]:
        moves, names, found = self._disks.moves, [Name(*key) for key in keys], set[ShardKey]()
        self._disks.set.check()
        for disk in self._disks.open:
            found.update(name.key for name in disk.identify(names) if name not in disk.lost)
        return found if moves == self._disks.moves else super().existing(keys)

    def inode_keys(self) -> Iterator[ShardKey]:
        moves, found = self._disks.moves, set[ShardKey]()
        for disk in self._disks.open:
            changes = disk.changes()
            names = {*disk.index.inode_names(), *(name for name in changes if name.oid >> 63 and name.epoch == LIVE)}
            found.update(name.key for name in names if not name.oid & INDEX_MASK and changes.get(name, True))
        return in_order(found) if moves == self._disks.moves else super().inode_keys()

    def stale_keys(self) -> Iterator[tuple[ShardKey, int]]:
        names = (name for disk in self._disks.open for name in disk.names(live=False))
        return in_order({(name.key, name.epoch) for name in names if name.epoch > LIVE})

    def allocations(self) -> Iterator[Allocation]:
        for disk in self._disks.open:
            disk.commit()
            for name, used, shared in disk.index.sizes():
                if name not in disk.lost:
                    yield Allocation(name.key, used << 12, (used - shared) << 12)

    def misplaced(self) -> Iterable[ShardKey]:
        found: set[ShardKey] = set()
        for disk in self._disks.open if len(self._disks.set.paths.disks) > 1 else ():
            path = disk.disk.path
            found.update(name.key for name in disk.names(live=True) if self._disks.home_path(name.oid) != path)
        return sorted(found)
