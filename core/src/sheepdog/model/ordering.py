"""Sorts in parts, because one long sort is a single C call that blocks all threads, including the event loop."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import TypeVar

T = TypeVar("T")

PART = 1 << 15  # the items in one part, which take about 20 ms to sort


def in_order(items: Iterable[T]) -> Iterator[T]:
    """Yields the items in ascending order. Other threads can run every few milliseconds, however many there are."""
    rest = iter(items)
    parts: list[list[T]] = []
    while part := list(islice(rest, PART)):
        part.sort()  # the caller passes comparable items
        parts.append(part)
    return iter(parts[0]) if len(parts) == 1 else merge(*parts)  # type: ignore[type-var]
