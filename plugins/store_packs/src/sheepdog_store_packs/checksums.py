"""Finds the disk that has the record of a shard's checksums (``sums``)."""

from __future__ import annotations

import threading
from collections.abc import Sequence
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

    def _places(self, key: ShardKey, epoch: int | None) -> list[tuple[PackDisk, int]]:
        name = Name(*key, LIVE if epoch is None else epoch)
        return [(disk, serial) for disk in self._disks.open if (serial := disk.serial_of(name)) is not None]

    def load_checksums(self, key: ShardKey, epoch: int | None) -> bytes | None:
        with self._records_lock:
            return next(filter(None, (disk.sums.load(serial) for disk, serial in self._places(key, epoch))), None)

    def load_many_checksums(self, keys: Sequence[ShardKey]) -> dict[ShardKey, bytes]:
        names, found = [Name(*key) for key in keys], dict[ShardKey, bytes]()
        for disk in self._disks.open:
            by_serial = {
                serial: name.key for name, (_, serial) in disk.identify(names).items() if name not in disk.lost
            }
            found |= {by_serial[serial]: record for serial, record in disk.sums.load_many(list(by_serial)).items()}
        return found

    def save_checksums(self, key: ShardKey, epoch: int | None, record: bytes) -> bool:
        with self._records_lock:
            return sum(_save(disk, serial, record) for disk, serial in self._places(key, epoch)) > 0

    def drop_checksums(self, key: ShardKey, epoch: int | None) -> None:
        with self._records_lock:
            for disk, serial in self._places(key, epoch):
                disk.sums.drop([serial])

    def flush_checksums(self, *, saved: bool = False) -> None:
        for disk in self._disks.open:
            disk.sums.flush(saved=saved)

    def _carry_checksums(self, key: ShardKey, epoch: int | None, target: PackDisk) -> None:
        """The live shard that was just made on ``target`` gets the record of the version whose content it has."""
        with self._records_lock, suppress(StoreError):  # the shard exists by now, and it can do without a record
            record, serial = self.load_checksums(key, epoch), target.serial_of(Name(*key))
            if record is not None and serial is not None:
                _save(target, serial, record)


def _save(disk: PackDisk, serial: int, record: bytes) -> bool:
    return disk.files.has_room(len(record)) and disk.sums.save({serial: record})
