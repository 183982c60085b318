"""Puts the simulated operating system in place of the real one, for the rest of this process."""

import builtins
import ctypes
import errno
import fcntl
import io
import logging
import mmap
import os
import random
import select
import shutil
import signal
import socket
import sys
import threading
import time
import zlib
from functools import cache

import anyio
import anyio._backends._asyncio
import anyio.to_thread
import pysyncobj.node
import pysyncobj.transport

from sheepdog.daemon.data.runtime import _ring
from sheepdog.toolkit import directories, linux
from sheepdog.toolkit.filestore import open_files

from . import files, native, polling, sockets, sqlite, threads
from .kernel import clock_gettime, kernel, monotonic, sleep, wall_time
from .network import network
from .storage import error

PACKAGES = ("sheepdog", "pysyncobj")  # their modules may have kept references to what is replaced
READING = {"stat", "lstat", "fstat", "listdir", "scandir", "readlink", "access", "statvfs"}  # real paths too
_LOCKS = (type(threading.Lock()), type(threading.RLock()))


class OrderedSet(dict):
    """For a library's sets of objects, whose order would depend on their addresses."""

    def __init__(self, items=()):
        super().__init__(dict.fromkeys(items))

    def add(self, item):
        self[item] = None

    def discard(self, item):
        self.pop(item, None)

    remove = dict.__delitem__


def _routed(name, real, simulated):
    def call(target=".", *arguments, **options):
        if files.is_simulated(target) or options.get("dir_fd"):
            return simulated(target, *arguments, **options)
        assert name in READING or isinstance(target, int), f"a simulated process calls {name} on {target}"
        return real(target, *arguments, **options)

    return call


def _open(file, mode="r", *arguments, _real=open, **options):
    if files.is_simulated(file):
        return files.open_file(file, mode, *arguments, **options)
    assert mode in ("r", "rb"), f"a simulated process writes {file}"
    return _real(file, mode, *arguments, **options)


def _handle_signal(number, handler):
    kernel.current.process.handlers[number] = handler


def _unsupported(*_):
    raise error(errno.EOPNOTSUPP)


def _replacements(seed):
    entropy = random.Random(f"entropy {seed}")
    yield from ((os, name, _routed(name, getattr(os, name), call)) for name, call in files.CALLS.items())
    calls = {
        os: {"symlink": files.symlink, "urandom": entropy.randbytes},
        random: {"_urandom": entropy.randbytes},
        mmap: {"mmap": files.map_memory},
        builtins: {"open": _open},
        io: {"open": _open},
        shutil: {"rmtree": files.rmtree},
        fcntl: {"fcntl": files.control, "flock": files.lock, "lockf": files.lock, "ioctl": _unsupported},
        directories: {"_renameat2": native.renameat2},
        linux: {"_read_cached_with_libc": lambda number, buffer, offset: files.preadv(number, (buffer,), offset, True)},
        time: {
            "monotonic": monotonic, "clock_gettime": clock_gettime, "time": wall_time, "sleep": sleep,
            "time_ns": lambda: int(wall_time() * 1e9),
        },
        threading: {
            "Lock": threads.Lock, "_allocate_lock": threads.Lock, "RLock": threading._PyRLock,
            "Thread": threads.Thread, "get_ident": threads.get_ident, "_time": monotonic,
        },
        signal: {"signal": _handle_signal},
        socket: {
            "socket": sockets.Socket, "socketpair": sockets.socketpair, "getaddrinfo": sockets.getaddrinfo,
            "gethostname": sockets.gethostname,
        },
        select: {"poll": polling.LatePoll},
        anyio: {"run": polling.run},
        anyio.to_thread: {"run_sync": threads.run_sync},
    }  # fmt: skip
    calls[open_files.native] = {function.__name__: function for function in native.OPEN_FILES}
    calls[_ring] = {function.__name__: function for function in native.RING}
    yield from ((owner, name, new) for owner, names in calls.items() for name, new in names.items())


def _rebind(owner, replaced):
    """Names that a module or its classes have bound at import time follow the replacements."""
    for name, value in list(vars(owner).items()):
        if isinstance(value, staticmethod) and id(value.__func__) in replaced:
            setattr(owner, name, staticmethod(replaced[id(value.__func__)][1]))
        elif id(value) in replaced:
            setattr(owner, name, replaced[id(value)][1])
        elif isinstance(value, _LOCKS):
            setattr(owner, name, threads.ModuleLock())
        elif isinstance(value, ctypes.CDLL) and value._name is None:
            setattr(owner, name, native.Libc(value))
        elif isinstance(value, type) and value.__module__ == owner.__name__:
            _rebind(value, replaced)


def install(seed):
    kernel.random.seed(f"kernel {seed}")
    random.seed(seed)
    logging.logThreads = logging.logMultiprocessing = False
    replaced = {}
    for owner, name, new in list(_replacements(seed)):
        if (former := getattr(owner, name)) is not None:
            replaced[id(former)] = former, new
        setattr(owner, name, new)
    for name, module in list(sys.modules.items()):
        if name.startswith(PACKAGES):
            _rebind(module, replaced)
    checksum = cache(lambda text: zlib.crc32(text.encode()))
    anyio._backends._asyncio.set = pysyncobj.transport.set = OrderedSet
    pysyncobj.node.Node.__hash__ = lambda node: checksum(node._id)
    sqlite.register()
    network.probe_all()
