"""Sends bytes from the page cache to a socket without copying them through the process. Only core uses it.

The kernel may read the bytes at any time until the receiving program has taken them. A write to the file before then
changes what arrives, and unreadable bytes arrive as zeros. So the receiver must get checksums, and must repeat the read
in the ordinary way if they do not match.
"""

from __future__ import annotations

import os
from contextlib import suppress

from sheepdog.file_reads import read_at


class FileRange:
    """The unsent part of a file range. The file stays open as long as this object is referenced."""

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
        """Sends as much as the socket accepts. Errors are left for the next ordinary write to report."""
        if self._readable:
            try:
                self._offset += os.sendfile(socket_fd, self._fd, self._offset, len(self))
            except BlockingIOError:
                pass
            except OSError:
                self._readable = False

    def take(self, length: int) -> bytes:
        """Consumes and returns the next ``length`` bytes, or fewer at the end."""
        length, data = min(length, len(self)), b""
        if self._readable and length:
            with suppress(OSError):
                data = read_at(self._fd, length, self._offset)
            self._readable = len(data) == length  # a failing disk is slow, so do not read from it again
        self._offset += length
        return data.ljust(length, b"\0")


def cached_range(path: str, offset: int, length: int) -> FileRange | None:
    """Loads the range into the page cache, so that sending it waits for no disk. Returns ``None`` if that fails.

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
