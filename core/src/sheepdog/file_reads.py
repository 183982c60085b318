"""Reads files at an offset, so that a read error never passes for the end of the file.

Linux reports an unreadable sector only to a read that begins at it. A read that begins earlier succeeds with fewer
bytes, as at the end of a file. So these functions read on until they get an error or no bytes. Python's buffered files
do the same, and no other code reads a file by its descriptor (``tests/rules/test_file_reads.py``).
"""

from __future__ import annotations

import errno
import mmap
import os
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

T = TypeVar("T")

BLOCK_BYTES = 4096
PAUSES_S = (0.1, 0.4, 1.5)  # between the attempts of ``patiently``
_MEDIUM = frozenset({errno.EIO, errno.ENODATA, errno.EILSEQ, errno.EBADMSG})  # the last two are wrong checksums
_ZEROS = bytes(1 << 20)


def is_unreadable(error: OSError) -> bool:
    """Whether the disk has failed to deliver the bytes, for now or for good."""
    return error.errno in _MEDIUM


def read_all(fd: int, buffer: memoryview, offset: int) -> int:
    """Fills ``buffer`` unless the file ends before, and returns the count.

    :raises OSError: a part of the range cannot be read.
    """
    total = 0
    while buffer:
        count = os.preadv(fd, (buffer,), offset)
        if count == 0:
            break
        total += count
        offset += count
        buffer = buffer[count:]
    return total


def read_at(fd: int, length: int, offset: int) -> bytes:
    """As ``read_all``, but it returns the bytes."""
    found = os.pread(fd, length, offset)
    while 0 < len(found) < length and (more := os.pread(fd, length - len(found), offset + len(found))):
        found += more
    return found


def read_blocks(path: str, buffer: memoryview, offset: int) -> list[int]:
    """Reads one block after the other, and returns the offsets of the unreadable ones.

    These, and whatever lies behind the end of the file, become zeros. It bypasses the page cache if it can, whose units
    may have many blocks, and fail as a whole.

    :param offset: a multiple of ``BLOCK_BYTES``.
    :raises OSError: another error than ``is_unreadable``.
    """
    try:
        return _read_blocks(path, os.O_DIRECT, buffer, offset)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    return _read_blocks(path, 0, buffer, offset)


def _read_blocks(path: str, flags: int, buffer: memoryview, offset: int) -> list[int]:
    page, unreadable = mmap.mmap(-1, BLOCK_BYTES), []  # aligned for direct I/O
    fd = os.open(path, os.O_RDONLY | flags)
    try:
        for at in range(0, len(buffer), BLOCK_BYTES):
            count, block = 0, buffer[at : at + BLOCK_BYTES]
            try:
                count = os.preadv(fd, (page,), offset + at)
                if count < len(block) and offset + at + count < os.fstat(fd).st_size:
                    count = read_all(fd, memoryview(page), offset + at)
            except OSError as error:
                if not is_unreadable(error):
                    raise
                count = 0
                unreadable.append(offset + at)
            block[:] = page[:count].ljust(len(block), b"\0")[: len(block)]
    finally:
        os.close(fd)
    return unreadable


def patiently(read: Callable[[], T], has_failed: Callable[[T], object]) -> T:
    """The result of ``read()``, which is repeated for two seconds while it has failed.

    A caller that is about to give data up for good uses this, so that a passing error costs nothing.
    """
    found = read()
    for pause_s in PAUSES_S:
        if not has_failed(found):
            break
        time.sleep(pause_s)
        found = read()
    return found


class FileContent(NamedTuple):
    """All bytes of a file, with zeros for the blocks at the offsets in ``unreadable``."""

    data: memoryview
    unreadable: list[int]

    def lacks(self, begin: int, end: int) -> bool:
        """Whether a part of this range is unreadable."""
        return any(begin - BLOCK_BYTES < at < end for at in self.unreadable)


def read_content(path: str | os.PathLike[str]) -> FileContent:
    """Reads all that is readable, ``patiently``. Zeros take no memory.

    The file itself is not mapped, because a read error would then kill the process.

    :raises OSError: it cannot be opened, or has another error than ``is_unreadable``.
    """
    return patiently(lambda: _read_content(os.fspath(path)), lambda found: found.unreadable)


def _read_content(path: str) -> FileContent:
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        size, unreadable = os.fstat(fd).st_size, []
        data = memoryview(mmap.mmap(-1, size + 1, flags=mmap.MAP_PRIVATE))[:size]  # a shared map allocates on reads
        for at in range(0, size, len(_ZEROS)):
            try:
                piece = read_at(fd, min(len(_ZEROS), size - at), at)
            except OSError as error:
                if not is_unreadable(error):
                    raise
                unreadable += read_blocks(path, data[at : at + len(_ZEROS)], at)
            else:
                if not _ZEROS.startswith(piece):
                    data[at : at + len(piece)] = piece
    finally:
        os.close(fd)
    return FileContent(data, unreadable)
