"""Opens the store's SQLite databases, and recognizes a full disk in SQLite's errors.

No file is mapped into memory. On a file system that copies on write, a change of a mapped page needs space, and the
process gets SIGBUS if there is none. SQLite normally maps the ``-shm`` file of a database in WAL mode. With the VFS
``unix-excl``, the first connection that may write locks the database for its process, and all connections of that
process share heap memory instead (https://sqlite.org/vfs.html). Other processes must read a copy of the files.
"""

from __future__ import annotations

import errno
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote

from sheepdog.api import ConfigError, is_full

VFS = "unix-excl"
VERSION_MIN = (3, 32, 0)  # allows more than 999 parameters in a statement; the newest syntax, UPSERT, is from 3.24
PROBE_BYTES = 16 << 20  # with less free space than this, a failed write counts as a full disk


def check_version() -> None:
    """:raises ConfigError: the SQLite library cannot run the store's statements."""
    if sqlite3.sqlite_version_info < VERSION_MIN:
        needed, found = (".".join(map(str, version)) for version in (VERSION_MIN, sqlite3.sqlite_version_info))
        raise ConfigError(
            f"the store 'packs' needs SQLite {needed} or later, but this Python has {found}; upgrade the system's "
            "SQLite library, or install Sheepdog with a Python that has a later one"
        )


def open_database(path: str, option: str = "mode=rwc", *, timeout_s: float = 5.0) -> sqlite3.Connection:
    """Returns a connection in autocommit mode, which any thread may use.

    :param option: a parameter of SQLite's URI.
    :param timeout_s: how long a statement waits for a lock.
    """
    uri = f"file:{quote(os.fsencode(path), safe='')}?vfs={VFS}&{option}"
    connection = sqlite3.connect(
        uri, timeout=timeout_s, uri=True, isolation_level=None, check_same_thread=False, cached_statements=512
    )
    connection.execute("PRAGMA mmap_size = 0").fetchall()  # some builds of SQLite have another default
    return connection


@contextmanager
def full_as_oserror(path: str) -> Iterator[None]:
    """Turns SQLite's error into an ``OSError`` if the disk of the database ``path`` is full, or its quota is.

    SQLite recognizes only ENOSPC, and only from a write. It reports EDQUOT as it reports a failing disk, and Python
    does not pass the error number on. So this asks the file system. A failed fsync never counts as a full disk, because
    it may have lost data.
    """
    try:
        yield
    except sqlite3.OperationalError as error:
        code = getattr(error, "sqlite_errorcode", 0)
        if code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
        if code in (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_TRUNCATE, sqlite3.SQLITE_CANTOPEN):
            try:
                _allocate(os.path.dirname(path), 1 if code == sqlite3.SQLITE_CANTOPEN else PROBE_BYTES)
            except OSError as refusal:
                if is_full(refusal):
                    raise refusal from error
        raise


def _allocate(directory: str, size_bytes: int) -> None:
    """Takes that much space for a file without a name, and gives it back."""
    fd = os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o600)
    try:
        os.posix_fallocate(fd, 0, size_bytes)
    finally:
        os.close(fd)
