"""The pack files of one disk: transfers by address, holes and flushes.

An address is the number of a pack, shifted left by 32 bits, plus an offset in it. Addresses are never reused. As in the
file store, every transfer first checks that the pack's name still leads to the open file, and a pack stays open from a
write until its flush, so that the flush reports a failed writeback (``filestore.written``).

A pack that is missing, too short or outdated is recorded as a *loss*, and raises the disk's alarm. No write extends a
short pack, because the gap would then read as zeros. An unreadable block is no loss: the next read tries it again.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import NamedTuple

from sheepdog.api import (
    ROOM_BYTES,
    Buffer,
    Disk,
    Reserve,
    StoreBusy,
    StoreDamaged,
    StoreError,
    StoreFull,
    Ticket,
    file_io,
    is_file,
    is_inaccessible,
    native_io,
    new_ticket,
    path_exists,
    remove_path,
)
from sheepdog_store_packs.alarm import Alarm
from sheepdog_store_packs.checksums import SideFiles
from sheepdog_store_packs.constants import BLOCK_BYTES, BUSY, FILE_MODE, INSIDE, OFFSET_MASK, open_files_max
from sheepdog_store_packs.records import Pack, State
from sheepdog_store_packs.stamps import STAMP_BYTES, Stamp, pack_numbers, pack_path, read_block, read_stamp

PACK_BYTES = 1 << 30  # a larger slot has a pack of its own
GROWTH_BYTES = 64 << 20
ALIGNED_BYTES = 4 << 20  # a slot of a multiple of this size has its checksums in whole pages of the side file
STREAMED_BYTES_MIN = 256 << 10  # the pages of such a write leave the page cache after its flush
BAD_PLACES_MAX = 16  # with unreadable blocks in more places, the disk counts as failed
PLACE_BYTES = 4 << 20
FILLER = b"sheepdog: this block is unreadable\n".ljust(BLOCK_BYTES, b"?")


class Unreadable(Exception):
    """The disk has failed a read. ``PackFiles.read_blocks`` finds out which blocks that concerns."""


class Loss(NamedTuple):
    """A range of offsets in one pack whose content is gone."""

    begin: int
    end: int
    reason: str


class PackFiles:
    """The packs of one disk. Thread-safe. Methods raise the contract's errors, and ``StoreDamaged`` for a loss."""

    def __init__(
        self, disk: Disk, directory: str, alarm: Alarm, state: State, packs: dict[int, Pack], *, direct: bool
    ) -> None:
        """:param packs: as recorded in the index, which is current and has this ``state``."""
        self._disk = disk
        self._directory = directory
        self._alarm = alarm
        self._direct = direct
        self._open: dict[int, Ticket] = {}
        self._open_max = open_files_max()
        self._dirty: dict[int, Ticket] = {}
        self._streamed: dict[int, list[tuple[int, int]]] = {}  # the offset and length of each unflushed large write
        self._flushed: set[int] = set()  # of the others, an earlier process may have left writes in the page cache
        self._unstamped: set[int] = set()  # changed and flushed since their stamp
        self._seen: dict[int, tuple[int, int]] = {}  # the inode and the time of each pack at its last check
        self._flush_locks = tuple(threading.Lock() for _ in range(16))
        self._names_lock = threading.Lock()
        self._named = self._names_flushed = 0  # the last pack that was created, and the last one with a durable name
        self._grown = 0  # size of the pack that is being filled
        self._growing = threading.Lock()
        self._bad_places: set[int] = set()
        self._closed = False
        self.side = SideFiles(disk, directory)
        """Their checksums."""
        self.punching: list[int] = []
        """The packs in which a hole is being punched. Writes to them would wait."""
        self.packs = packs
        """The packs in use."""
        self.losses: dict[int, list[Loss]] = {}
        self.commits = state.commits
        """The number of durable commits of the index."""
        with self._errors("opening the packs"):
            self.end = max([0, state.end - 1 >> 32, *pack_numbers(directory)]) + 1 << 32
            """The next slot begins here, or in the next pack."""

    def path(self, pack: int) -> str:
        return pack_path(self._directory, pack)

    @contextmanager
    def _errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._disk.trouble(error, what) from error

    # ---- damage

    def _lose(self, pack: int, why: str, begin: int = 0, end: int = OFFSET_MASK) -> StoreError:
        """Records a loss, unless the whole disk has failed or the pack was removed."""
        self._disk.check()
        reason = f"{self.path(pack)} {why}"
        if pack not in self.packs:
            return StoreBusy(reason)
        losses = self.losses.setdefault(pack, [])
        if not any(loss.begin <= begin and end <= loss.end for loss in losses):
            losses.append(Loss(begin, end, reason))
        return self._alarm.ring(reason)

    def _unusable(self, pack: int, error: OSError) -> StoreError:
        """The error for a pack that cannot be opened. Records a loss unless the cause is temporary or access."""
        if error.errno in BUSY or is_inaccessible(error):
            return self._disk.trouble(error, f"opening {self.path(pack)}")
        return self._lose(pack, "is missing" if error.errno == errno.ENOENT else f"cannot be used: {error.strerror}")

    def is_gone(self, pack: int) -> bool:
        """Whether nothing in the pack can be trusted. Such a pack stays as it is until its last slot is freed."""
        return any(loss[:2] == (0, OFFSET_MASK) for loss in self.losses.get(pack, ()))

    def check(self) -> None:
        """Records the losses of all packs that are missing, too short or outdated. No commit may be running."""
        for pack in list(self.packs):
            if not self.is_gone(pack):
                with suppress(StoreDamaged):
                    self._check(pack)

    def _check(self, pack: int) -> None:
        known = self.packs[pack]  # before the file's size, which grows first
        try:
            status, file = os.stat(self.path(pack)), self._open.get(pack)
            if file is not None and not os.path.samestat(status, os.fstat(file.fd)):
                raise self._lose(pack, "was replaced")
            if self._seen.get(pack) != (status.st_ino, status.st_mtime_ns):
                self._check_stamp(pack, partial(read_block, self._directory, pack, known.stamp_at))
        except OSError as error:
            raise self._unusable(pack, error) from error
        cut = min((loss.begin for loss in self.losses.get(pack, ()) if loss.end == OFFSET_MASK), default=known.length)
        if status.st_size < cut:
            raise self._lose(pack, "is too short", status.st_size & ~INSIDE)
        self._seen[pack] = status.st_ino, status.st_mtime_ns

    def _check_stamp(self, pack: int, read: Callable[[], bytes]) -> None:
        """An unreadable stamp passes, and the next one replaces it. The checksums still reveal outdated blocks."""
        try:
            block = read()
        except OSError as error:
            if not file_io.is_unreadable(error):
                raise
            self._disk.check()
            return
        stamp, version = Stamp.unpack(block, pack), self.packs[pack].version
        if version and (stamp is None or stamp.version < version):
            raise self._lose(pack, "has lost its stamp" if stamp is None else "is an older copy")

    def forget_losses(self) -> None:
        """Makes the partly lost packs usable as a whole again. No layout may name a lost block any more."""
        for pack in [pack for pack in self.losses if not self.is_gone(pack)]:
            with self._errors("extending a pack"):
                file = self._checked(pack)
                if os.fstat(file.fd).st_size < self.packs[pack].length:
                    os.ftruncate(file.fd, self.packs[pack].length)
                    self._dirty.setdefault(pack, file)
            del self.losses[pack]

    def unexplained(self) -> list[str]:
        """The packs that the index does not account for."""
        with self._errors("listing the packs"):
            below = self.end >> 32  # a pack that is being created has no record yet
            numbers = pack_numbers(self._directory)
        return [self.path(pack) for pack in numbers if pack not in self.packs and pack < below]

    def restore(self, pack: int, length: int) -> None:
        """At the start, gives the pack the length that the log names. A power loss may have undone its creation."""
        known = self.packs.get(pack)
        self.packs[pack] = Pack(length) if known is None else known._replace(length=max(length, known.length))
        if pack in self.losses:
            return

        def extend() -> None:
            fd = os.open(self.path(pack), os.O_WRONLY | os.O_CREAT, FILE_MODE)
            try:
                if (size := os.fstat(fd).st_size) < STAMP_BYTES and known is None:
                    file_io.write_all(fd, memoryview(Stamp(0, self.commits).pack(pack)), 0)
                if size < length:
                    os.ftruncate(fd, length)
            finally:
                os.close(fd)

        with self._errors(f"restoring {self.path(pack)}"):
            Reserve(self._directory).use(extend)
        self._named = max(self._named, pack) if known is None else self._named

    def has_slot(self, address: int) -> bool:
        """Whether the address lies in a pack that is in use."""
        known = self.packs.get(address >> 32)
        return known is not None and address & OFFSET_MASK < known.length and not self.is_gone(address >> 32)

    def remove_uncommitted(self, state: State, end: int) -> None:
        """At the start, removes what a crash has left behind the last durable slot. The stamps must prove that.

        :param state: of the index.
        :param end: of the slots that the index or the log has.
        """
        with self._errors("opening the packs"):
            last, length = end >> 32, end & OFFSET_MASK
            known = self.packs.get(last)
            if known is not None and (known.length, known.stamp_at) == (length, 0) and last not in self.losses:
                stamp = read_stamp(self._directory, last, 0)
                if stamp is not None and stamp.version <= state.commits + 1:
                    os.truncate(self.path(last), length)
            for pack in pack_numbers(self._directory):
                if pack << 32 >= state.end and pack not in self.packs and self._is_uncommitted(pack, state):
                    os.unlink(self.path(pack))

    def _is_uncommitted(self, pack: int, state: State) -> bool:
        stamp = read_stamp(self._directory, pack, 0)
        if stamp is not None:
            return stamp.version == 0 or stamp.version == state.commits + 1
        with suppress(OSError):
            return is_file(self.path(pack)) and not file_io.extents(self.path(pack))
        return False

    # ---- stamps

    def changed(self) -> set[int]:
        """The packs that have changed since their stamp."""
        never = (pack for pack, known in list(self.packs.items()) if not known.version)
        return {pack for pack in (*self._unstamped.copy(), *self._dirty.copy(), *never) if not self.is_gone(pack)}

    def stamp(self, pack: int, version: int) -> bool:
        """Writes this version into the pack's stamp. False if the pack is gone, or has no space for a first stamp."""
        if pack not in self.packs or self.is_gone(pack):
            return False
        try:
            file = self._write_stamp(pack, version)
        except StoreFull:
            return False
        self._dirty.setdefault(pack, file)
        return True

    def stamped(self, pack: int, version: int) -> None:
        """Notes that the index has recorded that version. No ``allocate`` may be running."""
        self.packs[pack] = self.packs[pack]._replace(version=version)
        self._unstamped.discard(pack)

    def stamp_commits(self, commits: int) -> None:
        """Writes the index's count of durable commits into the newest pack. Its next flush makes that durable."""
        self.commits = commits
        newest = self.end >> 32
        if newest not in self.packs or self.is_gone(newest):
            newest = max(self.packs.keys() - filter(self.is_gone, list(self.losses)), default=0)
        if newest:
            with suppress(StoreFull, StoreDamaged):
                self._write_stamp(newest, 0)

    def _write_stamp(self, pack: int, version: int) -> Ticket:
        at, file = self.packs[pack].stamp_at, self._checked(pack)
        with self._errors(f"stamping {self.path(pack)}"):
            if os.fstat(file.fd).st_size < self.packs[pack].length:
                self._check(pack)  # the write would hide that
                if at:
                    raise StoreFull(f"{self.path(pack)} is too short for its stamp")
            self._check_stamp(pack, partial(file_io.read_at, file.fd, STAMP_BYTES, at))
            stamp = Stamp(version or self.packs[pack].version, self.commits)
            file_io.write_all(file.fd, memoryview(stamp.pack(pack)), at)
        return file

    # ---- open files

    def file(self, pack: int) -> Ticket:
        """The open pack, without a check that its name still leads to it."""
        file = self._open.get(pack)
        if file is None:
            if self._closed:
                raise StoreBusy(f"{self._disk.path} is no longer in use")
            path = self.path(pack)
            try:
                file = new_ticket(path, os.open(path, os.O_RDWR))
            except OSError as error:
                raise self._unusable(pack, error) from error
            if len(self._open) >= self._open_max:
                with suppress(StopIteration, RuntimeError):  # another thread changes the table
                    self._open.pop(next(iter(self._open)), None)
            file = self._open.setdefault(pack, file)
        return file

    def _checked(self, pack: int, end: int = 0) -> Ticket:
        """The open pack, after a check that its name still leads to it, and that it has at least ``end`` bytes."""
        file = self.file(pack)
        try:
            status = os.stat(self.path(pack))
            same = os.path.samestat(status, os.fstat(file.fd))
        except OSError as error:
            raise self._unusable(pack, error) from error
        if not same:
            raise self._lose(pack, "was replaced")
        if status.st_size < end:
            raise self._lose(pack, "is too short", status.st_size & ~INSIDE)
        return file

    def file_to_read(self, pack: int) -> Ticket | None:
        """As ``file``, for the event loop: only if it is open, and if reads may use the page cache."""
        file = self._open.get(pack)
        return file if file and not self._direct else None

    def close_idle(self) -> None:
        self._open.clear()
        self.side.close_idle()

    def close(self) -> None:
        self._closed = True
        self._open.clear()
        self._dirty.clear()
        self.side.close()

    # ---- space

    def _next_offset(self, size: int) -> int:
        """Where a slot of this size would begin in the pack that is being filled; 0 if it needs a new pack."""
        filled = self.end & OFFSET_MASK
        if filled and size and not size % ALIGNED_BYTES:
            filled += (STAMP_BYTES - filled) % ALIGNED_BYTES
        is_full = filled > STAMP_BYTES and filled + size > PACK_BYTES + STAMP_BYTES
        return 0 if is_full or self.end >> 32 in self.losses else filled

    def allocate(self, size: int) -> int | None:
        """The address of a new slot, which reads as zeros and takes no space. ``None`` if ``grow`` has to come first.

        It touches no file. The caller holds the disk's lock.
        """
        size = (size + INSIDE) & ~INSIDE
        if self._closed:
            raise StoreBusy(f"{self._disk.path} is no longer in use")
        pack, filled = self.end >> 32, self._next_offset(size)
        if not filled or filled + size > self._grown:
            return None
        self.end = (pack << 32 | filled) + size
        self.packs[pack] = Pack(filled + size, 0, self.packs[pack].version)
        return self.end - size

    def grow(self, size: int, lock: AbstractContextManager[object], created: Callable[[int], None]) -> None:
        """Extends or creates a pack for a slot of this size. Another thread may take that room first.

        :param lock: that of the disk. It is free while a file changes, because the event loop needs it.
        :param created: gets the number of a new pack, with the lock.
        """
        size = (size + INSIDE) & ~INSIDE
        with self._growing:
            with lock:
                end, filled = self.end, self._next_offset(size)
            pack = end >> 32
            if not filled:
                pack, filled, end = self._create(end + OFFSET_MASK >> 32), STAMP_BYTES, STAMP_BYTES
                with lock:
                    self.end, self.packs[pack] = pack << 32 | STAMP_BYTES, Pack(STAMP_BYTES)
                    self._named, self._grown = pack, STAMP_BYTES
                    created(pack)
            if filled + size > self._grown:
                self._extend(pack, end & OFFSET_MASK, filled + size)

    def _create(self, pack: int) -> int:
        """Creates the first pack from this number on that has no file yet, and returns its number."""
        with self._errors("creating a pack"):
            self._disk.check()
            while path_exists(self.path(pack), follow_symlinks=False):
                pack += 1
            fd = os.open(self.path(pack), os.O_WRONLY | os.O_CREAT | os.O_EXCL, FILE_MODE)
            try:
                file_io.write_all(fd, memoryview(Stamp(0, self.commits).pack(pack)), 0)
            except OSError:
                os.unlink(self.path(pack))
                raise
            finally:
                os.close(fd)
        return pack

    def _extend(self, pack: int, used: int, needed: int) -> None:
        with self._errors("creating a pack"):
            file = self._checked(pack, used)
            grown = -(-(needed - STAMP_BYTES) // GROWTH_BYTES) * GROWTH_BYTES + STAMP_BYTES
            os.ftruncate(file.fd, grown)
        self.side.reserve(pack, grown)
        self._dirty.setdefault(pack, file)
        self._grown = grown

    def has_room(self, length: int) -> bool:
        """Whether so many new bytes leave room for what cannot be refused: the index, epochs and block maps."""
        try:
            status = os.statvfs(self._directory)
        except OSError as error:
            raise self._disk.trouble(error, "measuring") from error
        room = min(ROOM_BYTES, status.f_blocks * status.f_frsize // 20)
        return status.f_bavail * status.f_frsize >= length + room

    def reserve(self, address: int, length: int) -> None:
        """Allocates the space of the range, if the file system supports that."""
        with self._errors("reserving space"):
            file = self._checked(address >> 32, (address & OFFSET_MASK) + length)
            file_io.reserve_range(file.fd, address & OFFSET_MASK, length)
        self._dirty.setdefault(address >> 32, file)

    def punch(self, address: int, length: int) -> None:
        """Frees the space of the range, if the file system supports that. Its content is undefined afterwards."""
        pack = address >> 32
        if self.is_gone(pack):
            return
        self.punching.append(pack)
        try:
            with suppress(StoreDamaged), self._errors("freeing space"):
                file = self._checked(pack)
                file_io.punch_hole(file.fd, address & OFFSET_MASK, length)
                self._dirty.setdefault(pack, file)
        finally:
            self.punching.remove(pack)

    def free(self, address: int, length: int) -> None:
        """As ``punch``, for whole slots, whose checksums are freed too."""
        self.punch(address, length)
        self.side.punch(address, length)

    def stored(self, address: int, length: int) -> list[tuple[int, int]]:
        """The ranges (begin, end), relative to ``address``, that may hold data."""
        start = address & OFFSET_MASK
        if self.is_gone(address >> 32):
            return []
        with self._errors("looking for data"):
            file = self._checked(address >> 32)
            return [(begin - start, end - start) for begin, end in file_io.data_ranges(file.fd, start, start + length)]

    def is_blank(self, pack: int) -> bool:
        """Whether the pack certainly has nothing but its stamp."""
        with suppress(OSError):
            return file_io.extents(self.path(pack)) == [(self.packs[pack].stamp_at, STAMP_BYTES)]
        return False

    def retire(self, pack: int) -> None:
        """Allocates no more slots in the pack. No ``allocate`` may be running."""
        if self.end >> 32 == pack:
            self.end = pack + 1 << 32

    def remove(self, pack: int) -> None:
        for table in (self.packs, self.losses, self._seen, self._open, self._dirty, self._streamed):
            table.pop(pack, None)
        self._flushed.discard(pack)
        self._unstamped.discard(pack)
        self.side.remove(pack)
        with self._errors("removing a pack"):
            remove_path(self.path(pack))

    # ---- transfers

    def write(self, address: int, data: memoryview) -> None:
        pack, offset = address >> 32, address & OFFSET_MASK
        file = self._open.get(pack)
        try:
            quick = file and not self._direct and len(data) <= file_io.FOLIO_BYTES_MAX
            if file is None or not (quick and native_io.write_cached(file, data, offset, None)):
                file = self._checked(pack, offset + len(data))
                direct = self._direct and file_io.direct_possible(offset, len(data))
                if not (direct and file_io.write_direct(self.path(pack), data, offset, durable=False)):
                    file_io.write_all(file.fd, data, offset)
        except OSError as error:
            if len(data) & INSIDE and file_io.is_unreadable(error):
                # The kernel has tried to read the rest of the shard's last block, which is not in use.
                return self.write(address, memoryview(bytes(data) + bytes(-len(data) & INSIDE)))
            raise self._disk.trouble(error, f"writing {self.path(pack)}") from error
        if len(data) >= STREAMED_BYTES_MIN:
            self._streamed.setdefault(pack, []).append((offset, len(data)))
        self._dirty.setdefault(pack, file)
        return None

    def write_many(self, parts: Sequence[tuple[int, Buffer]]) -> None:
        """Writes each (address, data) in order. It leaves out what lies in a lost part of a pack."""
        if self.losses:
            parts = [(address, data) for address, data in parts if not self._is_cut_off(address, len(data))]
        opened, done = self._open.get, 0
        native_parts = [(opened(at >> 32) or self.file(at >> 32), at & OFFSET_MASK, data) for at, data in parts]
        if parts and not self._direct and all(one and len(data) < STREAMED_BYTES_MIN for one, _, data in native_parts):
            done = native_io.write_parts(tuple(native_parts), False)
            for (address, _), (file, _, _) in zip(parts[:done], native_parts, strict=False):
                self._dirty.setdefault(address >> 32, file)
        for address, data in parts[done:]:
            self.write(address, memoryview(data))

    def _is_cut_off(self, address: int, length: int) -> bool:
        end = (address & OFFSET_MASK) + length
        return any(loss.end == OFFSET_MASK and loss.begin < end for loss in self.losses.get(address >> 32, ()))

    def read(self, address: int, buffer: memoryview) -> None:
        """:raises Unreadable: the buffer may have any content."""
        pack, offset = address >> 32, address & OFFSET_MASK
        file = self.file_to_read(pack) if len(buffer) < STREAMED_BYTES_MIN else None
        if file and native_io.read_parts(((file, offset, 0, len(buffer)),), buffer):
            return
        try:
            file = self._checked(pack, offset + len(buffer))
            direct = self._direct and file_io.direct_possible(offset, len(buffer))
            count = file_io.read_direct(self.path(pack), buffer, offset) if direct else None
            if count is None:
                count = file_io.read_all(file.fd, buffer, offset)
        except OSError as error:
            if file_io.is_unreadable(error):
                raise Unreadable from error
            raise self._disk.trouble(error, f"reading {self.path(pack)}") from error
        if count < len(buffer):
            raise self._lose(pack, "is too short", offset + count & ~INSIDE)

    def read_blocks(self, address: int, buffer: memoryview) -> list[int]:
        """A slow ``read`` that puts ``FILLER`` into the unreadable blocks, and returns their numbers in the buffer."""
        pack, offset = address >> 32, address & OFFSET_MASK
        self._disk.check()
        with self._errors(f"reading {self.path(pack)}"):
            self._checked(pack, offset + len(buffer))
            bad = [at - offset for at in file_io.read_blocks(self.path(pack), buffer, offset)]
            self._bad_places.update((address + at) // PLACE_BYTES for at in bad)
            if len(self._bad_places) > BAD_PLACES_MAX:
                raise OSError(errno.EIO, f"{os.strerror(errno.EIO)} in {len(self._bad_places)} places")
        for at in bad:
            buffer[at : at + BLOCK_BYTES] = FILLER[: len(buffer) - at]
        return [at >> 12 for at in bad]

    def read_parts(self, parts: Sequence[tuple[int, int, int]], buffer: memoryview) -> None:
        """Fills ranges of the buffer, in order.

        :param parts: an address, and the begin and end of its range.
        :raises Unreadable: as ``read``.
        """
        native_parts = tuple([(self.file(at >> 32), at & OFFSET_MASK, begin, end) for at, begin, end in parts])
        if self._direct or not all(part[0] for part in native_parts) or not native_io.read_parts(native_parts, buffer):
            for at, begin, end in parts:
                self.read(at, buffer[begin:end])

    # ---- flushes

    def dirty(self) -> set[int]:
        """The packs with changes that are not flushed."""
        return set(self._dirty.copy())

    def write_out(self, slots: Iterable[tuple[int, int]]) -> None:
        """Writes the changed pages of these slots (address, length) to the disk, which leaves less for ``flush``."""
        ranges: dict[str, list[tuple[int, int]]] = {}
        for address, length in slots:
            if address >> 32 in self._dirty:  # then a descriptor is open that learns of any error
                ranges.setdefault(self.path(address >> 32), []).append((address & OFFSET_MASK, length))
        file_io.write_out(ranges)

    def flush(self, packs: Iterable[int]) -> None:
        """Makes all writes to these packs so far durable, and also their names."""
        packs = sorted(packs)
        # The disk then writes all packs in parallel, and the file system commits their new blocks together.
        for file in map(self._dirty.get, packs[1:]):
            if file is not None:
                file_io.start_writeback(file.fd)
        for pack in packs:
            # A caller that finds the pack clean must not return before the flush that cleaned it has.
            with self._flush_locks[pack % len(self._flush_locks)]:
                if pack not in self.packs or self.is_gone(pack):
                    self._dirty.pop(pack, None)
                elif pack in self._dirty or pack not in self._flushed:
                    self._flush(pack)
        with self._names_lock:
            if self._names_flushed < (named := self._named):
                with self._errors("flushing the names of the packs"):
                    file_io.sync_directory(self._directory)
                self._names_flushed = named
        self._disk.refuse_if_lost()

    def _flush(self, pack: int) -> None:
        with self._errors(f"flushing {self.path(pack)}"):
            checked = self._checked(pack)
            if pack in self._dirty:
                self._unstamped.add(pack)
            file, streamed = self._dirty.pop(pack, checked), self._streamed.pop(pack, ())
            try:
                os.fdatasync(file.fd)
            except OSError as error:
                if error.errno in BUSY:
                    self._dirty.setdefault(pack, file)
                    raise
                with suppress(OSError):  # the page cache must not serve what the disk has lost
                    os.posix_fadvise(file.fd, 0, 0, os.POSIX_FADV_DONTNEED)
                raise self._disk.lose(error, f"flushing {self.path(pack)}") from error
        # The guest caches that data itself. Here it would evict the side files, and reused pages are cheaper.
        with suppress(OSError):
            for offset, length in streamed:
                os.posix_fadvise(file.fd, offset, length, os.POSIX_FADV_DONTNEED)
        self._flushed.add(pack)
