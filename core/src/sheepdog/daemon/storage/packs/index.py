"""The SQLite database of one disk, which holds the layouts of its shards.

Python releases the interpreter lock for each row that SQLite takes or returns, and a busy event loop is slow to give it
back. A commit therefore writes many rows with each statement. Lookups have their own connection, so that they do not
wait for a commit.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from sheepdog.daemon.storage.packs.layout import LIVE, Name, Row
from sheepdog.daemon.storage.reserve import Reserve
from sheepdog.errors import ConfigError, StoreBusy, StoreDeviceError, StoreError
from sheepdog.model.ids import INDEX_MASK, VID_MASK
from sheepdog.model.overlays import OWNER_MASK
from sheepdog.toolkit.filestore.disk import Disk

FILE = "index.db"
FORMAT = 1
ROWS_AT_ONCE = 64  # of one statement
PAGE_ROWS = 4096  # of one query in a long listing

_SCHEMA = f"""
BEGIN;
CREATE TABLE shards (
    low INTEGER, shard INTEGER, high INTEGER, epoch INTEGER, family INTEGER, serial INTEGER, size INTEGER, used INTEGER,
    shared INTEGER, reserved INTEGER, slots BLOB, layers BLOB
);
CREATE UNIQUE INDEX by_name ON shards (low, shard, high, epoch);
CREATE INDEX by_family ON shards (family);
CREATE INDEX not_live ON shards (epoch) WHERE epoch != {LIVE};
CREATE TABLE slots (slot INTEGER PRIMARY KEY, family INTEGER, size INTEGER, reserved INTEGER, held INTEGER);
CREATE INDEX slots_by_family ON slots (family);
CREATE TABLE due (family INTEGER PRIMARY KEY, lock INTEGER);
CREATE TABLE state (end INTEGER);
INSERT INTO state VALUES (0);
PRAGMA user_version = {FORMAT};
COMMIT;
"""
_NAME = "low, shard, high, epoch"
_ROW = ", ".join(Row._fields)
_UPDATE = ", ".join(f"{field} = excluded.{field}" for field in Row._fields)


class Slot(NamedTuple):
    """What the index knows of a slot."""

    family: int
    size: int
    reserved: bool = False
    held: int = -1
    """How many blocks were referenced when the others were last freed; -1 if that is not known."""


class Changes(NamedTuple):
    """One transaction. ``None`` deletes a row."""

    shards: Mapping[Name, Row | None]
    slots: Mapping[int, Slot | None]
    due: Mapping[int, int | None]
    end: int


def _columns(name: Name) -> tuple[int, int, int, int]:
    return name.oid & INDEX_MASK, name.shard, name.oid >> 32, name.epoch


def _name(low: int, shard: int, high: int, epoch: int) -> Name:
    return Name(high << 32 | low, shard, epoch)


class Index:
    """Lookups are thread-safe. The caller runs one ``commit`` at a time."""

    def __init__(self, disk: Disk, directory: str, *, durable: bool, expected: bool) -> None:
        """Opens or creates the database. What an earlier process committed is durable afterwards.

        :param durable: commits survive a power loss, otherwise only the end of the process.
        :param expected: there are packs, so a new database would hide that their layouts are lost.
        :raises ConfigError: the database has a newer format.
        :raises StoreError: it cannot be used.
        """
        self._disk = disk
        self._path = os.path.join(directory, FILE)
        self.reserve = Reserve(directory)
        self._reading = threading.Lock()
        self._closed = False
        with self._errors():
            self._writer = self.reserve.use(lambda: self._open_writer(durable, expected))
            self._reader = self._connect()

    def _connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self._path, isolation_level=None, check_same_thread=False, cached_statements=512)

    def _open_writer(self, durable: bool, expected: bool) -> sqlite3.Connection:
        writer = self._connect()
        try:
            with _full_as_oserror():
                writer.execute("PRAGMA journal_mode = WAL")
                writer.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
                ((found,),) = writer.execute("PRAGMA user_version").fetchall()
                if not found and expected:
                    raise StoreError(
                        f"{self._path} is missing or empty; replace the disk, and recovery rebuilds its data"
                    )
                if not found:
                    writer.executescript(_SCHEMA)
                elif found != FORMAT:
                    raise ConfigError(
                        f"{self._path} has format {found}, but this sheep knows only {FORMAT}; upgrade it"
                    )
                writer.execute("PRAGMA wal_checkpoint").fetchall()
        except BaseException:
            writer.close()
            raise
        return writer

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._disk.trouble(error, f"writing {self._path}") from error
        except sqlite3.Error as error:
            raise self._trouble(error) from error

    def _trouble(self, error: sqlite3.Error) -> StoreError:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if self._closed or code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_NOMEM):
            return StoreBusy(f"{self._path}: {error}")
        return StoreDeviceError(f"disk {self._disk.path} failed: {self._path}: {error}", path=self._disk.path)

    def _query(self, sql: str, *values: int) -> list[Any]:  # Any: rows as the statement selects them
        with self._reading:
            try:
                return self._reader.execute(sql, values).fetchall()
            except sqlite3.Error as error:
                raise self._trouble(error) from error

    def close(self) -> None:
        """No commit may be running."""
        with self._reading:
            self._closed = True
            self._reader.close()
            self._writer.close()

    # ---- lookups

    def end(self) -> int:
        """No committed slot lies at or above this address."""
        return int(self._query("SELECT end FROM state")[0][0])

    def is_empty(self) -> bool:
        return not self._query("SELECT 1 FROM shards LIMIT 1")

    def count(self) -> int:
        return int(self._query("SELECT count(*) FROM shards")[0][0])

    def row(self, name: Name) -> Row | None:
        sql = f"SELECT {_ROW} FROM shards WHERE low = ? AND shard = ? AND high = ? AND epoch = ?"
        return next(map(Row._make, self._query(sql, *_columns(name))), None)

    def _names(self, selection: str, *values: int) -> list[Name]:
        """One row for all names, for the reason in the module's docstring."""
        sql = f"SELECT group_concat(low || ' ' || shard || ' ' || high || ' ' || epoch, ' ') FROM ({selection})"
        numbers = map(int, (self._query(sql, *values)[0][0] or "").split())
        return list(map(_name, numbers, numbers, numbers, numbers))

    def names(self) -> Iterator[Name]:
        """All versions, in no particular order."""
        after = (-1, 0, 0, 0)
        sql = f"SELECT {_NAME} FROM shards WHERE ({_NAME}) > (?, ?, ?, ?) ORDER BY {_NAME} LIMIT {PAGE_ROWS}"
        while page := self._names(sql, *after):
            yield from page
            after = max(map(_columns, page))

    def names_not_live(self) -> list[Name]:
        return self._names(f"SELECT {_NAME} FROM shards INDEXED BY not_live WHERE epoch != {LIVE}")

    def names_like(self, name: Name, first_vid: int, last_vid: int) -> list[Name]:
        """The versions of the same shard and index in a range of volumes, with their overlays."""
        sql = f"SELECT {_NAME} FROM shards WHERE low = ? AND shard = ? AND high BETWEEN ? AND ?"
        where = name.oid & INDEX_MASK, name.shard
        overlays = f"{sql} AND (high & {VID_MASK}) BETWEEN ? AND ?"
        return [
            *self._names(sql, *where, first_vid, last_vid),
            *self._names(overlays, *where, VID_MASK + 1, OWNER_MASK, first_vid, last_vid),
        ]

    def sizes(self) -> Iterator[tuple[Name, int, int]]:
        """The used and the shared blocks of each live shard."""
        fields = " || ' ' || ".join(("rowid", "low", "shard", "high", "used", "shared"))
        page = f"SELECT rowid, * FROM shards WHERE rowid > ? AND epoch = {LIVE} ORDER BY rowid LIMIT {PAGE_ROWS}"
        after = 0
        while text := self._query(f"SELECT group_concat({fields}, ' ') FROM ({page})", after)[0][0]:
            for rowid, low, shard, high, used, shared in zip(*[map(int, text.split())] * 6, strict=True):
                after = max(after, rowid)
                yield _name(low, shard, high, LIVE), used, shared

    def members(self, family: int) -> list[tuple[Name, Row]]:
        rows = self._query(f"SELECT {_NAME}, {_ROW} FROM shards WHERE family = ?", family)
        return [(_name(*row[:4]), Row._make(row[4:])) for row in rows]

    def slots(self, family: int) -> dict[int, Slot]:
        rows = self._query("SELECT slot, size, reserved, held FROM slots WHERE family = ?", family)
        return {slot: Slot(family, size, bool(reserved), held) for slot, size, reserved, held in rows}

    def _numbers(self, columns: str, table: str, families: Collection[int]) -> Iterator[int]:
        """These columns of the families' rows, in one row, for the reason in the module's docstring."""
        sql = f"SELECT group_concat({columns}, ' ') FROM {table} WHERE family IN ({','.join('?' * len(families))})"
        return map(int, (self._query(sql, *families)[0][0] or "").split())

    def families_with_members(self, among: Collection[int]) -> set[int]:
        return set(self._numbers("family", "shards", among))

    def slot_sizes(self, families: Collection[int]) -> dict[int, int]:
        """By address."""
        numbers = self._numbers("slot || ' ' || size", "slots", families)
        return dict(zip(numbers, numbers, strict=True))

    def pack_in_use(self, pack: int) -> bool:
        return bool(self._query("SELECT 1 FROM slots WHERE slot >= ? AND slot < ? LIMIT 1", pack << 32, pack + 1 << 32))

    def due(self, after: int) -> list[tuple[int, int]]:
        """Some families that wait for a reclaim pass, in order, each with the number of its lock."""
        return self._query(f"SELECT family, lock FROM due WHERE family > ? ORDER BY family LIMIT {PAGE_ROWS}", after)

    # ---- changes

    def commit(self, changes: Changes) -> None:
        """All or nothing. On a full disk it uses the reserve, because removals must still be possible."""
        with self._errors():
            self.reserve.use(lambda: self._commit(changes))

    def _commit(self, changes: Changes) -> None:
        shards, slots, due, end = changes
        try:
            with _full_as_oserror():
                self._writer.execute("BEGIN")
                self._write(
                    f"INSERT INTO shards VALUES {{}} ON CONFLICT ({_NAME}) DO UPDATE SET {_UPDATE}",
                    [(*_columns(name), *row) for name, row in shards.items() if row is not None],
                )
                self._writer.executemany(
                    "DELETE FROM shards WHERE low = ? AND shard = ? AND high = ? AND epoch = ?",
                    [_columns(name) for name, row in shards.items() if row is None],
                )
                self._write("REPLACE INTO slots VALUES {}", [(at, *slot) for at, slot in slots.items() if slot])
                self._write("DELETE FROM slots WHERE slot IN ({})", [(at,) for at, slot in slots.items() if not slot])
                self._write("REPLACE INTO due VALUES {}", [item for item in due.items() if item[1] is not None])
                self._write("DELETE FROM due WHERE family IN ({})", [(f,) for f, lock in due.items() if lock is None])
                if slots:
                    self._writer.execute("UPDATE state SET end = ?", (end,))
                self._writer.execute("COMMIT")
        except BaseException:
            with suppress(sqlite3.Error):  # SQLite has rolled back after most errors
                self._writer.execute("ROLLBACK")
            raise

    def _write(self, sql: str, rows: Sequence[tuple[object, ...]]) -> None:
        for first in range(0, len(rows), ROWS_AT_ONCE):
            some = rows[first : first + ROWS_AT_ONCE]
            marks = ",".join([f"({','.join('?' * len(some[0]))})"] * len(some))
            self._writer.execute(sql.format(marks), [value for row in some for value in row])


@contextmanager
def _full_as_oserror() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
        raise
