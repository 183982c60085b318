"""Files that stay open between requests: opening and closing is a sixth of what a small request costs.

Each transfer first looks whether the name still leads to the file (``native/open_files.c``), so nothing has to be told
of a file that was replaced, or of a disk that was moved. Without the extension in C no handle has a ticket.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final, TypeAlias

__all__ = ["CLOSED", "IN_C", "Handle", "Look", "OpenFiles", "native", "new_look", "new_ticket"]

try:
    import sheepdog.toolkit._open_files as native
except ImportError:  # there was no compiler, or the sources were copied from another kind of machine
    native = None  # type: ignore[assignment]  # used only with a ticket, and there is none then

IN_C: Final = native is not None
SMALL_READ_BYTES_MAX: Final = 128 << 10  # the file of such a read stays open
LOOK_BYTES: Final = 384  # has room for the path of the directory; in a longer one each name is looked at

Look: TypeAlias = bytearray


def new_look() -> Look:
    """For writes that were all asked for before now, on one thread: they share a look at their directory."""
    return bytearray(LOOK_BYTES)


class Ticket(bytearray):
    """Stands for an open file. That is closed with the last reference, so never under a thread that uses it."""

    fd: int
    """The file descriptor."""

    def __del__(self) -> None:
        os.close(self.fd)


def new_ticket(path: str, fd: int, *, transfers: bool = True) -> Ticket:
    """Takes over ``fd``. The ticket is empty, and so false, unless ``native`` can make transfers with it."""
    identity = native.identify(fd) if IN_C and transfers else None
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
    """Some files of one store, by path. What leaves the table has a void handle. Thread-safe."""

    def __init__(self) -> None:
        self._open: dict[str, tuple[Ticket, Handle]] = {}
        self.paths = self._open.keys()
        """The oldest first."""

    def keep(self, path: str, fd: int, *, transfers: bool = True) -> None:
        """``fd`` belongs to this table now. Where that has a file of the name already, that one stays.

        :param transfers: its handle has a ticket, where that can be.
        """
        if path in self._open:
            os.close(fd)
            return
        ticket = new_ticket(path, fd, transfers=transfers)
        self._open.setdefault(path, (ticket, Handle(ticket or None)))

    def handle(self, path: str) -> Handle:
        """The same one for as long as the file is in the table."""
        found = self._open.get(path)
        return CLOSED if found is None else found[1]

    def drop(self, path: str) -> Ticket | None:
        """The file is out of the table, and open only while the result is kept."""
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
        """Nothing below the directory is open, with ``""`` nothing at all."""
        for path in list(self._open):
            if path.startswith(directory):
                self.drop(path)

    def void_handles(self) -> None:
        """The files stay open, and nothing more goes through them."""
        for _, handle in list(self._open.values()):
            handle.ticket = None
