"""Detects disks that hang, such as a frozen file system or a mount whose server is dead.

Such a disk returns no error. Every access blocks, the worker threads run out, and the node answers no request, while
its event loop still runs and keeps it a member. So when a job has been on a thread for too long, the watch writes and
flushes a small file on each disk. If that blocks too, the node leaves the cluster, which continues without it. It joins
again when the disk responds. A node that outlives its disks stays, as long as its base directory responds.

The node also leaves while its disks respond and all its worker threads are stuck for another reason.

Idle disks are not probed. If the event loop itself hangs, the cluster driver must remove the silent member.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

import anyio

logger = logging.getLogger(__name__)

PROBE_FILE = "alive.tmp"  # the next start removes one that a crash has left
TIMED_FILE = "timed.tmp"
CHECK_FILE = "check.tmp"
PROBES = frozenset({PROBE_FILE, TIMED_FILE, CHECK_FILE})
POLL_S = 0.005
LIMIT_S_MIN = 4.0  # busy disks need seconds for a flush
CHECKS = 20  # checks within the limit


def probe(directory: str, name: str = PROBE_FILE) -> None:
    """Returns when the disk has responded. Errors are ignored, because other code detects them."""
    with suppress(OSError):
        write_probe(directory, name)


def write_probe(directory: str, name: str) -> None:
    """:raises OSError: the disk cannot write and flush a small file."""
    path = os.path.join(directory, name)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o660)
    try:
        os.pwrite(fd, b"?", 0)
        os.fdatasync(fd)
    finally:
        os.close(fd)
        with suppress(FileNotFoundError):
            os.unlink(path)


class DiskWatch:
    """Watches the disks of one node."""

    def __init__(
        self,
        directories: Callable[[], Sequence[str]],
        working_s: Callable[[], float],
        limit_s: float,
        stalled_s: Callable[[], float] = float,
    ) -> None:
        """Sets up the watch.

        :param directories: returns the directories in use, one on each disk.
        :param working_s: returns for how long the oldest job has been on a worker thread.
        :param limit_s: a disk that does not respond for this long counts as hanging.
        :param stalled_s: returns for how long all worker threads have been busy with the same jobs while others wait.
        """
        self._stalled_s = stalled_s
        self._directories = directories
        self._working_s = working_s
        self._limit_s = max(limit_s, LIMIT_S_MIN)
        self._asked: set[str] = set()  # directories whose probe has not returned yet
        self._timed: set[str] = set()  # the same for ``flush_all``

    async def run(
        self,
        leave: Callable[[str, Callable[[], Awaitable[None]]], None],
        do_without: Callable[[Collection[str], str], bool] | None = None,
    ) -> None:
        """Watches until cancelled.

        :param leave: leaves the cluster for that reason, until the awaitable returns.
        :param do_without: gets the hanging directories and the reason. Returns whether the node has stopped using them.
        """
        while True:
            # A job that begins after this check cannot exceed the threshold before the next one.
            await anyio.sleep(max(self._limit_s / CHECKS, self._limit_s / 4 - self._working_s()))
            if self._working_s() < self._limit_s / 4:
                continue
            self._ask(self._asked, PROBE_FILE)
            with anyio.move_on_after(self._limit_s * 3 / 4) as scope:
                await self.answered()
            if not scope.cancelled_caught:
                if self._stalled_s() > self._limit_s:
                    leave(f"no worker thread has finished a job for {self._limit_s:.0f} s", self._working_again)
                    await self._working_again()
                await anyio.sleep(self._limit_s / 4)  # a long job, but no disk hangs
                continue
            if do_without and do_without(set(self._asked), f"it has not answered for {self._limit_s:.0f} s"):
                self._timed.clear()
                self._asked = set()  # their probes keep the former set
                continue
            hanging = ", ".join(sorted(self._asked))
            leave(f"no answer from {hanging} for {self._limit_s:.0f} s", self.answered)
            await self.answered()
            logger.warning("%s responds again", hanging)

    async def _working_again(self) -> None:
        while self._stalled_s() > self._limit_s:
            await anyio.sleep(self._limit_s / CHECKS)

    def working_s(self) -> float:
        """For how long the oldest job has been on a worker thread."""
        return self._working_s()

    async def flush_all(self) -> str:
        """Probes each disk, or waits for its running probe. Returns the directory that has responded last."""
        self._ask(self._timed, TIMED_FILE)
        waiting, last = set(self._timed), ""
        while waiting := waiting & self._timed:
            last = max(waiting)  # a disk rather than the base directory, which may contain it
            await anyio.sleep(POLL_S)
        return last

    def _ask(self, asked: set[str], name: str) -> None:
        for directory in self._directories():
            if directory not in asked:
                asked.add(directory)
                # The probes need their own threads, because all worker threads may be waiting for the disk.
                work = partial(self._probe, asked, directory, name)
                threading.Thread(target=work, name="sheepdog-probe", daemon=True).start()

    def _probe(self, asked: set[str], directory: str, name: str) -> None:
        probe(directory, name)
        asked.discard(directory)

    async def answered(self) -> None:
        """Waits until every probe has returned."""
        while self._asked:
            await anyio.sleep(self._limit_s / CHECKS)
