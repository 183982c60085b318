"""The messages of CHANGED_RANGES, which asks where two data objects of snapshots may differ."""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import TypeAlias

from sheepdog.wire.header import Buffer

Ranges: TypeAlias = Sequence[tuple[int, int]]
"""The (offset, length) of disjoint byte ranges, in ascending order."""

# The request's variant: the object, the object to compare it with (0 for zeros), and the scope. The scope is
# WHOLE_OBJECT from a client. Between nodes it is 1 plus the placement index of the node that is asked for its shard.
QUESTION = Struct("<QQB")
WHOLE_OBJECT = 0
RANGE = Struct("<II")  # offset and length; the response's body is a sequence of these
RANGES_MAX = 1024  # in one response
# Each range costs the caller a request. So an object has at most one for every 64 KiB, and close ones are joined.
BYTES_PER_RANGE = 64 << 10


def ranges_wanted(object_bytes: int) -> int:
    """How many ranges a caller asks for."""
    return min(max(object_bytes // BYTES_PER_RANGE, 1), RANGES_MAX)


def pack_ranges(ranges: Ranges, count_max: int) -> bytes:
    """At most ``count_max`` ranges that cover the given ones. If there are more, the smallest gaps are closed."""
    if not ranges:
        return b""
    widest_first = sorted(range(1, len(ranges)), key=lambda at: sum(ranges[at - 1]) - ranges[at][0])
    cuts = sorted(widest_first[: count_max - 1])
    return b"".join(
        RANGE.pack(ranges[first][0], sum(ranges[end - 1]) - ranges[first][0])
        for first, end in zip([0, *cuts], [*cuts, len(ranges)], strict=True)
    )


def unpack_ranges(body: Buffer) -> Ranges | None:
    """The ranges in a response; ``None`` if it is malformed."""
    if len(body) % RANGE.size:
        return None
    ranges = list(RANGE.iter_unpack(body))
    ends = [0, *map(sum, ranges)]
    return ranges if all(length and offset >= ends[at] for at, (offset, length) in enumerate(ranges)) else None
