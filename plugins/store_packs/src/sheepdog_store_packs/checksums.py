"""The checksums of blocks, and the side files that store them at computed addresses.

Each pack has a side file with 4 bytes for each of its blocks. Addresses are never reused, so a block that several
shards share has one checksum, and a snapshot copies none. The page cache is the only cache of these files.

Losing a side file is safe: its blocks are served unverified until the scrub has compared them with other nodes. So the
answer to any trouble with one is to remove it.
"""

from __future__ import annotations

import logging
import os
import re
import threading
from array import array
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from struct import Struct

from sheepdog.api import (
    Buffer,
    Disk,
    Reserve,
    Ticket,
    file_io,
    native_io,
    new_ticket,
    remove_path,
    sum_of,
    sums_of,
)
from sheepdog_store_packs.constants import BLOCK_BYTES, BUSY, FILE_MODE, INSIDE, OFFSET_MASK, open_files_max
from sheepdog_store_packs.records import Pack

logger = logging.getLogger(__name__)

UNKNOWN = 0xFFFFFFFF
"""In place of the checksum of a block that is not verified. So is 0, which says that none was ever recorded."""
ZERO_SUM = sum_of(bytes(BLOCK_BYTES))

_NAME = re.compile(r"[0-7][0-9a-f]{7}\.sums", re.ASCII)
_HEADER = Struct("<8sQ")  # a magic, and the number of the pack
_MAGIC = b"SDSUMS2\n"
_FIRST_AT = BLOCK_BYTES - 4  # the checksums of a pack's first slot, which follows its stamp, then begin with a page
_NOT_RECORDED, _NOT_VERIFIED = bytes(4), UNKNOWN.to_bytes(4, "little")


def checksums_of(data: memoryview) -> array[int]:
    """The checksums of blocks, of which the last one may be short."""
    length = len(data)
    if length <= BLOCK_BYTES:
        return array("I", (sum_of(data),) if length else ())
    sums = sums_of(data[: length & ~INSIDE])
    if length & INSIDE:
        sums.append(sum_of(data[length & ~INSIDE :]))
    return sums


def checksums_of_zeros(length: int) -> array[int]:
    """As ``checksums_of``, for that many zeros."""
    sums = array("I", (ZERO_SUM,)) * (length >> 12)
    if length & INSIDE:
        sums.append(sum_of(bytes(length & INSIDE)))
    return sums


def are_known(sums: array[int]) -> bool:
    raw = sums.tobytes()  # these searches make no integers, and nearly always decide
    return (_NOT_RECORDED not in raw or 0 not in sums) and (_NOT_VERIFIED not in raw or UNKNOWN not in sums)


def mismatches(data: memoryview, sums: array[int]) -> list[int]:
    """The numbers of the blocks of ``data`` that have a known checksum, and differ from it."""
    found = checksums_of(data)
    if found == sums:
        return []
    return [at for at, (one, known) in enumerate(zip(found, sums, strict=True)) if known not in (one or 1, 0, UNKNOWN)]


def side_path(directory: str, pack: int) -> str:
    return f"{directory}/{pack:08x}.sums"


def position_of(address: int) -> int:
    """Where the side file has the checksum of the block at this address."""
    return _FIRST_AT + ((address & OFFSET_MASK) >> 10)


def is_foreign(path: str, pack: int) -> bool:
    """Whether the file is something else than the side file of this pack.

    :raises OSError: it cannot be read.
    """
    with file_io.opened(path, os.O_RDONLY | os.O_NONBLOCK) as fd:
        header = file_io.read_at(fd, _HEADER.size, 0)
    return any(header) and header != _HEADER.pack(_MAGIC, pack)  # a power loss may have left the header unwritten


class SideFiles:
    """The side files of one disk. Thread-safe. Methods raise the errors of the store contract."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._open: dict[int, Ticket] = {}
        self._open_max = open_files_max()
        self._dirty: dict[int, Ticket] = {}
        self._sizes: dict[int, int] = {}  # that the files are known to have had
        self._named = False  # a name has changed since the last flush
        self._names = threading.RLock()  # held briefly, while a file is opened, created or removed
        self._writing = threading.Lock()
        self.losses = 0
        """How many files were lost since the start."""

    def _file(self, pack: int) -> Ticket | None:
        """The open file; ``None`` if there is none."""
        with self._names:
            path = side_path(self._directory, pack)
            try:
                file = new_ticket(path, os.open(path, os.O_RDWR))
            except OSError as error:
                if error.errno in BUSY:
                    raise self._disk.trouble(error, f"opening {path}") from error
                return None
            if len(self._open) >= self._open_max:
                del self._open[next(iter(self._open))]
            return self._open.setdefault(pack, file)

    def close_idle(self) -> None:
        with self._names:
            self._open.clear()

    def close(self) -> None:
        self.close_idle()
        self._dirty = {}

    # ---- reads

    def read(self, address: int, count: int) -> array[int]:
        """The checksums of ``count`` blocks."""
        file = self._open.get(address >> 32)
        if file is None and (file := self._file(address >> 32)) is None:
            return array("I", bytes(4 * count))
        raw = memoryview(bytearray(4 * count))
        try:
            file_io.read_all(file.fd, raw, position_of(address))
        except OSError as error:
            self._give_up(address >> 32, error)
            return array("I", bytes(4 * count))
        sums = array("I")
        sums.frombytes(raw)
        return sums

    def locate(self, address: int, count: int) -> tuple[Ticket, bytearray, int] | None:
        """The file, a buffer and the offset with which to read the checksums of ``count`` blocks, if it is open."""
        file = self._open.get(address >> 32)
        return None if file is None else (file, bytearray(4 * count), position_of(address))

    # ---- writes

    def reserve(self, pack: int, length: int) -> None:
        """Allocates the space for a pack of that length if it can, so that a checkpoint does not lack it."""
        with suppress(OSError):
            self._dirty[pack] = self._prepare(pack, position_of(length))

    def _prepare(self, pack: int, size: int) -> Ticket:
        """The file that has this name now, with at least that size. :raises OSError: it cannot be made."""
        path = side_path(self._directory, pack)
        with self._names:
            file = new_ticket(path, os.open(path, os.O_RDWR | os.O_CREAT, FILE_MODE))
            status, former = os.fstat(file.fd), self._open.get(pack)
            replaced = former is not None and not os.path.samestat(status, os.fstat(former.fd))
            self.losses += replaced or status.st_size < self._sizes.get(pack, 0)
            self._open[pack] = file
            if not status.st_size:
                self._named = True
                os.pwrite(file.fd, _HEADER.pack(_MAGIC, pack), 0)
            if status.st_size < size:
                file_io.reserve_range(file.fd, status.st_size, size - status.st_size)
                os.ftruncate(file.fd, size)
            self._sizes[pack] = max(size, status.st_size)
        return file

    def write(self, runs: Mapping[int, Buffer], packs: Mapping[int, Pack]) -> None:
        """Writes checksums, by the address of their first block. It skips the packs that are not in use any more."""
        by_pack: dict[int, list[tuple[int, Buffer]]] = {}
        for address in sorted(runs, reverse=True):  # in this order, the extension checks each file once
            by_pack.setdefault(address >> 32, []).append((position_of(address), runs[address]))
        with self._writing:
            for pack, parts in by_pack.items():
                if (known := packs.get(pack)) is not None:
                    self._write(pack, parts, max(position_of(known.length), parts[0][0] + len(parts[0][1])))

    def _write(self, pack: int, parts: Sequence[tuple[int, Buffer]], size: int) -> None:
        file = self._open.get(pack) or self._file(pack)
        if file and native_io.write_parts(tuple([(file, *part) for part in parts]), True) == len(parts):
            self._dirty.setdefault(pack, file)
            return

        def write() -> None:
            self._dirty[pack] = file = self._prepare(pack, size)
            for at, data in parts:
                file_io.write_all(file.fd, memoryview(data), at)

        try:
            Reserve(self._directory).use(write)
        except OSError as error:
            self._give_up(pack, error)

    def flush(self) -> None:
        """Makes all writes so far durable."""
        with self._writing:
            dirty, named = self._dirty.copy(), self._named
            self._named = False
            try:
                file_io.flush_all([file.fd for file in dirty.values()])
                if named:
                    file_io.sync_directory(self._directory)
            except OSError as error:
                self._named |= named
                trouble = self._disk.trouble if error.errno in BUSY else self._disk.lose
                raise trouble(error, f"flushing the checksums in {self._directory}") from error
            for pack, file in dirty.items():
                if self._dirty.get(pack) is file:
                    self._dirty.pop(pack, None)

    # ---- freeing and damage

    def punch(self, address: int, length: int) -> None:
        """Frees the pages that have only the checksums of this range, which is never used again."""
        begin, end = position_of(address) + INSIDE & ~INSIDE, position_of(address) + (length >> 10) & ~INSIDE
        if begin < end and (file := self._open.get(address >> 32) or self._file(address >> 32)) is not None:
            with suppress(OSError):
                file_io.punch_hole(file.fd, begin, end - begin)

    def remove(self, pack: int) -> None:
        path = side_path(self._directory, pack)
        with self._names:
            self._open.pop(pack, None)
            self._dirty.pop(pack, None)
            self._sizes.pop(pack, None)
            self._named = True
            try:
                remove_path(path)
            except OSError as error:
                raise self._disk.trouble(error, f"removing {path}") from error

    def _give_up(self, pack: int, why: OSError | str) -> None:
        path = side_path(self._directory, pack)
        if isinstance(why, OSError) and why.errno in BUSY:
            raise self._disk.trouble(why, f"using {path}") from why
        self._disk.check()
        reason = why if isinstance(why, str) else why.strerror
        logger.warning("%s: %s; the scrub computes the checksums of this pack again", path, reason)
        self.losses += 1
        self.remove(pack)

    def numbers(self) -> list[int]:
        """The packs that have a side file."""
        try:
            return sorted(int(name[:8], 16) for name in os.listdir(self._directory) if _NAME.fullmatch(name))
        except OSError as error:
            raise self._disk.trouble(error, f"listing {self._directory}") from error

    def remove_all(self, packs: Iterable[int]) -> None:
        """Durably removes these files."""
        for pack in packs:
            self.remove(pack)
        self.flush()

    def check(self, packs: Iterable[int]) -> None:
        """Removes the files that are damaged, and counts those that have vanished or shrunk since the start."""
        for pack in packs:
            path = side_path(self._directory, pack)
            with self._names:
                try:
                    if is_foreign(path, pack) or (size := os.stat(path).st_size) < self._sizes.get(pack, 0):
                        self._give_up(pack, "it is damaged")
                    else:
                        self._sizes[pack] = size
                except OSError as error:
                    if pack in self._sizes or not isinstance(error, FileNotFoundError):
                        self._give_up(pack, error)

    def covers(self, lengths: Mapping[int, int]) -> bool:
        """Whether each of these packs has a file for that length, as far as ``check`` has seen."""
        return all(self._sizes.get(pack, 0) >= position_of(length) for pack, length in lengths.items())
