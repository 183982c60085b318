"""Space that a directory keeps in reserve for its own small files.

A sheep on a full disk must still record epochs, serve reads and remove what is deleted. So the directory has a file of
``RESERVE_BYTES``, and a write that finds no space gets a part of it. The file is restored to its full size when there
is plenty of space. Only its size matters, and the original ignores it.

A file system can also run out of inodes. So a running sheep keeps some files without a name open in its base directory,
and closes one when a write finds no inode.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from sheepdog.errors import ConfigError, StoreDeviceError
from sheepdog.file_reads import BLOCK_BYTES, is_unreadable, read_at, read_blocks, read_content
from sheepdog.toolkit.directories import open_or_replace
from sheepdog.toolkit.file_access import is_full

logger = logging.getLogger(__name__)

RESERVE_FILE = "reserve"
RESERVE_BYTES = 4 << 20
PART_BYTES = 256 << 10
INODES = 32  # each epoch keeps two, and any other file needs one for a moment

T = TypeVar("T")


class Reserve:
    """The reserve of one directory. All instances for that directory share its space, but not its inodes."""

    def __init__(self, base: str) -> None:
        self._base = base
        self._path = os.path.join(base, RESERVE_FILE)
        self._inodes: list[int] | None = None  # the descriptors of the files without a name

    def hold_inodes(self) -> None:
        """Makes ``fill`` reserve inodes too, until the process ends."""
        self._inodes = []

    def fill(self) -> None:
        """Restores the full size, unless that would take the last space of the file system."""
        with suppress(OSError):
            held = self._inodes
            while held is not None and len(held) < INODES and os.statvfs(self._base).f_favail > INODES:
                held.append(os.open(self._base, os.O_TMPFILE | os.O_WRONLY, 0o600))
        with suppress(OSError):
            fd = open_or_replace(self._path, os.O_WRONLY, 0o660)
            try:
                missing = RESERVE_BYTES - os.fstat(fd).st_size
                status = os.fstatvfs(fd)
                if missing > 0 and status.f_bavail * status.f_frsize >= missing + RESERVE_BYTES:
                    os.posix_fallocate(fd, 0, RESERVE_BYTES)
            finally:
                os.close(fd)

    def give(self, kept_share: float = 0.0) -> bool:
        """Frees a part of the reserve. Returns False if no more than ``kept_share`` of its full size was left."""
        try:
            size = os.stat(self._path).st_size
            if has_spare := size > kept_share * RESERVE_BYTES:
                os.truncate(self._path, max(0, size - PART_BYTES))
        except OSError:
            return False
        return has_spare

    def _give_inode(self) -> bool:
        with suppress(OSError, IndexError):
            if (held := self._inodes) and not os.statvfs(self._base).f_favail:
                os.close(held.pop())
                return True
        return False

    def use(self, write: Callable[[], T]) -> T:
        """The result of ``write()``, which is tried again with space or an inode from here when it finds none.

        :raises OSError: what ``write`` raised.
        """
        while True:
            try:
                return write()
            except OSError as error:
                if not is_full(error) or not (self._give_inode() or self.give()):
                    raise


UNFLUSHED_MAX = 1 << 14  # writes of a ``NoteFile``; a node that never flushes keeps so many


class NoteFile:
    """A file of fixed length that is written in place, without waiting for a disk.

    It is not a memory map, because a write to one kills the process if the disk is full.
    """

    def __init__(self, path: str, length: int, *, reserved: int | None = None) -> None:
        """Opens the file, and creates it with zeros if it is missing.

        :param reserved: how many bytes at its start are preallocated; all by default.
        :raises ConfigError: the file cannot be opened or created.
        """
        self._path = path
        self._reserve = Reserve(os.path.dirname(path))
        self._failing = False
        self._dirty = False
        self._flushing = threading.Lock()
        self._lost: OSError | None = None
        self._unflushed: list[tuple[int, bytes]] = []  # the offset and the data of each write, as far as there is room
        self._writes = self._flushed_writes = 0
        try:
            self._fd = self._reserve.use(lambda: open_or_replace(path, os.O_RDWR, 0o660))
        except OSError as error:
            raise ConfigError(f"cannot open {path}: {error.strerror}") from error
        try:
            if os.fstat(self._fd).st_size != length:
                os.ftruncate(self._fd, length)
                os.fsync(self._fd)  # after a power loss, an empty file would count as a lost one
            self._reserve.use(lambda: os.posix_fallocate(self._fd, 0, length if reserved is None else reserved))
        except OSError as error:
            if not is_full(error):
                os.close(self._fd)
                raise ConfigError(f"cannot allocate space for {path}: {error.strerror}") from error
            logger.warning("there is no space for all of %s", path)

    def read(self, offset: int, length: int) -> bytes:
        """Reads the range. Unreadable blocks are returned as zeros."""
        try:
            return read_at(self._fd, length, offset).ljust(length, b"\0")
        except OSError:
            found = b""
        with suppress(OSError):
            found = bytes(read_content(self._path).data[offset : offset + length])
        return found.ljust(length, b"\0")

    def _write_blocks(self, offset: int, data: bytes) -> int:
        """Writes whole blocks. The kernel reads a block before it changes a part, which fails if it is unreadable."""
        before = offset % BLOCK_BYTES
        blocks = bytearray(before + len(data) + -(offset + len(data)) % BLOCK_BYTES)
        read_blocks(self._path, memoryview(blocks), offset - before)
        blocks[before : before + len(data)] = data
        return len(data) if os.pwrite(self._fd, blocks, offset - before) == len(blocks) else 0

    def write(self, offset: int, data: bytes) -> bool:
        """Writes the data, and returns whether that succeeded. Consecutive failures are logged once."""
        if self._writes - self._flushed_writes < UNFLUSHED_MAX:
            self._unflushed += ((offset, data),)  # first, so that a repetition ends with this write
        self._writes += 1
        try:
            try:
                done = self._reserve.use(lambda: os.pwrite(self._fd, data, offset)) == len(data)
            except OSError as error:
                if not is_unreadable(error):
                    raise
                done = self._write_blocks(offset, data) == len(data)
        except OSError as error:
            if not self._failing:
                logger.error("cannot write %s: %s", self._path, error.strerror)
            self._failing = True
            return False
        self._failing = False
        self._dirty = True
        return done

    def flush(self) -> None:
        """Makes all earlier writes durable. It costs nothing if there are none.

        :raises StoreDeviceError: it has failed. The next call repeats the writes, which the kernel may have dropped.
        """
        with self._flushing:  # a thread that arrives during a flush must wait for its end
            if self._dirty or self._lost is not None:
                self._dirty, writes = False, self._writes
                try:
                    if self._lost is not None:
                        self._repeat_writes(self._lost)
                    os.fdatasync(self._fd)
                except OSError as error:
                    self._lost = error
                    raise StoreDeviceError(f"flushing {self._path}: {error.strerror}") from error
                del self._unflushed[: writes - self._flushed_writes]
                self._lost, self._flushed_writes = None, writes

    def _repeat_writes(self, error: OSError) -> None:
        if len(self._unflushed) < self._writes - self._flushed_writes:
            raise error.with_traceback(None)  # some are forgotten
        for offset, data in self._unflushed:  # also those that arrive meanwhile
            if os.pwrite(self._fd, data, offset) < len(data):
                raise error.with_traceback(None)

    def close(self) -> None:
        os.close(self._fd)
