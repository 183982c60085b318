"""Moves many objects over several connections at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import TypeVar

from sheepdog.client.admin import Call

T = TypeVar("T")
R = TypeVar("R")

Advance = Callable[[int], None]
"""Is called with the number of objects that are newly done."""


def for_each(
    calls: Sequence[Call], work: Callable[[Call, T], R], items: Sequence[T], advance: Advance | None
) -> list[R]:
    """The results of ``work`` in the order of the items. Each of the calls is used by one thread at a time."""
    free: SimpleQueue[Call] = SimpleQueue()
    for call in calls:
        free.put(call)

    def borrowing(item: T) -> R:
        call = free.get()
        try:
            return work(call, item)
        finally:
            free.put(call)

    results = []
    with ThreadPoolExecutor(len(calls)) as pool:
        for result in pool.map(borrowing, items):
            results.append(result)
            if advance is not None:
                advance(1)
    return results
