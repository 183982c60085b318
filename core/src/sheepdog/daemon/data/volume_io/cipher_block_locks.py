"""Range locks for changes that begin or end inside a cipher block of 16 bytes.

Such a change is a read-modify-write of the block, so it locks the block exclusively against all other changes through
this sheep. Changes of whole blocks take shared locks and never wait for each other.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepdog.contracts.services import Done


class _LockedRange:
    """The whole cipher blocks from byte ``begin`` to ``end``, which a running or waiting change covers."""

    __slots__ = ("begin", "end", "exclusive", "start")

    def __init__(self, begin: int, end: int, exclusive: bool, start: Callable[[], None]) -> None:
        self.begin = begin
        self.end = end
        self.exclusive = exclusive
        self.start = start

    def conflicts(self, other: _LockedRange) -> bool:
        return (self.exclusive or other.exclusive) and self.begin < other.end and other.begin < self.end


class CipherBlockLocks:
    """The changes of one volume that are under way in this sheep."""

    __slots__ = ("_exclusive", "_running", "_waiting")

    def __init__(self) -> None:
        self._running: dict[_LockedRange, None] = {}
        self._waiting: list[_LockedRange] = []
        self._exclusive = 0  # of the running ones

    def change(
        self, begin: int, end: int, done: Done, start: Callable[[Done], None], *, exclusive: bool = False
    ) -> None:
        """Calls ``start`` once no other change conflicts, with a callback that unlocks the range and calls ``done``.

        :param exclusive: the change is a read-modify-write, so no other change may overlap it.
        """

        def ended(error: Exception | None, data: object) -> None:
            del self._running[change]
            self._exclusive -= exclusive
            done(error, data)
            if self._waiting:
                self._start_waiting()

        change = _LockedRange(begin, end, exclusive, lambda: start(ended))
        if (exclusive or self._exclusive or self._waiting) and self._blocked(change, self._waiting):
            self._waiting.append(change)
        else:
            self._go(change)

    def _blocked(self, change: _LockedRange, earlier: list[_LockedRange]) -> bool:
        return any(other.conflicts(change) for other in (*self._running, *earlier))

    def _go(self, change: _LockedRange) -> None:
        self._running[change] = None
        self._exclusive += change.exclusive
        change.start()

    def _start_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for change in waiting:
            if self._blocked(change, self._waiting):
                self._waiting.append(change)
            else:
                self._go(change)
