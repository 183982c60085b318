"""Sends large bodies to a socket without a copy. Only core uses it.

``write`` copies into pages that the kernel has to allocate and, in most distributions, to clear first. ``vmsplice`` and
``splice`` pass it the process's own pages instead. The kernel may read them until the receiving program has the bytes,
even after the connection is closed, and does not report when that is. Reusing the memory would change the data in
flight.

Only an answer proves that a request has arrived. If none comes, the kernel keeps the pages, and the body gets new ones
with the same bytes at the same address. An answer is never acknowledged, so its pages are spent (``huge_pages``).
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import logging
import mmap
import os
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from ctypes import c_int, c_long, c_size_t, c_ssize_t, c_void_p
from typing import Final

from sheepdog.contracts.transport import Buffer
from sheepdog.toolkit import huge_pages
from sheepdog.toolkit.net.file_ranges import FileRange

logger = logging.getLogger(__name__)

SPLICED_BYTES_MIN: Final = 1 << 20  # smaller bodies are copied from the CPU cache, which costs no more
PIPE_BYTES: Final = 1 << 20  # the default limit for an unprivileged process
WAITING_BYTES: Final = 64 << 10  # are written to a full socket, so that the event loop reports when it is writable
_MOVE_THERE: Final = 3  # MREMAP_MAYMOVE | MREMAP_FIXED
_OURS: Final = huge_pages.KINDS | {bytearray}

_libc = ctypes.CDLL(None, use_errno=True)
_libc.vmsplice.argtypes = (c_int, c_void_p, c_size_t, c_int)
_libc.mmap.argtypes = (c_void_p, c_size_t, c_int, c_int, c_int, c_long)
_libc.mremap.argtypes = (c_void_p, c_size_t, c_size_t, c_int, c_void_p)
_libc.munmap.argtypes = (c_void_p, c_size_t)
_libc.vmsplice.restype = _libc.mmap.restype = _libc.mremap.restype = c_ssize_t
_Range = c_size_t * 2  # struct iovec

_never_freed: list[memoryview] = []


def _address(memory: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


class Spliced:
    """The whole pages of one body. It must not change before ``arrived`` or ``abandon``."""

    __slots__ = ("_spent", "pages", "sent")

    def __init__(self, pages: memoryview) -> None:
        self.pages = pages
        self._spent = False
        self.sent = 0
        """The number of bytes that the kernel may still refer to."""

    def __len__(self) -> int:
        """The number of bytes that are left to send."""
        return len(self.pages) - self.sent

    def take(self, length: int) -> memoryview:
        """Consumes and returns the next ``length`` bytes, or fewer at the end."""
        taken = self.pages[self.sent : self.sent + length]
        self.sent += len(taken)
        return taken

    def arrived(self) -> None:
        """Releases the pages, because the receiver has confirmed the whole body."""
        self.sent = 0

    def spend(self) -> None:
        """Marks a body from ``huge_pages`` as spent. It must never change again, and needs no ``arrived``."""
        huge_pages.spend(self.pages)
        self._spent = True

    def abandon(self) -> None:
        """Remaps the body when the connection has ended, so that its reuse cannot change data in flight."""
        length, self.sent = self.sent + -self.sent % mmap.PAGESIZE, 0
        if not length or self._spent:
            return
        address = _address(self.pages)
        copy = _libc.mmap(None, length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANON, -1, 0)
        if copy != -1:
            ctypes.memmove(copy, address, length)
            if _libc.mremap(copy, length, length, _MOVE_THERE, address) != -1:  # atomic, as a worker may be reading
                return
            _libc.munmap(copy, length)
        logger.warning(
            "%d bytes of buffers that were in transit cannot be released: %s", length, os.strerror(ctypes.get_errno())
        )
        _never_freed.append(self.pages)

    __del__ = abandon


class Pipe:
    """The pipe through which pages reach all sockets of one event loop. It is empty between calls."""

    def __init__(self) -> None:
        self._fds: list[int] = []  # its read end, its write end, and /dev/null for leftovers
        self.refused = False
        """Whether the system has refused splicing."""

    def send(self, socket_fd: int, pages: memoryview) -> int:
        """Returns how many bytes the socket has accepted. Errors are left for the next ordinary write to report."""
        sent = 0
        try:
            outlet, inlet, nowhere = self._fds or self._open()
            address, held = _address(pages), 0
            while sent < len(pages) and not held:
                held = _libc.vmsplice(inlet, _Range(address + sent, len(pages) - sent), 1, os.SPLICE_F_NONBLOCK)
                if held <= 0:
                    raise PermissionError(f"vmsplice: {os.strerror(ctypes.get_errno())}")
                with suppress(BlockingIOError):
                    taken = os.splice(outlet, socket_fd, held, flags=os.SPLICE_F_NONBLOCK)
                    sent += taken
                    held -= taken
            while held:
                held -= os.splice(outlet, nowhere, held)
        except OSError as error:
            self.close()  # this discards its content
            if isinstance(error, PermissionError) and not self.refused:
                self.refused = True
                logger.info("large writes are copied to sockets: %s", error)
        return sent

    def _open(self) -> list[int]:
        self._fds += os.pipe()
        self._fds.append(os.open(os.devnull, os.O_WRONLY))
        fcntl.fcntl(self._fds[1], fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        return self._fds

    def close(self) -> None:
        """Closes the pipe. The next ``send`` opens a new one."""
        while self._fds:
            os.close(self._fds.pop())


def cut(body: Buffer) -> tuple[memoryview, Spliced, memoryview] | None:
    """Splits a large body into head, whole pages and tail; ``None`` if it is small or not our own writable memory."""
    view = memoryview(body)
    if len(view) < SPLICED_BYTES_MIN or type(view.obj) not in _OURS or view.readonly:
        return None
    start = -_address(view) % mmap.PAGESIZE
    stop = len(view) - (len(view) - start) % mmap.PAGESIZE
    return view[:start], Spliced(view[start:stop]), view[stop:]


class Backlog(deque[list[Buffer] | Spliced | FileRange]):
    """One connection's pages that wait until the event loop's write buffer is empty, and the data behind them."""

    def __init__(self, transport: asyncio.Transport, pipe: Pipe) -> None:
        super().__init__()
        self._transport = transport
        self._pipe = pipe
        self._limits = transport.get_write_buffer_limits()

    def advance(self, write: Callable[[list[Buffer]], None]) -> None:
        """Sends what it can. If anything is left, call it again from the protocol's ``resume_writing``."""
        transport = self._transport
        while self and not transport.is_closing():
            first = self[0]
            if isinstance(first, list):
                self.popleft()
                write(first)
                continue
            if transport.get_write_buffer_size():
                transport.set_write_buffer_limits(0, 0)
                return
            socket_fd = transport.get_extra_info("socket").fileno()
            if isinstance(first, Spliced):
                first.sent += self._pipe.send(socket_fd, first.pages[first.sent :])
            else:
                first.send(socket_fd)
            waiting = first.take(WAITING_BYTES)
            if not first:
                self.popleft()
            if waiting:
                write([waiting])
        if not transport.is_closing():
            transport.set_write_buffer_limits(low=self._limits[0], high=self._limits[1])

    def emptied(self) -> Iterable[list[Buffer]]:
        """Removes and yields all waiting data, for ordinary writes."""
        while self:
            first = self.popleft()
            yield first if isinstance(first, list) else [first.take(len(first))]
