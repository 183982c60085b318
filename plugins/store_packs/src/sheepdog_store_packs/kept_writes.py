"""Keeps the cached writes of write-back volumes in shared memory until the log has them (docs/internals/write-log.md).

The store holds an unlogged write in the memory of its process. A copy in a mapped file of ``/dev/shm`` outlives that
process, costs no system call, and never waits for a disk. The next start in the same boot repeats those writes.

The file has a ring of entries, and positions count all its laps. It extends the log of one disk, so it must never
repeat a write whose record is there: a later change of the same blocks may be in that record too. Before each append,
the header therefore gets the number of the record and the position up to which that record has the entries. Each field
changes by one aligned store, in a sequence that is right wherever the process dies.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from struct import Struct

from xxhash import xxh3_64_hexdigest

from sheepdog.api import Buffer

DIRECTORY = "/dev/shm"
RING_BYTES = 8 << 20
WRITE_BYTES_MAX = 1 << 20

_SALT, _RECORD, _COVERED, _TAIL, _HEAD = range(5)  # the 64-bit fields of the header
_RING_AT = 64
_ENTRY = Struct("<QII")  # oid, offset, length
_ENTRY_BYTES = _ENTRY.size
_FILE_BYTES = _RING_AT + RING_BYTES + _ENTRY_BYTES + WRITE_BYTES_MAX  # the last entry of a lap runs past the ring


def path_for(directory: str) -> str:
    """The file of a disk's packs. Containers may share the memory, and use one path for different disks."""
    name = b"%d %s" % (os.stat(directory).st_ino, os.fsencode(directory))
    return f"{DIRECTORY}/sheepdog-writes-{xxh3_64_hexdigest(name)}"


class KeptWrites:
    """The file of one disk. The caller holds the disk's lock."""

    def __init__(self, path: str, fd: int) -> None:
        self._path = path
        self._memory = memoryview(mmap.mmap(fd, _FILE_BYTES))
        self._header = self._memory[:_RING_AT].cast("Q")
        self._head = 0  # the store has all writes up to here
        self._idle_at = -1

    @classmethod
    def create(cls, path: str, salt: int, logged: int) -> KeptWrites:
        """An empty file for the log with that salt, whose last record has the number ``logged``.

        :raises OSError: there is no shared memory, or not enough.
        """
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            os.posix_fallocate(fd, 0, _FILE_BYTES)  # or a store into the mapping could end the process
            kept = cls(path, fd)
        except OSError:
            os.unlink(path)
            raise
        finally:
            os.close(fd)
        kept._header[_RECORD] = logged + 1
        kept._header[_SALT] = salt
        return kept

    @classmethod
    def find(cls, path: str, salt: int | None, logged: int) -> KeptWrites | None:
        """What an earlier process has left for exactly this state of the log. Any other file is removed.

        :param salt: ``None`` if no file can fit.
        :raises OSError: the host is short of memory or descriptors.
        """
        try:
            fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        except OSError:
            if not os.path.islink(path) and os.access(path, os.R_OK | os.W_OK):
                raise
            return None
        try:
            status = os.fstat(fd)
            kept = cls(path, fd) if (status.st_uid, status.st_size) == (os.geteuid(), _FILE_BYTES) else None
        finally:
            os.close(fd)
        if kept is None or kept._header[_SALT] != salt or kept._header[_RECORD] not in (logged, logged + 1):
            with suppress(OSError):
                os.unlink(path)
            return None
        if kept._header[_RECORD] == logged:
            kept.appended()
        kept._head = kept._header[_TAIL]
        return kept

    def left(self) -> Iterator[tuple[int, int, bytes]]:
        """The oid, the offset and the data of each write that the log lacks. The caller repeats them in this order."""
        while self._head < self._header[_HEAD]:
            at = _RING_AT + self._head % RING_BYTES
            oid, offset, length = _ENTRY.unpack_from(self._memory, at)
            yield oid, offset, bytes(self._memory[at + _ENTRY_BYTES :][:length])
            self._head += _ENTRY_BYTES + length

    def add(self, oid: int, offset: int, data: Buffer) -> bool:
        """Copies a write that the store has, or returns False if there is no room."""
        length, head = len(data), self._head
        end = head + _ENTRY_BYTES + length
        if length > WRITE_BYTES_MAX or end > self._header[_TAIL] + RING_BYTES or offset >> 32:
            return False
        at = _RING_AT + head % RING_BYTES + _ENTRY_BYTES
        _ENTRY.pack_into(self._memory, at - _ENTRY_BYTES, oid, offset, length)
        self._memory[at : at + length] = data
        self._head = self._header[_HEAD] = end
        return True

    def appending(self, number: int) -> None:
        """The record with that number is going to have all writes so far."""
        self._header[_RECORD] = number
        self._header[_COVERED] = self._head

    def appended(self) -> None:
        """The log has that record."""
        self._header[_TAIL] = self._header[_COVERED]

    def is_idle(self) -> bool:
        """Whether the ring is empty, and has not been used since the last call."""
        former, self._idle_at = self._idle_at, self._head
        return former == self._header[_HEAD] == self._header[_TAIL]

    def remove(self) -> None:
        """No other call may follow."""
        with suppress(OSError):
            os.unlink(self._path)
