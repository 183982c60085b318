"""Opens the local store of a process: its engine, its checksums, and a journal or a small-write log.

The engine replays its own logs when it is opened. Before the store serves a read, the node also replays those of the
base directory: the small-write log, and then the journal, which may be from an earlier run with other options. Only
then does a new journal or log begin.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.store import ObjectStore, StoreOptions
from sheepdog.contracts.store_interfaces import Integrity
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage import journal_files
from sheepdog.daemon.data.storage.disk_survey import outlives_disks
from sheepdog.daemon.data.storage.journal import Journal
from sheepdog.daemon.data.storage.journal_files import JOURNAL, SMALL_WRITES, Left, file_paths, left_journal
from sheepdog.daemon.data.storage.journal_start import journal_directory, start_journal
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.log_ends import LogDamaged, LogEnds
from sheepdog.daemon.data.storage.manifest import is_only_storage_node, note_journal_place
from sheepdog.daemon.data.storage.small_writes import SmallWriteLog, UndoLog
from sheepdog.daemon.data.storage.storedir import StoreDirectory, same_device, usable_disks
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.edges.object_store.checksums import Checksums
from sheepdog.daemon.edges.object_store.journaled import JournaledWrites
from sheepdog.daemon.edges.object_store.replica_log import SmallWrites
from sheepdog.errors import ConfigError
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.model.limits import NODE_DISKS_MAX
from sheepdog.model.node import NodeId, VnodeMode
from sheepdog.model.stores import CLASSIC_STORES, PACKS_STORE
from sheepdog.toolkit.directories import (
    is_directory,
    remove_path,
)
from sheepdog.toolkit.filestore.disk import had_packs, has_packs

logger = logging.getLogger(__name__)

OpenPlugin: TypeAlias = Callable[[str, StoreOptions], ObjectStore]


class LocalStores:
    """Opens the stores of a process that is no gateway: the first one at the start, and another one at a format."""

    def __init__(
        self,
        config: SheepConfig,
        storedir: StoreDirectory,
        disk_config: DiskConfig | None,
        store_name: str,
        me: NodeId,
        started_ns: int,
        open_plugin: OpenPlugin,
        mark: Callable[[Iterable[int]], None] = lambda _: None,
        before_loss: Callable[[str], None] = lambda _: None,
        log_torn: Callable[[], None] = lambda: None,
        has_marks: bool = True,
    ) -> None:
        """Opens the store of that name as ``first``, and replays the logs into it.

        :param disk_config: the config in ``storedir``, or ``None`` before the first format.
        :param started_ns: now, since 1970. Files that another program has changed until now lose their checksums.
        :param mark: durably marks objects whose replicas may differ after a crash (``recovery.records.notes``).
        :param before_loss: as in ``StoreOptions``, and so are ``log_torn`` and ``has_marks``.
        :raises ConfigError: the disks cannot be used, a log cannot be read, or ``before_loss`` has refused.
        """
        by_disk = config.vnode_mode is VnodeMode.DISK
        self._small_writes = small_writes = SmallWriteLog(config.base, synced=not config.nosync)
        self._disks = disks = usable_disks(config.disks, config.base)
        # Small writes to fast disks must not wait for a slower one, nor depend on it after a power loss.
        small_writes.of_copies &= same_device(config.base, disks)
        if by_disk and len(disks) > NODE_DISKS_MAX:
            raise ConfigError(f"{len(disks)} disks; with --disk-vnodes a sheep has at most {NODE_DISKS_MAX}")
        self._direct_io = config.directio
        self._node = me if by_disk else None
        self._open_plugin = open_plugin
        self._reserved_bytes = storedir.reserved_bytes
        self._durable = config.flushes
        thin = disk_config is not None and bool(disk_config.flags & ClusterFlag.THIN)
        self._checksum_files = files = ChecksumFiles(
            config.base,
            durable=self._durable,
            started_ns=started_ns,
            used_elsewhere=(lambda: None) if thin else small_writes.give_up,  # no other program reads packs
        )
        storedir.config_follows = files.config_follows
        storedir.config_written = files.config_written
        self._checksums: Checksums | None = None  # of the last engine that has none of its own
        self._has_lost_log = False
        self._before_loss, self._log_torn, self._has_marks = before_loss, log_torn, has_marks
        replacing = disk_config is None or not disk_config.ctime
        store = self._open(store_name, replacing=replacing)
        if self._needs_packs(store_name, thin=thin, replacing=replacing):
            self._latest = store = self._open_packs(store.engine, replacing=replacing, converting=not thin)
        if store.abilities.tells_bad_blocks:
            mark(sorted(store.checked.unmarked()))
            if files.was_removed:
                if not replacing:
                    logger.warning("%s/sums is missing; the node discards the checksums of its disks", config.base)
                store.checked.forget_checksums()
            if files.in_use and not store.checked.imports_checksums:
                files.renew()
                files.end_if_unused()
        self._journal_ends = LogEnds(
            journal_directory(config), JOURNAL, self._is_thin, config.base, in_use=config.journal is not None
        )
        small_writes.ends.wanted = lambda: small_writes.synced and self._is_thin()
        shift = disk_config.block_size_shift if disk_config is not None else 0
        replay = partial(self._replay, config, store, shift, mark)
        with store.checked.replaying():
            if store.abilities.is_thin and (integrity := store.abilities.integrity) is not None:
                self._refuse_absent_journal(config)
                integrity.repairing(partial(self._give_up_damaged_logs, config, storedir, integrity))
                self._journal: Journal | None = integrity.repairing(replay)
            else:
                self._journal = replay()
        if self._journal is None:
            small_writes.begin()
        else:
            small_writes.remove()
        self._base, place = config.base, journal_directory(config)
        note_journal_place(config.base, None if place == config.base else place)
        self.first = self._with_log(store)
        logger.debug("opened the store %s below %s", type(store.engine).__name__, type(store.log).__name__)

    @property
    def has_lost(self) -> bool:
        """Whether damage may have cost shards that recovery has not restored yet."""
        integrity = self.first.abilities.integrity
        return integrity is not None and integrity.has_lost

    @property
    def is_outdated(self) -> bool:
        """Whether a log was damaged, so that any shard may lack acknowledged writes."""
        integrity = self.first.abilities.integrity
        return self._has_lost_log or (integrity is not None and integrity.is_outdated)

    def _refuse_absent_journal(self, config: SheepConfig) -> None:
        """A journal that is only not mounted, or not named on the command line, must not count as lost."""
        directory, former = journal_directory(config), self._journal_ends.elsewhere
        if not is_directory(directory):
            raise ConfigError(f"the journal directory {directory} does not exist")
        if former is not None and left_journal(former):
            raise ConfigError(
                f"the journal in {former} has writes that the disks may lack; start the sheep with -j dir={former} "
                "and its former size, and stop it cleanly before you change that option"
            )

    def _is_thin(self) -> bool:
        return self._latest.abilities.is_thin

    def _give_up_damaged_logs(self, config: SheepConfig, storedir: StoreDirectory, integrity: Integrity) -> None:
        """Hands each log of the base directory that lacks entries over to the engine, so that it is not replayed."""
        logs = [(config.base, SMALL_WRITES, self._small_writes.ends)]
        skips = config.journal is not None and config.journal.skip
        if not (skips and is_only_storage_node(storedir)):
            logs.append((journal_directory(config), JOURNAL, self._journal_ends))
        damaged = {}
        for directory, name, ends in logs:
            try:
                if journal_files.read_entries(directory, name, ends) and skips and name == JOURNAL:
                    raise LogDamaged(f"the journal in {directory} is not replayed")  # other hosts have those writes
            except LogDamaged as error:
                damaged[directory, name, ends] = str(error)
        for reason in damaged.values():
            self._before_loss(reason)
        if self._journal_ends.is_torn:
            self._log_torn()
        for (directory, name, ends), reason in damaged.items():
            logger.error("%s; the node does not replay this log, and other hosts repair what it had", reason)
            self._has_lost_log = True
            integrity.keep(reason, file_paths(directory, name))
            ends.emptying((0, 1), ends.highest)
            for path in file_paths(directory, name):
                remove_path(path)
            ends.closed()

    def _replay(
        self, config: SheepConfig, store: LocalStore, shift: int, mark: Callable[[Iterable[int]], None]
    ) -> Journal | None:
        small_writes, thin = self._small_writes, self._is_thin()
        small_writes.replay(
            store, block_size_shift=shift, sparse=thin, needs_all_disks=outlives_disks(config, config.disks)
        )
        if thin:
            store.checked.confirm_synced()
            mark(sorted(small_writes.left.tail))
        left, ends = Left(undo=small_writes.left.undo), self._journal_ends
        return start_journal(
            config, store, block_size_shift=shift, left=left, leaving=small_writes.begin, ends=ends, sparse=thin
        )

    def _needs_packs(self, name: str, *, thin: bool, replacing: bool) -> bool:
        """Whether the packs take over from the named store at the start.

        Release 1.2 kept the shards of every plain ``FileStore`` in packs, so the disks decide for other plugins.
        """
        found = any(has_packs(path) or (thin and had_packs(path)) for path in self._disks)
        return thin or found if name in CLASSIC_STORES else found and not replacing and name != PACKS_STORE

    def _options(self, replacing: bool) -> StoreOptions:
        return StoreOptions(
            self._disks, self._direct_io, replacing, self._node, self._reserved_bytes, self._durable,
            checksummed=self._checksummed, saved_checksums=self._checksum_files.decode,
            before_loss=None if replacing else self._before_loss, log_torn=self._log_torn, has_marks=self._has_marks,
        )  # fmt: skip

    def _checksummed(self, engine: ObjectStore) -> Checksums:
        if self._checksums is None or self._checksums.engine is not engine:
            self._checksums = Checksums(engine, self._checksum_files)
        return self._checksums

    def _open(self, name: str, *, replacing: bool) -> LocalStore:
        self._latest = adapted(self._open_plugin(name, self._options(replacing)), self._checksummed)
        return self._latest

    def _open_packs(self, former: ObjectStore, *, replacing: bool, converting: bool) -> LocalStore:
        options = replace(self._options(replacing), former=former, converting=converting)
        store = adapted(self._open_plugin(PACKS_STORE, options), self._checksummed)
        store.converted = True
        return store

    def _with_log(self, store: LocalStore) -> LocalStore:
        if self._journal is not None:
            return store.with_log(JournaledWrites(store.checked, self._journal))
        if store.abilities.tells_bad_blocks:
            return store.with_log(UndoLog(store.checked, self._small_writes))
        return store.with_log(SmallWrites(store.checked, self._small_writes, is_thin=self._is_thin))

    def make(self, name: str, disks: tuple[str, ...] = ()) -> LocalStore:
        """Opens another store on ``disks``, by default the same ones. The caller closes the one before."""
        self._disks = disks or self._disks
        return self._with_log(self._open(name, replacing=True))

    def open_packs(self, former: ObjectStore, in_use: bool = True) -> LocalStore:
        """Opens the store that takes over from ``former`` when the cluster is formatted as thin, or becomes thin.

        :param in_use: the store in use keeps its log, and takes the engine of the result (``LocalStore.convert``).
        """
        if in_use:
            return self._open_packs(former, replacing=False, converting=True)
        self._latest = self._open_packs(former, replacing=True, converting=False)
        return self._with_log(self._latest)

    def abandon_logs(self) -> list[Journal]:
        """The logs of a store that was abandoned. The caller closes them, and leaves their files for a replay."""
        return [log for log in (self._journal, self._small_writes.abandon()) if log is not None]

    def finish(self, store: ObjectStore) -> None:
        """Flushes the logs into ``store``, which is the one in use, and closes it. For a clean stop."""
        if self._journal is not None:
            self._journal.finish()
            if self._journal.gone:
                note_journal_place(self._base, None)
        self._small_writes.finish(keeps_marks=self._is_thin())  # a classic store must suit the original
        store.close()
