"""Splits the content of a disk into chunks for several threads: from a file, a stream, or an image that QEMU reads."""

from __future__ import annotations

import errno
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import NamedTuple

from sheepdog.client.nbd import NbdError
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.file_reads import read_all
from sheepdog_cli.dog.images.qemu import Disk
from sheepdog_cli.dog.images.streams import CannotRead, Stream

MAP_BYTES = 1 << 30  # the range of one block status query


class Chunk(NamedTuple):
    """A range of the disk.

    :param data: ``None`` if the caller must fetch it with ``Content.read``.
    :param done: the chunk's share of ``Content.total``, for the progress.
    """

    offset: int
    length: int
    data: bytearray | None
    done: int


class Content(ABC):
    """The content of a disk."""

    size: int | None = None
    """In bytes; ``None`` if it is unknown until the end has been read."""
    total: int = 0
    """The sum of ``Chunk.done``, or 0 if it is unknown."""

    @abstractmethod
    def chunks(self, chunk_bytes: int, known: Callable[[int], bool]) -> Iterator[Chunk]:
        """The allocated chunks in ascending order; none crosses a multiple of ``chunk_bytes``.

        Only one thread at a time may advance the iterator.

        :param known: returns whether the chunk at that offset can be skipped.
        :raises CannotRead: the rest cannot be read. ``read`` raises it too.
        """

    def read(self, offset: int, length: int) -> bytearray:
        """Reads a range. Any number of threads may call this at once."""
        raise AssertionError("chunks without data require an image with random access")


class SparseContent(Content):
    """A disk with random access, which can tell where it has data."""

    def chunks(self, chunk_bytes: int, known: Callable[[int], bool]) -> Iterator[Chunk]:
        end = 0  # of the last chunk that was yielded or skipped
        for begin, stop in self._extents():
            for offset in range(max(end, begin - begin % chunk_bytes), stop, chunk_bytes):
                length = min(chunk_bytes, self.total - offset)
                if not known(offset):
                    yield Chunk(offset, length, None, offset + length - end)
                    end = offset + length

    @abstractmethod
    def _extents(self) -> Iterator[tuple[int, int]]:
        """The begin and end of each range that may hold data, in ascending order."""


class FileContent(SparseContent):
    """A raw disk in a file or on a device."""

    def __init__(self, descriptor: int, size: int) -> None:
        self._descriptor = descriptor
        self.size = self.total = size

    def _extents(self) -> Iterator[tuple[int, int]]:
        at = 0
        while at < self.total:
            try:
                begin = os.lseek(self._descriptor, at, os.SEEK_DATA)
                end = os.lseek(self._descriptor, begin, os.SEEK_HOLE)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return  # nothing but a hole
                begin, end = at, self.total  # a device, or a file system that does not report holes
            yield begin, min(end, self.total)
            at = end

    def read(self, offset: int, length: int) -> bytearray:
        data = bytearray(length)
        view = memoryview(data)
        if read_all(self._descriptor, view, offset) < length:
            raise CannotRead("the file was truncated while it was being read")
        return data


class ServedContent(SparseContent):
    """The disk in an image that QEMU reads."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.size = self.total = disk.size_bytes

    def _extents(self) -> Iterator[tuple[int, int]]:
        at = 0
        while at < self.total:
            with self._disk.client() as client:
                found = client.block_status(at, min(MAP_BYTES, self.total - at))
            for length, state in found:
                if not state & 2:  # not known to be zeros
                    yield at, at + length
                at += length

    def read(self, offset: int, length: int) -> bytearray:
        try:
            data = bytearray(length)
            with self._disk.client() as client:
                client.read_into(offset, memoryview(data))
            return data
        except (NbdError, TransportError, ProtocolError) as error:
            raise CannotRead(f"the image cannot be read at offset {offset}: {error}") from error


class StreamContent(Content):
    """A raw disk that can only be read sequentially."""

    def __init__(self, stream: Stream, size: int | None, source: Stream, total: int) -> None:
        """
        :param source: the underlying stream, which differs from ``stream`` if that decompresses it.
        :param total: the length of ``source``, or 0 if it is unknown.
        """
        self._stream = stream
        self._source = source
        self.size = size
        self.total = total

    def chunks(self, chunk_bytes: int, known: Callable[[int], bool]) -> Iterator[Chunk]:
        offset = before = 0
        filled = chunk_bytes
        while filled == chunk_bytes:
            data = bytearray()
            if self.size is not None and known(offset) and self._stream.skip(min(chunk_bytes, self.size - offset)):
                filled = min(chunk_bytes, self.size - offset)
            else:
                data = bytearray(chunk_bytes)
                filled = self._stream.fill(memoryview(data))
                del data[filled:]
            done, before = self._source.position - before, self._source.position
            if filled:
                yield Chunk(offset, filled, bytearray() if known(offset) else data, done)
            offset += filled
        if self.size not in (None, offset):
            raise CannotRead(f"it ends after {offset} bytes of {self.size}")
