"""The SQLite database of one disk, which holds the layouts of its shards.

Python releases the interpreter lock for each row that SQLite takes or returns, and a busy event loop is slow to give it
back. A commit therefore writes many rows with each statement. Lookups have their own connection, so that they do not
wait for a commit.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain, starmap
from typing import Any, NamedTuple

from sheepdog.api import (
    INDEX_MASK,
    OWNER_MASK,
    VID_MASK,
    Disk,
    Reserve,
    StoreBusy,
    StoreDamaged,
    StoreDeviceError,
    StoreError,
    file_io,
)
from sheepdog_store_packs import records
from sheepdog_store_packs.alarm import Alarm
from sheepdog_store_packs.databases import full_as_oserror, open_database
from sheepdog_store_packs.inspection import ERRORS, Inspection
from sheepdog_store_packs.layout import LIVE, Name, Row
from sheepdog_store_packs.records import NAME, ROW, Pack, Slot, State, columns, name_of, numbers_record

type Columns = tuple[int, int, int, int]  # as ``records.columns`` returns them

FILE = "index.db"
LOG, SHARED_MEMORY = "-wal", "-shm"  # suffixes of SQLite's files; only earlier releases made the second
ROWS_AT_ONCE = 64  # of one statement
PAGE_ROWS = 4096  # of one query in a long listing
WAL_PAGES = 256  # SQLite copies its log into the file at this size, and never shrinks the log

LAYOUT_PAGE_ROWS = 1024  # of one query that returns whole layouts

_FULL = b"\1" * 1024  # the layers of most shards
_UPDATE = ", ".join(f"{field} = excluded.{field}" for field in (*Row._fields, "checksum"))
_NAMED = f"(VALUES {{}}) CROSS JOIN shards ON ({NAME}) = (column1, column2, column3, column4)"
_IOERR_CORRUPTFS = sqlite3.SQLITE_IOERR | 33 << 8  # Python has a name for it only with SQLite 3.34 or later
_UNREADABLE = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, _IOERR_CORRUPTFS)


class Changes(NamedTuple):
    """One transaction. ``None`` deletes a row."""

    shards: Mapping[Name, Row | None]
    slots: Mapping[int, Slot | None]
    due: Mapping[int, int | None]
    packs: Mapping[int, Pack | None]
    state: State


def unreadable_file(directory: str) -> str:
    """A file of the index that has unreadable blocks, or nothing. SQLite reports those as it reports damage.

    It waits for a passing error to end, and leaves the files in the page cache for the next attempt. It also drops
    SQLite's lock on them, so the caller must be about to replace or close the database.
    """
    for path in (os.path.join(directory, FILE + suffix) for suffix in ("", LOG)):
        with suppress(OSError):
            if file_io.read_content(path).unreadable:
                return path
    return ""


class Index:
    """Lookups are thread-safe. The caller runs one ``commit`` or ``check_files`` at a time.

    Every method raises ``StoreDamaged`` when it meets damage, and the errors of the store contract.
    """

    def __init__(self, disk: Disk, directory: str, alarm: Alarm, *, durable: bool) -> None:
        """Opens the database that ``salvage.prepare`` has left, and makes an earlier process's commits durable.

        :param durable: commits survive a power loss, otherwise only the end of the process.
        """
        self._disk = disk
        self._path = os.path.join(directory, FILE)
        self._alarm = alarm
        self._durable = durable
        self.reserve = Reserve(directory)
        self._reading = threading.Lock()
        self._inspecting = threading.Lock()
        self._closed = False
        with self._errors():
            self._writer, self._reader, self._inspector = self.reserve.use(lambda: self._open(durable))
        self._signature = signature_of(self._path)

    def _open(self, durable: bool) -> list[sqlite3.Connection]:
        with ExitStack() as opened, full_as_oserror(self._path):
            connections = []
            for _ in range(3):
                one = open_database(self._path)
                opened.callback(one.close)
                one.execute("PRAGMA user_version").fetchall()  # opens the log
                connections.append(one)
            connections[0].execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            connections[0].execute(f"PRAGMA wal_autocheckpoint = {WAL_PAGES}").fetchall()
            connections[0].execute("PRAGMA wal_checkpoint").fetchall()
            opened.pop_all()
        return connections

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._disk.trouble(error, f"writing {self._path}") from error
        except ERRORS as error:
            raise self._trouble(error) from error

    def _trouble(self, error: Exception) -> StoreError:
        code = getattr(error, "sqlite_errorcode", 0)
        if self._closed or code & 0xFF == sqlite3.SQLITE_BUSY:
            return StoreBusy(f"{self._path}: {error}")
        # A write to a part of an unreadable block fails too, and a new file cures that.
        if code == sqlite3.SQLITE_IOERR_WRITE and (path := unreadable_file(os.path.dirname(self._path))):
            return self.damaged(f"{path} has blocks that cannot be read")
        if code & 0xFF == sqlite3.SQLITE_IOERR and code not in _UNREADABLE:
            return StoreDeviceError(f"disk {self._disk.path} failed: {self._path}: {error}", path=self._disk.path)
        return self.damaged(str(error) or "a length in it is absurd")

    def damaged(self, why: str) -> StoreDamaged:
        """Raises the alarm, and returns the error for the caller.

        :raises StoreDeviceError: the whole disk has failed, which SQLite reports as a malformed database.
        """
        self._disk.check()
        return self._alarm.ring(f"{self._path} is damaged: {why}", index=True)

    def _query(self, sql: str, *values: int) -> list[Any]:  # Any: rows as the statement selects them
        with self._reading:
            try:
                return self._reader.execute(sql, values).fetchall()
            except ERRORS as error:
                raise self._trouble(error) from error

    def _integers(self, sql: str, *values: int) -> list[int]:
        """:param sql: returns the numbers as one text, for the reason in the module's docstring."""
        try:
            return list(map(int, (self._query(sql, *values)[0][0] or "").split()))
        except ValueError:
            raise self.damaged("a number is none") from None

    def close(self) -> None:
        """Closes the database. No commit may be running."""
        with self._reading, self._inspecting:
            self._closed = True
            for connection in (self._inspector, self._reader, self._writer):
                connection.close()

    # ---- damage

    def check_files(self) -> None:
        """Detects outside changes. SQLite would keep using a deleted file, or mix cached pages with an old copy."""
        if signature_of(self._path) != self._signature:
            raise self.damaged("something else has changed or removed its files")

    @contextmanager
    def inspected(self) -> Iterator[Inspection | None]:
        """The last commit as the disk has it, also if the files have lost their names; ``None`` if it is unreadable."""
        with self._inspecting:
            found = None
            with suppress(*ERRORS):
                self._inspector.executescript("PRAGMA shrink_memory; BEGIN")
                found = Inspection(self._inspector)
            try:
                yield found
            finally:
                with suppress(*ERRORS):
                    self._inspector.execute("ROLLBACK")

    def verify(self, *, rows: bool) -> None:
        """Raises the alarm if ``Inspection.fault`` finds one. Commits continue meanwhile."""
        with self.inspected() as found:
            if not self._closed and (fault := "it cannot be read" if found is None else found.fault(rows=rows)):
                raise self.damaged(fault)

    # ---- lookups

    def _checked(self, sql: str, *values: int) -> list[Any]:  # Any: integers
        """Rows of numbers, without their checksums."""
        rows = self._query(sql, *values)
        if not all(map(records.is_intact, rows)):
            raise self.damaged("a row does not match its checksum")
        return [row[:-1] for row in rows]

    def state(self) -> State:
        rows = self._checked("SELECT end, commits, checksum FROM state")
        if len(rows) != 1:
            raise self.damaged("its state is missing")
        return State(*rows[0])

    def format(self) -> int:
        return int(self._query("PRAGMA user_version")[0][0])

    def packs(self) -> dict[int, Pack]:
        rows = self._checked("SELECT pack, length, stamp_at, version, checksum FROM packs")
        return {row[0]: Pack(*row[1:]) for row in rows}

    def frozen(self) -> set[int]:
        """The families that have lost rows (see ``salvage``)."""
        return set(self._integers("SELECT group_concat(family, ' ') FROM frozen"))

    def is_empty(self) -> bool:
        return not self._query("SELECT 1 FROM shards LIMIT 1")

    def count(self) -> int:
        return int(self._query("SELECT count(*) FROM shards")[0][0])

    def _shard(self, record: Sequence[Any]) -> tuple[Name, Row]:  # Any: as SQLite returns them
        found = records.read_shard(record)
        if found is None:
            raise self.damaged("a layout does not match its checksum")
        return found

    def row(self, name: Name) -> Row | None:
        sql = f"SELECT {NAME}, {ROW}, checksum FROM shards WHERE low = ? AND shard = ? AND high = ? AND epoch = ?"
        return next((self._shard(record)[1] for record in self._query(sql, *columns(name))), None)

    def rows(self, names: Sequence[Name]) -> dict[Name, Row]:
        """The rows of those versions that have one."""
        sql = f"SELECT {NAME}, {ROW}, checksum FROM {_NAMED}"
        parts = _in_parts(list(map(columns, names)), 4 * ROWS_AT_ONCE)
        return dict(self._shard(row) for marks, values in parts for row in self._query(sql.format(marks), *values))

    def identify(self, names: Sequence[Name]) -> dict[Name, tuple[int, int]]:
        """The family and the serial of each of these versions that has a row. The rows are not verified."""
        fields = " || ' ' || ".join(("low", "shard", "high", "epoch", "family", "serial"))
        found = {}
        for marks, values in _in_parts(list(map(columns, names))):
            numbers = self._integers(f"SELECT group_concat({fields}, ' ') FROM {_NAMED.format(marks)}", *values)
            for low, shard, high, epoch, family, serial in zip(*[iter(numbers)] * 6, strict=False):
                found[name_of(low, shard, high, epoch)] = family, serial
        return found

    def _columns(self, selection: str, *values: int) -> list[Columns]:
        sql = f"SELECT group_concat(low || ' ' || shard || ' ' || high || ' ' || epoch, ' ') FROM ({selection})"
        numbers = self._integers(sql, *values)
        low, shard, high, epoch = (numbers[first::4] for first in range(4))
        if numbers and not (
            0 <= min(low + high) <= max(low + high) <= INDEX_MASK and -1 <= min(shard) <= max(shard) < 256
        ):
            raise self.damaged("an object id is out of range")
        return list(zip(low, shard, high, epoch, strict=False))

    def pages(self) -> Iterator[list[Columns]]:
        """The names of all versions, a few thousand at a time."""
        after = (-1, 0, 0, 0)
        sql = f"SELECT {NAME} FROM shards WHERE ({NAME}) > (?, ?, ?, ?) ORDER BY {NAME} LIMIT {PAGE_ROWS}"
        while page := self._columns(sql, *after):
            yield page
            before, after = after, max(page)
            if after <= before:
                raise self.damaged("its names are out of order")

    def names(self) -> Iterator[Name]:
        """All versions, in no particular order."""
        return starmap(name_of, chain.from_iterable(self.pages()))

    def names_not_live(self) -> list[Name]:
        found = self._columns(f"SELECT {NAME} FROM shards INDEXED BY not_live WHERE epoch != {LIVE}")
        return list(starmap(name_of, found))

    def inode_names(self) -> list[Name]:
        """The live ones. The query also passes the first data object of each volume, and no other."""
        found = self._columns(f"SELECT {NAME} FROM shards WHERE low = 0 AND high >> 31 AND epoch = {LIVE}")
        return list(starmap(name_of, found))

    def page_end(self, first: int) -> int | None:
        """An index of objects above ``first``, so that about a page of rows lies between them; ``None`` at the end."""
        sql = f"SELECT low + 1 FROM shards WHERE low >= ? ORDER BY low LIMIT 1 OFFSET {4 * PAGE_ROWS}"
        rows = self._query(sql, first)
        if rows and not (isinstance(rows[0][0], int) and rows[0][0] > first):
            raise self.damaged("its names are out of order")
        return rows[0][0] if rows else None

    def live_texts(self, first: int, end: int) -> list[str]:
        """The live shards with an index in that range, each as "low,shard,high". Comparing them needs no parsing."""
        fields = "group_concat(low || ',' || shard || ',' || high, ' ')"
        sql = f"SELECT {fields} FROM shards WHERE low >= ? AND low < ? AND epoch = {LIVE}"
        return str(self._query(sql, first, end)[0][0] or "").split()

    def like(self, lows: Collection[int], shard: int, first_vid: int, last_vid: int) -> dict[Name, tuple[int, int]]:
        """The versions of that shard with these indexes in a range of volumes, with their overlays.

        Each has its number of shared blocks and its serial.
        """
        fields = "group_concat(low || ' ' || high || ' ' || epoch || ' ' || shared || ' ' || serial, ' ')"
        among = ",".join("?" * len(lows))
        sql = f"SELECT {fields} FROM shards WHERE low IN ({among}) AND shard = ? AND high BETWEEN ? AND ?"
        overlays = f"{sql} AND (high & {VID_MASK}) BETWEEN ? AND ?"
        numbers = self._integers(sql, *lows, shard, first_vid, last_vid)
        numbers += self._integers(overlays, *lows, shard, VID_MASK + 1, OWNER_MASK, first_vid, last_vid)
        rows = zip(*[iter(numbers)] * 5, strict=False)
        return {name_of(low, shard, high, epoch): (shared, serial) for low, high, epoch, shared, serial in rows}

    def sizes(self) -> Iterator[tuple[Name, int, int]]:
        """The used and the shared blocks of each live shard."""
        for numbers in self._scan(("low", "shard", "high", "used", "shared"), f"epoch = {LIVE}"):
            for _, low, shard, high, used, shared in zip(*[iter(numbers)] * 6, strict=False):
                yield name_of(low, shard, high, LIVE), used, shared

    def live_rows(self, after: int) -> tuple[int | None, list[tuple[Name, Row]]]:
        """The live shards in the next page of rows, and the last rowid of that page; ``None`` if there is no page."""
        numbers = " || ' ' || ".join(("rowid", *NAME.split(", "), *Row._fields[:6], "checksum", "hex(slots)"))
        layers = f"CASE layers WHEN x'{_FULL.hex()}' THEN '-' ELSE hex(layers) END"
        page = f"SELECT rowid, * FROM shards WHERE rowid > ? ORDER BY rowid LIMIT {LAYOUT_PAGE_ROWS}"
        text = self._query(f"SELECT group_concat({numbers} || ' ' || {layers}, ',') FROM ({page})", after)[0][0]
        last, found = after, []
        try:
            for line in text.split(",") if text else ():
                *fields, slots, blocks = line.split(" ")
                rowid, *values, checksum = map(int, fields)
                blobs = bytes.fromhex(slots), _FULL if blocks == "-" else bytes.fromhex(blocks)
                if values[3] == LIVE:
                    found.append(self._shard((*values, *blobs, checksum)))
                last = max(last, rowid)
        except ValueError, IndexError:
            raise self.damaged("a number is none") from None
        if text and last <= after:
            raise self.damaged("its rows are out of order")
        return last if text else None, found

    def _scan(self, fields: Sequence[str], condition: str = "true") -> Iterator[list[int]]:
        """The rowid and these fields of each such shard, as one list for each page."""
        text, after = " || ' ' || ".join(("rowid", *fields)), 0
        page = f"SELECT rowid, * FROM shards WHERE rowid > ? AND {condition} ORDER BY rowid LIMIT {PAGE_ROWS}"
        while numbers := self._integers(f"SELECT group_concat({text}, ' ') FROM ({page})", after):
            before, after = after, max(numbers[:: len(fields) + 1])
            if after <= before:
                raise self.damaged("its rows are out of order")
            yield numbers

    def members(self, family: int) -> list[tuple[Name, Row]]:
        """All versions in the family, checked by its digest, because an overlooked member would lose its blocks."""
        digest = "SELECT digest FROM families WHERE family = ?1"
        rows = self._query(  # one statement, so that no commit comes between
            f"SELECT {NAME}, {ROW}, checksum FROM shards WHERE family = ?1 "
            f"UNION ALL SELECT {'0, ' * 12} ifnull(({digest}), 0)",
            family,
        )
        found = list(map(self._shard, rows[:-1]))
        if sum(row[-1] for row in rows[:-1]) != rows[-1][-1]:
            raise self.damaged("a layout is missing or outdated")
        return found

    def slots(self, families: Collection[int]) -> dict[int, Slot]:
        """The slots of these families, by address."""
        fields = " || ' ' || ".join(("slot", "family", "size", "reserved", "held", "checksum"))
        numbers = self._integers(f"SELECT group_concat({fields}, ' ') FROM slots {_among(families)}", *families)
        rows = list(zip(*[iter(numbers)] * 6, strict=False))
        if not all(map(records.is_intact, rows)):
            raise self.damaged("a slot does not match its checksum")
        return {at: Slot(family, size, bool(reserved), held) for at, family, size, reserved, held, _ in rows}

    def families_with_members(self, among: Collection[int]) -> set[int]:
        """Those that have members in either of two tables, so one damaged page cannot make a family look extinct."""
        found = (f"SELECT family FROM {table} {_among(among)}" for table in ("shards", "families"))
        return set(self._integers(f"SELECT group_concat(family, ' ') FROM ({' UNION '.join(found)})", *among, *among))

    def families_in(self, pack: int) -> set[int]:
        """The families that have a slot in the pack."""
        sql = "SELECT group_concat(family, ' ') FROM slots WHERE slot >= ? AND slot < ?"
        return set(self._integers(sql, pack << 32, pack + 1 << 32))

    def slot_bytes(self, pack: int) -> int:
        """The sizes of all slots in the pack. The rows are not verified."""
        sql = "SELECT CAST(total(size) AS INTEGER) FROM slots WHERE slot >= ? AND slot < ?"
        return int(self._query(sql, pack << 32, pack + 1 << 32)[0][0])

    def pack_in_use(self, pack: int) -> bool:
        return bool(self._query("SELECT 1 FROM slots WHERE slot >= ? AND slot < ? LIMIT 1", pack << 32, pack + 1 << 32))

    def confirm_empty(self, packs: set[int]) -> None:
        """Checks that the second list of slots has none in these packs either. Reads all of it."""
        sql = "SELECT group_concat(DISTINCT slot >> 32) FROM slots INDEXED BY slots_by_family"
        if packs and not packs.isdisjoint(self._integers(f"SELECT replace(({sql}), ',', ' ')")):
            raise self.damaged("a slot is missing")

    def due(self, after: int, count: int = PAGE_ROWS) -> list[tuple[int, int]]:
        """Some families that wait for a reclaim pass, in order, each with the number of its lock."""
        page = f"SELECT * FROM due WHERE family > ? ORDER BY family LIMIT {count}"
        numbers = iter(self._integers(f"SELECT group_concat(family || ' ' || lock, ' ') FROM ({page})", after))
        return sorted(zip(numbers, numbers, strict=False))

    # ---- changes

    def commit(self, changes: Changes) -> None:
        """Writes one transaction. On a full disk it uses the reserve, because removals must still be possible."""
        with self._changing():
            self.reserve.use(lambda: self._commit(changes))

    def flush(self) -> None:
        """Makes the commits so far survive a power loss, even if the index is not durable."""
        with self._changing(), full_as_oserror(self._path):
            self._writer.execute("PRAGMA wal_checkpoint").fetchall()

    def set_format(self, number: int) -> None:
        """Durably sets the format that the database states."""

        def write() -> None:
            with full_as_oserror(self._path):
                self._writer.execute(f"PRAGMA user_version = {number}")

        if self.format() != number:
            with self._changing():
                self.reserve.use(write)
            if not self._durable:
                self.flush()

    def thaw(self) -> None:
        """Unfreezes all families."""
        with self._changing(), full_as_oserror(self._path):
            self._writer.execute("DELETE FROM frozen")

    @contextmanager
    def _changing(self) -> Iterator[None]:
        self.check_files()
        try:
            with self._errors():
                yield
        finally:
            self._signature = signature_of(self._path)

    def _commit(self, changes: Changes) -> None:
        shards, slots, due, packs, state = changes
        try:
            with full_as_oserror(self._path):
                self._writer.execute("BEGIN")
                self._write(
                    f"INSERT INTO shards VALUES {{}} ON CONFLICT ({NAME}) DO UPDATE SET {_UPDATE}",
                    [records.shard_record(name, row) for name, row in shards.items() if row is not None],
                )
                self._write(
                    f"DELETE FROM shards WHERE rowid IN (SELECT shards.rowid FROM {_NAMED})",
                    [columns(name) for name, row in shards.items() if row is None],
                )
                for table, key, rows in (("slots", "slot", slots), ("packs", "pack", packs)):
                    kept = [numbers_record(at, *row) for at, row in rows.items() if row]
                    self._write(f"REPLACE INTO {table} VALUES {{}}", kept)
                    self._write(f"DELETE FROM {table} WHERE {key} IN ({{}})", [(at,) for at in rows if not rows[at]])
                self._write("REPLACE INTO due VALUES {}", [item for item in due.items() if item[1] is not None])
                self._write("DELETE FROM due WHERE family IN ({})", [(f,) for f, lock in due.items() if lock is None])
                self._writer.execute("UPDATE state SET end = ?, commits = ?, checksum = ?", numbers_record(*state))
                self._writer.execute("COMMIT")
        except BaseException:
            with suppress(*ERRORS):  # SQLite has rolled back after most errors
                self._writer.execute("ROLLBACK")
            raise

    def _write(self, sql: str, rows: Sequence[tuple[object, ...]]) -> None:
        for marks, values in _in_parts(rows):
            self._writer.execute(sql.format(marks), values)


def _in_parts[T](rows: Sequence[tuple[T, ...]], count: int = ROWS_AT_ONCE) -> Iterator[tuple[str, list[T]]]:
    """The placeholders and the values for each statement."""
    for first in range(0, len(rows), count):
        some = rows[first : first + count]
        yield ",".join([f"({','.join('?' * len(some[0]))})"] * len(some)), [value for row in some for value in row]


def signature_of(database: str) -> list[tuple[int, int, int]]:
    """A value that changes with each change of the database or its log."""
    found = []
    for path in (database, database + LOG):
        with suppress(OSError):
            status = os.stat(path)
            found.append((status.st_ino, status.st_size, status.st_mtime_ns))
    return found


def _among(families: Collection[int]) -> str:
    return f"WHERE family IN ({','.join('?' * len(families))})"
