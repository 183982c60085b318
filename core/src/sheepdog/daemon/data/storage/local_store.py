"""The store of one node: a ``ChecksummedStore`` below the log of the base directory.

The *engine* is the store that a plugin supplies. The default one is a ``ChecksummedStore``, and the log then has only
the undo records of erasure-coded shards. ``edges.object_store`` makes a ``ChecksummedStore`` of any other engine.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.contracts.store_interfaces import ChecksummedStore, Integrity, Lineage, NewShard
from sheepdog.daemon.data.storage.absent_store import AbsentStore
from sheepdog.daemon.data.storage.forwarding import ForwardingStore
from sheepdog.daemon.data.storage.write_log import CodedLog, ReplicaChanges
from sheepdog.toolkit.filestore.direct import Located
from sheepdog.toolkit.filestore.open_files import Ticket
from sheepdog.toolkit.net.file_ranges import FileRange


def _decline(*_: object) -> None:
    pass


@dataclass(frozen=True, slots=True)
class Abilities:
    """What a store can do, where a declined call could not say it. The defaults are those of the plainest store."""

    shares_blocks: bool = False
    """As a ``BlockSharing`` store does."""
    is_thin: bool = False
    """It keeps the promises of ``OrderedCommits``, and a shard takes space only for its written blocks."""
    tells_bad_blocks: bool = False
    """It has the checksum of each block in a write log, and so can tell which blocks are bad, and which are new."""
    reopens: bool = True
    """The process can open it again after it has lost its disks."""
    thread_read_bytes_min: int = 2 << 20
    """A read of this size goes to a worker thread at once."""
    integrity: Integrity | None = None
    choose_disks: Callable[[Callable[[int], tuple[str, ...]]], None] | None = None
    """As in ``DiskPlacement``."""
    locate: Callable[[ShardKey, int, int], Located | None] | None = None
    """As in ``DirectFiles``."""
    place_of: Callable[[ShardKey, int, int], tuple[Ticket, int] | None] = _decline
    """The open file and the offset to prefetch, after ``try_read_into`` has missed the page cache."""
    unread: Callable[[ShardKey, int, int], tuple[FileRange, int] | None] = _decline
    """The file range that ``read_into`` would read, and the summary with which another node can verify it."""
    follow_passes: Callable[[Callable[[Callable[[], None]], None]], None] = _decline
    """Takes ``Batcher.defer``, with which the writes of one pass can share work."""


class _Unverified:
    """Reads the shards of a store as they are, even if they are corrupt."""

    def __init__(self, store: ChecksummedStore) -> None:
        self._store = store
        self.size, self.stale_size, self.extents = store.size, store.stale_size, store.extents

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._store.read_unverified(key, None, buffer, offset_bytes=offset_bytes)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._store.read_unverified(key, epoch, buffer, offset_bytes=offset_bytes)


class LocalStore(ForwardingStore):
    """Passes changes to the log, and all other calls to ``checked``.

    A running sheep has a log. A replay has none yet, and a simulated node may have none.
    """

    def __init__(self, engine: ObjectStore, checked: ChecksummedStore, abilities: Abilities) -> None:
        """:param checked: the engine itself, or its adapter."""
        self.log: CodedLog | None = None
        self.converted = False
        """The engine has taken over from the one that the cluster names."""
        self.is_absent = False
        """This is the store of a node that runs without its disks."""
        self._cluster: tuple[Lineage, Callable[[int], tuple[str, ...]]] | None = None
        self._use(engine, checked, abilities)

    @classmethod
    def absent(cls) -> LocalStore:
        """A store of which all calls fail."""
        store = cls(engine := AbsentStore(), engine, Abilities())
        store.is_absent = True
        return store

    def _use(self, engine: ObjectStore, checked: ChecksummedStore, abilities: Abilities) -> None:
        """Connects the parts from the bottom up, so that no thread sees a part that is newer than one below it."""
        self.engine, self.abilities = engine, abilities
        self._inner = self.checked = checked
        self.unverified = _Unverified(checked)
        if self.log is not None:
            self.log.use(checked)
        self.with_log(self.log)

    def with_log(self, log: CodedLog | None) -> LocalStore:
        """Passes all changes through this log from now on, which must use ``checked``. Returns this store."""
        self.log, self._logged = log, log or self.checked
        self.replicas: ReplicaChanges = self.checked if log is None else log.replicas
        return self

    def follow(self, lineage: Lineage, disks_for: Callable[[int], tuple[str, ...]]) -> None:
        """Gives the volumes' lineage and disks to this engine and to later ones."""
        self._cluster = lineage, disks_for
        self.checked.follow(lineage)
        if self.abilities.choose_disks is not None:
            self.abilities.choose_disks(disks_for)

    def convert(self, new: LocalStore) -> None:
        """Takes the engine of ``new``, whose ``StoreOptions.former`` is the present one. Running calls stay valid."""
        assert not self.converted, "a store is converted once"
        if self._cluster is not None:
            new.follow(*self._cluster)
        self._use(new.engine, new.checked, new.abilities)
        self.converted = True

    def abandon(self) -> ObjectStore:
        """Makes all further calls fail, also those of the log. Returns the former engine, which is still open."""
        former, self.is_absent = self.engine, True
        self._use(engine := AbsentStore(), engine, Abilities())
        return former

    def cover_marks(self, flush_marks: Callable[[], None]) -> bool:
        """See ``ChecksummedStore``. Returns whether the caller may leave the flush of the marks to the store."""
        self.replicas.cover_marks(flush_marks)
        return self.replicas is self.checked and self.abilities.tells_bad_blocks

    def create_many(self, shards: Sequence[NewShard], vouched: Set[ShardKey]) -> None:
        """As ``ChecksummedStore.create_batch``, also for erasure-coded shards."""
        if self.log is not None:
            self.log.void_all([one.key for one in shards], gone=True)
        self.replicas.create_batch(shards, vouched)

    def prepare_retiring(self, keys: Sequence[ShardKey], epoch: int) -> None:
        """Batches the queries and flushes that ``retire`` would make for each shard. None may change meanwhile."""
        for version in (None, epoch):
            self.preload(keys, epoch=version)
        if self.log is not None:
            self.log.void_all(keys)
