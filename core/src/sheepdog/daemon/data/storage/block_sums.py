"""The checksums of whole shards, as arrays with one entry for each block (see ``toolkit.block_sums``)."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Sequence

from sheepdog.contracts.store import Buffer
from sheepdog.toolkit.block_sums import BLOCK_BYTES as BLOCK_BYTES
from sheepdog.toolkit.block_sums import INSIDE as INSIDE
from sheepdog.toolkit.block_sums import MANY as MANY
from sheepdog.toolkit.block_sums import MASK as MASK
from sheepdog.toolkit.block_sums import PART_BYTES as PART_BYTES
from sheepdog.toolkit.block_sums import ZERO_SUM
from sheepdog.toolkit.block_sums import all_known as all_known
from sheepdog.toolkit.block_sums import sum_of as sum_of
from sheepdog.toolkit.block_sums import summary_of as summary_of
from sheepdog.toolkit.block_sums import sums_of as sums_of


def sums_of_new(data: memoryview, offset: int, size: int) -> array[int]:
    """The checksums of a shard that is all zeros except for ``data``."""
    sums = array("I", [ZERO_SUM]) * block_count(size)
    if size & INSIDE:
        sums[-1] = sum_of(bytes(size & INSIDE))
    end = offset + len(data)
    if len(data) == BLOCK_BYTES and not offset & INSIDE and end <= size:
        sums[offset >> 12] = sum_of(data)
        return sums
    left = touched_blocks(offset, len(data), len(sums))
    if not offset & INSIDE and len(data) >= MANY * BLOCK_BYTES:
        sums[left.start : end >> 12] = sums_of(data[: len(data) & ~INSIDE])
        left = range(end >> 12, left.stop)
    for block in left:
        begin = block << 12
        stop = min(begin + BLOCK_BYTES, size)
        if begin >= offset and stop <= end:
            sums[block] = sum_of(data[begin - offset : stop - offset])
        else:
            whole = bytearray(stop - begin)
            first, last = max(begin, offset), min(stop, end)
            whole[first - begin : last - begin] = data[first - offset : last - offset]
            sums[block] = sum_of(whole)
    return sums


def add_piece(sums: array[int], data: Buffer, offset: int, size: int) -> None:
    """Updates the sums of a new shard of ``size`` bytes for a piece that is followed by zeros."""
    assert not offset & INSIDE, "pieces begin with a block"
    own = sums_of_new(memoryview(data), 0, min((len(data) + INSIDE) & ~INSIDE, size - offset))
    sums[offset >> 12 : (offset >> 12) + len(own)] = own


def block_count(size: int) -> int:
    return (size + INSIDE) >> 12


def touched_blocks(offset: int, length: int, blocks: int) -> range:
    return range(offset >> 12, min((offset + length + INSIDE) >> 12, blocks)) if length else range(0)


def without_last_zeros(sums: array[int], size: int) -> array[int]:
    """The sums of a shard of ``size`` bytes up to its last block that is not zero."""
    if not sums or sums[-1] != _last_zero_sum(size):
        return sums
    raw, zeros = sums.tobytes(), memoryview(array("I", [ZERO_SUM]) * len(sums)).cast("B")
    last = len(sums) - 1
    return sums[: bisect_left(range(last), True, key=lambda at: raw.startswith(zeros[4 * at : 4 * last], 4 * at))]


def with_last_zeros(sums: array[int], size: int) -> array[int]:
    """The sums of all blocks, padded with those of zero blocks."""
    missing = block_count(size) - len(sums)
    if missing > 0:
        sums = sums + array("I", [ZERO_SUM]) * missing
        sums[-1] = _last_zero_sum(size)
    return sums


def with_stored(extents: Sequence[tuple[int, int]], sums: array[int], size: int) -> Sequence[tuple[int, int]]:
    """The ``extents`` of a shard of ``size`` bytes, plus each other block whose checksum is not that of zeros.

    A disk that has lost a block shows a hole there. A read of that block then reports the corruption.
    """
    zeros = sums_of_new(memoryview(b""), 0, size)
    lost: list[tuple[int, int]] = []
    at = 0
    for begin, length in (*extents, (size, 0)):
        first, last = block_count(at), begin >> 12 if begin < size else len(zeros)
        if sums[first:last] != zeros[first:last]:
            lost += ((block << 12, BLOCK_BYTES) for block in range(first, last) if sums[block] not in (0, zeros[block]))
        at = begin + length
    return sorted((*extents, *lost)) if lost else extents


def _last_zero_sum(size: int) -> int:
    return sum_of(bytes(size & INSIDE)) if size & INSIDE else ZERO_SUM
