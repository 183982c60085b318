"""All shards of a sheep in one SQLite database, in blocks of 4 KiB that shards can share.

A shard maps each of its positions to a block, or to none for zeros. A block never changes: a write makes a new one, so
a copy of a shard is only a copy of its map. The write-ahead log is flushed only for what must be durable.
"""

from __future__ import annotations

import hashlib
import os
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from sheepdog import api
from sheepdog.api import Buffer, DiskInfo, ObjectNotFound, ObjectStore, ShardKey, StoreOptions, Usage, hookimpl

SHEEPDOG_API = (1, 3)
BLOCK = 4096
LIVE = -1  # in place of an epoch
ERRORS = {sqlite3.SQLITE_FULL: api.StoreFull, sqlite3.SQLITE_BUSY: api.StoreBusy, sqlite3.SQLITE_LOCKED: api.StoreBusy}
SCHEMA = """PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS version (id INTEGER PRIMARY KEY, oid BLOB, strip, epoch, size, UNIQUE (oid, strip, epoch));
CREATE TABLE IF NOT EXISTS block (id INTEGER PRIMARY KEY, data BLOB);
CREATE TABLE IF NOT EXISTS map (version INTEGER, at INTEGER, block INTEGER, PRIMARY KEY (version, at)) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS users ON map (block);
CREATE TRIGGER IF NOT EXISTS unmap AFTER DELETE ON version BEGIN DELETE FROM map WHERE version = old.id; END;
CREATE TRIGGER IF NOT EXISTS free AFTER DELETE ON map WHEN NOT EXISTS (SELECT 1 FROM map WHERE block = old.block)
    BEGIN DELETE FROM block WHERE id = old.block; END;"""


class SharingIncoming(api.Gathered):
    """Gathers chunks like its base class, or takes the blocks of another shard."""

    def __init__(self, store: SqliteStore, key: ShardKey, size_bytes: int, *, sparse: bool) -> None:
        super().__init__(store, key, size_bytes, sparse=sparse)
        self._sharing, self._target, self._size = store, key, size_bytes
        self._source: ShardKey | None = None

    def take(self, source: ShardKey) -> bool:
        if self._sharing.size(source) == self._size and self._sharing.can_share(self._target, source):
            self._source = source
        return self._source is not None

    def finish(self, *, durable: bool) -> None:
        if self._source is None:
            super().finish(durable=durable)
        else:
            self._sharing.share(self._target, self._source, LIVE, durable)


class SqliteStore(api.BlockSharing):
    def __init__(self, path: str) -> None:
        self._path = path
        self._lock = threading.RLock()  # one connection, used by one thread at a time
        self._db = sqlite3.connect(os.path.join(path, "shards.sqlite"), isolation_level=None, check_same_thread=False)
        self._db.executescript(SCHEMA)
        with self._transaction(durable=True) as db:  # version 1.0 had each shard in one row of this table
            db.execute("CREATE TABLE IF NOT EXISTS shard (oid, strip, epoch, data)")
            for oid, strip, epoch, data in db.execute("SELECT * FROM shard"):
                self._fill(self._new(ShardKey(int.from_bytes(oid, "big"), strip), epoch, len(data)), data, 0)
            db.execute("DROP TABLE shard")

    @contextmanager
    def _transaction(self, durable: bool = False) -> Iterator[sqlite3.Connection]:
        with self._lock:
            try:
                self._db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
                with self._db:  # commits, or rolls back after an exception
                    self._db.execute("BEGIN IMMEDIATE")
                    yield self._db
            except sqlite3.Error as error:
                code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_IOERR) & 0xFF
                if code in ERRORS:
                    raise ERRORS[code](str(error)) from error
                raise api.StoreDeviceError(f"{self._path}: {error}", path=self._path) from error

    def _find(self, key: ShardKey, epoch: int = LIVE) -> tuple[int, int]:
        """The id and the size of a version."""
        name = (key.oid.to_bytes(8, "big"), key.index, epoch)
        found = self._db.execute("SELECT id, size FROM version WHERE oid=? AND strip=? AND epoch=?", name).fetchone()
        if found is None:
            raise ObjectNotFound(f"no shard {key.oid:016x} index {key.index} epoch {epoch}")
        return found[0], found[1]

    def _new(self, key: ShardKey, epoch: int, size: int) -> int:
        """Replaces a version by one of zeros, and returns its id."""
        name = (key.oid.to_bytes(8, "big"), key.index, epoch)
        self._db.execute("DELETE FROM version WHERE oid=? AND strip=? AND epoch=?", name)
        return self._db.execute("INSERT INTO version VALUES (NULL, ?, ?, ?, ?)", (*name, size)).lastrowid or 0

    def _blocks(self, version: int, offset: int, length: int) -> tuple[int, bytearray]:
        """The offset and the content of the whole blocks around a range."""
        start, end = offset - offset % BLOCK, offset + length
        content = bytearray(end - start + -end % BLOCK)
        query = "SELECT at, data FROM map JOIN block ON block = id WHERE version=? AND at>=? AND at<?"
        for at, data in self._db.execute(query, (version, start, end)):
            content[at - start : at - start + BLOCK] = data
        return start, content

    def _fill(self, version: int, data: Buffer, offset: int) -> None:
        db, (start, content) = self._db, self._blocks(version, offset, len(data))
        content[offset - start : offset - start + len(data)] = data
        db.execute("DELETE FROM map WHERE version=? AND at>=? AND at<?", (version, start, start + len(content)))
        for at in range(0, len(content), BLOCK):
            if (block := content[at : at + BLOCK]) != bytes(BLOCK):
                number = db.execute("INSERT INTO block VALUES (NULL, ?)", (block,)).lastrowid
                db.execute("INSERT INTO map VALUES (?, ?, ?)", (version, start + at, number))

    def _map(self, key: ShardKey, epoch: int = LIVE) -> set[tuple[int, int]]:
        with self._transaction() as db:
            return set(db.execute("SELECT at, block FROM map WHERE version=?", self._find(key, epoch)[:1]))

    def _names(self, where: str) -> Iterator[tuple[ShardKey, int]]:
        with self._transaction() as db:
            rows = db.execute(f"SELECT oid, strip, epoch FROM version WHERE {where} ORDER BY 1, 2, 3").fetchall()
        return ((ShardKey(int.from_bytes(oid, "big"), strip), epoch) for oid, strip, epoch in rows)

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        with self._transaction(durable):
            self._fill(self._new(key, LIVE, size_bytes), data, offset_bytes)

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        with self._transaction(durable):
            self._fill(self._find(key)[0], data, offset_bytes)

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        return self.read_stale_into(key, LIVE, buffer, offset_bytes=offset_bytes)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        with self._transaction():
            version, size = self._find(key, epoch)
            count = max(0, min(len(buffer), size - offset_bytes))
            start, content = self._blocks(version, offset_bytes, count)
        buffer[:count] = content[offset_bytes - start :][:count]
        return count

    def remove(self, key: ShardKey) -> None:
        with self._transaction() as db:
            db.execute("DELETE FROM version WHERE id=?", self._find(key)[:1])

    def exists(self, key: ShardKey) -> bool:
        return any(self._names(f"oid = x'{key.oid:016x}' AND strip = {key.index} AND epoch = {LIVE}"))

    def size(self, key: ShardKey) -> int:
        return self.stale_size(key, LIVE)

    def stale_size(self, key: ShardKey, epoch: int) -> int:
        with self._transaction():
            return self._find(key, epoch)[1]

    def keys(self) -> Iterator[ShardKey]:
        return (key for key, _ in self._names(f"epoch = {LIVE}"))

    def stale_keys(self) -> Iterator[tuple[ShardKey, int]]:
        return self._names(f"epoch <> {LIVE}")

    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        epoch = LIVE if epoch is None else epoch
        buffer = bytearray(self.stale_size(key, epoch))
        self.read_stale_into(key, epoch, memoryview(buffer), offset_bytes=0)
        return hashlib.sha1(buffer, usedforsecurity=False).digest()

    def retire(self, key: ShardKey, epoch: int) -> None:
        with self._transaction() as db:
            version, _ = self._find(key)
            name = (key.oid.to_bytes(8, "big"), key.index, epoch)
            db.execute("DELETE FROM version WHERE oid=? AND strip=? AND epoch=?", name)
            db.execute("UPDATE version SET epoch=? WHERE id=?", (epoch, version))

    def revive(self, key: ShardKey, epoch: int) -> None:
        self.stale_size(key, epoch)
        if not self.exists(key):
            self.share(key, key, epoch, durable=True)

    def purge_stale(self) -> None:
        with self._transaction() as db:
            db.execute(f"DELETE FROM version WHERE epoch <> {LIVE}")

    def wipe(self) -> None:
        with self._transaction(durable=True) as db:
            db.execute("DELETE FROM version")

    def sync(self, keys: Iterable[ShardKey]) -> None:
        with self._transaction(durable=True) as db:  # flushing the log for any change flushes all commits before it
            db.execute("PRAGMA user_version = 1")

    def usage(self) -> Usage:
        disk = os.statvfs(self._path)
        with self._transaction() as db:
            used = db.execute("SELECT count(*) FROM block").fetchone()[0] * BLOCK
        return Usage(used, disk.f_frsize * disk.f_bavail, disk.f_frsize * disk.f_blocks)

    def disks(self) -> tuple[DiskInfo, ...]:
        return (DiskInfo(self._path, self.usage()),)

    def close(self) -> None:
        self._db.close()

    # ---- shared blocks

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> api.Incoming:
        return SharingIncoming(self, key, size_bytes, sparse=sparse)

    def can_share(self, key: ShardKey, source: ShardKey) -> bool:
        return key != source and self.exists(source)

    def share(self, key: ShardKey, source: ShardKey, epoch: int, durable: bool) -> None:
        """Makes the live shard ``key`` a copy of a version of ``source``."""
        with self._transaction(durable) as db:
            version, size = self._find(source, epoch)
            copy = self._new(key, LIVE, size)
            db.execute("INSERT INTO map SELECT ?, at, block FROM map WHERE version=?", (copy, version))

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        epoch = LIVE if epoch is None else epoch
        return _ranges(self._map(key, epoch), self.stale_size(key, epoch))

    def unshared(self, key: ShardKey, other: ShardKey) -> Sequence[tuple[int, int]]:
        if self.size(key) != self.size(other):
            return super().unshared(key, other)
        return _ranges(self._map(key) ^ self._map(other), self.size(key))

    def allocations(self) -> Iterator[api.Allocation]:
        alone = "NOT EXISTS (SELECT 1 FROM map AS other WHERE other.block = map.block AND other.version <> id)"
        query = f"SELECT oid, strip, count(at), count(at) FILTER (WHERE {alone}) FROM version"
        with self._transaction() as db:
            rows = db.execute(f"{query} LEFT JOIN map ON map.version = id WHERE epoch = {LIVE} GROUP BY id").fetchall()
        for oid, strip, used, exclusive in rows:
            yield api.Allocation(ShardKey(int.from_bytes(oid, "big"), strip), used * BLOCK, exclusive * BLOCK)


def _ranges(entries: set[tuple[int, int]], size: int) -> list[tuple[int, int]]:
    """The offset and length of each position that these map entries name."""
    return [(at, min(BLOCK, size - at)) for at in sorted({at for at, _ in entries})]


@hookimpl
def sheepdog_object_store(options: StoreOptions) -> ObjectStore:
    if len(options.disks) != 1:
        raise api.ConfigError(f"the sqlite store takes one disk directory, not {len(options.disks)}")
    return SqliteStore(options.disks[0])
