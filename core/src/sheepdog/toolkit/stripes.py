"""Splits stripes into shards and reassembles them, which every erasure code needs besides its arithmetic.

Python has no strided copy of blocks larger than eight bytes, so ``native/stripes.c`` makes the copies.
"""

from __future__ import annotations

from sheepdog.contracts.store import Buffer
from sheepdog.toolkit import _stripes, huge_pages
from sheepdog.wire.buffers import new_buffer


def new_strips(length: int) -> memoryview:
    """Allocates an uninitialised buffer that is cheap to send. Overwrite all of it."""
    return huge_pages.take(length) or memoryview(new_buffer(length))


def gather_strips(target: memoryview, stripes: Buffer, strips: int, strip_bytes: int, distance: int) -> None:
    """Copies unit 0 of every stripe to the start of ``target``, then unit 1, and so on.

    :param stripes: whole stripes of ``strips * strip_bytes`` bytes each.
    :param distance: the bytes from the start of one shard in ``target`` to the start of the next.
    :raises ValueError: the sizes do not fit together.
    """
    _stripes.gather(target, stripes, strips, strip_bytes, distance)


def scatter_strip(target: memoryview, strip: Buffer, index: int, strips: int, strip_bytes: int) -> None:
    """Copies the units of one shard to their positions in the stripes of ``target``.

    ``strip`` is the shard's data, with one unit for each stripe of ``target``.

    :param target: whole stripes of ``strips * strip_bytes`` bytes, writable.
    :raises ValueError: the sizes do not fit together.
    """
    _stripes.scatter(target, strip, index, strips, strip_bytes)
