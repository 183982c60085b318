"""Looks up, reads and creates many shards at a time, so that they share queries and flushes."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence, Set
from contextlib import suppress
from itertools import groupby

from sheepdog.api import INDEX_MASK, NewShard, ObjectNotFound, ShardKey, StoreError, is_data, vid_of
from sheepdog_store_packs import building, reading
from sheepdog_store_packs.checksums import UNKNOWN, are_known, mismatches
from sheepdog_store_packs.constants import block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import Layout, Name, byte_ranges, lock_number, marked_runs
from sheepdog_store_packs.reads import PackedReads, name_of_version
from sheepdog_store_packs.relatives import candidates, relatives_of


class PackedBatches(PackedReads):
    """The batch methods of ``PackedStore``."""

    def preload(self, keys: Sequence[ShardKey], *, epoch: int | None = None) -> None:
        for disk in self._disks.open:
            disk.preload([name_of_version(key, epoch) for key in keys])

    def read_batch(self, keys: Sequence[ShardKey], bytes_max: int) -> Iterator[NewShard | None]:
        self.preload(keys)
        for key in keys:
            shard = None
            with suppress(ObjectNotFound), self._locked(Name(*key)) as (disk, layout):
                if not layout.reserved and layout.used << 12 <= bytes_max:
                    shard = _read(key, disk, layout)
            yield shard

    def create_batch(self, shards: Sequence[NewShard], verified: Set[ShardKey]) -> None:
        by_disk: dict[PackDisk, list[NewShard]] = {}
        for one in shards:
            by_disk.setdefault(self._disks.home(one.key.oid), []).append(one)
        for disk, new in by_disk.items():
            try:
                disk.make_room(new[0].key.oid)
                for _, group in groupby(new, lambda one: (one.key.oid >> 32, one.key.index)):
                    self._build(disk, list(group), verified)
            finally:
                _sync_or_roll_back(disk, [Name(*one.key) for one in new])
            if disk.commit_wanted:
                disk.commit()

    def _build(self, disk: PackDisk, shards: list[NewShard], verified: Set[ShardKey]) -> None:
        """Builds these shards, which belong to one volume and have one shard index."""
        oid, index = shards[0].key
        distances = self._disks.lineage.relatives(vid_of(oid)) if is_data(oid) else {}
        found = candidates(disk, (one.key.oid for one in shards), index, distances) if distances else {}
        for key, size, pieces in shards:
            name, related = Name(*key), found.get(key.oid & INDEX_MASK)
            sums = None if key in verified else array("I", (UNKNOWN,)) * block_count(size)
            content = building.Content(size, [(offset, memoryview(data)) for offset, data in pieces], sums=sums)
            with disk.lock_of(lock_number(key.oid)):
                relatives = relatives_of(disk, name, distances, related) if related else ()
                building.build(disk, name, content, relatives=relatives, logs=False)
            self._disks.remove(name, keep=disk)  # another disk may have lost it


def _sync_or_roll_back(disk: PackDisk, names: Sequence[Name]) -> None:
    try:
        disk.sync([name.oid for name in names])
    except StoreError:
        for name in names:
            with disk.lock_of(lock_number(name.oid)):
                building.roll_back(disk, name)
        raise


def _read(key: ShardKey, disk: PackDisk, layout: Layout) -> NewShard | None:
    """``None`` unless all blocks are verified."""
    pieces = [
        (at, memoryview(bytearray(length))) for at, length in byte_ranges(marked_runs(layout.layers), layout.size)
    ]
    for offset, data in pieces:
        sums = reading.load(disk, layout, data, offset >> 12, reading.FILL)
        if sums is None or not are_known(sums) or mismatches(data, sums):
            return None
    return NewShard(key, layout.size, pieces)
