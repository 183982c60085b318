"""Writes to a flat block map that change several entries with one request (docs/reference/wire-protocol.md)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

KEEP = 0xFFFFFFFF
"""The placeholder for an entry that stays unchanged. It cannot be an owner, which has only 27 bits."""
SPAN_ENTRIES = 4096
"""The most entries in a write with gaps. Its 16 KiB are few enough for any write log to take them."""

_NOT_FULL = bytes(byte != 0xFF for byte in range(256))


def spans(indexes: Iterable[int], length_max: int) -> Iterator[list[int]]:
    """Cuts ascending indexes into groups. Neighbours stay together; a gap is bridged within ``length_max`` entries."""
    group: list[int] = []
    for index in indexes:
        if group and index != group[-1] + 1 and index - group[0] >= length_max:
            yield group
            group = []
        group.append(index)
    if group:
        yield group


def given(entries: bytes) -> Sequence[int]:
    """The positions of the entries that are not ``KEEP``, ascending."""
    if KEEP.to_bytes(4, "little") not in entries:  # as when a deletion clears a large part of the map
        return range(len(entries) // 4)
    marks, found = entries.translate(_NOT_FULL), []
    at = marks.find(1)
    while at >= 0:
        found.append(at >> 2)
        at = marks.find(1, (at | 3) + 1)
    return found
