"""Notices disks that do not answer: a frozen file system, a dead server behind a mount.

Such a disk gives no error. Whatever touches it waits, worker threads run out, and the sheep answers nobody, while its
event loop runs and keeps it a member. So when some work has been on a thread for too long, a small file is written and
flushed on each disk. If that does not come back either, the sheep leaves the cluster, whose other members go on without
it, and joins again when the disk answers.

Idle disks are left alone. An event loop that hangs itself is a matter of the cluster driver, whose members must be
counted out when they are silent.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import anyio

logger = logging.getLogger(__name__)

PROBE_FILE = "alive.tmp"  # what a crash leaves of it is removed at the next start
LIMIT_S_MIN = 4.0  # busy disks need seconds for a flush
LOOKS = 20  # within the limit


def probe(directory: str) -> None:
    """The disk has answered; whether with success is for others to find out."""
    path = os.path.join(directory, PROBE_FILE)
    with suppress(OSError):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o660)
        try:
            os.pwrite(fd, b"?", 0)
            os.fdatasync(fd)
        finally:
            os.close(fd)
            os.unlink(path)


class DiskWatch:
    """Of one sheep."""

    def __init__(
        self, directories: Callable[[], Sequence[str]], working_s: Callable[[], float], limit_s: float
    ) -> None:
        """
        :param directories: those that the sheep uses at the moment, one on each disk.
        :param working_s: for how long the oldest piece of work has been on a worker thread.
        :param limit_s: a disk that is silent for so long hangs.
        """
        self._directories = directories
        self._working_s = working_s
        self._limit_s = max(limit_s, LIMIT_S_MIN)
        self._asked: set[str] = set()  # directories that have not answered yet

    async def run(self, leave: Callable[[str, Callable[[], Awaitable[None]]], None]) -> None:
        """Watches until cancelled.

        :param leave: the cluster, for that reason, until the awaitable returns.
        """
        while True:
            # Work that begins after this look cannot be too long for a disk before the next one.
            await anyio.sleep(max(self._limit_s / LOOKS, self._limit_s / 4 - self._working_s()))
            if self._working_s() < self._limit_s / 4:
                continue
            self._ask()
            with anyio.move_on_after(self._limit_s * 3 / 4) as scope:
                await self.answered()
            if not scope.cancelled_caught:
                await anyio.sleep(self._limit_s / 2)  # long work, and no sign of a disk that hangs
                continue
            hanging = ", ".join(sorted(self._asked))
            leave(f"no answer from {hanging} for {self._limit_s:.0f} s", self.answered)
            await self.answered()
            logger.warning("%s responds again", hanging)

    def _ask(self) -> None:
        for directory in self._directories():
            if directory not in self._asked:
                self._asked.add(directory)
                # Threads of their own: those for work may all be waiting for the disk.
                threading.Thread(target=self._probe, args=(directory,), name="sheepdog-probe", daemon=True).start()

    def _probe(self, directory: str) -> None:
        probe(directory)
        self._asked.discard(directory)

    async def answered(self) -> None:
        """Every disk that was asked has answered."""
        while self._asked:
            await anyio.sleep(self._limit_s / LOOKS)
