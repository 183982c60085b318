"""Block contents that tell a reader which write they came from.

Every write has a number that is unique in the run. A block repeats a record of that number and the block's index. The
record length divides no shard size, so swapped or shifted shards do not decode.
"""

from __future__ import annotations

from struct import Struct

BLOCK_BYTES = 4096
ZERO = 0  # the value of a block of zeros; writes are numbered from 1
GARBAGE = -1  # the value of bytes that no write put into this block

# The number of one write, or the numbers of several in a torn block. A read that overlaps a write may be torn.
Value = int | frozenset[int]

_PIECE_BYTES = 128  # a block can tear at multiples of this, between the shards of an erasure-coded stripe
_RECORD = Struct("<QI")
_ZEROS = bytes(BLOCK_BYTES)


def encode(number: int, first: int, count: int) -> bytes:
    """The data of write ``number`` for ``count`` blocks from block ``first`` on."""
    return b"".join(_content(number, block) for block in range(first, first + count))


def decode(first: int, data: bytes) -> list[Value]:
    """The value of each block of ``data``, which was read from block ``first`` on."""
    offsets = range(0, len(data), BLOCK_BYTES)
    return [_value(block, data[offset : offset + BLOCK_BYTES]) for block, offset in enumerate(offsets, first)]


def numbers(value: Value) -> frozenset[int]:
    """The writes that have a part in a value."""
    return value if isinstance(value, frozenset) else frozenset((value,))


def _content(number: int, block: int) -> bytes:
    if number == ZERO:
        return _ZEROS
    return (_RECORD.pack(number, block) * (BLOCK_BYTES // _RECORD.size + 1))[:BLOCK_BYTES]


def _value(block: int, data: bytes) -> Value:
    whole = _writer(block, data, 0, BLOCK_BYTES)
    if whole != GARBAGE:
        return whole
    return frozenset(_writer(block, data, start, start + _PIECE_BYTES) for start in range(0, BLOCK_BYTES, _PIECE_BYTES))


def _writer(block: int, data: bytes, start: int, end: int) -> int:
    number, _ = _RECORD.unpack_from(data, start + -start % _RECORD.size)
    return number if data[start:end] == _content(number, block)[start:end] else GARBAGE
