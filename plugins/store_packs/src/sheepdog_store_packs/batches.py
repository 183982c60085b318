"""Looks up and creates many shards at a time, so that they share queries, commits and flushes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby

from sheepdog.api import (
    INDEX_MASK,
    BlockChecksums,
    NewShard,
    ShardBatches,
    ShardKey,
    StoreError,
    StoreFull,
    is_data,
    vid_of,
)
from sheepdog_store_packs import building, transfers
from sheepdog_store_packs.checksums import PackedChecksums
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import LIVE, Layout, Name, Row, byte_ranges, lock_number, marked_runs
from sheepdog_store_packs.relatives import candidates, relatives_of
from sheepdog_store_packs.writeback import write_gradually


class PackedBatches(PackedChecksums, ShardBatches):
    """The batch methods of ``PackedStore``, which sets the attribute."""

    _checksums: BlockChecksums | None

    def preload(self, keys: Sequence[ShardKey], *, epoch: int | None = None) -> None:
        for disk in self._disks.open:
            disk.preload([Name(*key, LIVE if epoch is None else epoch) for key in keys])

    def write_out(self, keys: Sequence[ShardKey], hurried: Callable[[], bool]) -> None:
        for disk in self._disks.open:
            write_gradually(disk.files, (disk.cache.get(Name(*key)) for key in keys), hurried)

    def read_many(self, keys: Sequence[ShardKey], bytes_max: int) -> Iterator[tuple[NewShard, bytes] | None]:
        names, found = [Name(*key) for key in keys], dict[Name, tuple[PackDisk, Row, bytes]]()
        for disk in self._disks.open:
            disk.alarm.check()
            rows = disk.index.rows([name for name in names if not (disk.is_pending(name) or name in disk.lost)])
            small = {row.serial: name for name, row in rows.items() if row.used << 12 <= bytes_max and not row.reserved}
            for serial, record in disk.sums.load_many(list(small)).items():
                found[small[serial]] = disk, rows[small[serial]], record
        for key, name in zip(keys, names, strict=True):
            yield _read(key, *found[name]) if name in found else None

    def create_many(self, shards: Sequence[NewShard], records: Mapping[ShardKey, bytes]) -> None:
        by_disk: dict[PackDisk, dict[int, NewShard]] = {}
        for one in shards:
            disk = self._disks.home(one.key.oid)
            by_disk.setdefault(disk, {})[disk.new_serial()] = one
        for disk, new in by_disk.items():
            # The records come first, because the commit of any other shard can make a new one durable.
            if own := {serial: records[one.key] for serial, one in new.items() if one.key in records}:
                if not (disk.files.has_room(sum(map(len, own.values()))) and disk.sums.save(own)):
                    raise StoreFull(f"no space on {disk.disk.path} for checksums")
                disk.sums.flush(saved=True)
            names = [Name(*one.key) for one in new.values()]
            try:
                for _, group in groupby(list(new.items()), lambda item: (item[1].key.oid >> 32, item[1].key.index)):
                    self._build(disk, [serial for serial, _ in group], new)
            finally:
                try:
                    disk.commit()
                except StoreError:
                    for name in names:
                        with disk.lock_of(lock_number(name.oid)):
                            building.take_back(disk, name)
                    raise
                finally:
                    disk.sums.drop(list(new))

    def _build(self, disk: PackDisk, serials: list[int], new: dict[int, NewShard]) -> None:
        """Builds these shards and removes them from ``new``. They belong to one volume and have one shard index."""
        oid, index = new[serials[0]].key
        distances = self._disks.lineage.relatives(vid_of(oid)) if is_data(oid) else {}
        found = candidates(disk, (new[serial].key.oid for serial in serials), index, distances) if distances else {}
        for serial in serials:
            key, size, pieces = new[serial]
            name, related = Name(*key), found.get(key.oid & INDEX_MASK)
            with disk.lock_of(lock_number(key.oid)):
                relatives = relatives_of(disk, name, distances, self._checksums, related) if related else ()
                views = [(offset, memoryview(data)) for offset, data in pieces]
                building.build(disk, name, size, views, reserve=False, relatives=relatives, serial=serial)
            del new[serial]
            self._disks.remove(name, keep=disk)  # another disk may have lost it


def _read(key: ShardKey, disk: PackDisk, row: Row, record: bytes) -> tuple[NewShard, bytes]:
    layout = Layout.of(row)
    pieces = [(at, memoryview(bytearray(length))) for at, length in byte_ranges(marked_runs(row.layers), row.size)]
    for offset, data in pieces:
        if transfers.read(disk, layout, data, offset, wait=False) is None:
            transfers.read(disk, layout, data, offset)
    return NewShard(key, row.size, pieces), record
