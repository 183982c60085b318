"""Sets of objects as bitmaps. A *group* is 1,024 consecutive object ids, and an integer has one bit for each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TypeAlias

import cbor2

from sheepdog.model.ids import VID_MASK, VID_SHIFT

SHIFT = 10
INSIDE = (1 << SHIFT) - 1
LIVE = 0  # in place of the epoch of a stale version

Bitmaps: TypeAlias = dict[int, int]
"""By group. No value is 0."""
Versions: TypeAlias = Sequence[tuple[int, int, int]]
"""What one node has of one group: the shard index, ``LIVE`` or the epoch of stale versions, and the objects."""


def bitmaps_of(oids: Iterable[int]) -> Bitmaps:
    """The set of these objects."""
    found: Bitmaps = {}
    for oid in oids:
        found[oid >> SHIFT] = found.get(oid >> SHIFT, 0) | 1 << (oid & INSIDE)
    return found


def add_to(bitmaps: Bitmaps, more: Bitmaps) -> None:
    """Makes ``bitmaps`` the union of both."""
    for group, bits in more.items():
        bitmaps[group] = bitmaps.get(group, 0) | bits


def bitmaps_from(first: int, count: int) -> Bitmaps:
    """The set of ``count`` consecutive objects, of which ``first`` begins a group."""
    return {first + done >> SHIFT: (1 << min(count - done, 1 << SHIFT)) - 1 for done in range(0, count, 1 << SHIFT)}


def oids_of(group: int, bits: int) -> Iterator[tuple[int, int]]:
    """The id and the bit of each object, ascending."""
    while bits:
        bit = bits & -bits
        bits ^= bit
        yield group << SHIFT | bit.bit_length() - 1, bit


def has(bitmaps: Bitmaps, oid: int) -> bool:
    return bool(bitmaps.get(oid >> SHIFT, 0) >> (oid & INSIDE) & 1)


def all_oids(bitmaps: Bitmaps) -> Iterator[int]:
    """Ascending."""
    return (oid for group in sorted(bitmaps) for oid, _ in oids_of(group, bitmaps[group]))


def vid_of_group(group: int) -> int:
    """The vid in the ids of the group's objects, which decides their redundancy."""
    return group >> VID_SHIFT - SHIFT & VID_MASK


def at_least(count: int, bitmaps: Iterable[int]) -> int:
    """The bits that are set in ``count`` or more of the bitmaps."""
    reached = [-1] + [0] * count
    for bits in bitmaps:
        for level in range(count, 0, -1):
            reached[level] |= reached[level - 1] & bits
    return reached[count]


def pack_versions(versions: Versions) -> bytes:
    """The form in which nodes keep and send them, which takes a third of the memory. It is empty for none."""
    return cbor2.dumps(sorted(versions)) if versions else b""


def unpack_versions(packed: bytes) -> Versions:
    """Reads what ``pack_versions`` made."""
    return [(index, epoch, bits) for index, epoch, bits in cbor2.loads(packed)] if packed else ()
