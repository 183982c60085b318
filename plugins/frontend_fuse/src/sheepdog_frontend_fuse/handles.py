"""Open files.

A volume behaves like a disk: writes do not change its size, and truncating it to a larger size makes it grow. Only a
new volume grows with what is written, through the handle that created the file and until that is closed.

A shell's ``>``, ``dd`` and ``cp`` open the file with ``O_TRUNC``. That alone erases nothing on the volume. But the
ranges that such a copy skips as holes read as zeros afterwards, as they would in a file.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable

from sheepdog.api import RemoteVolume, RemoteVolumes, VolumeInfo
from sheepdog_frontend_fuse.errnos import refusal

MiB = 1024 * 1024
TAIL_BYTES = 4 * MiB  # a new volume grows in steps of this size

KEEP_SIZE = 0x01  # of fallocate(2)
PUNCH_HOLE = 0x02
ZERO_RANGE = 0x10


class Handle:
    """An open file. This base class is empty and refuses writes."""

    cached = False
    """Whether the kernel may cache what was read."""

    def read_into(self, buffer: memoryview, offset: int) -> int:
        """Returns the number of bytes read, which is less than the buffer's size only at the end of the file."""
        return 0

    def write(self, data: memoryview, offset: int) -> None:
        """Writes all of the data."""
        raise refusal(errno.EBADF)

    def size(self) -> int:
        """The size of the file in bytes."""
        return 0

    def truncate(self, size: int) -> None:
        """Does nothing for status and control files, so that a shell's ``>`` works on them."""

    def flush(self) -> None:
        """Passes buffered writes to the cluster."""

    def sync(self) -> None:
        """Makes all writes durable."""

    def allocate(self, mode: int, offset: int, length: int) -> None:
        """fallocate(2)."""
        raise refusal(errno.EOPNOTSUPP)

    def seek(self, offset: int, *, data: bool) -> int:
        """The next data, or the next hole: lseek(2) with SEEK_DATA or SEEK_HOLE."""
        if offset >= self.size():
            raise refusal(errno.ENXIO)
        return offset if data else self.size()

    def close(self) -> None:
        """Releases the file after its last use."""


class Text(Handle):
    """A status or control file, with its text as of the open. Each write to a control file is one command."""

    def __init__(self, text: bytes, order: Callable[[str], None] | None = None) -> None:
        self._text = text
        self._order = order

    def read_into(self, buffer: memoryview, offset: int) -> int:
        part = self._text[offset : offset + len(buffer)]
        buffer[: len(part)] = part
        return len(part)

    def write(self, data: memoryview, offset: int) -> None:
        if self._order is None:
            super().write(data, offset)
            return
        words = bytes(data).decode("utf-8", "surrogateescape").removeprefix("\ufeff").strip()
        if words:
            self._order(words)

    def size(self) -> int:
        return len(self._text)


class VolumeFile(Handle):
    """An open volume or snapshot."""

    def __init__(
        self, volumes: RemoteVolumes, info: VolumeInfo, *, read_only: bool, new: bool, emptied: bool, cached: bool
    ) -> None:
        """
        :param new: the volume grows with what is written.
        :param emptied: the file was opened to be written from the beginning.
        """
        self.cached = cached
        self._volumes = volumes
        self._name = info.name
        snapshot = info.snap_id if info.snapshot else None
        self._volume: RemoteVolume = volumes.open(info.name, snapshot=snapshot, read_only=read_only)
        self._new = new
        self._written = 0 if emptied else -1  # up to where an emptied file has been written
        self._tail = bytearray()  # data appended to a new volume and not stored yet
        self._tail_end = 0
        self._lock = threading.RLock()  # for the three above

    def size(self) -> int:
        return max(self._volume.size_bytes, self._tail_end)

    def read_into(self, buffer: memoryview, offset: int) -> int:
        self.flush()
        if offset + len(buffer) > self._volume.size_bytes:
            self._volume.refresh()  # another client may have resized it
        count = max(0, min(len(buffer), self._volume.size_bytes - offset))
        if count:
            self._volume.read_into(offset, buffer[:count])
        return count

    def write(self, data: memoryview, offset: int) -> None:
        end = offset + len(data)
        if self._written < 0 and not self._new:
            self._have(end)
            self._volume.write(offset, data)
            return
        with self._lock:
            if self._tail and offset != self._tail_end and end > self._tail_end - len(self._tail):
                self.flush()
            if self._new and end > self._volume.size_bytes:
                self._append(data, offset)
            else:
                self._have(end)
                if 0 <= self._written < offset:
                    self._volume.write_zeroes(self._written, offset - self._written, may_free=True)
                self._volume.write(offset, data)
            if self._written >= 0:
                self._written = max(self._written, end)

    def _have(self, end: int) -> None:
        """:raises OSError: the volume ends before ``end``."""
        if end > self._volume.size_bytes:
            self._volume.refresh()
            if end > self._volume.size_bytes:
                raise refusal(errno.ENOSPC)

    def _append(self, data: memoryview, offset: int) -> None:
        if offset != self._tail_end or offset != self.size():
            self.flush()
            if offset > self._volume.size_bytes:
                self._grow(offset)
        if offset == self.size():
            self._tail += data
            self._tail_end = offset + len(data)
            if len(self._tail) >= TAIL_BYTES:
                self.flush()
        else:
            self._grow(offset + len(data))
            self._volume.write(offset, data)

    def _grow(self, size: int) -> None:
        self._volumes.grow(self._name, size)
        self._volume.refresh()

    def flush(self) -> None:
        if not self._tail:
            return
        with self._lock:
            if self._tail:
                self._grow(self._tail_end)
                self._volume.write(self._tail_end - len(self._tail), bytes(self._tail))
                self._tail = bytearray()  # not before, or a failure would lose it and a sync would not wait

    def sync(self) -> None:
        self.flush()
        self._volume.flush()

    def truncate(self, size: int) -> None:
        with self._lock:
            self.flush()
            self._volume.refresh()
            now = self._volume.size_bytes
            if size > now:
                self._grow(size)
            if not size:
                self._volume.write_zeroes(0, now, may_free=True)
            elif self._written >= 0:
                if size > self._written:  # the copy ends with a hole
                    self._volume.write_zeroes(self._written, size - self._written, may_free=True)
                    self._written = size
            elif size < now:
                raise OSError(errno.EPERM, "a volume cannot shrink")

    def allocate(self, mode: int, offset: int, length: int) -> None:
        self.flush()
        self._volume.refresh()
        now, end = self._volume.size_bytes, offset + length
        if mode & ~(KEEP_SIZE | PUNCH_HOLE | ZERO_RANGE):
            super().allocate(mode, offset, length)
        if mode & (PUNCH_HOLE | ZERO_RANGE):
            if end > now and not mode & KEEP_SIZE:
                self._grow(end)
                now = end
            if offset < now:
                count = min(end, now) - offset
                self._volume.write_zeroes(offset, count, may_free=bool(mode & PUNCH_HOLE))
            return
        if offset < now and any(not allocated for _, allocated in self._volume.extents(offset, min(end, now) - offset)):
            super().allocate(mode, offset, length)  # filling holes with zeros could race with other writers
        if end > now and not mode & KEEP_SIZE:
            self._grow(end)
            self._volume.write_zeroes(now, end - now, may_free=False)

    def seek(self, offset: int, *, data: bool) -> int:
        self.flush()
        self._volume.refresh()
        size = self._volume.size_bytes
        if not 0 <= offset < size:
            raise refusal(errno.ENXIO)
        at = offset
        while at < size:
            extents = self._volume.extents(at, size - at)
            for length, allocated in extents:
                if allocated == data:
                    return at
                at += length
            if not extents:
                break
        if data:
            raise refusal(errno.ENXIO)
        return size

    def close(self) -> None:
        try:
            self.flush()  # the kernel sends no flush for a file that is open when the mount ends
        finally:
            self._volume.close()
