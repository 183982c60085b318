"""Files that stay open between requests: opening and closing is a sixth of what a small request costs.

Each transfer first looks whether the name still leads to the file (``native/open_files.c``), so nothing has to be told
of a file that was replaced, or of a disk that was moved. Files are dropped only to give their space and their disk free.
Without the extension in C none stays open.
"""

from __future__ import annotations

import os
from typing import Final

__all__ = ["IN_C", "OpenFiles", "native"]

try:
    import sheepdog.toolkit._open_files as native
except ImportError:  # there was no compiler, or the sources were copied from another kind of machine
    native = None  # type: ignore[assignment]  # used only with a ticket, and there is none then

IN_C: Final = native is not None


class Ticket(bytes):
    """Stands for an open file. That is closed with the last reference, so never under a thread that uses it."""

    fd: int

    def __del__(self) -> None:
        os.close(self.fd)


class OpenFiles:
    """Of one store, for reading or for writing. Thread-safe.

    A full table takes no more until it is cleared: where more files are in use than fit, none pushes another one out.
    """

    def __init__(self, files_max: int) -> None:
        self._files_max = files_max if IN_C else 0
        self.tickets: dict[str, Ticket] = {}
        """By path."""

    def keep(self, path: str, fd: int) -> None:
        """``fd`` was opened by that name, and belongs to this table now."""
        room = len(self.tickets) < self._files_max or path in self.tickets
        identity = native.identify(fd) if room else None
        if identity is None:
            os.close(fd)
            return
        ticket = Ticket(identity + os.fsencode(path))
        ticket.fd = fd
        self.tickets[path] = ticket
