"""Reads from a disk that the event loop starts and waits for itself, with io_uring.

A worker thread needs the interpreter before and after its system call, so each hand-over costs several thread switches.
A ring needs none. It is optional: it takes the C extension, asyncio, and Linux 5.12 or later with io_uring permitted,
which container runtimes often forbid. Every caller can also do its work on a worker thread.

Durable writes stay on worker threads. The kernel hands them to a thread of its own, so a ring saves less than a tenth.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
from collections.abc import Callable

from sheepdog.daemon.runtime.clock import SystemClock

logger = logging.getLogger(__name__)

ENTRIES = 256  # transfers in flight; further ones are left to worker threads


class Ring:
    """All methods are called on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, idle: Callable[[], None]) -> None:
        """
        :param idle: called whenever the last transfer in flight has ended.
        :raises ImportError: the C extension is missing.
        :raises OSError: the kernel has no io_uring, or does not permit it.
        """
        from sheepdog.daemon.runtime import _ring

        self._start_read, self._reap = _ring.start_read, _ring.reap
        self._ring, self._fd = _ring.create(ENTRIES)
        self._loop, self._idle = loop, idle
        self._tags = itertools.count()
        self.in_flight: dict[int, tuple[float, Callable[[int], None], memoryview]] = {}
        """Start time, callback and buffer of each transfer, the oldest first."""
        self._given_up: dict[int, memoryview] = {}
        loop.add_reader(self._fd, self._deliver)

    def start_read(self, fd: int, buffer: memoryview, offset: int, done: Callable[[int], None]) -> bool:
        """Starts a read; ``False`` if the ring cannot take it. The kernel keeps the file open meanwhile.

        ``done`` is called later with the number of bytes, or with the negated ``errno``.
        """
        tag = next(self._tags)
        if (
            self._given_up
            or len(self.in_flight) >= ENTRIES
            or not self._start_read(self._ring, fd, buffer, offset, tag)
        ):
            return False
        self.in_flight[tag] = SystemClock.monotonic(), done, buffer
        return True

    def oldest_start_s(self) -> list[float]:
        """When the oldest transfer began, if there is one."""
        return [transfer[0] for transfer in itertools.islice(self.in_flight.values(), 1)]

    def abandon(self) -> None:
        """Ends the transfers in flight with EIO. Their buffers are kept until the kernel has finished with them."""
        transfers, self.in_flight = self.in_flight, {}
        for tag, (_, done, buffer) in transfers.items():
            self._given_up[tag] = buffer
            done(-errno.EIO)

    def close(self) -> None:
        """No callback follows. Buffers that the kernel may still use are never freed."""
        self._loop.remove_reader(self._fd)
        _abandoned.extend(buffer for _, _, buffer in self.in_flight.values())
        _abandoned.extend(self._given_up.values())
        self.in_flight.clear()
        self._ring = None

    def _deliver(self) -> None:
        # Transfers that the callbacks start wait for the next turn of the loop, so that sockets get theirs.
        for _ in range(len(self.in_flight) + len(self._given_up)):
            if (completion := self._reap(self._ring)) is None:
                break
            tag, result = completion
            if tag in self._given_up:
                del self._given_up[tag]
                continue
            try:
                self.in_flight.pop(tag)[1](result)
            except Exception:
                logger.exception("a completion failed")
        if not self.in_flight:
            self._idle()


_abandoned: list[memoryview] = []
