"""The order of changes that begin or end within a block of the cipher.

Such a change reads the rest of the block first and writes all of it. What else touches the block through this sheep
waits meanwhile, whoever it comes from; changes that keep to whole blocks never wait for each other.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepdog.contracts.services import Done


class _Change:
    """Bytes ``begin`` to ``end``, whole blocks, are being changed, or will be."""

    __slots__ = ("alone", "begin", "end", "start")

    def __init__(self, begin: int, end: int, alone: bool, start: Callable[[], None]) -> None:
        self.begin = begin
        self.end = end
        self.alone = alone
        self.start = start

    def bars(self, other: _Change) -> bool:
        return (self.alone or other.alone) and self.begin < other.end and other.begin < self.end


class CipherBlockLocks:
    """The changes of one volume that are under way in this sheep."""

    __slots__ = ("_alone", "_running", "_waiting")

    def __init__(self) -> None:
        self._running: dict[_Change, None] = {}
        self._waiting: list[_Change] = []
        self._alone = 0  # of the running ones

    def change(self, begin: int, end: int, done: Done, start: Callable[[Done], None], *, alone: bool = False) -> None:
        """``start(done)`` as soon as nothing bars it; ``done`` is to be called when the change is over.

        :param alone: it reads what it does not change, so nobody else may change anything there.
        """

        def ended(error: Exception | None, data: object) -> None:
            del self._running[change]
            self._alone -= alone
            done(error, data)
            if self._waiting:
                self._look()

        change = _Change(begin, end, alone, lambda: start(ended))
        if (alone or self._alone or self._waiting) and self._barred(change, self._waiting):
            self._waiting.append(change)
        else:
            self._go(change)

    def _barred(self, change: _Change, earlier: list[_Change]) -> bool:
        return any(other.bars(change) for other in (*self._running, *earlier))

    def _go(self, change: _Change) -> None:
        self._running[change] = None
        self._alone += change.alone
        change.start()

    def _look(self) -> None:
        waiting, self._waiting = self._waiting, []
        for change in waiting:
            if self._barred(change, self._waiting):
                self._waiting.append(change)
            else:
                self._go(change)
