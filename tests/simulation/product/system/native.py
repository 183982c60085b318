"""The system calls that the product makes in C, by ctypes or in its own extensions, on the simulated files."""

import ctypes
import os

from . import files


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


def _named(ticket, size=0):
    """The ticket's file, if its name still leads to it."""
    try:
        inode = files.find(ticket.fd)
        return inode if inode is files.find(os.fsdecode(bytes(ticket[1:]))) and inode.size >= size else None
    except OSError:
        return None


def read_cached(ticket, buffer, offset, look=None):
    if _named(ticket) is None:
        return False
    return files.preadv(ticket.fd, (buffer,), offset) == len(buffer) if files.is_cached() else None


def write_cached(ticket, data, offset, look=None):
    return _named(ticket, offset + len(data)) is not None and write_pieces(ticket.fd, data, offset, 0) == len(data)


def read_parts(parts, buffer, waits):
    return (waits or files.is_cached()) and all(
        _named(ticket) is not None and files.preadv(ticket.fd, (memoryview(buffer)[begin:end],), offset) == end - begin
        for ticket, offset, begin, end in parts
    )


def write_parts(parts, fetch):
    return next(
        (done for done, (ticket, at, data) in enumerate(parts) if not write_cached(ticket, data, at)), len(parts)
    )


def write_pieces(number, data, offset, piece):
    try:
        return files.pwrite(number, data, offset)
    except OSError:
        return 0


OPEN_FILES = (identify, read_cached, write_cached, read_parts, write_parts, write_pieces)
