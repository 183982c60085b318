"""Reads a whole index that may be damaged, and decides which of its rows can be trusted. Changes nothing.

The node verifies and salvages its index with this, and ``dog store`` reads the index of a stopped node.
"""

from __future__ import annotations

import os
import sqlite3
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from functools import cache
from typing import Any, NamedTuple

from sheepdog_store_packs import records
from sheepdog_store_packs.constants import INSIDE
from sheepdog_store_packs.databases import open_database
from sheepdog_store_packs.layout import Name, Row
from sheepdog_store_packs.records import FORMAT_WITHOUT_CHECKSUMS, NAME, ROW, Pack, Slot, State
from sheepdog_store_packs.stamps import STAMP_BYTES, pack_numbers, pack_path, read_stamp

ERRORS = (sqlite3.Error, UnicodeDecodeError, MemoryError)
"""What a damaged database raises. SQLite's message may quote damaged text, and a length may be absurd."""
PAGE_ROWS = 1024  # of one query
_SKIPS_MAX = 1024  # attempts to get past unreadable pages
_ROWID_MAX = (1 << 63) - 1
_SCHEMA_QUERY = "SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name"
_DIGESTS_QUERY = """
SELECT count(*) = (SELECT count(*) FROM families)
    AND ifnull(min(found IS (SELECT digest FROM families WHERE family = sums.family)), 1)
    AND ifnull(sum(found), 0) = (SELECT digest FROM state)
FROM (SELECT family, sum(checksum) AS found FROM shards GROUP BY family) AS sums
"""


def connect(path: str, *, with_log: bool = True) -> sqlite3.Connection:
    """A connection that neither changes the database nor its write-ahead log."""
    if not with_log:
        return open_database(path, "immutable=1")
    with ExitStack() as opened:
        reader = opened.enter_context(closing(open_database(path, "mode=ro")))
        # A reader alone would map the file -shm, so a writer takes the lock for this process first (see ``databases``).
        # The writer closes while the reader has the log open. Otherwise it would checkpoint the log and delete it.
        with closing(open_database(path, "mode=rw", timeout_s=0)) as writer:
            with suppress(*ERRORS):
                writer.execute("PRAGMA user_version").fetchall()
            reader.executescript("PRAGMA writable_schema = ON; PRAGMA user_version")
        opened.pop_all()
    return reader


class Untrusted(NamedTuple):
    """What the digests say about the rows that ``Inspection.shards`` has returned."""

    damaged: set[int]
    """The families that have lost rows."""
    outdated: set[int]
    """Those of them whose remaining rows may be outdated."""


class Inspection:
    """Inspects one database. No method raises an error for damage, except the constructor.

    :raises ERRORS: it is no database.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        connection.execute("PRAGMA writable_schema = ON")  # a damaged definition then hides only its own table
        ((self.format,),) = connection.execute("PRAGMA user_version").fetchall()
        self.checked = self.format != FORMAT_WITHOUT_CHECKSUMS
        self.flaws = 0
        """The damaged rows and unreadable pages that were met so far."""
        self._sound: Counter[int] = Counter()  # by family, the sum of the checksums of its intact rows
        self._damaged: Counter[int] = Counter()

    def _query(self, sql: str, *values: int) -> list[Any]:  # Any: rows as the statement selects them
        try:
            return self._connection.execute(sql, values).fetchall()
        except ERRORS:
            return []

    def _scan(self, table: str, fields: str) -> Iterator[list[object]]:
        """The rows that can be read. Each query returns many as one text, for the reason given in ``index``."""
        quoted = " || ' ' || ".join(f"quote({field})" for field in f"id, {fields}".split(", "))
        page = f"SELECT rowid AS id, {fields} FROM {table} NOT INDEXED WHERE rowid > ? ORDER BY rowid LIMIT ?"
        sql = f"SELECT CAST(group_concat({quoted}, x'0a') AS BLOB) FROM ({page})"
        after, limit, skips = -1, PAGE_ROWS, 0
        while skips < _SKIPS_MAX and after < _ROWID_MAX:
            found = self._query(sql, after, limit)
            if found and found[0][0] is None:
                return
            rows = [list(map(_value, line.split(b" "))) for line in found[0][0].split(b"\n")] if found else []
            last = rows[-1][0] if rows else None
            if isinstance(last, int) and last > after:
                yield from (row[1:] for row in rows)
                after, limit, skips = last, min(2 * limit, PAGE_ROWS), 0
            elif limit > 1:
                limit = 1
            else:
                self.flaws += 1
                after, skips = after + (1 << skips // 16), skips + 1

    def _numbers(self, table: str, fields: str) -> Iterator[list[Any]]:  # Any: integers
        """The intact rows of a table of numbers, without their checksums."""
        count = fields.count(",") + 1
        for row in self._scan(table, f"{fields}, checksum" if self.checked else fields):
            whole = len(row) == count + self.checked and all(isinstance(field, int) for field in row)
            if whole and (not self.checked or records.is_intact(row)):
                yield row[:count]
            else:
                self.flaws += 1

    # ---- the tables

    def state(self) -> State | None:
        """``None`` if it is damaged."""
        rows = list(self._numbers("state", "end, commits" if self.checked else "end"))
        if len(rows) != 1 or rows[0][0] < 0:
            return None
        return State(rows[0][0], rows[0][1] if self.checked else 0)

    def shards(self) -> Iterator[tuple[Name, Row]]:
        """The intact rows. ``untrusted`` may be called afterwards."""
        read = records.read_shard if self.checked else records.read_unchecked_shard
        self._sound.clear()
        self._damaged.clear()
        for record in self._scan("shards", f"{NAME}, {ROW}, {'checksum' if self.checked else 'used'}"):
            found = read(record) if len(record) == 13 else None
            self.flaws += found is None
            if len(record) == 13 and isinstance(family := record[4], int) and isinstance(record[12], int):
                (self._damaged if found is None else self._sound)[family] += record[12]
            if found is not None:
                yield found

    def slots(self) -> Iterator[tuple[int, Slot]]:
        for at, family, size, reserved, held in self._numbers("slots", "slot, family, size, reserved, held"):
            if at > 0 and 0 <= size <= records.SHARD_BYTES_MAX and not (at | size) & INSIDE:
                yield at, Slot(family, size, bool(reserved), held)

    def packs(self, directory: str) -> dict[int, Pack]:
        """The records of the packs. Format 1 has no such table, so they are derived from the slots."""
        if self.checked:
            return {row[0]: Pack(*row[1:]) for row in self._numbers("packs", "pack, length, stamp_at, version")}
        lengths = {at >> 32: (at & 0xFFFFFFFF) + slot.size for at, slot in self.slots()}
        return {number: adopted(directory, number, length) for number, length in lengths.items()}

    def families_in(self, table: str) -> set[int]:
        """:param table: ``due`` or ``frozen``."""
        return {row[0] for row in self._scan(table, "family") if row and isinstance(row[0], int)}

    # ---- verdicts

    def untrusted(self) -> Untrusted | None:
        """``None`` if the digests cannot be trusted either, so that any row may be outdated."""
        if not self.checked:
            return Untrusted(set(self._damaged), set())
        total = self._query("SELECT digest FROM state")
        if total == [(self._sound.total(),)]:
            return Untrusted(set(), set())
        digests = {row[0]: row[1] for row in self._families() if len(row) == 2 and isinstance(row[0], int)}
        if total != [(sum(digest for digest in digests.values() if isinstance(digest, int)),)]:
            return None
        damaged = {one for one in digests.keys() | self._sound.keys() if digests.get(one) != self._sound[one]}
        return Untrusted(damaged, {one for one in damaged if digests.get(one) != self._sound[one] + self._damaged[one]})

    def fault(self, *, rows: bool = True) -> str:
        """What is wrong with a database of the current format; empty if nothing is. Reads all of it.

        :param rows: also compares each layout and slot with its checksum, which takes ten times as long as the rest.
        """
        if self._query(_SCHEMA_QUERY) != _schema():
            return "the definition of a table is wrong"
        if self._query("PRAGMA integrity_check(1)") != [("ok",)]:
            return "its structure is inconsistent"
        if rows:
            found = self._scan("shards", f"{NAME}, {ROW}, checksum")
            wrong = sum(len(record) != 13 or records.read_shard(record) is None for record in found)
            self.flaws += wrong
            for _ in self.slots():
                pass
        self.packs("")
        if self.state() is None or self.flaws:
            return "a row does not match its checksum"
        return "" if self._query(_DIGESTS_QUERY) == [(1,)] else "rows are missing or outdated"

    def _families(self) -> Iterator[list[Any]]:  # Any: integers, unless they are damaged
        return self._scan("families", "family, digest")


def _value(text: bytes) -> object:
    """The reverse of SQLite's ``quote`` for integers and blobs; ``None`` for anything else."""
    try:
        return bytes.fromhex(text[2:-1].decode()) if text.startswith(b"X'") else int(text)
    except ValueError:
        return None


@cache
def _schema() -> list[Any]:  # Any: rows of sqlite_master
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(records.SCHEMA)
        return connection.execute(_SCHEMA_QUERY).fetchall()


def adopted(directory: str, number: int, length: int) -> Pack:
    """The record of a pack whose first block may hold data. Its stamp belongs behind everything that it has."""
    size = 0
    with suppress(OSError):
        size = (os.stat(pack_path(directory, number)).st_size + INSIDE) & ~INSIDE
    if size > length and read_stamp(directory, number, size - STAMP_BYTES) is not None:
        size -= STAMP_BYTES
    return Pack(length, max(size, length))


def commits_needed(directory: str, packs: Mapping[int, Pack]) -> int:
    """How many commits an index with these packs must have, according to the stamps.

    The packs that it does not name count too, because it may be older than they are, or have lost their rows.

    :raises OSError: the directory cannot be read.
    """
    places = dict.fromkeys(pack_numbers(directory), 0) | {number: pack.stamp_at for number, pack in packs.items()}
    stamps = (read_stamp(directory, number, at) for number, at in places.items())
    return max((stamp.commits for stamp in stamps if stamp is not None), default=0)
