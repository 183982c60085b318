"""Computes the checksums of 4 KiB blocks: the low half of each block's XXH3-64, in arrays. 0 means "unknown".

The C extension (core/native) computes those of many blocks at once. Without it, xxhash does.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Callable
from typing import Final

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from sheepdog.contracts.store import Buffer

_in_c: Callable[[Buffer], bytes] | None
try:
    from sheepdog.toolkit._block_sums import sums_of as _in_c
except ImportError:  # there was no compiler, or the sources were copied from another kind of machine
    _in_c = None

BLOCK_BYTES: Final = 4096
PART_BYTES: Final = 1 << 20
INSIDE: Final = BLOCK_BYTES - 1
MASK: Final = 0xFFFFFFFF


def sum_of(block: Buffer) -> int:
    """The checksum of one block, which is never 0."""
    return xxh3_64_intdigest(block) & MASK or 1


ZERO_SUM = sum_of(bytes(BLOCK_BYTES))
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
packed_sums_of: Final[Callable[[Buffer], bytes]] = _in_c or (lambda blocks: sums_of(memoryview(blocks)).tobytes())
"""The bytes of ``sums_of``."""


def all_known(sums: array[int]) -> bool:
    return bytes(4) not in sums.tobytes() or all(sums)  # the search makes no integers, and nearly always decides


def summary_of(sums: array[int]) -> int:
    """One digest of all the checksums; 0 unless all are known."""
    return xxh3_64_intdigest(sums, len(sums)) & MASK if all_known(sums) else 0
