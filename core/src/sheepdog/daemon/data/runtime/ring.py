"""Reads from a disk that the event loop queues and completes itself, with io_uring.

A worker thread needs the interpreter before and after its system call, so each hand-over costs several thread switches.
A ring needs fewer. It is optional: it takes the C extension, asyncio, and Linux 5.12 or later with io_uring permitted,
which container runtimes often forbid. Every caller can also do its work on a worker thread.

The loop never enters the kernel for a read. That call sleeps while the queue of the device is full, and while the file
system reads an extent tree. So the ring has a thread that submits, and that stays outside the interpreter.

The reads of one pass start together. They share the wake-up of that thread, and the notification of the disk.

Durable writes stay on worker threads. The kernel hands them to a thread of its own, so a ring saves less than a tenth.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import threading
from collections.abc import Callable, Sequence
from typing import TypeAlias

from sheepdog.daemon.data.runtime import _ring
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.toolkit.filestore.open_files import Ticket

logger = logging.getLogger(__name__)

ENTRIES = 256  # transfers in flight; further ones are left to worker threads
PARTS_MAX = 2  # of one transfer

Part: TypeAlias = tuple[Ticket, bytearray | memoryview, int]
"""A file, the buffer to fill, and the offset in the file."""


class _Transfer:
    """Reads that end together. It keeps their files open and their buffers alive."""

    __slots__ = ("began_s", "done", "left", "missing_bytes", "parts")

    began_s: float
    done: Callable[[bool], None]
    left: int  # parts that have not ended
    missing_bytes: int  # an error adds to them
    parts: Sequence[Part]


class Ring:
    """All methods are called on the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, idle: Callable[[], None]) -> None:
        """
        :param idle: called whenever the last transfer in flight has ended.
        :raises OSError: the kernel has no io_uring, or does not permit it.
        """
        self._start_reads, self._reap, self._stop = _ring.start_reads, _ring.reap, _ring.stop
        self._ring, self._fd = _ring.create(ENTRIES * PARTS_MAX)
        self._loop, self._idle = loop, idle
        self._tag = 0
        self.batcher = Batcher()
        """Reads start at the end of its passes, and the callbacks of those that end together are one pass."""
        self.in_flight: dict[int, _Transfer] = {}
        """By tag, the oldest first."""
        self._unstarted: list[tuple[int, bytearray | memoryview, int, int, Ticket | None]] = []
        self._pass_began_s = 0.0
        self._given_up: dict[int, _Transfer] = {}
        self._thread = threading.Thread(target=_ring.submit, args=(self._ring,), name="sheepdog-ring", daemon=True)
        self._thread.start()
        loop.add_reader(self._fd, self._deliver)

    def read(self, parts: Sequence[Part], done: Callable[[bool], None]) -> bool:
        """Reads up to ``PARTS_MAX`` parts; ``False`` if the ring cannot take them.

        ``done`` learns whether all buffers are full. If not, the kernel may still write to them. The read of the first
        part fails if its file has lost its name.
        """
        if self._given_up or len(self.in_flight) >= ENTRIES or self._ring is None:
            return False
        unstarted = self._unstarted
        if is_first := not unstarted:
            self._pass_began_s = SystemClock.monotonic()
        tag = self._tag = self._tag + 1
        transfer = self.in_flight[tag] = _Transfer()
        transfer.began_s, transfer.done, transfer.parts = self._pass_began_s, done, parts
        transfer.left = transfer.missing_bytes = 0
        for file, buffer, offset in parts:
            unstarted.append((file.fd, buffer, offset, tag, None if transfer.left else file))
            transfer.left += 1
            transfer.missing_bytes += len(buffer)
        if is_first:
            self.batcher.defer(self._start)
        return True

    def _start(self) -> None:
        reads, self._unstarted = tuple(self._unstarted), []
        if self._ring is not None and (count := self._start_reads(self._ring, reads)) < len(reads):
            self._end([(tag, 0) for *_, tag, _ in reads[count:]])

    def oldest_start_s(self) -> list[float]:
        """When the oldest transfer began, if there is one."""
        return [transfer.began_s for transfer in itertools.islice(self.in_flight.values(), 1)]

    def abandon(self) -> None:
        """Ends the transfers in flight as failed. Their buffers are kept until the kernel has finished with them."""
        transfers, self.in_flight = self.in_flight, {}
        self._given_up |= transfers
        for transfer in transfers.values():
            transfer.done(False)

    def close(self) -> None:
        """No callback follows. Files and buffers that the kernel may still use are never freed."""
        self._loop.remove_reader(self._fd)
        self._stop(self._ring)
        if not (self.in_flight or self._given_up):  # otherwise it may wait for a disk
            self._thread.join()
        for transfer in (*self.in_flight.values(), *self._given_up.values()):
            _abandoned.extend(transfer.parts)
        self.in_flight.clear()
        self._ring = None

    def _deliver(self) -> None:
        with self.batcher:
            self._end(self._reap(self._ring))

    def _end(self, results: list[tuple[int, int]]) -> None:
        """Handles the tag of each part that has ended, and its number of bytes or negated ``errno``."""
        for tag, result in results:
            transfers = self._given_up if tag in self._given_up else self.in_flight
            transfer = transfers[tag]
            transfer.left -= 1
            transfer.missing_bytes -= result
            if transfer.left:
                continue
            del transfers[tag]
            if transfers is self.in_flight:
                try:
                    transfer.done(not transfer.missing_bytes)
                except Exception:
                    logger.exception("a completion failed")
        if not self.in_flight:
            self._idle()


_abandoned: list[Part] = []
