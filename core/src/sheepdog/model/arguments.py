"""Normalizes arguments that accept one item or several."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar, cast

T = TypeVar("T")


def listed(items: Iterable[T]) -> list[T]:
    """The items as a list. A single text, or any other single thing, is one item, and never a list of characters."""
    if isinstance(items, str | bytes) or not hasattr(items, "__iter__"):
        return [cast(T, items)]
    return list(items)
