"""Large bodies that go to a socket without a copy. For core alone.

``write`` copies into pages that the kernel has to get and, in most distributions, to clear first. ``vmsplice`` and
``splice`` hand it our own pages instead. It reads them until the receiving program has the bytes, also after we have
closed the connection, and tells nobody when that is: memory that was used again would change what is on its way.

Only an answer proves that a request has arrived. Where none comes, the kernel keeps the pages, and the body gets others
with the same bytes at the same address. Of an answer nobody hears, so its pages are spent (``huge_pages``).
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

SPLICED_BYTES_MIN: Final = 1 << 20  # smaller bodies are copied from the processor's cache, which costs no more
PIPE_BYTES: Final = 1 << 20  # the most that everybody may ask for
WAITING_BYTES: Final = 64 << 10  # are written to a full socket, so that the event loop tells when it has room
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
        """The kernel may look at so many bytes of them."""

    def __len__(self) -> int:
        """What is left to be sent."""
        return len(self.pages) - self.sent

    def take(self, length: int) -> memoryview:
        """The next bytes, so many unless fewer are left."""
        taken = self.pages[self.sent : self.sent + length]
        self.sent += len(taken)
        return taken

    def arrived(self) -> None:
        """The receiving program has said that it has all of the body."""
        self.sent = 0

    def spend(self) -> None:
        """Instead of either, at once: the body is of ``huge_pages``, and never changes again."""
        huge_pages.spend(self.pages)
        self._spent = True

    def abandon(self) -> None:
        """The connection has ended. What may still be on its way stays as it is, whatever happens to the body."""
        length, self.sent = self.sent + -self.sent % mmap.PAGESIZE, 0
        if not length or self._spent:
            return
        address = _address(self.pages)
        copy = _libc.mmap(None, length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANON, -1, 0)
        if copy != -1:
            ctypes.memmove(copy, address, length)
            if _libc.mremap(copy, length, length, _MOVE_THERE, address) != -1:  # one step: a worker may be reading
                return
            _libc.munmap(copy, length)
        logger.warning(
            "%d bytes of buffers that were in transit cannot be released: %s", length, os.strerror(ctypes.get_errno())
        )
        _never_freed.append(self.pages)

    __del__ = abandon


class Pipe:
    """The way of pages to all sockets of one event loop; empty between calls."""

    def __init__(self) -> None:
        self._fds: list[int] = []  # its outlet, its inlet, and where leftovers go
        self.refused = False
        """This system does not do it."""

    def send(self, socket_fd: int, pages: memoryview) -> int:
        """So many bytes the socket has taken. Why not more is found out by writing to it as usual."""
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
            self.close()  # with what is in it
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
        """Nothing is open, until something is sent again."""
        while self._fds:
            os.close(self._fds.pop())


def cut(body: Buffer) -> tuple[memoryview, Spliced, memoryview] | None:
    """The whole pages of a large body, and what is around them; ``None`` where it is not plain memory of our own."""
    view = memoryview(body)
    if len(view) < SPLICED_BYTES_MIN or type(view.obj) not in _OURS or view.readonly:
        return None
    start = -_address(view) % mmap.PAGESIZE
    stop = len(view) - (len(view) - start) % mmap.PAGESIZE
    return view[:start], Spliced(view[start:stop]), view[stop:]


class Backlog(deque[list[Buffer] | Spliced | FileRange]):
    """Of one connection: pages that wait until the event loop has nothing left to write, and what follows them."""

    def __init__(self, transport: asyncio.Transport, pipe: Pipe) -> None:
        super().__init__()
        self._transport = transport
        self._pipe = pipe
        self._limits = transport.get_write_buffer_limits()

    def advance(self, write: Callable[[list[Buffer]], None]) -> None:
        """What can leave does. If anything is left, the protocol's ``resume_writing`` says when to call again."""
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
        """All that waits, to be written as usual."""
        while self:
            first = self.popleft()
            yield first if isinstance(first, list) else [first.take(len(first))]
