"""Collects the pieces of an arriving shard, which is compared with its relatives only when it is complete."""

from __future__ import annotations

import tempfile
import threading
from array import array
from collections.abc import Callable, Iterator
from typing import IO

from sheepdog.api import Buffer, Disk, Incoming, ObjectStore, ShardKey, file_io
from sheepdog_store_packs.building import PART_BYTES

MEMORY_BYTES_MAX = 16 << 20  # of a shard whose pieces wait in memory; those of a larger one wait in a file

type Pieces = Callable[[], Iterator[tuple[int, memoryview]]]


class IncomingShard(Incoming):
    """Implements ``Incoming`` for the packs."""

    def __init__(
        self,
        store: ObjectStore,
        disk: Disk,
        size_bytes: int,
        *,
        can_share: Callable[[ShardKey], bool],
        copy: Callable[[ShardKey, Incoming], array[int] | None],
        create: Callable[[ShardKey | Pieces, array[int] | None, bool], None],
    ) -> None:
        """
        :param disk: for the file of a large shard.
        :param copy: writes the data of a live shard to the ``Incoming``, and returns the checksums that it must keep.
        :param create: makes the shard, durably or not, from the blocks of another one or from pieces.
        """
        self._store = store
        self._disk = disk
        self._size_bytes = size_bytes
        self._can_share = can_share
        self._copy = copy
        self._create = create
        self._sums: array[int] | None = None
        self._source: ShardKey | None = None
        self._pieces: dict[int, bytes | int] = {}  # by offset: the data, or its length in the file
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()

    def write(self, data: Buffer, *, offset_bytes: int) -> None:
        if self._size_bytes <= MEMORY_BYTES_MAX:
            self._pieces[offset_bytes] = bytes(data)
            return
        try:
            with self._lock:
                if self._file is None:
                    self._file = tempfile.TemporaryFile(dir=self._disk.path, suffix=".tmp")  # noqa: SIM115  see discard
            file_io.write_all(self._file.fileno(), memoryview(data), offset_bytes)
        except OSError as error:
            raise self._disk.trouble(error, "receiving a shard") from error
        self._pieces[offset_bytes] = len(data)

    def write_with_checksums(self, data: Buffer, sums: array[int]) -> bool:
        self.write(data, offset_bytes=0)
        self._sums = sums
        return True

    def take(self, source: ShardKey) -> bool:
        if self._store.size(source) != self._size_bytes:
            return False
        if self._can_share(source):
            self._source = source
        else:
            self.copy(source)
        return True

    def copy(self, source: ShardKey) -> None:
        """Takes the data of another live shard as the pieces. A corrupt block stays detectable."""
        self._sums = self._copy(source, self)

    def _read_pieces(self) -> Iterator[tuple[int, memoryview]]:
        for offset, piece in sorted(self._pieces.items()):
            if isinstance(piece, bytes):
                yield offset, memoryview(piece)
                continue
            assert self._file is not None, "a length stands for bytes in the file"
            for at in range(offset, offset + piece, PART_BYTES):
                try:
                    yield at, memoryview(file_io.read_at(self._file.fileno(), min(PART_BYTES, offset + piece - at), at))
                except OSError as error:
                    raise self._disk.trouble(error, "receiving a shard") from error

    def finish(self, *, durable: bool) -> None:
        try:
            self._create(self._source or self._read_pieces, self._sums, durable)
        finally:
            self.discard()

    def discard(self) -> None:
        self._pieces = {}
        if self._file is not None:
            self._file.close()
