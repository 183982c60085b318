"""Core's checksums of the idle shards of one disk, in a database beside the index.

Each record has the serial of its layout as its key. So it stays with a version that is marked stale, and never meets
the content of a later creation. The index would grow fivefold with them, and each drop would wait for its commits.

Losing records is safe, because the scrub then compares those shards with other nodes. So the answer to any damage is
to begin again. The danger is a dropped record that returns, which would make intact data fail. The database therefore
counts its drops, and each flush then writes that count to a small file. A database with a lower count is outdated.
"""

from __future__ import annotations

import logging
import os
import sqlite3
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain, islice, takewhile
from struct import Struct
from typing import TypeVar

from sheepdog.api import Disk, Reserve, StoreBusy, file_io, remove_path
from sheepdog_store_packs.constants import BUSY, FILE_MODE
from sheepdog_store_packs.databases import full_as_oserror, open_database
from sheepdog_store_packs.index import LOG, SHARED_MEMORY, signature_of
from sheepdog_store_packs.inspection import ERRORS
from sheepdog_store_packs.records import is_intact, numbers_record

logger = logging.getLogger(__name__)

T = TypeVar("T")

FILE, END_FILE = "sums.db", "sums.end"
DROPS_AT_ONCE = 128  # in one transaction, for which first reads and writes of other shards wait
LOG_PAGES = 256  # with more, the log is copied into the database
SPARE_PAGES = 64  # and a quarter of the database; more free pages are given back
SHRUNK_PAGES_MAX = 4096  # in one call
_END = Struct("<qq")
_SCHEMA = """
PRAGMA auto_vacuum = INCREMENTAL;
PRAGMA journal_mode = WAL;
BEGIN;
CREATE TABLE sums (serial INTEGER PRIMARY KEY, record BLOB);
CREATE TABLE state (drops INTEGER);
CREATE TRIGGER dropped AFTER DELETE ON sums BEGIN UPDATE state SET drops = drops + 1; END;
INSERT INTO state VALUES ({});
COMMIT;
"""


def flushed_drops(directory: str) -> int:
    """The count that the database must have reached; 0 if that is not known."""
    with suppress(OSError), open(os.path.join(directory, END_FILE), "rb") as file:
        if len(raw := file.read()) == _END.size and is_intact(numbers := _END.unpack(raw)):
            return int(numbers[0])
    return 0


def current_drops(connection: sqlite3.Connection, directory: str) -> int:
    """:raises ERRORS: the database is damaged or outdated."""
    rows = connection.execute("SELECT drops FROM state").fetchall()
    if len(rows) != 1 or not isinstance(rows[0][0], int) or not flushed_drops(directory) <= rows[0][0] < 1 << 62:
        raise sqlite3.DatabaseError("it is outdated")
    return rows[0][0]


def record_of(connection: sqlite3.Connection, serial: int) -> bytes | None:
    rows = connection.execute("SELECT record FROM sums WHERE serial = ?", (serial,)).fetchall()
    return rows[0][0] if rows and isinstance(rows[0][0], bytes) else None


def _changed_rows(sql: str, values: Sequence[object], connection: sqlite3.Connection) -> int:
    return connection.execute(sql, values).rowcount


class SumRecords:
    """Thread-safe. Methods raise the errors of the store contract only if the database cannot even be removed."""

    def __init__(self, disk: Disk, directory: str, *, durable: bool) -> None:
        """What an earlier process has dropped is durably gone."""
        self._disk = disk
        self._directory = directory
        self._path = os.path.join(directory, FILE)
        self._durable = durable
        self._reserve = Reserve(directory)
        self._lock = threading.RLock()
        self._flushing = threading.Lock()
        self._connection: sqlite3.Connection | None = None  # the first record creates the database
        self._log_fd = self._end_fd = -1
        self._signature: object = None
        self._closed = False
        self._drops = self._flushed = flushed_drops(directory)
        if os.path.lexists(self._path):
            try:
                self._reserve.use(lambda: self._open(create=False))
            except (*ERRORS, OSError) as error:
                if isinstance(error, OSError) and error.errno in BUSY:
                    raise disk.trouble(error, f"opening {self._path}") from error
                self._give_up(error)

    def _open(self, *, create: bool) -> None:
        for suffix in ("", LOG, SHARED_MEMORY) if create else (SHARED_MEMORY,):
            remove_path(self._path + suffix)
        with ExitStack() as opened, full_as_oserror(self._path):
            connection = open_database(self._path)
            opened.callback(connection.close)
            if create:
                file_io.sync_directory(self._directory)  # an old log must never meet the new database
                connection.executescript(_SCHEMA.format(self._drops + 1))
            drops = current_drops(connection, self._directory)
            connection.executescript(
                f"PRAGMA synchronous = NORMAL; PRAGMA secure_delete = OFF; PRAGMA wal_autocheckpoint = {LOG_PAGES};"
                f"PRAGMA journal_size_limit = {2 * LOG_PAGES << 12}; PRAGMA wal_checkpoint"
            )
            file_io.sync_directory(self._directory)
            self._log_fd = os.open(self._path + LOG, os.O_RDONLY)
            opened.pop_all()
        self._connection, self._drops, self._signature = connection, drops, signature_of(self._path)

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(*ERRORS):
                connection.close()
            os.close(self._log_fd)

    def _give_up(self, why: object) -> None:
        logger.warning("%s: %s; the scrub computes the checksums of this disk again", self._path, why)
        self.clear()

    def clear(self) -> None:
        """No record is left."""
        with self._lock:
            try:
                if os.path.lexists(self._path) or self._connection is not None:
                    self._disk.check()
                    for suffix in ("", LOG, SHARED_MEMORY):
                        remove_path(self._path + suffix)
                    file_io.sync_directory(self._directory)
            except OSError as error:
                raise self._disk.lose(error, f"removing {self._path}") from error
            self._disconnect()

    def close(self) -> None:
        with self._lock:
            if self._connection is not None and signature_of(self._path) != self._signature:
                self._drops += 1  # so that the next start takes whatever is there for outdated
                self._write_end(self._drops)
            self._closed = True
            self._close_end()
            self._disconnect()

    def _use(self, work: Callable[[sqlite3.Connection], T], *, writes: bool = True) -> T | None:
        """``None`` if there is no database, or it has just been given up."""

        def attempt() -> T:
            assert connection is not None
            with full_as_oserror(self._path):
                return work(connection)

        with self._lock:
            if self._closed:
                raise StoreBusy(f"{self._disk.path} is no longer in use")
            if (connection := self._connection) is None:
                return None
            if signature_of(self._path) != self._signature:
                self._give_up("something else has changed or removed its files")
                return None
            try:
                result = self._reserve.use(attempt) if writes else work(connection)
            except (*ERRORS, OSError) as error:
                self._give_up(error)
                return None
            if writes:
                self._signature = signature_of(self._path)
            return result

    def load(self, serial: int) -> bytes | None:
        return self._use(lambda connection: record_of(connection, serial), writes=False)

    def load_many(self, serials: Sequence[int]) -> dict[int, bytes]:
        sql = f"SELECT serial, record FROM sums WHERE serial IN ({','.join('?' * len(serials))})"
        rows = self._use(lambda connection: connection.execute(sql, serials).fetchall(), writes=False)
        return {serial: record for serial, record in rows or () if serial in serials and isinstance(record, bytes)}

    def save(self, records: Mapping[int, bytes]) -> bool:
        """:param records: by serial. They share one transaction."""
        sql = f"REPLACE INTO sums VALUES {','.join(['(?, ?)'] * len(records))}"
        with self._lock:
            if self._connection is None and not self._closed:
                with suppress(*ERRORS, OSError):
                    self._open(create=True)
            return bool(self._use(partial(_changed_rows, sql, list(chain.from_iterable(records.items())))))

    def drop(self, serials: Sequence[int]) -> None:
        for first in range(0, len(serials), DROPS_AT_ONCE):
            some = serials[first : first + DROPS_AT_ONCE]
            self._delete(f"serial IN ({','.join('?' * len(some))})", some)

    def keep_only(self, serials: Iterator[int], end: int) -> None:
        """Drops the records below the serial ``end`` that are not among these, which are in order."""
        kept, after = chain(takewhile(lambda serial: serial < end, serials), [end]), 0
        while some := list(islice(kept, DROPS_AT_ONCE)):
            among = ",".join("?" * len(some))
            self._delete(f"serial > ? AND serial < ? AND serial NOT IN ({among})", [after, some[-1], *some])
            after = some[-1]

    def _delete(self, condition: str, values: Sequence[int]) -> None:
        with self._lock:
            self._drops += self._use(partial(_changed_rows, f"DELETE FROM sums WHERE {condition}", values)) or 0

    def flush(self, *, saved: bool = False) -> None:
        """Threads that come during a flush share the next one."""
        wanted = self._drops
        if self._flushed >= wanted and not saved:
            return
        with self._flushing:
            if self._flushed >= wanted and not saved:
                return
            try:
                with self._lock:
                    drops, fd = self._drops, os.dup(self._log_fd) if self._connection and self._durable else -1
                if fd >= 0:
                    try:
                        os.fdatasync(fd)
                    finally:
                        os.close(fd)
            except OSError as error:
                trouble = self._disk.trouble if error.errno in BUSY else self._disk.lose
                raise trouble(error, f"flushing {self._path}") from error
            with self._lock:
                if not self._closed:
                    self._write_end(drops)
            self._flushed = drops

    def _write_end(self, drops: int) -> None:
        """It needs no flush: a lower count only weakens the check."""
        with suppress(OSError):
            if self._end_fd < 0:
                self._end_fd = os.open(os.path.join(self._directory, END_FILE), os.O_WRONLY | os.O_CREAT, FILE_MODE)
            os.pwrite(self._end_fd, _END.pack(*numbers_record(drops)), 0)

    def _close_end(self) -> None:
        with self._lock:
            if self._end_fd >= 0:
                os.close(self._end_fd)
                self._end_fd = -1

    def upkeep(self) -> None:
        """Gives some of the space of dropped records back to the file system."""
        self._close_end()  # something may have replaced the file

        def work(connection: sqlite3.Connection) -> None:
            ((free, pages),) = connection.execute("SELECT * FROM pragma_freelist_count, pragma_page_count").fetchall()
            if free > SPARE_PAGES + pages // 4:
                connection.executescript(
                    f"PRAGMA incremental_vacuum({SHRUNK_PAGES_MAX}); PRAGMA wal_checkpoint(TRUNCATE)"
                )

        self._use(work)
