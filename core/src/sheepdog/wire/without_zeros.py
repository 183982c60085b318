"""The body of an answer that leaves out the zeros of an object (``extensions.WITHOUT_ZEROS``).

It has a head, the offset and length of each extent, and then the extents' bytes. The gaps between extents are zeros.
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple

from sheepdog.errors import ProtocolError
from sheepdog.wire.header import Buffer

_HEAD = Struct("<QQI")  # where the rest begins, size of the object, number of pieces
_PIECE = Struct("<QI")  # offset and length
HEAD_BYTES = _HEAD.size
PIECE_HEAD_BYTES = _PIECE.size


class Held(NamedTuple):
    """The non-zero extents of an object, from the requested offset up to ``rest``.

    :param rest: the offset at which the sender stopped reading; the size of the object if it reached the end.
    :param pieces: (offset, bytes), ascending.
    """

    rest: int
    size: int
    pieces: Sequence[tuple[int, Buffer]]


def pack(held: Held) -> bytes:
    """The body; HEAD_BYTES, and PIECE_HEAD_BYTES more than its length for each piece."""
    heads = (_PIECE.pack(offset, len(data)) for offset, data in held.pieces)
    return b"".join((_HEAD.pack(held.rest, held.size, len(held.pieces)), *heads, *(data for _, data in held.pieces)))


def unpack(body: Buffer) -> Held:
    """The opposite of ``pack``; the pieces are parts of ``body``.

    :raises ProtocolError: the body is malformed.
    """
    view = memoryview(body)
    if len(view) < _HEAD.size:
        raise ProtocolError(f"{len(view)} bytes are not a valid sparse object")
    rest, size, count = _HEAD.unpack_from(view)
    at = _HEAD.size + count * _PIECE.size
    if at > len(view) or rest > size:
        raise ProtocolError("a sparse object is truncated")
    pieces: list[tuple[int, Buffer]] = []
    end = 0
    for index in range(count):
        offset, length = _PIECE.unpack_from(view, _HEAD.size + index * _PIECE.size)
        if offset < end or offset + length > rest or at + length > len(view):
            raise ProtocolError("the extents of a sparse object overlap or exceed its size")
        pieces.append((offset, view[at : at + length]))
        end, at = offset + length, at + length
    if at != len(view):
        raise ProtocolError("a sparse object has trailing bytes")
    return Held(rest, size, pieces)
