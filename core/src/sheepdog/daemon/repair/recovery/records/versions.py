"""Indexes and reads the versions that this node has of its shards: the live one, and the stale ones."""

from __future__ import annotations

import threading
from collections.abc import Callable, Set
from functools import partial
from struct import Struct
from typing import TypeVar

from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, BadBlocks
from sheepdog.daemon.repair.recovery.transfer import bad_blocks, differences
from sheepdog.daemon.repair.recovery.transfer.fingerprints import Fingerprinter
from sheepdog.errors import ObjectNotFound, StoreBusy
from sheepdog.model.ordering import PART
from sheepdog.toolkit.held import INSIDE, PART_BYTES, held, size_of
from sheepdog.wire.without_zeros import HEAD_BYTES, PIECE_HEAD_BYTES, Held

T = TypeVar("T")

# The variant of a reply: the epoch of the version (0 for none), ``Progress.lossy``, the epoch of a removal, whether the
# data is unverified, whether the node has active clients, whether the shard is reserved, and a value that depends on
# the request's flag (``WITHOUT_ZEROS``, ``ASKER_COMPARES``, ``BLOCK_HASHES``).
VERSION = Struct("<4xIIIIHHI")
SUSPECT = 2  # in the field "unverified", see ``Answer.suspect``
AWAITS_DISK = 3  # in that field of a reply without data, see ``Answer.awaits_disk``


class StaleIndex:
    """An index of this node's stale versions, because a directory scan for every request would take too long.

    Worker threads use it.
    """

    def __init__(self, store: Callable[[], ObjectStore]) -> None:
        """:param store: the store in use."""
        self._store = store
        self._lock = threading.Lock()
        self._moving = threading.Lock()  # held while a shard is marked stale, and during a purge
        self._epochs: dict[ShardKey, set[int]] | None = None
        self.edition = 0
        """Grows with each change."""
        self.resets = 0
        """Grows when the disks have changed."""

    def newest(self, key: ShardKey) -> int:
        """The epoch of the newest version, 0 for none."""
        with self._lock:
            return max(self._all().get(key, ()), default=0)

    def epochs(self, key: ShardKey) -> list[int]:
        """The epochs of all versions, the newest first."""
        with self._lock:
            return sorted(self._all().get(key, ()), reverse=True)

    def oids(self) -> set[int]:
        """All objects that have a stale version."""
        with self._lock:
            return {key.oid for key in self._all()}

    def keys(self) -> set[ShardKey]:
        with self._lock:
            return set(self._all())

    def newest_versions(self) -> dict[ShardKey, int]:
        """The epoch of the newest version of each shard."""
        with self._lock:
            return {key: max(epochs) for key, epochs in self._all().items()}

    def without_live_shard(self) -> list[ShardKey]:
        """The shards of which this node has only stale versions."""
        store, keys = self._store(), list(self.keys())
        parts = (keys[first : first + PART] for first in range(0, len(keys), PART))
        return [key for part in parts for key in set(part) - store.existing(part)]

    def _all(self) -> dict[ShardKey, set[int]]:
        if self._epochs is None:
            found: dict[ShardKey, set[int]] = {}
            lock = self._lock
            for key, epoch in self._store().stale_keys():
                found.setdefault(key, set()).add(epoch)
            if lock is not self._lock:
                return found  # of a store that has been replaced
            self._epochs = found
        return self._epochs

    def retire(self, key: ShardKey, epoch: int) -> None:
        """Marks the live shard stale, if it exists. A concurrent reader always finds one of the two versions."""
        assert epoch < LIVE, "the stale version would pass for a live one"
        with self._moving:
            if not self._add(key, epoch) and not self._store().exists(key):
                return  # it was marked stale under that epoch before, and that version stays
            try:
                self._store().retire(key, epoch)
            except ObjectNotFound:
                with self._lock:
                    epochs = self._all().get(key, set())
                    epochs.discard(epoch)
                    self.edition += 1
                    if not epochs:
                        self._all().pop(key, None)
            else:
                self._add(key, epoch)  # the index may have been reloaded meanwhile

    def _add(self, key: ShardKey, epoch: int) -> bool:
        """Returns whether that version is new in the index."""
        with self._lock:
            epochs = self._all().setdefault(key, set())
            new = epoch not in epochs
            epochs.add(epoch)
            self.edition += new
            return new

    def purge(self, due: Callable[[], bool], kept: Set[int] = frozenset()) -> None:
        """Deletes all stale versions but those of the objects in ``kept``, if ``due()``.

        A newer epoch cannot mark shards stale until this is over.
        """
        if kept:
            self.drop(due, self.oids() - kept)
            return
        with self._moving:
            if not due():
                return
            with self._lock:
                self._epochs = {}
                self.edition += 1
            self._store().purge_stale()

    def drop(self, due: Callable[[], bool], oids: Set[int]) -> int:
        """Deletes the stale versions of these objects, if ``due()``. Returns how many there were."""
        with self._moving:
            if not due():
                return 0
            with self._lock:
                gone = [(key, epoch) for key in list(self._all()) if key.oid in oids for epoch in self._all().pop(key)]
                self.edition += 1
            self._store().drop_many_stale(gone)
            return len(gone)

    def renew(self) -> None:
        """As ``forget``, for another store. A thread may hang in the former one, and hold the locks for ever."""
        self._lock, self._moving = threading.Lock(), threading.Lock()
        self.forget()

    def forget(self) -> None:
        """Drops the index after a change of disks. The next lookup scans the store."""
        with self._lock:
            self._epochs = None
            self.resets += 1


class VersionReader:
    """Reads the version of a shard that an epoch needs, from this sheep's store. Blocks; for worker threads."""

    def __init__(self, store: Callable[[], LocalStore], index: StaleIndex) -> None:
        self._store = store
        self._index = index

    def read(self, key: ShardKey, epoch: int, view: memoryview, offset: int) -> tuple[int, int]:
        """Reads the live shard, or else the newest stale version that is not older than ``epoch``.

        Returns the byte count and the epoch of the version. If there is no such version, the count is -1, and the epoch
        is that of the newest older version, or 0.
        """
        store = self._store()

        def read(version: int | None) -> int:
            if version is None:
                return store.read_into(key, view, offset_bytes=offset)
            return store.read_stale_into(key, version, view, offset_bytes=offset)

        count, version = self._of_version(key, epoch, read)
        return -1 if count is None else count, version

    def read_held(self, key: ShardKey, epoch: int, offset: int, length: int) -> tuple[Held | None, int]:
        """As ``read``, without zeros: as much from ``offset`` on as fits into a reply of ``length`` bytes."""
        return self._of_version(key, epoch, lambda version: self._held(key, version, offset, length))

    def read_hashes(self, key: ShardKey, epoch: int, *, verified: bool) -> tuple[bytes | None, int]:
        """As ``read``, but gives the list of ``differences.list_blocks``."""
        store = self._store() if verified else self._store().unverified
        return self._of_version(key, epoch, lambda version: differences.list_blocks(store, key, version))

    def read_fingerprints(self, key: ShardKey, epoch: int, printer: Fingerprinter) -> tuple[bytes | None, int]:
        """As ``read``, but gives the fingerprints of all blocks."""
        return self._of_version(key, epoch, partial(printer.of_shard, self._store(), key))

    def read_bad_blocks(self, key: ShardKey, epoch: int, *, was_torn: bool) -> tuple[tuple[int, BadBlocks] | None, int]:
        """As ``read``, but gives the size and the bad blocks."""
        store = self._store()
        find = partial(bad_blocks.find, store, key, was_torn=was_torn)
        return self._of_version(key, epoch, lambda one: (size_of(store, key, one), find(one)))

    def reserved(self, key: ShardKey, version: int) -> bool:
        """Whether the version's space is preallocated in a thin store."""
        return self._store().reserved(key, epoch=None if version == LIVE else version)

    def _held(self, key: ShardKey, epoch: int | None, offset: int, length: int) -> Held:
        store = self._store()
        size = size_of(store, key, epoch)
        room = length - HEAD_BYTES
        pieces: list[tuple[int, Buffer]] = []
        part_bytes = min((length + INSIDE) & ~INSIDE, PART_BYTES)  # the next request reads again what does not fit
        for at, data in held(store, key, epoch=epoch, offset=offset, part_bytes=part_bytes):
            room -= PIECE_HEAD_BYTES
            fits = data if len(data) <= room else data[: max(room, 0) // BLOCK_BYTES * BLOCK_BYTES]
            if fits:
                pieces.append((at, fits))
            if len(fits) < len(data):
                return Held(at + len(fits), size, pieces)
            room -= len(data)
        return Held(size, size, pieces)

    def _of_version(self, key: ShardKey, epoch: int, read: Callable[[int | None], T]) -> tuple[T | None, int]:
        """Calls ``read(None)`` for the live shard, or else ``read(newest)`` for a recent enough stale version."""
        store = self._store()
        for _ in range(3):  # the next round finds a shard that was marked stale between two lookups
            try:
                return read(None), LIVE
            except ObjectNotFound:
                pass
            newest = self._index.newest(key)
            try:
                if newest and newest >= epoch:
                    return read(newest), newest
            except ObjectNotFound:
                self._index.forget()
                continue
            if not store.exists(key):
                return None, newest
        raise StoreBusy(f"oid={key.oid:016x} is being moved")

    def vouched(self, key: ShardKey, version: int, offset: int, count: int) -> bool:
        """Whether checksums have verified the range. The caller asks right after it has read it."""
        epoch = None if version == LIVE else version
        return self._store().vouched(key, offset_bytes=offset, length_bytes=count, epoch=epoch)
