"""A VFS that puts SQLite's databases and logs into the simulated files (https://sqlite.org/vfs.html).

It flushes what the VFS for Unix flushes. Locks and shared memory belong to a process, and end with it.
"""

import _sqlite3
import ctypes
import errno
import os
from collections import defaultdict
from ctypes import CFUNCTYPE, POINTER, c_char_p, c_double, c_int, c_int64, c_void_p

from . import files
from .kernel import kernel, sleep, wall_time

BUSY, IOERR, NOT_FOUND, FULL, CANNOT_OPEN = 5, 10, 12, 13, 14
SHORT_READ, NO_SHARED_MEMORY, ALREADY_DELETED, CORRUPT_FILE_SYSTEM = (IOERR | code << 8 for code in (2, 19, 23, 33))
READ_WRITE, CREATE, DELETE_ON_CLOSE, JOURNALS = 2, 4, 8, 0x800 | 0x80000
RESERVED, EXCLUSIVE = 2, 4
SHM_UNLOCK, SHM_EXCLUSIVE = 1, 8
POWERSAFE_OVERWRITE = 0x1000
SINGLE_THREAD = 1
UNIX_EPOCH_DAY = 2440587.5

_handles = {}  # by the address of SQLite's structure
_kept = []


class Shared:
    """What the connections of a process know about one file."""

    def __init__(self):
        self.levels, self.regions, self.mapped = {}, [], set()
        self.slots = defaultdict(dict)  # lock of the shared memory -> handle -> whether exclusive
        self.memory_file = None


class Handle:
    def __init__(self, path, number, flags):
        self.path, self.number = path, number
        self.is_new_journal = flags & CREATE and flags & JOURNALS
        self.shared = kernel.current.process.private.setdefault(files.find(number), Shared())


def _flush_directory(path):
    files.find(os.path.dirname(path)).flush()


def _close(handle):
    handle.shared.levels.pop(handle, None)
    files.close(handle.number)


def _read(handle, buffer, length, offset):
    data = b""
    try:
        while len(data) < length and (more := files.pread(handle.number, length - len(data), offset + len(data))):
            data += more
    except OSError:
        return CORRUPT_FILE_SYSTEM
    ctypes.memmove(buffer, data.ljust(length, b"\0"), length)
    return SHORT_READ if len(data) < length else 0


def _write(handle, buffer, length, offset):
    files.pwrite(handle.number, ctypes.string_at(buffer, length), offset)


def _sync(handle, flags):
    files.fsync(handle.number)
    if handle.is_new_journal:
        handle.is_new_journal = False
        _flush_directory(handle.path)


def _size(handle, size):
    size[0] = files.find(handle.number).size


def _lock(handle, level):
    levels = handle.shared.levels
    other = max((held for one, held in levels.items() if one is not handle), default=0)
    if other > RESERVED or (level >= RESERVED and other == RESERVED) or (level == EXCLUSIVE and other):
        return BUSY
    levels[handle] = max(level, levels.get(handle, 0))
    return 0


def _unlock(handle, level):
    handle.shared.levels[handle] = min(level, handle.shared.levels.get(handle, 0))


def _is_reserved(handle, result):
    result[0] = max(handle.shared.levels.values(), default=0) >= RESERVED


def _map(handle, region, size, extend, address):
    shared = handle.shared
    shared.mapped.add(handle)
    if shared.memory_file is None:
        shared.memory_file = files.open_(f"{handle.path}-shm", os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    while extend and len(shared.regions) <= region:
        try:
            files.posix_fallocate(shared.memory_file, 0, (len(shared.regions) + 1) * size)
        except OSError:
            return NO_SHARED_MEMORY
        shared.regions.append(ctypes.create_string_buffer(size))
    address[0] = ctypes.addressof(shared.regions[region]) if region < len(shared.regions) else None
    return 0


def _lock_memory(handle, first, count, flags):
    slots, exclusive = [handle.shared.slots[slot] for slot in range(first, first + count)], flags & SHM_EXCLUSIVE
    if flags & SHM_UNLOCK:
        for slot in slots:
            slot.pop(handle, None)
    elif any(one is not handle and (held or exclusive) for slot in slots for one, held in slot.items()):
        return BUSY
    else:
        for slot in slots:
            slot[handle] = exclusive
    return 0


def _unmap(handle, delete):
    shared = handle.shared
    shared.mapped.discard(handle)
    if not shared.mapped and shared.memory_file is not None:
        files.close(shared.memory_file)
        shared.regions, shared.memory_file = [], None
        if delete and os.path.exists(f"{handle.path}-shm"):
            files.unlink(f"{handle.path}-shm")


def _open(_, name, address, flags, granted):
    address[0] = None
    mode = (os.O_RDWR if flags & READ_WRITE else 0) | (os.O_CREAT if flags & CREATE else 0)
    path = "/dev/shm" if name is None or flags & DELETE_ON_CLOSE else os.fsdecode(name)
    try:
        number = files.open_(path, os.O_RDWR | os.O_TMPFILE if path == "/dev/shm" else mode)
    except OSError:
        return CANNOT_OPEN
    _handles[ctypes.addressof(address.contents)] = Handle(path, number, flags)
    address[0] = ctypes.addressof(_METHODS)
    if granted:
        granted[0] = flags
    return 0


def _delete(_, name, flush):
    if not os.path.exists(name):
        return ALREADY_DELETED
    files.unlink(name)
    if flush:
        _flush_directory(name)
    return 0


def _access(_, name, flags, result):
    result[0] = os.path.exists(name) and (flags != 0 or os.path.getsize(name) > 0)


def _full_path(_, name, size, result):
    ctypes.memmove(result, name + b"\0", len(name) + 1)


def _randomness(_, size, result):
    ctypes.memmove(result, kernel.random.randbytes(size), size)
    return size


def _sleep(_, microseconds):
    sleep(microseconds / 1e6)
    return microseconds


def _time(_, result):
    result[0] = UNIX_EPOCH_DAY + wall_time() / 86400


def _callback(function, *types, of_file=False):
    def call(first, *arguments):
        try:
            return function(_handles[first] if of_file else first, *arguments) or 0
        except OSError as error:
            return FULL if error.errno == errno.ENOSPC else IOERR
        except Exception as error:  # ctypes would only print it
            kernel.fail(error)
            return IOERR

    _kept.append(CFUNCTYPE(c_int, c_void_p, *types)(call))
    return ctypes.cast(_kept[-1], c_void_p)


class IoMethods(ctypes.Structure):
    _fields_ = (("version", c_int), ("functions", c_void_p * 16))


class Vfs(ctypes.Structure):
    _fields_ = (
        ("version", c_int), ("file_bytes", c_int), ("path_bytes", c_int), ("next", c_void_p), ("name", c_char_p),
        ("data", c_void_p), ("functions", c_void_p * 12),
    )  # fmt: skip


_OF_FILES = (
    (_close,),
    (_read, c_void_p, c_int, c_int64),
    (_write, c_void_p, c_int, c_int64),
    (lambda handle, size: files.truncate(handle.number, size), c_int64),
    (_sync, c_int),
    (_size, POINTER(c_int64)),
    (_lock, c_int),
    (_unlock, c_int),
    (_is_reserved, POINTER(c_int)),
    (lambda *_: NOT_FOUND, c_int, c_void_p),  # file control
    (lambda _: 4096,),  # sector size
    (lambda _: POWERSAFE_OVERWRITE,),
    (_map, c_int, c_int, c_int, POINTER(c_void_p)),
    (_lock_memory, c_int, c_int, c_int),
    (lambda _: 0,),  # memory barrier
    (_unmap, c_int),
)
_METHODS = IoMethods(2, tuple(_callback(*one, of_file=True) for one in _OF_FILES))
_OF_THE_SYSTEM = (
    _callback(_open, c_char_p, POINTER(c_void_p), c_int, POINTER(c_int)),
    _callback(_delete, c_char_p, c_int),
    _callback(_access, c_char_p, c_int, POINTER(c_int)),
    _callback(_full_path, c_char_p, c_int, c_void_p),
    *[None] * 4,  # loads no extensions
    _callback(_randomness, c_int, c_void_p),
    _callback(_sleep, c_int),
    _callback(_time, POINTER(c_double)),
    None,
)
_VFS = Vfs(1, ctypes.sizeof(c_void_p), 512, None, b"simulated", None, _OF_THE_SYSTEM)


def register():
    """Makes this VFS the default, and seeds SQLite's random numbers from it.

    SQLite's mutexes are turned off. They exclude nothing, because all simulated threads share one real thread. But a
    mutex that is held during a fork would block the child, whose thread has another id.
    """
    library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
    assert library.sqlite3_shutdown() == library.sqlite3_config(SINGLE_THREAD) == library.sqlite3_initialize() == 0
    assert library.sqlite3_vfs_register(ctypes.byref(_VFS), 1) == 0
    library.sqlite3_randomness(0, None)
