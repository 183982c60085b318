"""Brings a disk up to date that has come back after the node had continued without it.

Its shards become stale versions of the last epochs in which they were valid, with every write and every rollback of
those epochs. Recovery then finds them like those of a host that returns. The methods block, and the disk may hang.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.objects.striped_undo import put_back
from sheepdog.daemon.data.storage import journal_files
from sheepdog.daemon.data.storage.absent_logs import AbsentLogs
from sheepdog.daemon.data.storage.disk_checks import drop_cache
from sheepdog.daemon.data.storage.identity_files import DiskRecord
from sheepdog.daemon.data.storage.journal_start import logged_entries
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.log_ends import LogDamaged
from sheepdog.daemon.data.storage.undo_memory import Record
from sheepdog.errors import ConfigError, StoreError

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class DiskReturn:
    """The steps for the disks of one node, in their order. Each may be repeated after a crash.

    :param _open_alone: opens a store without a log on one disk that is not in use.
    """

    _config: SheepConfig
    _open_alone: Callable[[str, DiskRecord], LocalStore]

    def __post_init__(self) -> None:
        self.logs = AbsentLogs(self._config.base)

    def keep_logged_writes(self, disk: DiskRecord, *, is_sound: bool) -> bool:
        """Precedes the first replay without the disk. Returns whether the disk may lack logged writes.

        :param is_sound: nothing else has been found that may have cost the disk writes.
        :raises ConfigError: they are not kept.
        """
        entries = None
        try:
            entries = logged_entries(self._config) if is_sound else None
        except LogDamaged as error:
            logger.error("%s; the absent disk may lack those writes", error)
        self.logs.keep(disk.id, entries)
        return entries != []

    def defer_rollback(self, store: LocalStore, record: Record, absent: Mapping[str, int]) -> bool:
        """Keeps a rollback for the absent disks that may have the shard. Returns False if the store needs it too.

        :param absent: by the id of each absent disk, the last epoch in which it was used.
        :raises StoreError: the rollback is still due.
        """
        if not (disks := [disk for disk, last in absent.items() if record.epoch <= last]):
            return False
        if store.log is not None:
            store.log.doubt_change(record)
        try:
            for disk in disks:
                self.logs.note_rollback(disk, record)
        except ConfigError as error:
            raise StoreError(str(error)) from error
        if _has_change(store, record):  # the replay of a journal may have made a second shard
            return False
        logger.info("oid=%016x: the rollback waits for an absent disk", record.key.oid)
        if store.log is not None:
            store.log.drop_undo(record.key)
        return True

    def replay(self, path: str, disk: DiskRecord) -> tuple[list[ShardKey], bool]:
        """Applies the logged writes. Returns the live shards, and whether they have all writes.

        :raises SheepdogError: the disk cannot be used yet.
        """
        drop_cache(path)
        entries = self.logs.entries(disk.id)
        with closing(self._open_alone(path, disk)) as store:
            if entries and store.abilities.is_thin and (integrity := store.abilities.integrity) is not None:
                with store.checked.replaying():
                    integrity.repairing(lambda: journal_files.apply(entries, store))
                store.checked.confirm_synced()
                self.logs.keep(disk.id, [])  # a second replay could undo a rollback
            return list(store.keys()), entries is not None or not disk.lacks_log

    def mark_stale(self, path: str, disk: DiskRecord, epochs: Mapping[ShardKey, int]) -> None:
        """Makes each of these shards a stale version of that epoch.

        :raises SheepdogError: some may still be live.
        """
        with closing(self._open_alone(path, disk)) as store:
            for key, epoch in epochs.items():
                store.retire(key, epoch)
            store.sync_stale()

    def roll_back(self, path: str, disk: DiskRecord) -> None:
        """Makes the rollbacks that were deferred. The node's store must be closed, so that none can follow.

        :raises SheepdogError: some may still be due.
        """
        if records := self.logs.rollbacks(disk.id):
            with closing(self._open_alone(path, disk)) as store:
                store.finish_exchanges((), [(one.key, one.exchange.old) for one in records if one.exchange])
                for record in records:
                    if _has_change(store, record):
                        logger.info("oid=%016x: rolling back a write on the disk %s", record.key.oid, path)
                        put_back(store, record, True, has_kept=True)


def _has_change(store: LocalStore, record: Record) -> bool:
    """Whether the store has the version of the shard that the change has met."""
    if store.exists(record.key):
        return True
    return any(key == record.key and epoch >= record.epoch for key, epoch in store.stale_keys())
