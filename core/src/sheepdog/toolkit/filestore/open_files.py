"""Files that stay open between requests, because opening and closing is a sixth of the cost of a small request.

Each transfer first checks that the path still leads to the open file (``native/open_files.c``), so a replaced file or a
moved disk needs no invalidation. The class ``Ticket`` is an open file with the identity for that check.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final, TypeAlias

import sheepdog.toolkit._open_files as native

__all__ = ["CLOSED", "Handle", "OpenFiles", "PathCache", "native", "new_path_cache", "new_ticket"]

SMALL_READ_BYTES_MAX: Final = 128 << 10  # after a read of up to this size, the file stays open
PATH_CACHE_BYTES: Final = 384  # has space for a directory's path; with a longer one, each file is checked separately

PathCache: TypeAlias = bytearray


def new_path_cache() -> PathCache:
    """A cache with which writes share one check of their directory.

    It is only for writes on one thread that were all requested before this call.
    """
    return bytearray(PATH_CACHE_BYTES)


class Ticket(bytearray):
    """An open file. The last reference closes it, so it is never closed while a thread uses it."""

    fd: int
    """The file descriptor."""

    def __del__(self) -> None:
        os.close(self.fd)


def new_ticket(path: str, fd: int, *, transfers: bool = True) -> Ticket:
    """Takes over ``fd``. The ticket is empty, and so false, unless ``native`` can make transfers with it."""
    identity = native.identify(fd) if transfers else None
    ticket = Ticket(b"" if identity is None else identity + os.fsencode(path))
    ticket.fd = fd
    return ticket


class Handle:
    """A revocable reference to an open file. ``ticket`` is for one transfer; once it is ``None`` it stays so."""

    __slots__ = ("ticket",)

    def __init__(self, ticket: Ticket | None) -> None:
        self.ticket = ticket


CLOSED: Final = Handle(None)
"""The handle of a shard that has no open file."""


class OpenFiles:
    """A table of one store's open files, by path. Removing a file revokes its handle. Thread-safe."""

    def __init__(self) -> None:
        self._open: dict[str, tuple[Ticket, Handle]] = {}
        self.paths = self._open.keys()
        """The oldest first."""

    def keep(self, path: str, fd: int, *, transfers: bool = True) -> None:
        """Takes over ``fd``. If the table already has a file for the path, it keeps that one and closes ``fd``.

        :param transfers: its handle refers to the file, if ``native`` can make transfers with it.
        """
        if path in self._open:
            os.close(fd)
            return
        ticket = new_ticket(path, fd, transfers=transfers)
        self._open.setdefault(path, (ticket, Handle(ticket or None)))

    def handle(self, path: str) -> Handle:
        """The file's handle, which stays the same for as long as the file is in the table."""
        found = self._open.get(path)
        return CLOSED if found is None else found[1]

    def drop(self, path: str) -> Ticket | None:
        """Removes the file from the table. It stays open only as long as the caller keeps the result."""
        found = self._open.pop(path, None)
        if found is None:
            return None
        found[1].ticket = None
        return found[0]

    def drop_oldest(self) -> None:
        """Makes room for one file, unless another thread changes the table at this moment."""
        with suppress(StopIteration, RuntimeError):
            self.drop(next(iter(self._open)))

    def leave(self, directory: str = "") -> None:
        """Drops all files below the directory; with ``""``, all files."""
        for path in list(self._open):
            if path.startswith(directory):
                self.drop(path)

    def void_handles(self) -> None:
        """Revokes all handles, but keeps the files open."""
        for _, handle in list(self._open.values()):
            handle.ticket = None
