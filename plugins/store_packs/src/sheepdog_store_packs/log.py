"""Appends to the write log of a disk, and frees the records that a checkpoint has made obsolete (``log_format``)."""

from __future__ import annotations

import mmap
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepdog.api import Buffer, Reserve, Ticket, file_io, is_full, new_ticket, path_exists, remove_path
from sheepdog_store_packs.constants import BLOCK_BYTES, FILE_MODE
from sheepdog_store_packs.log_format import (
    ALIGNMENT,
    CHECK,
    END_ATTRIBUTE,
    END_FILE,
    FILE,
    HEADER_BYTES,
    RECORD,
    Header,
    LogContent,
    pack_end,
)

LOG_BYTES = 64 << 20
BYTES_MIN = 256 << 10  # a stopped node keeps this much, so that it can start on a full disk
FREE_SHARE = 8  # the log takes at most this fraction of the free space
AHEAD_BYTES = 1 << 20
STAGING_BYTES = 2 << 20

_ZEROS = memoryview(bytes(AHEAD_BYTES))


class Position(NamedTuple):
    """The end of a record. The offset counts all laps of the ring."""

    number: int
    offset: int


class WriteLog:
    """The open log. One thread may append while another one advances it. All methods raise ``OSError``."""

    def __init__(self, directory: str, header: Header, left: LogContent | None) -> None:
        """Continues the log that was ``left``, or creates an empty one.

        :param header: replaces the present one. If it keeps the salt and the numbers, a crash during this does no harm.
        """
        self._directory = directory
        self.path = f"{directory}/{FILE}"
        self._synced = not header.boot
        self._unit = BLOCK_BYTES if self._synced else ALIGNMENT  # an append never rewrites a page of an earlier one
        self._staging = mmap.mmap(-1, STAGING_BYTES)  # aligned for direct I/O
        self.header = header
        try:
            self._begin(left)
        except BaseException:
            self.close()  # the traceback refers to the log, and an open file would keep a dead disk mounted
            raise

    def _begin(self, left: LogContent | None) -> None:
        directory, header = self._directory, self.header
        self._file = self._open(self.path, os.O_DSYNC if self._synced else 0)
        self._end_file = self._open(f"{directory}/{END_FILE}", 0)
        disk = os.path.dirname(directory)  # by its path, it could be the bare mount point later
        self._disk = new_ticket(disk, os.open(disk, os.O_RDONLY | os.O_DIRECTORY), transfers=False)
        self._capacity = max(0, os.fstat(self._file.fd).st_size - HEADER_BYTES) & -BLOCK_BYTES
        self._tail = self._written = self._confirmed = 0
        self.position = Position(header.first - 1, 0)
        """The end of the last record."""
        if left is not None and left.records:
            self._continue(left)
        else:
            self._resize(BYTES_MIN - HEADER_BYTES, required=True)
            self._resize(self._wanted_capacity(), required=False)
        self._write_end(durable=True)
        self._write_header(header)
        os.fsync(self._file.fd)  # a killed process may have left its last record in the page cache
        file_io.sync_directory(directory)
        os.fsync(self._disk.fd)  # the attribute may have had another salt
        if self._synced:
            with suppress(OSError):  # direct I/O saves the kernel's work of caching a page and writing it back
                file_io.set_direct(self._file.fd, True)

    @staticmethod
    def _open(path: str, flags: int) -> Ticket:
        if not (path_exists(path) and stat.S_ISREG(os.stat(path).st_mode)):
            remove_path(path)
        return new_ticket(path, os.open(path, os.O_WRONLY | os.O_CREAT | flags, FILE_MODE), transfers=False)

    def _continue(self, left: LogContent) -> None:
        first, last = left.records[0], left.records[-1]
        ends = [record.at - HEADER_BYTES + record.length + -record.length % ALIGNMENT for record in left.records]
        self._written = max(ends) + -max(ends) % BLOCK_BYTES
        self._capacity = max(self._capacity, self._written)
        self._tail = first.at - HEADER_BYTES & -self._unit
        lap = self._capacity if last.at < first.at else 0
        self.position = Position(last.number, lap + ends[-1] + -ends[-1] % self._unit)

    # ---- space

    def _wanted_capacity(self) -> int:
        status = os.fstatvfs(self._file.fd)
        free = status.f_bavail * status.f_frsize + self._capacity
        return min(LOG_BYTES, free // FREE_SHARE) - HEADER_BYTES & -BLOCK_BYTES

    def _resize(self, capacity: int, *, required: bool) -> None:
        """Enlarges the empty ring."""
        if capacity <= self._capacity:
            return

        def allocate() -> None:
            try:
                file_io.reserve(self._file.fd, HEADER_BYTES + capacity)
            except OSError:
                os.ftruncate(self._file.fd, HEADER_BYTES + self._capacity)  # frees what the attempt has taken
                raise

        try:
            Reserve(self._directory).use(allocate) if required else allocate()
        except OSError as error:
            if required or not is_full(error):
                raise
            return
        os.fsync(self._file.fd)
        self._capacity = capacity

    def restart(self, length: int) -> None:
        """Makes room for entries of ``length`` bytes at the beginning of the ring, which must be empty."""
        assert self.is_empty, "a checkpoint comes first"
        self._resize(RECORD.size + length + -(RECORD.size + length) % BLOCK_BYTES, required=True)
        self._tail, self.position = 0, self.position._replace(offset=0)

    @property
    def beginning(self) -> Position:
        """The position before the first record that is needed."""
        return Position(self.header.first - 1, self._tail)

    @property
    def is_empty(self) -> bool:
        return self.header.first > self.position.number

    @property
    def capacity(self) -> int:
        return self._capacity

    @property
    def fill(self) -> float:
        """The used part of the ring, from 0 to 1."""
        return (self.position.offset - self._tail) / self._capacity

    @property
    def needs_renewal(self) -> bool:
        """Whether something else has removed, replaced or truncated a file, or there is space for a larger log now."""
        try:
            for file, path in ((self._end_file, f"{self._directory}/{END_FILE}"), (self._file, self.path)):
                if not os.path.samestat(status := os.stat(path), os.fstat(file.fd)):
                    return True
        except FileNotFoundError:
            return True
        return status.st_size < HEADER_BYTES + self._capacity or self._wanted_capacity() >= 4 * self._capacity

    # ---- appending

    def append(self, parts: Sequence[Buffer], length: int, end: int, *, marked: bool) -> bool:
        """Writes one record with entries of ``length`` bytes. Returns False if the ring has no room for it."""
        number, offset = self.position
        length += RECORD.size
        padded = length + -length % self._unit
        at = offset % self._capacity
        if at + padded > self._capacity:
            offset, at = offset + self._capacity - at, 0
        if offset + padded - self._tail > self._capacity:
            return False
        # The first write to preallocated space makes the flush commit the file system's journal too. Zeros behind the
        # record let the next appends change only their own bytes.
        ahead = min(AHEAD_BYTES, self._capacity - at - padded) if self._synced and at + padded > self._written else 0
        total = padded + ahead
        staging = self._staging if total <= STAGING_BYTES else mmap.mmap(-1, total)
        staging.seek(0)
        write = staging.write
        write(head := RECORD.pack(0, number + 1, end, length, marked))
        for part in parts:
            write(part)
        write(_ZEROS[: padded - length])
        if ahead:
            write(_ZEROS[:ahead])
        if padded - length >= ALIGNMENT:  # a trace of the record that outlasts the loss of its first sector
            staging[padded - ALIGNMENT : padded - ALIGNMENT + RECORD.size] = head
        view = memoryview(staging)
        CHECK.pack_into(staging, 0, xxh3_64_intdigest(view[CHECK.size : length], self.header.salt))
        file_io.write_buffered_if_refused(self._file.fd, view[:total], HEADER_BYTES + at)
        if at + total > self._written:
            self._written = at + total
        self.position = Position(number + 1, offset + padded)
        if self._synced:  # otherwise a power loss could leave it ahead of the log
            self._write_end(durable=False)
        return True

    def confirm(self) -> None:
        """Makes the end file vouch durably for all records. No append may be running."""
        if self._confirmed < self.position.number and not self.is_empty:
            self._write_end(durable=True)

    def _write_end(self, *, durable: bool) -> None:
        content = pack_end(self.header.salt, self.position.number)
        try:
            os.setxattr(self._disk.fd, END_ATTRIBUTE, content)
        except OSError:
            if durable:  # one with another salt would pass for damage
                with suppress(OSError):
                    os.removexattr(self._disk.fd, END_ATTRIBUTE)

        def write() -> None:
            try:
                os.pwrite(self._end_file.fd, content, 0)
            except OSError as error:
                if not file_io.is_unreadable(error):
                    raise
                os.ftruncate(self._end_file.fd, 0)  # the kernel then need not read the rest of the block
                os.pwrite(self._end_file.fd, content, 0)

        if durable:
            Reserve(self._directory).use(write)
            os.fsync(self._end_file.fd)
            self._confirmed = self.position.number
        else:
            with suppress(OSError):
                write()

    # ---- checkpoints

    def advance(self, position: Position, header: Header) -> None:
        """Frees the records up to this position, and stores the other fields of the header."""
        header = header._replace(first=position.number + 1)
        if header != self.header:
            self._write_header(header)
        self._tail = position.offset

    def _write_header(self, header: Header) -> None:
        page = mmap.mmap(-1, HEADER_BYTES)
        page.write(header.pack())
        Reserve(self._directory).use(lambda: file_io.write_buffered_if_refused(self._file.fd, memoryview(page), 0))
        self.header = header

    def shrink(self) -> None:
        """Flushes the empty log, and gives most of its space back. No append may follow."""
        assert self.is_empty, "a checkpoint comes first"
        os.ftruncate(self._file.fd, min(BYTES_MIN, HEADER_BYTES + self._capacity))
        os.fsync(self._file.fd)

    def close(self) -> None:
        """No other call may follow."""
        for name in ("_file", "_end_file", "_disk"):  # as far as they were opened
            vars(self).pop(name, None)
