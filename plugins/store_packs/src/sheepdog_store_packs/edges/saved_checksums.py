"""Reads ``sums.db``, in which release 1.3 has kept the checksums of each idle shard by the serial of its layout."""

from __future__ import annotations

import logging
import os
import sqlite3
from contextlib import closing, suppress
from struct import Struct

from sheepdog.api import file_io, may_exist, remove_path
from sheepdog_store_packs.databases import open_database
from sheepdog_store_packs.index import LOG, SHARED_MEMORY
from sheepdog_store_packs.inspection import ERRORS
from sheepdog_store_packs.records import is_intact

logger = logging.getLogger(__name__)

FILE, END_FILE = "sums.db", "sums.end"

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
