"""The files of a voter, which can be rewritten on a disk that has no free byte.

The directory is usually on a data disk, which volumes or other programs can fill. So each file has its space allocated
ahead, as zeros behind its content, and has a spare of the same size. New content is written over the spare, and then
the two exchange their names. That needs no new space, and frees none that another writer could take.

A file that does not exist yet, such as the snapshot of a young cluster, has its space in ``NAME.first``.

Limits: a copy-on-write file system needs new space to overwrite a file. Where names cannot be exchanged, the spare
replaces the file, and the space of the next spare is free for a moment.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sheepdog.api import exchange_names, path_exists, sync_directory

KiB = 1024
MiB = 1024 * KiB
LOCK = "lock"  # the empty file that a voter locks
STAT_BLOCK_BYTES = 512  # the unit of st_blocks
CANNOT_ALLOCATE = (errno.EOPNOTSUPP, errno.EINVAL)  # the file system has no such call


def write_at(descriptor: int, data: bytes, offset: int) -> None:
    """All of ``data`` is written, or ``OSError`` is raised."""
    rest = memoryview(data)
    while rest:
        count = os.pwrite(descriptor, rest, offset)
        rest, offset = rest[count:], offset + count


def open_expendable(path: Path, mode: int) -> int:
    """Opens or creates a file whose content is not needed. A damaged file is replaced with a new one."""
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
    try:
        return os.open(path, flags, mode)
    except IsADirectoryError:
        path.rmdir()
    except OSError as error:
        if error.errno not in (errno.EIO, errno.EBADMSG):
            raise
        path.unlink()
    return os.open(path, flags, mode)


@contextmanager
def _opened(path: Path, *, expendable: bool) -> Iterator[int]:
    descriptor = open_expendable(path, 0o666) if expendable else os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def overwrite(path: Path, data: bytes, *, flush: bool) -> None:
    """Writes over the beginning of an expendable file, which keeps its space. Raises ``OSError`` if that fails.

    :param flush: the content and the name of the file survive a power loss.
    """
    with _opened(path, expendable=True) as descriptor:
        write_at(descriptor, data, 0)
        if flush:
            os.fsync(descriptor)
            sync_directory(path.parent)


class ReservedFile:
    """A file whose content is followed by zeros, and its spare.

    :param ahead_bytes: the content can grow by at least this much without new space.
    """

    def __init__(self, path: Path, ahead_bytes: int) -> None:
        self.path = path
        self.ahead_bytes = ahead_bytes
        self._spare = path.with_suffix(".spare")
        self._first = path.with_suffix(".first")
        self._reserved_bytes = 0  # of each of the two files

    def _size_for(self, content_bytes: int) -> int:
        return (content_bytes // self.ahead_bytes + 2) * self.ahead_bytes

    def is_reserved(self, content_bytes: int = 0) -> bool:
        """Whether both files have space for this much content and for ``ahead_bytes`` more."""
        return self._size_for(content_bytes) <= self._reserved_bytes

    def reserve(self, content_bytes: int = 0) -> bool:
        """Allocates what ``is_reserved`` asks for. Returns False if the disk refuses."""
        if self.is_reserved(content_bytes):
            return True
        size = self._size_for(content_bytes)
        try:
            for path in (self.path if path_exists(self.path) else self._first, self._spare):
                with _opened(path, expendable=path != self.path) as descriptor:
                    status = os.fstat(descriptor)
                    # On a full disk XFS refuses even a range that is allocated already.
                    if min(status.st_size, status.st_blocks * STAT_BLOCK_BYTES) < size:
                        os.posix_fallocate(descriptor, 0, size)
        except OSError as error:
            if error.errno not in CANNOT_ALLOCATE:
                return False
        self._reserved_bytes = size
        return True

    def replace(self, content: bytes) -> None:
        """The file has this content, which survives power loss.

        :raises OSError: the file has either its old content or the new one.
        """
        directory = self.path.parent
        exists = path_exists(self.path)
        source = self._spare if exists else self._first
        sync_directory(directory)  # after an unflushed exchange, the spare still has the file's name on disk
        with _opened(source, expendable=True) as descriptor:
            size = os.fstat(descriptor).st_size
            kept = min(size, self._size_for(len(content)))
            write_at(descriptor, content.ljust(kept, b"\0"), 0)
            if kept < size:  # the file grew during an earlier burst
                os.ftruncate(descriptor, kept)
            os.fsync(descriptor)
        self._reserved_bytes = 0
        if not (exists and exchange_names(source, self.path)):
            os.replace(source, self.path)
        sync_directory(directory)
        self.reserve(len(content))


class VoterFiles:
    """The three files of a voter's directory; ``journal`` describes their content."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.journal = ReservedFile(directory / "journal", 2 * MiB)  # more than one message of a leader
        self.snapshot = ReservedFile(directory / "snapshot", 256 * KiB)  # it holds two entries of up to 128 KiB
        self.voters = ReservedFile(directory / "voters", 2 * KiB)

    def reserve(self) -> bool:
        """Whether the directory exists now, with all the space that a voter needs."""
        files = (self.voters, self.snapshot, self.journal)
        if all(file.is_reserved() for file in files):
            return True
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self._directory / LOCK).touch(0o600)  # on a full disk XFS cannot create even an empty file
        except OSError:
            return False
        return all(file.reserve() for file in files)
