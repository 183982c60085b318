"""Real sheep whose system calls fail when a test says so: once or often, with any error, cut short or hanging.

A small library in C stands between the process and the system (``LD_PRELOAD``). A page of memory that both share says
which calls fail next, so that a sheep starts in peace and the fault comes in the middle of its work.
"""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Final

SOURCE = Path(__file__).with_name("system_faults.c")
CALLS: Final = {
    name: 1 << bit
    for bit, name in enumerate(
        (
            "open",
            "pwrite",
            "fdatasync",
            "fsync",
            "rename",
            "mmap",
            "ftruncate",
            "fallocate",
            "send",
            "write",
            "unlink",
            "read",
            "mkdir",
            "flush",  # fsync, fdatasync, and writes with O_DSYNC
        )  # as in system_faults.c
    )
}
SHORT: Final = -1  # instead of an error: half of the data
HANG: Final = -2  # the call returns when the fault is over
SLOW: Final = -3  # the call takes 2 s longer
ALWAYS: Final = 1 << 60  # for ``times``
ERRORS: Final = {"EIO": errno.EIO, "ENOSPC": errno.ENOSPC, "EINTR": errno.EINTR, "short": SHORT, "hang": HANG}
_PAGE = struct.Struct("=6q")


def why_not() -> str | None:
    """Why there can be no such faults here; ``None`` when there can."""
    return None if shutil.which("cc") else "no C compiler here (Debian: apt-get install gcc libc6-dev)"


@cache
def _library(directory: Path) -> Path:
    built = directory / "system_faults.so"
    subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", built, SOURCE, "-ldl"], check=True)
    return built


class SystemFaults:
    """What happens to the system calls of one process that is started with ``command`` in front."""

    def __init__(self, directory: Path, below: Path) -> None:
        """
        :param directory: for the library and the page.
        :param below: only files here are concerned.
        """
        path = directory / f"{below.name}.faults"
        path.write_bytes(bytes(mmap.PAGESIZE))
        with path.open("r+b") as file:
            self._page = mmap.mmap(file.fileno(), mmap.PAGESIZE)
        self.command = (
            "env",
            f"LD_PRELOAD={_library(directory)}",
            f"SHEEPDOG_FAULT_PAGE={path}",
            f"SHEEPDOG_FAULT_PATH={below}",
        )

    def begin(self, call: str, error: int, *, after: int = 0, times: int = 1) -> None:
        """So many calls of that name pass, then ``times`` of them fail."""
        self.end()
        _PAGE.pack_into(self._page, 0, 0, after, times, error, 0, 0)
        struct.pack_into("=q", self._page, 0, CALLS[call])  # last: from now on it counts

    def end(self) -> None:
        """Ends the fault, and lets hanging calls continue."""
        struct.pack_into("=q", self._page, 0, 0)

    @property
    def failed(self) -> int:
        """Calls that failed since ``begin``."""
        return int(_PAGE.unpack_from(self._page)[5])

    @contextmanager
    def during(self, call: str, error: int, *, after: int = 0, times: int = 1) -> Iterator[None]:
        """As ``begin``, until the end of the block."""
        self.begin(call, error, after=after, times=times)
        try:
            yield
        finally:
            self.end()

    def close(self) -> None:
        self.end()
        self._page.close()


def words_of(call: str, error: str, after: int) -> str:
    """A name for a test."""
    return f"{call}-{error}-{after + 1}"


__all__ = ["ALWAYS", "CALLS", "ERRORS", "HANG", "SHORT", "SLOW", "SystemFaults", "os", "why_not", "words_of"]
