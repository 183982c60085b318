"""Bytes that go from the page cache to a socket without passing through the process. For core alone.

The kernel reads them when it gets round to it, up to the moment when the receiving program takes them. A write to the
file until then shows in what arrives, and what cannot be read arrives as zeros. So this is for a receiver that is told
checksums, and asks again in the ordinary way where they do not fit.
"""

from __future__ import annotations

import os
from contextlib import suppress


class FileRange:
    """What is left to be sent of a range. Its file is open as long as there is a reference to this."""

    __slots__ = ("_end", "_fd", "_offset", "_readable")

    def __init__(self, fd: int, offset: int, length: int) -> None:
        self._fd = fd
        self._offset = offset
        self._end = offset + length
        self._readable = True

    def __len__(self) -> int:
        return self._end - self._offset

    def __del__(self) -> None:
        os.close(self._fd)

    def send(self, socket_fd: int) -> None:
        """The socket has taken what it has room for. Why not more is found out by writing to it as usual."""
        if self._readable:
            try:
                self._offset += os.sendfile(socket_fd, self._fd, self._offset, len(self))
            except BlockingIOError:
                pass
            except OSError:
                self._readable = False

    def take(self, length: int) -> bytes:
        """The next bytes, so many unless fewer are left."""
        length, data = min(length, len(self)), b""
        if self._readable and length:
            with suppress(OSError):
                data = os.pread(self._fd, length, self._offset)
            self._readable = len(data) == length  # a disk that fails is slow about it, and is not asked again
        self._offset += length
        return data.ljust(length, b"\0")


def cached_range(path: str, offset: int, length: int) -> FileRange | None:
    """The range is in the page cache, so that sending it waits for no disk; ``None`` if it cannot be brought there.

    :raises OSError: the file cannot be opened.
    """
    fd = os.open(path, os.O_RDONLY)
    found = FileRange(fd, offset, length)
    with suppress(OSError), open(os.devnull, "wb", buffering=0) as nowhere:
        # The kernel may stop early in the middle of a file, as with any write. Only 0 means the end of the file.
        while length and (sent := os.sendfile(nowhere.fileno(), fd, offset, length)):
            offset, length = offset + sent, length - sent
        if not length:
            return found
    return None
