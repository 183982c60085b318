"""Computes the checksums of 4 KiB blocks: the low half of each block's XXH3-64, in arrays. 0 means "unknown".

The library xxhash computes that of one block, and the C extension (core/native) those of many blocks at once.
"""

from __future__ import annotations

from array import array
from typing import Final

from xxhash import xxh3_64_intdigest

from sheepdog.contracts.store import Buffer
from sheepdog.toolkit import _block_sums

BLOCK_BYTES: Final = 4096
PART_BYTES: Final = 1 << 20
INSIDE: Final = BLOCK_BYTES - 1
MASK: Final = 0xFFFFFFFF


def sum_of(block: Buffer) -> int:
    """The checksum of one block, which is never 0."""
    return xxh3_64_intdigest(block) & MASK or 1


ZERO_SUM = sum_of(bytes(BLOCK_BYTES))
MANY: Final = 4  # from this many blocks on, ``sums_of`` is faster


def sums_of(blocks: memoryview) -> array[int]:
    """The checksums of whole blocks, without Python code for each. One may be 0, and so unknown, by chance."""
    return array("I", packed_sums_of(blocks))


packed_sums_of: Final = _block_sums.sums_of
"""The bytes of ``sums_of``."""

if sums_of(memoryview(_PROBE := bytes(range(256)) * 16))[0] != sum_of(_PROBE):  # all data would look corrupt
    raise ImportError("the C extension of Sheepdog computes wrong checksums; install it again with another compiler")


def all_known(sums: array[int]) -> bool:
    return bytes(4) not in sums.tobytes() or all(sums)  # the search makes no integers, and nearly always decides


def summary_of(sums: array[int]) -> int:
    """One digest of all the checksums; 0 unless all are known."""
    return xxh3_64_intdigest(sums, len(sums)) & MASK if all_known(sums) else 0
