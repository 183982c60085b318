"""Output of one pass, written once.

Whatever enters the daemon (bytes on a connection, completions of worker threads, a timer) runs as one *pass*.
Connections that queue output during a pass register here and are flushed when the pass ends, so that the replies to
everything one receive brought leave in one write. Outside a pass output leaves at once.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

logger = logging.getLogger(__name__)


class Batcher:
    """Collects what must happen at the end of the current pass."""

    __slots__ = ("_deferred", "_depth", "entered")

    def __init__(self) -> None:
        self._depth = 0
        self._deferred: list[Callable[[], None]] = []
        self.entered: Callable[[], None] | None = None
        """Called once, when the next pass begins."""

    def begin(self) -> None:
        """A pass begins, or a part of one. ``with`` does the same at twice the cost, which counts for each receive."""
        self._depth += 1
        if self.entered is not None:
            entered, self.entered = self.entered, None
            entered()

    def end(self) -> None:
        """Follows each ``begin``, whatever has happened since."""
        try:
            # What runs here may defer more; holding the depth keeps that in this loop and in order.
            while self._deferred and self._depth == 1:
                actions, self._deferred = self._deferred, []
                for action in actions:
                    try:
                        action()
                    except Exception:  # the output of the other connections must still be sent
                        logger.exception("an action at the end of a pass failed")
        finally:
            self._depth -= 1

    __enter__ = begin

    def __exit__(self, *_: object) -> None:
        self.end()

    def defer(self, action: Callable[[], None]) -> None:
        """``action()`` runs at the end of this pass, or now when there is none."""
        self._deferred.append(action)
        if not self._depth:
            self.begin()
            self.end()
