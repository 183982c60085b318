"""Finds the disk that has the record of a shard's checksums (``sums``)."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress

from sheepdog.api import ChecksumRecords, ShardKey, StoreError
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.disks import PackDisks
from sheepdog_store_packs.layout import LIVE, Name


class PackedChecksums(ChecksumRecords):
    """This interface of the store. A shard that is moving is on two disks, and then each change reaches both."""

    def __init__(self, disks: PackDisks) -> None:
        self._disks = disks
        self._records_lock = threading.RLock()  # comes after the lock of a family

    def load_checksums(self, key: ShardKey, epoch: int | None) -> bytes | None:
        with self._records_lock:
            return next(
                filter(None, (disk.sums.load(serial) for disk, (serial,) in self._serials((key,), epoch))), None
            )

    def load_many_checksums(self, keys: Sequence[ShardKey]) -> dict[ShardKey, bytes]:
        names, found = [Name(*key) for key in keys], dict[ShardKey, bytes]()
        for disk in self._disks.open:
            by_serial = {
                serial: name.key for name, (_, serial) in disk.identify(names).items() if name not in disk.lost
            }
            found |= {by_serial[serial]: record for serial, record in disk.sums.load_many(list(by_serial)).items()}
        return found

    def _serials(self, keys: Collection[ShardKey], epoch: int | None) -> Iterator[tuple[PackDisk, dict[int, ShardKey]]]:
        """Each disk that has some of these versions, and those by their serials."""
        for disk in self._disks.open:
            serials = ((disk.serial_of(Name(*key, LIVE if epoch is None else epoch)), key) for key in keys)
            if found := {serial: key for serial, key in serials if serial is not None}:
                yield disk, found

    def save_checksums(self, key: ShardKey, epoch: int | None, record: bytes) -> bool:
        return bool(self.save_many_checksums({key: record}, epoch))

    def save_many_checksums(self, records: Mapping[ShardKey, bytes], epoch: int | None = None) -> set[ShardKey]:
        saved: set[ShardKey] = set()
        with self._records_lock:
            for disk, keys in self._serials(records, epoch):
                if _save(disk, {serial: records[key] for serial, key in keys.items()}):
                    saved.update(keys.values())
        return saved

    def drop_checksums(self, key: ShardKey, epoch: int | None) -> None:
        self.drop_many_checksums((key,), epoch)

    def drop_many_checksums(self, keys: Sequence[ShardKey], epoch: int | None = None) -> None:
        with self._records_lock:
            for disk, serials in self._serials(keys, epoch):
                disk.sums.drop(list(serials))

    def flush_checksums(self, *, saved: bool = False) -> None:
        for disk in self._disks.open:
            disk.sums.flush(saved=saved)

    def _carry_checksums(self, key: ShardKey, epoch: int | None, target: PackDisk) -> None:
        """The live shard that was just made on ``target`` gets the record of the version whose content it has."""
        with self._records_lock, suppress(StoreError):  # the shard exists by now, and it can do without a record
            record, serial = self.load_checksums(key, epoch), target.serial_of(Name(*key))
            if record is not None and serial is not None:
                _save(target, {serial: record})


def _save(disk: PackDisk, records: Mapping[int, bytes]) -> bool:
    return disk.files.has_room(sum(map(len, records.values()))) and disk.sums.save(records)
