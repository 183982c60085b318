"""Makes a ``ChecksummedStore`` of any engine. This is the one place that asks which interfaces an engine has."""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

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
from sheepdog.daemon.data.storage.declining import DecliningStore
from sheepdog.daemon.data.storage.forwarding import ForwardingStore
from sheepdog.daemon.data.storage.local_store import Abilities, LocalStore
from sheepdog.daemon.data.storage.write_log import CodedLog, ReplicaChanges
from sheepdog.toolkit.filestore.direct import DirectFiles

FLUSH_THREADS = 4  # for the files of one group commit
WAITING_READ_BYTES_MIN = 512 << 10  # a store with its own checksums answers such a read only on a worker thread


def adapted(engine: ObjectStore, adapter: Callable[[ObjectStore], StoreAdapter] | None = None) -> LocalStore:
    """The store of this engine, without a log.

    :param adapter: is called if the engine is no ``ChecksummedStore``. The default one adds no checksums.
    """
    abilities = Abilities(
        shares_blocks=isinstance(engine, BlockSharing),
        is_thin=isinstance(engine, OrderedCommits),
        integrity=engine.integrity if isinstance(engine, SelfChecking) else None,
        choose_disks=engine.choose_disks if isinstance(engine, DiskPlacement) else None,
    )
    if isinstance(engine, DirectFiles):
        abilities = replace(abilities, place_of=engine.place_of)
    if not isinstance(engine, ChecksummedStore):
        checked = (adapter or StoreAdapter)(engine)
        return LocalStore(engine, checked, checked.extend(abilities))
    locate = engine.locate if isinstance(engine, DirectFiles) else None
    own = replace(abilities, tells_bad_blocks=True, thread_read_bytes_min=WAITING_READ_BYTES_MIN, locate=locate)
    return LocalStore(engine, engine, own)


class StoreAdapter(ForwardingStore, DecliningStore):
    """Passes on what the engine has, and declines the rest. ``checksums`` adds the checksums to it."""

    def __init__(self, engine: ObjectStore, *, durable: bool = True) -> None:
        """:param durable: as in ``StoreOptions``."""
        self.engine = self._inner = self._logged = engine
        self._durable = durable
        self._commits = engine if isinstance(engine, OrderedCommits) else None

    def extend(self, abilities: Abilities) -> Abilities:
        """The engine's abilities, as this adapter changes them."""
        return abilities

    def follow(self, lineage: Lineage) -> None:
        if isinstance(self.engine, BlockSharing):
            self.engine.follow(lineage)

    def lacks(self, key: ShardKey) -> bool:
        return self._commits is not None and self._commits.lacks(key)

    @property
    def reclaim_wanted(self) -> bool:
        return self._commits is not None and self._commits.reclaim_wanted

    def reclaim(self) -> None:
        if self._commits is not None:
            self._commits.reclaim()

    def confirm_synced(self) -> None:
        if self._commits is not None:
            self._commits.confirm_synced()

    def replaying(self) -> AbstractContextManager[None]:
        return nullcontext() if self._commits is None else self._commits.replaying()

    def read_unverified(self, key: ShardKey, epoch: int | None, buffer: memoryview, *, offset_bytes: int) -> int:
        if epoch is None:
            return self.engine.read_into(key, buffer, offset_bytes=offset_bytes)
        return self.engine.read_stale_into(key, epoch, buffer, offset_bytes=offset_bytes)

    def create_batch(self, shards: Sequence[NewShard], verified: Set[ShardKey]) -> None:
        _create_each(self, shards, verified, durable=self._durable)

    def by_disk(self, keys: Sequence[ShardKey]) -> list[Sequence[ShardKey]]:
        return _flush_groups(keys, len(keys) if self.flushes_apart else 0)


class ReplicaLog(CodedLog):
    """A log that has the changes of replicas too, so that none may go straight to the store below."""

    @property
    def replicas(self) -> ReplicaChanges:
        return self

    def count_unlogged(self, keys: Sequence[ShardKey]) -> int:
        """How many of these shards have changes that only a flush of their own makes durable."""
        return len(keys) if self._journal.failed else 0

    def try_create(self, key: ShardKey, data: Buffer, offset: int, size: int) -> bool:
        return False

    def try_share(self, key: ShardKey, source: ShardKey, size_bytes: int | None = None) -> bool:
        return False

    def create_batch(self, shards: Sequence[NewShard], verified: Set[ShardKey]) -> None:
        _create_each(self, shards, verified, durable=self._given.synced)

    def cover_marks(self, flush_marks: Callable[[], None]) -> None:
        pass

    def by_disk(self, keys: Sequence[ShardKey]) -> list[Sequence[ShardKey]]:
        return _flush_groups(keys, self.count_unlogged(keys) if self.flushes_apart else 0)


def _create_each(store: ObjectStore, shards: Sequence[NewShard], verified: Set[ShardKey], *, durable: bool) -> None:
    for key, size, pieces in shards:
        incoming = store.receive(key, size, sparse=True)
        try:
            for offset, data in pieces:
                incoming.write(data, offset_bytes=offset)
            incoming.finish(durable=durable)
        finally:
            incoming.discard()
        if key not in verified:
            store.doubt(key)


def _flush_groups(keys: Sequence[ShardKey], files: int) -> list[Sequence[ShardKey]]:
    """The threads flush different files, so that these share one commit of the file system."""
    count = 1 if len(keys) < 3 else max(1, min(FLUSH_THREADS, (files + 1) // 2))
    return [keys[first::count] for first in range(count)]
