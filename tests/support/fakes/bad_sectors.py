"""Makes blocks of real files unreadable for this process, in the way in which Linux reports a bad sector."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from typing import Any

import pytest

from sheepdog import file_reads
from sheepdog.daemon.data.runtime.ring import Ring
from sheepdog.file_reads import BLOCK_BYTES
from sheepdog.toolkit import linux
from sheepdog.toolkit.filestore.open_files import native


class BadSectors:
    """A read stops before a bad block, and fails if it begins there. Only a write of the whole block heals it.

    SQLite and Python's file objects do not notice. ``tests/integration/disks/test_bad_sectors.py`` compares this with
    a real disk.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._bad: dict[tuple[int, int, int], float] = {}  # by device, inode and block, how many more reads fail
        self._pread, self._preadv, self._pwrite = os.pread, os.preadv, os.pwrite
        self._read_cached_with_libc = linux._read_cached_with_libc
        monkeypatch.setattr(linux, "_read_cached_with_libc", self._read_cached)
        monkeypatch.setattr(os, "pread", self._read)
        monkeypatch.setattr(os, "preadv", self._read_into)
        monkeypatch.setattr(os, "pwrite", self._write)
        monkeypatch.setattr(file_reads, "PAUSES_S", (0,) * len(file_reads.PAUSES_S))
        monkeypatch.setattr(Ring, "read", lambda *_: False)
        for name in ("read_cached", "read_parts", "write_cached", "write_parts"):
            monkeypatch.setattr(native, name, lambda *_: False)  # the callers then use the functions above

    def __len__(self) -> int:
        return len(self._bad)

    def spoil(self, path: str | os.PathLike[str], offset: int, *, failures: float = float("inf")) -> None:
        """Makes the block with that byte bad, until so many reads have failed."""
        status = os.stat(path)
        self._bad[status.st_dev, status.st_ino, offset // BLOCK_BYTES] = failures

    def heal(self) -> None:
        """All blocks are readable again."""
        self._bad.clear()

    def _within(self, fd: int, offset: int, length: int) -> list[tuple[int, int, int]]:
        status = os.fstat(fd)
        blocks = range(offset // BLOCK_BYTES, -(-min(offset + length, status.st_size) // BLOCK_BYTES))
        return sorted(one for one in self._bad if one[:2] == (status.st_dev, status.st_ino) and one[2] in blocks)

    def _readable(self, fd: int, offset: int, length: int) -> int:
        for bad in self._within(fd, offset, length):
            if bad[2] * BLOCK_BYTES > offset:
                return bad[2] * BLOCK_BYTES - offset
            self._bad[bad] -= 1
            if not self._bad[bad]:
                del self._bad[bad]
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return length

    def _read(self, fd: int, length: int, offset: int) -> bytes:
        return self._pread(fd, self._readable(fd, offset, length), offset)

    def _read_into(self, fd: int, buffers: Sequence[Any], offset: int, flags: int = 0) -> int:  # Any: a buffer
        view = memoryview(buffers[0])
        if flags:
            self._miss_cache(fd, offset, len(view))
        return self._preadv(fd, (view[: self._readable(fd, offset, len(view))],), offset, flags)

    def _read_cached(self, fd: int, buffer: memoryview, offset: int) -> int:
        self._miss_cache(fd, offset, buffer.nbytes)
        return self._read_cached_with_libc(fd, buffer, offset)

    def _miss_cache(self, fd: int, offset: int, length: int) -> None:
        if self._within(fd, offset, length):
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    def _write(self, fd: int, data: bytes, offset: int) -> int:
        for bad in self._within(fd, offset, len(data)):
            begin = bad[2] * BLOCK_BYTES
            if offset > begin or offset + len(data) < min(begin + BLOCK_BYTES, os.fstat(fd).st_size):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            del self._bad[bad]
        return self._pwrite(fd, data, offset)
