"""Appends to a log past the page cache, which saves the kernel's work of caching a page and writing it back.

Direct I/O takes whole, aligned pages. So each append writes the last, partly filled page again, as a writeback would.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence

from sheepdog.contracts.store import Buffer
from sheepdog.toolkit.filestore import io

PAGE_BYTES = 4096
STAGED_BYTES_MAX = 2 << 20  # of one write


class DirectAppender:
    """Appends to one open file, whose descriptor it switches to ``O_DIRECT``. Not thread-safe."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._staging = memoryview(mmap.mmap(-1, STAGED_BYTES_MAX))
        self._last_page = b""  # as far as it is filled

    @classmethod
    def of(cls, fd: int) -> DirectAppender | None:
        """``None`` if the file system has no direct I/O."""
        try:
            io.set_direct(fd, True)
        except OSError:
            return None
        return cls(fd)

    def append(self, offset: int, buffers: Sequence[Buffer], *, keep: int) -> None:
        """Writes the buffers at ``offset``, which is 0 or where the last call has ended, and zeros up to the next page.

        :param keep: the next call begins after so many of the bytes.
        :raises OSError: they may be there in part.
        """
        before = offset % PAGE_BYTES
        padding = bytes(-(offset + sum(map(len, buffers))) % PAGE_BYTES)
        data = memoryview(b"".join((self._last_page[:before], *buffers, padding)))
        for at in range(0, len(data), STAGED_BYTES_MAX):
            part = data[at : at + STAGED_BYTES_MAX]
            self._staging[: len(part)] = part
            io.write_buffered_if_refused(self._fd, self._staging[: len(part)], offset - before + at)
        end = before + keep
        self._last_page = bytes(data[end - end % PAGE_BYTES : end])
