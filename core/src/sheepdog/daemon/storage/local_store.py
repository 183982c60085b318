"""The store of one node: a write log, checksums, and the *engine* that a store plugin supplies.

A change passes the log, the checksums and the engine, in this order. A read passes the last two. The log and the
checksums have only the methods to which they add something, and this class says which part answers each call.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from operator import attrgetter
from typing import Any, TypeVar, cast

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.contracts.store_interfaces import (
    BlockSharing,
    DiskPlacement,
    Lineage,
    NewShard,
    OrderedCommits,
    SelfChecking,
    ShardBatches,
)
from sheepdog.daemon.storage.checksums import Checksums
from sheepdog.daemon.storage.journal import Journal
from sheepdog.daemon.storage.small_writes import SmallWriteLog, SmallWrites
from sheepdog.daemon.storage.write_log import JournaledWrites

F = TypeVar("F", bound=Callable[..., Any])  # Any: each method keeps its own signature


def _by(part: str, method: F) -> F:
    """Lets that part of the store answer a method of the contract. The lookup adds no Python call."""
    return cast(F, property(attrgetter(f"{part}.{method.__name__}")))


class LocalStore(ObjectStore):
    """A running sheep has all three parts. A replay has no log yet, and a simulated node may have only an engine."""

    def __init__(self, engine: ObjectStore, checksums: Checksums | None = None) -> None:
        assert checksums is None or checksums.engine is engine, "the checksums belong to another engine"
        self.checksums = checksums
        self.log: JournaledWrites | SmallWrites | None = None
        self.small_writes: SmallWrites | None = None
        """The same as ``log``, unless the sheep has a journal for everything."""
        self.converted = False
        """The engine has taken over from the one that the cluster names."""
        self._cluster: tuple[Lineage, Callable[[int], tuple[str, ...]]] | None = None
        self._use(engine)

    def _use(self, engine: ObjectStore) -> None:
        """Connects the parts from the bottom up, so that no thread sees a part that is newer than one below it."""
        self.engine = engine
        if self.checksums is not None:
            self.checksums.use(engine)
        self.checked = self.checksums or engine
        """The store below the log."""
        if self.log is not None:
            self.log.use(self.checked, engine)
        self._logged = self.log or self.checked
        self.commits = engine if isinstance(engine, OrderedCommits) else None
        self.integrity = engine.integrity if isinstance(engine, SelfChecking) else None

    def with_journal(self, journal: Journal) -> LocalStore:
        """Makes all changes durable through the journal from now on. Returns this store."""
        assert self.log is None, "a store has one log"
        self._logged = self.log = JournaledWrites(self.checked, self.engine, journal)
        return self

    def with_small_writes(self, log: SmallWriteLog) -> LocalStore:
        """Makes small changes durable through this log from now on. Returns this store."""
        assert self.log is None, "a store has one log"
        self._logged = self.log = self.small_writes = SmallWrites(self.checked, self.engine, log)
        return self

    def follow(self, lineage: Lineage, disks_for: Callable[[int], tuple[str, ...]]) -> None:
        """Tells this engine, and a later one, as much about the cluster as it has interfaces for."""
        self._cluster = lineage, disks_for
        self._introduce(self.engine)

    def _introduce(self, engine: ObjectStore) -> None:
        if self._cluster is not None and isinstance(engine, BlockSharing):
            engine.follow(self._cluster[0])
        if self._cluster is not None and isinstance(engine, DiskPlacement):
            engine.choose_disks(self._cluster[1])

    def convert(self, engine: ObjectStore) -> None:
        """Switches to an engine that has the present one as ``StoreOptions.former``. Running calls stay valid."""
        assert not self.converted, "a store is converted once"
        self._introduce(engine)
        self._use(engine)
        self.converted = True

    def create_many(self, shards: Sequence[NewShard], vouched: Set[ShardKey], *, durable: bool) -> None:
        """Creates shards that do not exist, with one commit if the engine can. Only those in ``vouched`` get checksums.

        :param durable: also after an error, those that exist survive a power loss.
        """
        engine, keys = self.engine, [one.key for one in shards]
        if isinstance(engine, ShardBatches) and self.checksums is not None and self.small_writes is not None:
            self.small_writes.void_all(keys, gone=True)
            with self.small_writes.making(keys):
                self.checksums.create_many(engine, shards, vouched)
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

    def prepare_retiring(self, keys: Sequence[ShardKey], epoch: int) -> None:
        """Batches the queries and flushes that ``retire`` would make for each shard. None may change meanwhile."""
        for version in (None, epoch):
            self.preload(keys, epoch=version)
        if self.small_writes is not None:
            self.small_writes.void_all(keys)

    def sync_stale(self) -> None:
        (self.log or self.engine).sync_stale()

    def files_to_flush(self, keys: Sequence[ShardKey]) -> int:
        """How many of these shards ``sync`` would flush one by one, instead of with one append to the log."""
        if self.flushes_apart:
            return len(keys)
        return self.small_writes.count_unlogged(keys) if self.small_writes and self.engine.flushes_apart else 0

    @property
    def flushes_apart(self) -> bool:
        return (self.log is None or not self.log.makes_durable) and self.engine.flushes_apart

    @property
    def drains_disks(self) -> bool:
        return self.engine.drains_disks

    # Changes go through the write log.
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

    # Reads, and changes that the log need not know, go through the checksums.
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
    upkeep = _by("checked", ObjectStore.upkeep)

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
