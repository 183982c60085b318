"""Computes the checksums of 4 KiB blocks: the low half of each block's XXH3-64, in arrays. 0 means "unknown".

The C extension (core/native) computes those of many blocks at once. Without it, xxhash does.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Final

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from sheepdog.contracts.store import Buffer

_in_c: Callable[[Buffer], bytes] | None
try:
    from sheepdog.daemon.storage._block_sums import sums_of as _in_c
except ImportError:  # there was no compiler, or the sources were copied from another kind of machine
    _in_c = None

BLOCK_BYTES: Final = 4096
PART_BYTES: Final = 1 << 20
INSIDE: Final = BLOCK_BYTES - 1
MASK: Final = 0xFFFFFFFF


def sum_of(block: Buffer) -> int:
    """The checksum of one block, which is never 0."""
    return xxh3_64_intdigest(block) & MASK or 1


_ZERO_SUM = sum_of(bytes(BLOCK_BYTES))
_SLICES: Final = tuple(slice(begin, begin + BLOCK_BYTES) for begin in range(0, PART_BYTES, BLOCK_BYTES))
MANY: Final = 4  # from this many blocks on, ``sums_of`` is faster


def sums_of(blocks: memoryview) -> array[int]:
    """The checksums of whole blocks, without Python code for each. One may be 0, and so unknown, by chance."""
    return sums_by_xxhash(blocks) if _in_c is None else array("I", _in_c(blocks))


def sums_by_xxhash(blocks: memoryview) -> array[int]:
    """As ``sums_of``, without the extension: 0.22 ms for 4 MiB, where the extension takes 0.09 and a loop 0.29."""
    sums = array("I")
    for begin in range(0, len(blocks), PART_BYTES):
        part = blocks[begin : begin + PART_BYTES]
        raw = b"".join(map(xxh3_64_digest, map(part.__getitem__, _SLICES[: len(part) >> 12])))
        sums.frombytes(memoryview(raw).cast("I")[1::2].tobytes())
    if sys.byteorder == "little":
        sums.byteswap()  # a digest is written as a big-endian number
    return sums


_PROBE: Final = memoryview(bytes(range(251)) * 33)[: 2 * BLOCK_BYTES]
if _in_c is not None and sums_of(_PROBE) != sums_by_xxhash(_PROBE):
    _in_c = None  # a miscompiled extension would make all data look corrupt
IN_C: Final = _in_c is not None  # the extension is used


def sums_of_new(data: memoryview, offset: int, size: int) -> array[int]:
    """The checksums of a shard that is all zeros except for ``data``."""
    sums = array("I", [_ZERO_SUM]) * block_count(size)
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


def all_known(sums: array[int]) -> bool:
    return bytes(4) not in sums.tobytes() or all(sums)  # the search makes no integers, and nearly always decides


def summary_of(sums: array[int]) -> int:
    """One digest of all the checksums; 0 unless all are known."""
    return xxh3_64_intdigest(sums, len(sums)) & MASK if all_known(sums) else 0


def block_count(size: int) -> int:
    return (size + INSIDE) >> 12


def touched_blocks(offset: int, length: int, blocks: int) -> range:
    return range(offset >> 12, min((offset + length + INSIDE) >> 12, blocks)) if length else range(0)


def without_last_zeros(sums: array[int], size: int) -> array[int]:
    """The sums of a shard of ``size`` bytes up to its last block that is not zero."""
    if not sums or sums[-1] != _last_zero_sum(size):
        return sums
    raw, zeros = sums.tobytes(), memoryview(array("I", [_ZERO_SUM]) * len(sums)).cast("B")
    last = len(sums) - 1
    return sums[: bisect_left(range(last), True, key=lambda at: raw.startswith(zeros[4 * at : 4 * last], 4 * at))]


def with_last_zeros(sums: array[int], size: int) -> array[int]:
    """The sums of all blocks, padded with those of zero blocks."""
    missing = block_count(size) - len(sums)
    if missing > 0:
        sums = sums + array("I", [_ZERO_SUM]) * missing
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
    return sum_of(bytes(size & INSIDE)) if size & INSIDE else _ZERO_SUM
