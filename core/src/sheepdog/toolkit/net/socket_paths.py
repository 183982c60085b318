"""Unix sockets whose paths are longer than a socket address."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

UNIX_PATH_BYTES_MAX = 107
FD_DIRECTORY = "/proc/self/fd/"


@contextmanager
def within_reach(path: str) -> Iterator[str]:
    """Yields a name for the socket at ``path`` that fits the 107 bytes of a socket address, valid in the block."""
    if len(os.fsencode(path)) <= UNIX_PATH_BYTES_MAX:
        yield path
        return
    directory, name = os.path.split(path)
    fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"{FD_DIRECTORY}{fd}/{name}"
    finally:
        os.close(fd)
