"""Sequential input: a pipe, a download, or the content of a compressed file."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable
from typing import BinaryIO, Protocol


class CannotRead(Exception):
    """An image cannot be read to its end; the message says why."""


class Readable(Protocol):
    """The part of the file interface that ``Stream`` needs."""

    def readinto(self, view: memoryview, /) -> int | None: ...


class Stream:
    """A stream that allows peeking at its next bytes."""

    def __init__(self, source: Readable | BinaryIO) -> None:
        self.position = 0
        """Bytes that were read."""
        self._skip: Callable[[int], bool] = getattr(source, "skip", lambda count: False)
        self._readinto: Callable[[memoryview], int | None] = source.readinto  # type: ignore[union-attr]  # buffered
        self._head = b""

    def peek(self, count: int) -> bytes:
        """Peeks at the next bytes without consuming them. Returns fewer at the end of the stream."""
        if len(self._head) < count:
            position = self.position
            self._head = self.read(count)
            self.position = position
        return self._head[:count]

    def fill(self, view: memoryview) -> int:
        """Reads into the view, and returns the number of bytes. That is less than its length only at the end.

        :raises OSError: it cannot be read.
        :raises CannotRead: likewise.
        """
        filled = min(len(self._head), len(view))
        view[:filled] = self._head[:filled]
        self._head = self._head[filled:]
        while filled < len(view):
            count = self._readinto(view[filled:])
            if not count:
                break
            filled += count
        self.position += filled
        return filled

    def skip(self, count: int) -> bool:
        """Skips the next bytes without reading them. Returns False, and consumes nothing, if the source cannot skip."""
        rest = max(count - len(self._head), 0)
        if rest and not self._skip(rest):
            return False
        self._head = self._head[count:]
        self.position += count
        return True

    def read(self, count: int) -> bytes:
        """The next bytes, fewer only at the end."""
        data = bytearray(count)
        return bytes(memoryview(data)[: self.fill(memoryview(data))])


def rest_of(file: BinaryIO) -> int:
    """The number of bytes left in a regular file; ``sys.maxsize`` for any other input."""
    try:
        status = os.fstat(file.fileno())
        if stat.S_ISREG(status.st_mode):
            return max(status.st_size - file.tell(), 0)
    except OSError:
        pass  # it has no file descriptor
    return sys.maxsize
