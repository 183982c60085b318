"""Asks a thin cluster where two data objects of snapshots may differ."""

from __future__ import annotations

from collections.abc import Iterator

from sheepdog.client.admin import Call
from sheepdog.wire.changed_ranges import QUESTION, RANGE, WHOLE_OBJECT, Ranges, ranges_wanted, unpack_ranges
from sheepdog.wire.extensions import CHANGED_RANGES
from sheepdog.wire.results import Result


def changed_ranges(call: Call, oid: int, base: int, object_bytes: int) -> Ranges:
    """The ranges outside which the two objects are equal. That is the whole object if the cluster cannot tell.

    :param base: the object to compare with, or 0 for zeros.
    :raises TransportError: the node does not answer.
    """
    room = ranges_wanted(object_bytes) * RANGE.size
    response = call(CHANGED_RANGES, data_length=room, variant=QUESTION.pack(oid, base, WHOLE_OBJECT))
    ranges = unpack_ranges(response.body) if response.result == Result.SUCCESS else None
    return [(0, object_bytes)] if ranges is None or (ranges and sum(ranges[-1]) > object_bytes) else ranges


def in_parts(ranges: Ranges, part_bytes: int) -> Iterator[tuple[int, int]]:
    """The same bytes, in ranges of at most ``part_bytes``."""
    for offset, length in ranges:
        for at in range(offset, offset + length, part_bytes):
            yield at, min(part_bytes, offset + length - at)
