"""File primitives of the file-per-object store: sparse and reserved files, whole writes, durable names, direct I/O.

Nothing here knows objects. Linux calls that Python's ``os`` lacks (``fallocate`` with a mode) go through ``ctypes``.
A block is 4 KiB: the unit in which zeros are found, skipped and punched (docs/reference/on-disk.md#object-directories).
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

from sheepdog import file_reads
from sheepdog.toolkit import directories, linux
from sheepdog.toolkit.file_access import is_full
from sheepdog.toolkit.filestore.open_files import native

BLOCK_BYTES = 4096
SECTOR_BYTES = 512  # unit of st_blocks, and what O_DIRECT needs of offset and length
CHUNK_BYTES = 1 << 20  # read size of copies and digests
FOLIO_BYTES_MAX = 256 << 10  # see write_all
_FICLONE, _RANGE_WRITE, _RANGE_WAIT_AFTER = 0x40049409, 2, 4  # linux/fs.h

_COARSE_BYTES = 16 * BLOCK_BYTES
_ZERO_BLOCK = bytes(BLOCK_BYTES)
_ZERO_COARSE = bytes(_COARSE_BYTES)
_KEEP_SIZE, _PUNCH_HOLE = 0x01, 0x02  # linux/falloc.h
_UNSUPPORTED = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ENODEV})
NO_NOWAIT = frozenset({errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS})  # a read cannot be limited to the page cache
_NO_CLONE = _UNSUPPORTED | {errno.EXDEV, errno.ENOTTY, errno.EPERM, errno.ETXTBSY}

# The store calls these through this module, like its other primitives, so that a test can watch them all.
sync_directory = directories.sync_directory
exchange = directories.exchange_names
read_all, read_at, read_blocks = file_reads.read_all, file_reads.read_at, file_reads.read_blocks
read_content, patiently, is_unreadable = file_reads.read_content, file_reads.patiently, file_reads.is_unreadable

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
_libc.fallocate.restype = ctypes.c_int
_libc.sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


@contextmanager
def opened(path: str, flags: int) -> Iterator[int]:
    """A descriptor that is closed after the block. Reads and writes of guests avoid its overhead."""
    fd = os.open(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


def _fallocate(fd: int, mode: int, offset: int, length: int) -> bool:
    """Calls ``fallocate``. Returns False if the file system does not support it; other errors raise OSError."""
    while _libc.fallocate(fd, mode, offset, length) != 0:
        code = ctypes.get_errno()
        if code == errno.EINTR:
            continue
        if code in _UNSUPPORTED:
            return False
        raise OSError(code, os.strerror(code))
    return True


def start_writeback(fd: int) -> None:
    """Starts the writeback of the file's dirty pages. The flush that must follow reports any error."""
    _libc.sync_file_range(fd, 0, 0, _RANGE_WRITE)


def flush_all(fds: Sequence[int]) -> None:
    """Flushes the files. The disk writes them in parallel, and the file system commits their new blocks together."""
    for fd in fds[1:]:
        start_writeback(fd)
    for fd in fds:
        os.fdatasync(fd)


def write_out(ranges: Mapping[str, Sequence[tuple[int, int]]]) -> None:
    """Sends the changed pages in these ranges (offset, length) of each file to the disk, and waits. Flushes nothing.

    Linux reports a failed writeback once to each descriptor. This function opens its own, so that the flush through
    the writer's descriptor still gets the error.
    """
    with ExitStack() as stack, suppress(OSError):
        files = [(stack.enter_context(opened(path, os.O_RDONLY)), its) for path, its in ranges.items()]
        for flags in (_RANGE_WRITE, _RANGE_WAIT_AFTER):
            for fd, its in files:
                for offset, length in its:
                    _libc.sync_file_range(fd, offset, length, flags)


def reserve(fd: int, size: int) -> None:
    """Extends the file to ``size`` bytes, and allocates their space if the file system can."""
    if size and not _fallocate(fd, 0, 0, size):
        os.ftruncate(fd, size)


def reserve_range(fd: int, offset: int, length: int) -> None:
    """Allocates the range, so that a write to it cannot run out of space halfway. Does nothing if unsupported."""
    _fallocate(fd, _KEEP_SIZE, offset, length)


def punch_hole(fd: int, offset: int, length: int) -> bool:
    """Zeroes the range and frees its space. Returns False if the file system cannot."""
    return _fallocate(fd, _KEEP_SIZE | _PUNCH_HOLE, offset, length)


def write_all(fd: int, data: memoryview, offset: int) -> None:
    """Writes all of ``data``, in pieces.

    Linux makes the units of its page cache (folios) as large as the write, and ext4 visits all blocks of a folio for
    each later write to it. A 4 KiB write thus costs three times as much in a file that was written in one piece.
    """
    if len(data) > FOLIO_BYTES_MAX:
        written = native.write_pieces(fd, data, offset, FOLIO_BYTES_MAX)  # the loop below retries the rest
        data, offset = data[written:], offset + written
    while data:
        written = os.pwrite(fd, data[:FOLIO_BYTES_MAX], offset)
        data = data[written:]
        offset += written


def write_file(path: str, data: memoryview, offset: int, *, durable: bool = False) -> None:
    """Overwrites bytes of an existing file. With ``durable``, a single flush makes them durable."""
    whole = len(data) <= FOLIO_BYTES_MAX
    fd = os.open(path, os.O_WRONLY | (os.O_DSYNC if durable and whole else 0))
    try:
        write_all(fd, data, offset)
        if durable and not whole:
            os.fdatasync(fd)
    finally:
        os.close(fd)


def read_file(path: str, buffer: memoryview, offset: int) -> int:
    """Fills ``buffer`` from a file unless that ends before; returns the count."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return read_all(fd, buffer, offset)
    finally:
        os.close(fd)


def trim_zero_blocks(data: memoryview, offset: int) -> tuple[int, int]:
    """Indexes ``(start, stop)`` of ``data`` without the whole zero blocks at both ends.

    Only blocks that are aligned in the *file* count; ``data`` begins at ``offset`` there. All zero: start == stop.
    """
    start, stop = 0, len(data)
    if offset % BLOCK_BYTES == 0:
        while stop - start >= _COARSE_BYTES and _ZERO_COARSE.startswith(data[start : start + _COARSE_BYTES]):
            start += _COARSE_BYTES
        while stop - start >= BLOCK_BYTES and bytes(data[start : start + BLOCK_BYTES]) == _ZERO_BLOCK:
            start += BLOCK_BYTES
    if (offset + stop) % BLOCK_BYTES == 0:
        while stop - start >= BLOCK_BYTES and bytes(data[stop - BLOCK_BYTES : stop]) == _ZERO_BLOCK:
            stop -= BLOCK_BYTES
    return start, stop


def nonzero_runs(data: memoryview, offset: int) -> Iterator[tuple[int, int]]:
    """The index ranges of ``data`` that are not zero, cut at the file's block boundaries."""
    total = len(data)
    run_start = -1
    position = 0
    while position < total:
        length = BLOCK_BYTES - (offset + position) % BLOCK_BYTES
        # startswith compares in place, up to the first difference.
        zero = _ZERO_BLOCK.startswith(data[position : position + length])
        if zero and length == BLOCK_BYTES and _ZERO_COARSE.startswith(data[position : position + _COARSE_BYTES]):
            length = _COARSE_BYTES
        if zero and run_start >= 0:
            yield run_start, position
            run_start = -1
        elif not zero and run_start < 0:
            run_start = position
        position += length
    if run_start >= 0:
        yield run_start, total


def fill_new(fd: int, data: memoryview, offset: int, size: int, *, sparse: bool) -> None:
    """Fills an empty file to ``size`` bytes: ``data`` at ``offset``, zeros elsewhere.

    Zero blocks are not written. Sparse files take space for what was written only, others are reserved first, so that a
    lack of space shows before anything else happens. On ext4 that also saves a quarter of what filling costs.
    """
    if sparse:
        os.ftruncate(fd, size)
        for start, stop in nonzero_runs(data, offset):
            write_all(fd, data[start:stop], offset + start)
        return
    start, stop = trim_zero_blocks(data, offset)
    reserve(fd, size)
    write_all(fd, data[start:stop], offset + start)


def write_sparse(path: str, data: memoryview, offset: int, *, durable: bool, punch: bool) -> bool:
    """Writes the data, and turns blocks of zeros into holes.

    It reserves the space of all other blocks first, so that a full disk leaves the file unchanged.

    :param punch: whether the file system is believed to support holes.
    :return: whether that is still believed.
    """
    fd = os.open(path, os.O_WRONLY)
    try:
        runs = list(nonzero_runs(data, offset)) if punch else [(0, len(data))]
        for start, stop in runs:
            reserve_range(fd, offset + start, stop - start)
        for start, stop in runs:
            write_all(fd, data[start:stop], offset + start)
        begin = 0
        for start, stop in (*runs, (len(data), len(data))):
            if begin < start and not (punch and punch_hole(fd, offset + begin, start - begin)):
                punch = False
                write_all(fd, data[begin:start], offset + begin)
            begin = stop
        if durable:
            os.fdatasync(fd)
    finally:
        os.close(fd)
    return punch


def discard_range(path: str, offset: int, length: int) -> None:
    """Zeroes the range of the file, and frees its space if the file system supports holes."""
    with opened(path, os.O_WRONLY) as fd:
        if not punch_hole(fd, offset, length):
            zeros = memoryview(bytes(min(length, CHUNK_BYTES)))
            for at in range(offset, offset + length, CHUNK_BYTES):
                write_all(fd, zeros[: offset + length - at], at)


def is_blank(path: str) -> bool:
    """Whether the file contains only zeros. It skips holes, and stops at the first data that is not zero."""
    with opened(path, os.O_RDONLY) as fd:
        position, length = 0, BLOCK_BYTES  # in most files the first block already has data
        while True:
            try:
                position = os.lseek(fd, position, os.SEEK_DATA)
            except OSError as error:
                if error.errno == errno.ENXIO:  # only a hole is left
                    return True
                raise
            data = read_at(fd, length, position)
            if data != bytes(len(data)):
                return False
            position += len(data)
            length = CHUNK_BYTES


def extents(path: str) -> list[tuple[int, int]]:
    """(offset, length) of the file's data extents. That is the whole file if the file system reports no holes."""
    with opened(path, os.O_RDONLY) as fd:
        return [(begin, end - begin) for begin, end in data_ranges(fd, 0, os.fstat(fd).st_size)]


def data_ranges(fd: int, position: int, end: int) -> Iterator[tuple[int, int]]:
    """(begin, end) of what is not a hole between two offsets of the file."""
    while position < end and (data := _next_data(fd, position)) is not None and data[0] < end:
        position = min(data[1], end)
        yield data[0], position


def _next_data(fd: int, position: int) -> tuple[int, int] | None:
    """Where the next data from ``position`` on begins and ends; None when only a hole is left."""
    try:
        begin = os.lseek(fd, position, os.SEEK_DATA)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return None
        raise
    return begin, os.lseek(fd, begin, os.SEEK_HOLE)


class SourceFailed(Exception):
    """Reading the source of a copy failed, as opposed to writing the target."""

    def __init__(self, error: OSError) -> None:
        super().__init__(str(error))
        self.error = error


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SourceFailed(error) from error


def clone(source: int, target: int) -> bool:
    """Makes ``target`` a copy-on-write clone (reflink) of ``source``. Returns False if that is unsupported."""
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError as error:
        if error.errno in _NO_CLONE:
            return False
        raise
    return True


def copy_contents(source: int, target: int) -> None:
    """Copies ``source`` to the empty ``target``, and preallocates the target if the source is fully allocated.

    It uses a reflink if the file system can, otherwise a copy inside the kernel, and otherwise a buffer.

    :raises SourceFailed: the source cannot be read. Any other OSError is the target's.
    """
    with _reading():
        status = os.fstat(source)
    if clone(source, target):
        return
    size = status.st_size
    if status.st_blocks * SECTOR_BYTES >= size:
        reserve(target, size)
    else:
        os.ftruncate(target, size)
    position = 0
    while position < size:
        with _reading():
            data = _next_data(source, position)
        if data is None:
            break
        begin, position = data
        _copy_through_memory(source, target, _copy_inside(source, target, begin, position), position)


def _copy_inside(source: int, target: int, begin: int, end: int) -> int:
    """Copies as much of the range as possible inside the kernel, and returns the offset that it reached."""
    while begin < end:
        try:
            count = linux.copy_range(source, target, begin, end - begin)
        except OSError as error:
            if is_full(error):
                raise
            break  # unsupported, or an I/O error; the buffered copy finds out which file has it
        if count == 0:
            break
        begin += count
    return begin


def _copy_through_memory(source: int, target: int, begin: int, end: int) -> None:
    buffer = memoryview(bytearray(min(CHUNK_BYTES, end - begin)))
    while begin < end:
        with _reading():
            count = read_all(source, buffer[: end - begin], begin)
        if count == 0:
            break
        write_all(target, buffer[:count], begin)
        begin += count


def unlink_if_there(path: str) -> None:
    """Removes the file if it exists."""
    with suppress(FileNotFoundError):
        os.unlink(path)


def file_id(status: os.stat_result) -> int:
    """Identifies the file on its disk, across renames and restarts."""
    return status.st_ino


class _Bounce(threading.local):
    """A page-aligned buffer for each thread, because callers' buffers rarely have the alignment for O_DIRECT."""

    buffer: mmap.mmap | None = None

    def view(self, length: int) -> memoryview:
        if self.buffer is None or len(self.buffer) < length:
            self.buffer = mmap.mmap(-1, max(length, CHUNK_BYTES))
        return memoryview(self.buffer)[:length]


_bounce = _Bounce()


def set_direct(fd: int, direct: bool) -> None:
    """Switches direct I/O on or off for an open file.

    :raises OSError: the file system has no direct I/O.
    """
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT if direct else flags & ~os.O_DIRECT)


def write_buffered_if_refused(fd: int, data: memoryview, offset: int) -> None:
    """Writes all of ``data`` to a file that may use direct I/O. If the system refuses that, it stays switched off."""
    while data:
        try:
            count = os.pwrite(fd, data, offset)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            set_direct(fd, False)  # the device wants larger units, or a short write has ended inside one
            count = os.pwrite(fd, data, offset)
        data, offset = data[count:], offset + count


def direct_possible(offset: int, length: int) -> bool:
    """Whether offset and length are multiples of 512, and the length is not 0."""
    return length > 0 and offset % SECTOR_BYTES == 0 and length % SECTOR_BYTES == 0


def direct_supported(path: str) -> bool:
    """Whether the file system supports direct I/O. It creates and removes a probe file at ``path``.

    If no file can be created, it returns True, and the first request reports the cause.
    """
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT, 0o600))
    except OSError as error:
        return error.errno != errno.EINVAL
    finally:
        with suppress(OSError):
            os.unlink(path)  # some file systems create the file before they refuse O_DIRECT
    return True


def write_direct(path: str, data: memoryview, offset: int, *, durable: bool) -> bool:
    """Writes with O_DIRECT. Returns False if the file system or its block size forbids it, or the write is short."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_DIRECT | (os.O_DSYNC if durable else 0))
        try:
            with _bounce.view(len(data)) as view:
                view[:] = data
                # The rest of a short write may not be aligned, so the caller writes all of it again.
                return os.pwrite(fd, view, offset) == len(data)
        finally:
            os.close(fd)
    except OSError as error:
        if error.errno == errno.EINVAL:
            return False
        raise


def read_direct(path: str, buffer: memoryview, offset: int) -> int | None:
    """Reads with O_DIRECT. Returns the count, or None if the file system or its block size forbids it."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
        try:
            with _bounce.view(len(buffer)) as view:
                count = os.preadv(fd, (view,), offset)
                if count < len(buffer) and offset + count < os.fstat(fd).st_size:
                    return None
                buffer[:count] = view[:count]
                return count
        finally:
            os.close(fd)
    except OSError as error:
        if error.errno == errno.EINVAL:
            return None
        raise
