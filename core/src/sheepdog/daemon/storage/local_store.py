"""The store of one node: the *engine* that a store plugin supplies, below the log of the base directory.

The default engine is a ``ChecksummedStore``, and that log then has only the undo records of erasure-coded shards. Any
other engine gets its checksums and the logging of its replicas from ``compat.object_store``. Each part has only the
methods to which it adds something, and this class says which part answers each call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import suppress
from itertools import filterfalse
from operator import attrgetter
from typing import Any, Protocol, TypeVar, cast

from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.contracts.store_interfaces import (
    BlockSharing,
    ChecksummedStore,
    DiskPlacement,
    Lineage,
    NewShard,
    OrderedCommits,
    SelfChecking,
)
from sheepdog.daemon.storage.absent_store import AbsentStore
from sheepdog.daemon.storage.small_writes import SmallWriteLog, UndoLog
from sheepdog.daemon.storage.write_log import CodedLog
from sheepdog.errors import StoreError
from sheepdog.toolkit.filestore.direct import DirectFiles
from sheepdog.toolkit.filestore.open_files import PathCache, Ticket
from sheepdog.toolkit.held import Readable
from sheepdog.toolkit.net.file_ranges import FileRange

FLUSH_THREADS = 4  # for the files of one group commit

F = TypeVar("F", bound=Callable[..., Any])  # Any: each method keeps its own signature


def _by(part: str, method: F) -> F:
    """Forwards a method of ``ObjectStore`` to that part of the store, without adding a Python call."""
    return cast(F, property(attrgetter(f"{part}.{method.__name__}")))


class AddedChecksums(Protocol):
    """Core's checksums for an engine without its own. They also have those methods of ``ObjectStore`` that use data."""

    engine: ObjectStore

    @property
    def crowded(self) -> bool:
        """Whether ``relieve`` is due before the next ``upkeep``."""

    def relieve(self) -> None:
        """Saves some checksums to make room in memory."""

    def use(self, engine: ObjectStore) -> None:
        """Uses this engine from now on. It must have all shards of the previous one."""

    def write_blocks(self, key: ShardKey, data: Buffer, offset: int, path_cache: PathCache | None = None) -> bool:
        """The fast path of ``try_write``."""

    def place_of(self, key: ShardKey, offset: int, length: int) -> tuple[Ticket, int] | None:
        """As in ``DirectFiles``, also for a shard with a file of its own."""

    def try_summary(self, key: ShardKey) -> int | None:
        """As in ``ChecksummedStore``."""

    def unread(self, key: ShardKey, offset: int, length: int) -> tuple[FileRange, int] | None:
        """The file range that ``read_into`` would read, and the summary with which another node can verify it."""


class _Unverified:
    """Reads the shards of a store as they are, even if they are corrupt."""

    def __init__(self, store: ChecksummedStore) -> None:
        self._store = store
        self.size, self.stale_size, self.extents = store.size, store.stale_size, store.extents

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._store.read_unverified(key, None, buffer, offset_bytes=offset_bytes)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._store.read_unverified(key, epoch, buffer, offset_bytes=offset_bytes)


class LocalStore(ObjectStore):
    """Passes each call of ``ObjectStore`` to the log, the added checksums or the engine.

    A running sheep has a log. A replay has none yet, and a simulated node may have only an engine.
    """

    def __init__(self, engine: ObjectStore, checksums: AddedChecksums | None = None) -> None:
        assert checksums is None or checksums.engine is engine, "the checksums belong to another engine"
        self.checksums = checksums
        self.log: CodedLog | None = None
        self.small_writes: UndoLog | None = None
        """The same as ``log``, unless the sheep has a journal for everything."""
        self.converted = False
        """The engine has taken over from the one that the cluster names."""
        self.after_upkeep: Callable[[], None] = lambda: None
        self._cluster: tuple[Lineage, Callable[[int], tuple[str, ...]]] | None = None
        self._use(engine)

    def _use(self, engine: ObjectStore) -> None:
        """Connects the parts from the bottom up, so that no thread sees a part that is newer than one below it."""
        self.engine = engine
        self._own = own = engine if isinstance(engine, ChecksummedStore) else None
        self.checksummed = own
        """The engine, if it has its own checksums and its own log."""
        if own is not None:
            self.checksums = None
        elif self.checksums is not None:
            self.checksums.use(engine)
        self.checked = cast(ObjectStore, self.checksums or engine)
        """The store below the log."""
        self.unverified: Readable = engine if own is None else _Unverified(own)
        if self.log is not None:
            self.log.use(self.checked, engine)
        self.locate = engine.locate if own is not None and isinstance(engine, DirectFiles) else None
        """As in ``DirectFiles``, if the engine has the checksums."""
        self.commits = engine if isinstance(engine, OrderedCommits) else None
        self.integrity = engine.integrity if isinstance(engine, SelfChecking) else None
        self.with_log(self.log)

    def with_log(self, log: CodedLog | None) -> LocalStore:
        """Passes all changes through this log from now on, which must use ``checked``. Returns this store."""
        self.log, self._logged = log, log or self.checked
        self.small_writes = log if isinstance(log, UndoLog) else None
        self.direct = self._own if log is None or type(log) is UndoLog else None
        """The engine, if changes of replicas may bypass the log and go straight to it; otherwise ``None``."""
        return self

    def with_undo_log(self, log: SmallWriteLog) -> LocalStore:
        """Logs the changes of erasure-coded shards from now on. Returns this store."""
        return self.with_log(UndoLog(self.checked, self.engine, log))

    def follow(self, lineage: Lineage, disks_for: Callable[[int], tuple[str, ...]]) -> None:
        """Gives the volumes' lineage and disks to this engine and to later ones, if they have the interfaces."""
        self._cluster = lineage, disks_for
        self._introduce(self.engine)

    def _introduce(self, engine: ObjectStore) -> None:
        if self._cluster is not None and isinstance(engine, BlockSharing):
            engine.follow(self._cluster[0])
        if self._cluster is not None and isinstance(engine, DiskPlacement):
            engine.choose_disks(self._cluster[1])

    def convert(self, engine: ObjectStore, *, empty: bool = False) -> None:
        """Switches to an engine that has the present one as ``StoreOptions.former``. Running calls stay valid.

        :param empty: the store and its log have nothing, and no call is running.
        """
        assert not self.converted, "a store is converted once"
        self._introduce(engine)
        self._use(engine)
        self.converted = True
        if empty and self._own is not None and self.small_writes is not None:
            self.with_undo_log(self.small_writes.files)

    def abandon(self) -> ObjectStore:
        """Makes all further calls fail, also those of the log. Returns the former engine, which is still open."""
        engine, self.checksums = self.engine, None
        self._use(AbsentStore())
        return engine

    @property
    def is_absent(self) -> bool:
        """Whether this is the store of a node that runs without its disks."""
        return isinstance(self.engine, AbsentStore)

    def cover_marks(self, flush_marks: Callable[[], None]) -> bool:
        """See ``ChecksummedStore``. Returns whether a replay of a log restores recovery's marks."""
        if self.small_writes is not None:
            self.small_writes.flush_marks_with(flush_marks)
        if self.direct is not None:
            self.direct.cover_marks(flush_marks)
        return self.direct is not None or (self.small_writes is not None and self.commits is not None)

    def place_of(self, key: ShardKey, offset: int, length: int) -> tuple[Ticket, int] | None:
        """The open file and the offset to prefetch, after ``try_read_into`` has missed the page cache."""
        if self.checksums is not None:
            return self.checksums.place_of(key, offset, length)
        return self.engine.place_of(key, offset, length) if isinstance(self.engine, DirectFiles) else None

    def try_summary(self, key: ShardKey) -> int | None:
        """As ``summary``; ``None`` if that would wait."""
        part = self._own or self.checksums
        return None if part is None else part.try_summary(key)

    @property
    def checksum_losses(self) -> int:
        """As in ``ChecksummedStore``."""
        return 0 if self._own is None else self._own.checksum_losses

    def unknown_keys(self) -> Iterator[ShardKey]:
        """The live shards that lack checksums."""
        return filterfalse(self.known, self.keys()) if self._own is None else self._own.unknown_keys()

    def read_batch(self, keys: Sequence[ShardKey], bytes_max: int) -> Iterator[NewShard | None]:
        """As in ``ChecksummedStore``, but may stop early. The caller reads the rest singly, which reports errors."""
        with suppress(StoreError):
            yield from () if self._own is None else self._own.read_batch(keys, bytes_max)

    def create_many(self, shards: Sequence[NewShard], vouched: Set[ShardKey], *, durable: bool) -> None:
        """Creates shards that do not exist, with one flush if the engine can. Only those in ``vouched`` get checksums.

        :param durable: also after an error, those that exist survive a power loss.
        """
        keys = [one.key for one in shards]
        if self.direct is not None:
            if self.small_writes is not None:
                self.small_writes.void_all(keys, gone=True)
            self.direct.create_batch(shards, vouched)
            return
        flushes_once = durable and self.commits is not None
        try:
            for key, size, pieces in shards:
                incoming = self.receive(key, size, sparse=True)
                try:
                    for offset, data in pieces:
                        incoming.write(data, offset_bytes=offset)
                    incoming.finish(durable=durable and not flushes_once)
                finally:
                    incoming.discard()
                if key not in vouched:
                    self.doubt(key)
        finally:
            if flushes_once:
                self.sync(keys)

    def upkeep(self) -> None:
        self.checked.upkeep()
        self.after_upkeep()

    def prepare_retiring(self, keys: Sequence[ShardKey], epoch: int) -> None:
        """Batches the queries and flushes that ``retire`` would make for each shard. None may change meanwhile."""
        for version in (None, epoch):
            self.preload(keys, epoch=version)
        if self.small_writes is not None:
            self.small_writes.void_all(keys)

    def sync_stale(self) -> None:
        (self.log or self.engine).sync_stale()

    def flush_groups(self, keys: Sequence[ShardKey]) -> list[Sequence[ShardKey]]:
        """Divides the shards into groups that threads may ``sync`` in parallel."""
        if self.direct is not None:
            return self.direct.by_disk(keys)
        files = len(keys) if self.flushes_apart else 0
        if not files and self.small_writes is not None and self.engine.flushes_apart:
            files = self.small_writes.count_unlogged(keys)
        # The threads flush different files, so that these share one commit of the file system.
        count = 1 if len(keys) < 3 else max(1, min(FLUSH_THREADS, (files + 1) // 2))
        return [keys[first::count] for first in range(count)]

    @property
    def flushes_apart(self) -> bool:
        return (self.log is None or not self.log.makes_durable) and self.engine.flushes_apart

    @property
    def drains_disks(self) -> bool:
        return self.engine.drains_disks

    # Changes go through the log of the base directory.
    create = _by("_logged", ObjectStore.create)
    receive = _by("_logged", ObjectStore.receive)
    write = _by("_logged", ObjectStore.write)
    try_write = _by("_logged", ObjectStore.try_write)
    discard = _by("_logged", ObjectStore.discard)
    remove = _by("_logged", ObjectStore.remove)
    remove_many = _by("_logged", ObjectStore.remove_many)
    retire = _by("_logged", ObjectStore.retire)
    revive = _by("_logged", ObjectStore.revive)
    put_back = _by("_logged", ObjectStore.put_back)
    wipe = _by("_logged", ObjectStore.wipe)
    sync = _by("_logged", ObjectStore.sync)
    close = _by("_logged", ObjectStore.close)

    # Reads, and changes that the log need not know, go through core's checksums, if the engine has them added.
    read_into = _by("checked", ObjectStore.read_into)
    try_read_into = _by("checked", ObjectStore.try_read_into)
    read_stale_into = _by("checked", ObjectStore.read_stale_into)
    blank = _by("checked", ObjectStore.blank)
    extents = _by("checked", ObjectStore.extents)
    digest = _by("checked", ObjectStore.digest)
    verify = _by("checked", ObjectStore.verify)
    accept = _by("checked", ObjectStore.accept)
    vouched = _by("checked", ObjectStore.vouched)
    summary = _by("checked", ObjectStore.summary)
    known = _by("checked", ObjectStore.known)
    doubt = _by("checked", ObjectStore.doubt)
    ready = _by("checked", ObjectStore.ready)
    stage = _by("checked", ObjectStore.stage)
    unstage = _by("checked", ObjectStore.unstage)
    exchange = _by("checked", ObjectStore.exchange)
    finish_exchanges = _by("checked", ObjectStore.finish_exchanges)
    purge_stale = _by("checked", ObjectStore.purge_stale)

    # The engine answers the rest.
    exists = _by("engine", ObjectStore.exists)
    existing = _by("engine", ObjectStore.existing)
    preload = _by("engine", ObjectStore.preload)
    size = _by("engine", ObjectStore.size)
    stale_size = _by("engine", ObjectStore.stale_size)
    keys = _by("engine", ObjectStore.keys)
    inode_keys = _by("engine", ObjectStore.inode_keys)
    stale_keys = _by("engine", ObjectStore.stale_keys)
    modified_ns = _by("engine", ObjectStore.modified_ns)
    stored_digest = _by("engine", ObjectStore.stored_digest)
    drop_stale = _by("engine", ObjectStore.drop_stale)
    drop_many_stale = _by("engine", ObjectStore.drop_many_stale)
    release = _by("engine", ObjectStore.release)
    reserved = _by("engine", ObjectStore.reserved)
    unshared = _by("engine", ObjectStore.unshared)
    closest = _by("engine", ObjectStore.closest)
    allocations = _by("engine", ObjectStore.allocations)
    usage = _by("engine", ObjectStore.usage)
    disks = _by("engine", ObjectStore.disks)
    weights = _by("engine", ObjectStore.weights)
    reweigh = _by("engine", ObjectStore.reweigh)
    misplaced = _by("engine", ObjectStore.misplaced)
    relocate = _by("engine", ObjectStore.relocate)
    add_disk = _by("engine", ObjectStore.add_disk)
    remove_disk = _by("engine", ObjectStore.remove_disk)
    drain_disk = _by("engine", ObjectStore.drain_disk)
    uses_disk = _by("engine", ObjectStore.uses_disk)
