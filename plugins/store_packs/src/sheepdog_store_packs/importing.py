"""Imports the checksums of releases 1.2 and 1.3, which kept one record for each idle shard.

Release 1.3 has them in the database ``sums.db``, by the serial of the layout, and release 1.2 in files that core reads.
A background pass copies each record to those blocks whose checksums were never recorded. A request for a shard that
the pass may not have reached imports it first, so no read is unverified meanwhile.

A record stays valid for such blocks when its shard changes, because every change records checksums. That no longer
holds once a side file is lost, which therefore ends the import.
"""

from __future__ import annotations

import logging
import os
import sqlite3
import threading
from array import array
from collections.abc import Callable
from contextlib import closing, suppress
from struct import Struct

from sheepdog.api import ShardKey, file_io, may_exist, remove_path
from sheepdog_store_packs.constants import FILE_MODE
from sheepdog_store_packs.databases import open_database
from sheepdog_store_packs.index import LOG, SHARED_MEMORY
from sheepdog_store_packs.inspection import ERRORS
from sheepdog_store_packs.layout import LIVE, Layout, Name
from sheepdog_store_packs.records import is_intact, numbers_record

logger = logging.getLogger(__name__)

FILE, END_FILE = "sums.db", "sums.end"
OUTDATED = 1 << 48  # more drops than a database ever has
IMPORTED_MAX = 100_000  # shards that are remembered, so that their next request need not check again

type SavedChecksums = Callable[[ShardKey, int | None, bytes | None], array[int] | None]

_END = Struct("<qq")


def _flushed_drops(directory: str) -> int:
    """The count of dropped records that the database must have reached; 0 if that is not known."""
    with suppress(OSError), open(os.path.join(directory, END_FILE), "rb") as file:
        if len(raw := file.read()) == _END.size and is_intact(numbers := _END.unpack(raw)):
            return int(numbers[0])
    return 0


def is_current(connection: sqlite3.Connection, directory: str) -> bool:
    """Whether the database is intact, and no older copy. A dropped record that returned would fail intact data."""
    with suppress(*ERRORS):
        rows = connection.execute("SELECT drops FROM state").fetchall()
        return len(rows) == 1 and isinstance(rows[0][0], int) and _flushed_drops(directory) <= rows[0][0] < 1 << 62
    return False


def record_of(connection: sqlite3.Connection, serial: int) -> bytes | None:
    with suppress(*ERRORS):
        rows = connection.execute("SELECT record FROM sums WHERE serial = ?", (serial,)).fetchall()
        return rows[0][0] if rows and isinstance(rows[0][0], bytes) else None
    return None


def remove_database(directory: str) -> None:
    """:raises OSError: it is still there."""
    for name in (FILE, FILE + LOG, FILE + SHARED_MEMORY, END_FILE):
        remove_path(os.path.join(directory, name))


def remove_unless_current(directory: str) -> None:
    """Prepares the import. :raises OSError: the database is outdated, and cannot be removed."""
    path = os.path.join(directory, FILE)
    if may_exist(path):
        remove_path(path + SHARED_MEMORY)
        with suppress(*ERRORS), closing(open_database(path, "mode=rw")) as connection:
            if is_current(connection, directory):
                return
        logger.warning("%s is damaged or outdated; the scrub computes the checksums of this disk again", path)
        remove_database(directory)
        file_io.sync_directory(directory)


def outdate_database(directory: str) -> None:
    """Makes release 1.3 take the database for outdated, because changes no longer drop its records.

    :raises OSError: that has failed.
    """
    if may_exist(os.path.join(directory, FILE)):
        fd = os.open(os.path.join(directory, END_FILE), os.O_WRONLY | os.O_CREAT, FILE_MODE)
        try:
            os.pwrite(fd, _END.pack(*numbers_record(_flushed_drops(directory) + OUTDATED)), 0)
            os.fsync(fd)
        finally:
            os.close(fd)
        file_io.sync_directory(directory)


class SavedRecords:
    """The records of one disk during the import. Thread-safe."""

    def __init__(self, directory: str, decode: SavedChecksums | None) -> None:
        self._decode = decode
        self.can_decode = decode is not None
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None
        self._imported: set[int] = set()
        if may_exist(path := os.path.join(directory, FILE)):
            with suppress(*ERRORS):
                self._connection = open_database(path, "mode=rw")

    def is_due(self, layout: Layout) -> bool:
        """Whether the shard may still lack its checksums. Never waits."""
        return layout.serial not in self._imported

    def imported(self, layout: Layout) -> None:
        """Ends ``is_due`` for some time."""
        if len(self._imported) >= IMPORTED_MAX:
            self._imported = set()
        self._imported.add(layout.serial)

    def checksums(self, name: Name, layout: Layout) -> array[int] | None:
        """The saved checksums of all blocks of this version, if it has any."""
        if self._decode is None or name.epoch < LIVE:
            return None
        with self._lock:
            record = None if self._connection is None else record_of(self._connection, layout.serial)
        found = self._decode(name.key, None if name.epoch == LIVE else name.epoch, record)
        return found if found is not None and len(found) == len(layout.layers) else None

    def close(self) -> None:
        with self._lock:
            connection, self._connection = self._connection, None
            if connection is not None:
                with suppress(*ERRORS):
                    connection.close()
