"""Bytes that come one after the other: a pipe, a download, what is in a compressed file."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable
from typing import BinaryIO, Protocol


class CannotRead(Exception):
    """An image cannot be read to its end; the message says why."""


class Readable(Protocol):
    """As much of a file as streams need."""

    def readinto(self, view: memoryview, /) -> int | None: ...


class Stream:
    """A stream whose beginning can be looked at before it is read."""

    def __init__(self, source: Readable | BinaryIO) -> None:
        self.position = 0
        """Bytes that were read."""
        self._skip: Callable[[int], bool] = getattr(source, "skip", lambda count: False)
        self._readinto: Callable[[memoryview], int | None] = source.readinto  # type: ignore[union-attr]  # buffered
        self._head = b""

    def look(self, count: int) -> bytes:
        """The next bytes, fewer if the stream ends; they are still to be read."""
        if len(self._head) < count:
            position = self.position
            self._head = self.read(count)
            self.position = position
        return self._head[:count]

    def fill(self, view: memoryview) -> int:
        """How many bytes are in the view: all, unless the stream ended.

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
        """Whether the next bytes were passed over without being read; else they are still to be read."""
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
    """How many bytes there are still to read: a guess where only reading tells."""
    try:
        status = os.fstat(file.fileno())
        if stat.S_ISREG(status.st_mode):
            return max(status.st_size - file.tell(), 0)
    except OSError:
        pass  # no file at all
    return sys.maxsize
