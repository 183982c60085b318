"""Decides block by block what belongs into an object whose replicas differ after a crash of all nodes.

A block differs because a write was in flight, or because one host has lost an acknowledged write without a trace. The
newer content is right in both cases. The ends of the write logs tell which that is:

1. A replica is behind if another one has logged its content, and then a further write.
2. Of the others, the majority wins, because it includes a host without damage.
3. Without one, the content that was logged last wins, then a verified replica, and then the first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sheepdog.contracts.store import Buffer
from sheepdog.contracts.store_interfaces import LoggedWrite
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, sum_of

NEVER = 1 << 64  # the age of a content that the log does not have


class Replica(NamedTuple):
    """:param writes: what the end of its node's log has of it, the oldest first."""

    content: Buffer
    writes: Sequence[LoggedWrite]
    verified: bool = True


class _Block(NamedTuple):
    data: bytes
    history: list[int]  # the checksums of its logged contents, up to that of ``data``
    age: int
    verified: bool


def merge(replicas: Sequence[Replica]) -> bytearray:
    """The newest content of each block. All replicas have the same size."""
    merged = bytearray(replicas[0].content)
    views = [memoryview(one.content) for one in replicas]
    for at in range(0, len(merged), BLOCK_BYTES):
        versions = [bytes(view[at : at + BLOCK_BYTES]) for view in views]
        if len(set(versions)) > 1:
            blocks = [_block(one, at >> 12, data) for one, data in zip(replicas, versions, strict=True)]
            merged[at : at + BLOCK_BYTES] = _newest(blocks)
    return merged


def _block(replica: Replica, number: int, data: bytes) -> _Block:
    logged: dict[int, tuple[int, int]] = {}  # by checksum, the length of the history up to its last write, and the age
    history: list[int] = []
    for age, first, sums in replica.writes:
        if 0 <= number - first < len(sums):
            if history[-1:] != [checksum := sums[number - first]]:
                history.append(checksum)
            logged[checksum] = len(history), age
    length, age = logged.get(sum_of(data), (0, NEVER))  # a logged write may not have reached the block
    return _Block(data, history[:length], age, replica.verified)


def _newest(blocks: Sequence[_Block]) -> bytes:
    def is_behind(one: _Block) -> bool:
        others = (other.history for other in blocks if other.data != one.data)
        return any(_lead(other, one.history) > _lead(one.history, other) for other in others)

    left = [one for one in blocks if not is_behind(one)] or blocks
    votes = Counter(one.data for one in left)
    return min(left, key=lambda one: (-votes[one.data], one.age, not one.verified)).data


def _lead(ahead: Sequence[int], behind: Sequence[int]) -> int:
    """How many writes show that the first history continues the second. A block may return to an earlier content."""

    def overlaps() -> Iterator[int]:
        for end in range(1, len(ahead)):
            if (count := min(end, len(behind))) and ahead[end - count : end] == behind[-count:]:
                yield count

    return max(overlaps(), default=0)
