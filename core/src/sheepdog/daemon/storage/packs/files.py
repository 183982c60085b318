"""The pack files of one disk: transfers by address, holes and flushes.

An address is the number of a pack, shifted left by 32 bits, plus an offset in it. Addresses are never reused. As in the
file store, every transfer first checks that the pack's name still leads to the open file, and a pack stays open from a
write until its flush, so that the flush reports a failed writeback (``filestore.written``).
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

from sheepdog.daemon.storage.block_sums import INSIDE
from sheepdog.errors import StoreBusy, StoreError
from sheepdog.toolkit import linux
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.disk import BUSY, ROOM_BYTES, Disk
from sheepdog.toolkit.filestore.incoming import FILE_MODE
from sheepdog.toolkit.filestore.open_files import Ticket, native, new_ticket

PACK_BYTES = 1 << 30  # a larger slot has a pack of its own
GROWTH_BYTES = 64 << 20
OPEN_MAX = 512  # packs without unflushed writes
OFFSET_MASK = (1 << 32) - 1
SUFFIX = ".pack"
_NO_NOWAIT = frozenset({errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS})


class BlocksLost(StoreError):
    """A pack is missing or too short, although its disk works."""


class PackFiles:
    """Thread-safe. Methods raise the errors of the store contract, and ``BlocksLost``."""

    def __init__(self, disk: Disk, directory: str, end: int, *, direct: bool) -> None:
        """:param end: the index knows no slot at or above this address. What a crash left there is removed."""
        self._disk = disk
        self._directory = directory
        self._direct = direct
        self._nowait = not direct
        self._open: dict[int, Ticket] = {}
        self._dirty: dict[int, Ticket] = {}
        self._flushed: set[int] = set()  # of the others, an earlier process may have left writes in the page cache
        self._flush_locks = tuple(threading.Lock() for _ in range(16))
        self._names_lock = threading.Lock()
        self._named = self._names_flushed = 0  # the last pack that was created, and the last one with a durable name
        self._grown = 0  # size of the pack that is being filled
        self._closed = False
        self.punching: list[int] = []
        """The packs in which a hole is being punched. Writes to them would wait."""
        with self._errors("opening the packs"):
            for name in os.listdir(directory):
                if name.endswith(SUFFIX) and int(name.removesuffix(SUFFIX), 16) > end >> 32:
                    os.unlink(os.path.join(directory, name))
            if os.path.exists(self.path(end >> 32)):
                os.truncate(self.path(end >> 32), end & OFFSET_MASK)
        self.end = ((end >> 32) + 1) << 32
        """The next slot begins here, or in the next pack."""

    def path(self, pack: int) -> str:
        return f"{self._directory}/{pack:08x}{SUFFIX}"

    @contextmanager
    def _errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._trouble(error, what) from error

    def _trouble(self, error: OSError, what: str) -> StoreError:
        if isinstance(error, FileNotFoundError):
            self._disk.check()
            return BlocksLost(f"{error.filename} is missing")
        return self._disk.trouble(error, what)

    # ---- open files

    def ticket(self, pack: int) -> Ticket:
        """The open pack. Nobody has checked its name."""
        ticket = self._open.get(pack)
        if ticket is None:
            if self._closed:
                raise StoreBusy(f"{self._disk.path} is no longer in use")
            path = self.path(pack)
            with self._errors(f"opening {path}"):
                ticket = new_ticket(path, os.open(path, os.O_RDWR))
            if len(self._open) >= OPEN_MAX:
                with suppress(StopIteration, RuntimeError):  # another thread changes the table
                    self._open.pop(next(iter(self._open)), None)
            ticket = self._open.setdefault(pack, ticket)
        return ticket

    def _checked(self, pack: int) -> Ticket:
        """:raises OSError: the name no longer leads to the open pack."""
        ticket = self.ticket(pack)
        if not os.path.samestat(os.stat(self.path(pack)), os.fstat(ticket.fd)):
            self._open.pop(pack, None)
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self.path(pack))
        return ticket

    def close_idle(self) -> None:
        self._open.clear()

    def close(self) -> None:
        self._closed = True
        self._open.clear()
        self._dirty.clear()

    # ---- space

    def allocate(self, size: int) -> int:
        """The address of a new slot, which reads as zeros and takes no space. One call at a time."""
        size = (size + INSIDE) & ~INSIDE
        if self._closed:
            raise StoreBusy(f"{self._disk.path} is no longer in use")
        if self.end & OFFSET_MASK and (self.end & OFFSET_MASK) + size > PACK_BYTES:
            self.end, self._grown = ((self.end >> 32) + 1) << 32, 0
        slot = self.end
        if (slot & OFFSET_MASK) + size > self._grown:
            self._grow(slot >> 32, (slot & OFFSET_MASK) + size)
        self.end += size
        return slot

    def _grow(self, pack: int, needed: int) -> None:
        with self._errors("creating a pack"):
            if not self._grown:
                self._disk.check()
                os.close(os.open(self.path(pack), os.O_WRONLY | os.O_CREAT, FILE_MODE))
                self._named = pack
            ticket = self._checked(pack)
            grown = -(-needed // GROWTH_BYTES) * GROWTH_BYTES
            os.ftruncate(ticket.fd, grown)
        self._grown = grown
        self._dirty.setdefault(pack, ticket)

    def has_room(self, length: int) -> bool:
        """Whether so many new bytes leave room for what cannot be refused: the index, epochs and block maps."""
        try:
            status = os.statvfs(self._directory)
        except OSError as error:
            raise self._trouble(error, "measuring") from error
        room = min(ROOM_BYTES, status.f_blocks * status.f_frsize // 20)
        return status.f_bavail * status.f_frsize >= length + room

    def reserve(self, address: int, length: int) -> None:
        """The range has its space, where the file system can do that."""
        with self._errors("reserving space"):
            ticket = self._checked(address >> 32)
            io.reserve_range(ticket.fd, address & OFFSET_MASK, length)
        self._dirty.setdefault(address >> 32, ticket)

    def punch(self, address: int, length: int) -> None:
        """The range takes no space, where the file system can do that. Its content is undefined."""
        pack = address >> 32
        self.punching.append(pack)
        try:
            with suppress(BlocksLost), self._errors("freeing space"):
                ticket = self._checked(pack)
                io.punch_hole(ticket.fd, address & OFFSET_MASK, length)
                self._dirty.setdefault(pack, ticket)
        finally:
            self.punching.remove(pack)

    def stored(self, address: int, length: int) -> list[tuple[int, int]]:
        """The ranges (begin, end), relative to ``address``, that may hold data."""
        start = address & OFFSET_MASK
        with suppress(BlocksLost), self._errors("looking for data"):
            ticket = self._checked(address >> 32)
            return [(begin - start, end - start) for begin, end in io.data_ranges(ticket.fd, start, start + length)]
        return []

    def remove(self, pack: int) -> None:
        self._open.pop(pack, None)
        self._dirty.pop(pack, None)
        self._flushed.discard(pack)
        with self._errors("removing a pack"):
            io.unlink_if_there(self.path(pack))

    # ---- transfers

    def write(self, address: int, data: memoryview) -> None:
        pack, offset = address >> 32, address & OFFSET_MASK
        ticket = self._open.get(pack)
        try:
            quick = ticket and not self._direct and len(data) <= io.FOLIO_BYTES_MAX
            if ticket is None or not (quick and native.write_cached(ticket, data, offset, None)):
                ticket = self._checked(pack)
                direct = self._direct and io.direct_possible(offset, len(data))
                if not (direct and io.write_direct(self.path(pack), data, offset, durable=False)):
                    io.write_all(ticket.fd, data, offset)
        except OSError as error:
            raise self._trouble(error, f"writing {self.path(pack)}") from error
        self._dirty.setdefault(pack, ticket)

    def read(self, address: int, buffer: memoryview) -> None:
        pack, offset = address >> 32, address & OFFSET_MASK
        try:
            ticket = self._checked(pack)
            direct = self._direct and io.direct_possible(offset, len(buffer))
            count = io.read_direct(self.path(pack), buffer, offset) if direct else None
            if count is None:
                count = io.read_all(ticket.fd, buffer, offset)
        except OSError as error:
            raise self._trouble(error, f"reading {self.path(pack)}") from error
        if count < len(buffer):
            raise BlocksLost(f"{self.path(pack)} is too short")

    def read_cached(self, address: int, buffer: memoryview) -> bool:
        """Whether the page cache has filled the buffer. If not, the kernel may have begun to read ahead."""
        if not self._nowait:
            return False
        pack, offset = address >> 32, address & OFFSET_MASK
        ticket = self._open.get(pack) or self.ticket(pack)
        if ticket and (cached := native.read_cached(ticket, buffer, offset)) is not False:
            return bool(cached)
        try:
            return linux.read_cached(self._checked(pack).fd, buffer, offset) == len(buffer)
        except OSError as error:  # a read that may wait reports it
            if error.errno in _NO_NOWAIT:
                self._nowait = False
            return False

    def read_parts(self, parts: Sequence[tuple[int, int, int]], buffer: memoryview, *, wait: bool) -> bool:
        """Fills ranges of the buffer, in order. Returns false only without ``wait``, if the page cache lacks something.

        :param parts: an address, and the begin and end of its range.
        """
        opened = self._open.get
        native_parts = tuple(
            [(opened(at >> 32) or self.ticket(at >> 32), at & OFFSET_MASK, begin, end) for at, begin, end in parts]
        )
        if self._nowait and all(part[0] for part in native_parts):
            if native.read_parts(native_parts, buffer, wait):
                return True
            if not wait:
                return False
        elif not wait:
            return all(self.read_cached(at, buffer[begin:end]) for at, begin, end in parts)
        for at, begin, end in parts:
            self.read(at, buffer[begin:end])
        return True

    # ---- flushes

    def flush(self, packs: Iterable[int]) -> None:
        """What was written to these packs so far survives a power loss, and so do their names."""
        for pack in sorted(packs):
            # A caller that finds the pack clean must not return before the flush that cleaned it has.
            with self._flush_locks[pack % len(self._flush_locks)], suppress(BlocksLost):
                if pack in self._dirty or pack not in self._flushed:
                    self._flush(pack)
        with self._names_lock:
            if self._names_flushed < (named := self._named):
                with self._errors("flushing the names of the packs"):
                    io.sync_directory(self._directory)
                self._names_flushed = named
        self._disk.refuse_if_lost()

    def _flush(self, pack: int) -> None:
        with self._errors(f"flushing {self.path(pack)}"):
            checked = self._checked(pack)
            ticket = self._dirty.pop(pack, checked)
            try:
                os.fdatasync(ticket.fd)
            except OSError as error:
                if error.errno in BUSY:
                    self._dirty.setdefault(pack, ticket)
                    raise
                with suppress(OSError):  # the page cache must not serve what the disk has lost
                    os.posix_fadvise(ticket.fd, 0, 0, os.POSIX_FADV_DONTNEED)
                raise self._disk.lose(error, f"flushing {self.path(pack)}") from error
        self._flushed.add(pack)

    def unflushed(self) -> list[int]:
        return list(self._dirty)
