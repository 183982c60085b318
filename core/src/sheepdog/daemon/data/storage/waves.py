"""Forms batches: the items that arrive while one batch is being processed become the next batch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from sheepdog.daemon.data.runtime.batcher import Batcher

T = TypeVar("T")


class Waves(Generic[T]):
    """Passes the items in order to ``work(items, ended)``, one batch at a time. ``work`` calls ``ended()`` once."""

    def __init__(self, batcher: Batcher, work: Callable[[list[T], Callable[[], None]], None], items_max: int) -> None:
        self._batcher = batcher
        self._work = work
        self._items_max = items_max
        self._waiting: list[T] = []
        self._running = False

    def add(self, item: T) -> None:
        """Adds the item to the batch that begins at the end of this pass, or to a later one."""
        self._waiting.append(item)
        if not self._running:
            self._running = True
            self._next_soon()

    def _next_soon(self) -> None:
        self._batcher.defer(self._next)

    def _next(self) -> None:
        items, self._waiting = self._waiting[: self._items_max], self._waiting[self._items_max :]
        self._running = bool(items)
        if items:
            self._work(items, self._next_soon)
