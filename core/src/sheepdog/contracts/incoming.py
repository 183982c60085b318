"""Receives a whole shard in chunks (``ObjectStore.receive``)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from array import array
from typing import Protocol, TypeAlias

from sheepdog.model.ids import ShardKey

Buffer: TypeAlias = bytes | bytearray | memoryview


class Incoming(ABC):
    """The content of one shard while it arrives. It is invisible until ``finish``.

    Used from worker threads. It raises the errors of the store.
    """

    @abstractmethod
    def write(self, data: Buffer, *, offset_bytes: int) -> None:
        """Writes one chunk. Several calls may run at once.

        :param offset_bytes: a multiple of 4 KiB; chunks never overlap.
        :raises StoreFull: there is no space for it.
        """

    def write_summed(self, data: Buffer, sums: array[int]) -> None:
        """As ``write`` at offset 0, for whole blocks whose checksums the caller has computed."""
        self.write(data, offset_bytes=0)

    def write_with_checksums(self, data: Buffer, sums: array[int]) -> bool:
        """Writes the whole content, and gives its blocks these checksums, even wrong ones.

        A checksum of 0 leaves its block unverified. Only a ``ChecksummedStore`` does this; others return False.
        """
        return False

    def take(self, source: ShardKey) -> bool:
        """Copies the content from another live shard, which has the same size and does not change.

        Returns False if the store has no fast way to do so, or the source is unsuitable. The caller then discards this
        object and sends chunks.

        :raises ObjectNotFound: no live shard under that key.
        :raises StoreFull: there is no space for it.
        """
        return False

    @abstractmethod
    def finish(self, *, durable: bool) -> None:
        """Creates the shard from the chunks, with zeros between them. Atomic and a mutator, as ``ObjectStore.create``.

        :raises StoreFull: nothing changed.
        :raises StoreBusy: the store was emptied or has other disks now; nothing changed.
        """

    @abstractmethod
    def discard(self) -> None:
        """Abandons the content. Has no effect after ``finish``."""


class _Creates(Protocol):
    """The part of ``ObjectStore`` that ``Gathered`` needs."""

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None: ...


class Gathered(Incoming):
    """An ``Incoming`` for any store. It buffers the chunks in memory, and creates the shard at the end."""

    def __init__(self, store: _Creates, key: ShardKey, size_bytes: int, *, sparse: bool) -> None:
        self._store = store
        self._key = key
        self._sparse = sparse
        self._size_bytes = size_bytes
        self._content = memoryview(bytearray(size_bytes))

    def write(self, data: Buffer, *, offset_bytes: int) -> None:
        self._content[offset_bytes : offset_bytes + len(data)] = data

    def finish(self, *, durable: bool) -> None:
        self._store.create(
            self._key,
            self._content,
            offset_bytes=0,
            size_bytes=self._size_bytes,
            sparse=self._sparse,
            durable=durable,
        )

    def discard(self) -> None:
        self._content = memoryview(b"")
