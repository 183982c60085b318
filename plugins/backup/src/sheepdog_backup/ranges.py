"""Ranges of bytes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Range(NamedTuple):
    """Bytes of a volume or of a block, ``end`` excluded."""

    begin: int
    end: int


def joined(ranges: Iterable[Range]) -> list[Range]:
    """The same bytes in ascending order, with adjacent and overlapping ranges merged."""
    found: list[Range] = []
    for one in sorted(ranges):
        if found and one.begin <= found[-1].end:
            found[-1] = Range(found[-1].begin, max(found[-1].end, one.end))
        else:
            found.append(one)
    return found
