"""Delays a write of the block map until the small creations in flight have ended, so that their entries share it.

A map write costs the nodes more than a small creation does, however few entries it has. A guest that fills a new volume
with many requests in flight would otherwise cause one map write for every three or four of them.
"""

from __future__ import annotations

from collections.abc import Callable

import anyio

SMALL_BYTES = 64 << 10  # of a creation that is worth waiting for
WAIT_MAX_S = 0.008  # so that a steady stream of creations, or one that waits for a dead node, does not stop the others
TICK_S = 0.001  # of the loop's timers


class Creations:
    """The small creations of one open volume. All methods are called on the event loop."""

    def __init__(self, store: Callable[[], None], spawn: Callable[..., None], now: Callable[[], float]) -> None:
        """:param store: starts the map write."""
        self._store = store
        self._spawn = spawn
        self._now = now
        self._running: set[int] = set()  # by index
        self._deadline: float | None = None  # of the map write that waits
        self._timed = False

    def began(self, index: int) -> None:
        self._running.add(index)

    def ended(self, index: int) -> None:
        """Its entry has been queued, or it has failed. Harmless for an index that is not being created."""
        self._running.discard(index)
        if not self._running and self._deadline is not None:
            self._start()

    def store_soon(self) -> None:
        """``store()`` is called when no creation is in flight, and after ``WAIT_MAX_S`` at the latest."""
        if not self._running:
            self._start()
        elif self._deadline is None:
            self._deadline = self._now() + WAIT_MAX_S
            if not self._timed:
                self._timed = True
                self._spawn(self._wait)

    def _start(self) -> None:
        self._deadline = None
        self._store()

    async def _wait(self) -> None:
        try:
            while self._deadline is not None:
                left_s = self._deadline - self._now()
                if left_s > 0:
                    await anyio.sleep(max(left_s, TICK_S))
                else:
                    self._running.clear()  # the next map write does not wait for these again
                    self._start()
        finally:
            self._timed = False
