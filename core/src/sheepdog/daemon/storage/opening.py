"""The stores that a process opens on its disks, each behind checksums and a journal or log.

What a crash left is brought into the first one before anybody reads it: the log of small writes, then the journal,
which may be of a former run with other options. Only then does a new journal or log begin.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import TypeAlias

from sheepdog.contracts.store import ObjectStore, StoreOptions
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.storage import journal_files
from sheepdog.daemon.storage.block_sums import IN_C
from sheepdog.daemon.storage.checksum_files import ChecksumFiles
from sheepdog.daemon.storage.checksums import ChecksummedStore
from sheepdog.daemon.storage.journal import DEFAULT_SHIFT, Journal
from sheepdog.daemon.storage.journal_files import Left, file_paths, left_journal
from sheepdog.daemon.storage.journaled_store import JournaledStore
from sheepdog.daemon.storage.packs.store import PackedStore
from sheepdog.daemon.storage.small_writes import SmallWriteLog, SmallWriteStore
from sheepdog.daemon.storage.storedir import StoreDirectory, same_device, usable_disks
from sheepdog.errors import ConfigError
from sheepdog.model.clusterinfo import DiskConfig
from sheepdog.model.limits import NODE_DISKS_MAX
from sheepdog.model.node import NodeId, VnodeMode
from sheepdog.toolkit.filestore.store import FileStore

logger = logging.getLogger(__name__)

OpenPlugin: TypeAlias = Callable[[str, StoreOptions], ObjectStore]


class LocalStores:
    """Of a process that is no gateway."""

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
    ) -> None:
        """The store of that name is open in ``first`` and has what a crash left.

        :param disk_config: what ``storedir`` has, ``None`` before the first format.
        :param started_ns: since 1970. Object files that changed before without our doing lose their checksums.
        :param mark: durably marks objects whose replicas may differ after a crash (``recovery.notes``).
        :raises ConfigError: the disks cannot be used, or what was left cannot be read.
        """
        logger.debug("checksums of multiple blocks are computed %s", "in C" if IN_C else "by xxhash")
        by_disk = config.vnode_mode is VnodeMode.DISK
        self._small_writes = small_writes = SmallWriteLog(config.base, synced=not config.nosync)
        self._disks = disks = usable_disks(config.disks, config.base)
        # Small writes to fast disks are not to wait for a slower one, nor to depend on it after a loss of power.
        small_writes.of_copies &= same_device(config.base, disks)
        if by_disk and len(disks) > NODE_DISKS_MAX:
            raise ConfigError(f"{len(disks)} disks; with --disk-vnodes a sheep has at most {NODE_DISKS_MAX}")
        self._direct_io = config.directio
        self._node = me if by_disk else None
        self._open_plugin = open_plugin
        self._reserved_bytes = storedir.reserved_bytes
        self._durable = not config.nosync or config.journal is not None
        self._checksum_files = ChecksumFiles(
            config.base,
            durable=self._durable,
            started_ns=started_ns,
            used_elsewhere=small_writes.give_up,
        )
        storedir.config_follows = self._checksum_files.config_follows
        storedir.config_written = self._checksum_files.config_written
        inner = self._checksummed(store_name, replacing=disk_config is None or not disk_config.ctime)
        shift = disk_config.block_size_shift if disk_config is not None else 0
        inner.distrust = True
        with inner.inner.replaying() if isinstance(inner.inner, PackedStore) else nullcontext():
            small_writes.replay(inner, block_size_shift=shift)
            if isinstance(inner.inner, PackedStore) and inner.inner.thin:
                mark(sorted(small_writes.left.tail))
            left = Left(strips=small_writes.left.strips)
            self._journal = start_journal(config, inner, block_size_shift=shift, left=left, leaving=small_writes.begin)
        inner.distrust = False
        if self._journal is None:
            small_writes.begin()
        else:
            small_writes.remove()
        self.first = self._in_front(inner)

    def _checksummed(self, name: str, *, replacing: bool) -> ChecksummedStore:
        options = StoreOptions(self._disks, self._direct_io, replacing, self._node, self._reserved_bytes)
        store = self._open_plugin(name, options)
        if type(store) is FileStore:  # a subclass may store other bytes than it is given
            store = PackedStore(store, durable=self._durable, direct=self._direct_io)
        return ChecksummedStore(store, self._checksum_files)

    def _in_front(self, inner: ObjectStore) -> ObjectStore:
        if self._journal is None:
            return SmallWriteStore(inner, self._small_writes)
        return JournaledStore(inner, self._journal)

    def make(self, name: str, disks: tuple[str, ...] = ()) -> ObjectStore:
        """Another store on ``disks``, by default the same ones. The one before is closed by now, or will be."""
        self._disks = disks or self._disks
        return self._in_front(self._checksummed(name, replacing=True))

    def finish(self, store: ObjectStore) -> None:
        """A clean end: ``store``, which is in use, has everything and is closed."""
        if self._journal is not None:
            self._journal.finish()
        self._small_writes.finish()
        store.close()


def start_journal(
    config: SheepConfig,
    store: ObjectStore,
    *,
    block_size_shift: int,
    left: Left | None = None,
    leaving: Callable[[Left], None] | None = None,
) -> Journal | None:
    """What a crash left in the journal is in the store, and an empty journal is ready if ``config`` asks for one.

    Without ``-j`` a journal that is found in the base directory is replayed and removed: what was acknowledged must
    not be lost because an option was left out.

    :param block_size_shift: the cluster's default, 0 where it is not known.
    :param left: what is known of strips already; more is added.
    :param leaving: called with it before files that are not used any more are removed.
    :raises ConfigError: the directory is missing, full or another sheep's, or what was left cannot be replayed.
    """
    left = left or Left()
    options = config.journal
    directory = config.base if options is None else options.directory or config.base
    if not os.path.isdir(directory):
        raise ConfigError(f"the journal directory {directory} does not exist")
    if left_journal(directory):
        journal_files.refuse_if_used(directory)
        if options is not None and options.skip:
            logger.warning("the journal in %s is not replayed", directory)
        else:
            journal_files.replay(directory, store, block_size_shift=block_size_shift or DEFAULT_SHIFT, left=left)
    if options is not None:
        return Journal(directory, options.size_bytes, left=left)
    for path in file_paths(directory):
        if os.path.exists(path):
            if leaving is not None:
                leaving(left)
                leaving = None
            logger.warning("removing %s, left by an earlier run with a journal", path)
            os.unlink(path)
    return None
