"""The system calls that the product makes in C, by ctypes or in its own extensions, on the simulated files."""

import ctypes
import errno
import os

from . import files, sockets
from .kernel import Waiters, kernel, sleep


def _with_errno(function):
    def call(*arguments):
        try:
            function(*arguments)
        except OSError as error:
            ctypes.set_errno(error.errno)
            return -1
        return 0

    return call


class Libc:
    """Takes the place of a ``ctypes.CDLL``."""

    def __init__(self, real):
        self._real = real
        self.fallocate = _with_errno(files.fallocate)
        self.sync_file_range = lambda *_: 0  # it promises nothing

    def __getattr__(self, name):
        return getattr(self._real, name)


renameat2 = _with_errno(lambda _, one, __, other, ___: files.exchange(one, other))


# ---- core/native/open_files.c


def identify(number):
    return b"\1"


def _named(file, size=0):
    """The ticket's file, if its name still leads to it."""
    try:
        inode = files.find(file.fd)
        return inode if inode is files.find(os.fsdecode(bytes(file[1:]))) and inode.size >= size else None
    except OSError:
        return None


def _fills(file, buffer, offset):
    try:
        return files.preadv(file.fd, (buffer,), offset) == len(buffer)
    except OSError:
        return False


def read_cached(file, buffer, offset, path_cache=None):
    if _named(file) is None:
        return False
    return _fills(file, buffer, offset) if files.is_cached() else None


def write_cached(file, data, offset, path_cache=None):
    return _named(file, offset + len(data)) is not None and write_pieces(file.fd, data, offset, 0) == len(data)


def read_parts(parts, buffer):
    return all(
        _named(file) is not None and _fills(file, memoryview(buffer)[begin:end], offset)
        for file, offset, begin, end in parts
    )


def write_parts(parts, fetch):
    return next((done for done, (file, at, data) in enumerate(parts) if not write_cached(file, data, at)), len(parts))


def write_pieces(number, data, offset, piece):
    try:
        return files.pwrite(number, data, offset)
    except OSError:
        return 0


OPEN_FILES = (identify, read_cached, write_cached, read_parts, write_parts, write_pieces)


# ---- core/native/ring.c

WITHOUT_RING = 0.25  # of the processes
READ_S_MAX = 0.0005


class _Ring:
    def __init__(self):
        self.queued, self.completions = [], []
        self.is_stopped, self.submitter = False, Waiters()
        self.readable, self.writable = sockets.socketpair()

    def read(self, number, buffer, offset, tag, is_named):
        """Each read has its own thread, so they end in any order, and a disk that hangs stops nothing else."""
        if not files.is_cached():
            sleep(kernel.random.uniform(0, READ_S_MAX))
        try:
            result = files.preadv(number, (buffer,), offset) if is_named else -errno.EBADF
        except OSError as error:
            result = -error.errno
        self.completions.append((tag, result))
        self.writable.send(b"\0")


def create(entries):
    if kernel.random.random() < WITHOUT_RING:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))
    ring = _Ring()
    return ring, ring.readable.fileno()


def start_reads(ring, reads):
    ring.queued += reads
    ring.submitter.wake_all()
    return len(reads)


def submit(ring):
    while ring.submitter.wait_for(lambda: ring.queued or ring.is_stopped) and not ring.is_stopped:
        *read, file = ring.queued.pop(0)
        kernel.current.process.spawn(ring.read, *read, file is None or _named(file) is not None)


def stop(ring):
    ring.is_stopped = True
    ring.submitter.wake_all()


def reap(ring):
    ring.readable.endpoint.received.clear()
    completions, ring.completions = ring.completions, []
    return completions


RING = (create, start_reads, submit, stop, reap)
