"""Draws the requests of a guest.

Most are small, and lie in the *regions* on both sides of each object boundary, where they meet those of other guests.
The others have any size and place. A guest verifies only the regions, and the ``rules`` verify all bytes.
"""

from typing import NamedTuple

from . import nbd
from .plan import CROWDED, LARGE, PREALLOCATED, WRITE_BACK, KiB

REACH = 12  # blocks on each side of a boundary
LENGTHS = (1, 1, 1, 1, 2, 3, 4, 8, 20)  # in blocks
LARGE_BYTES = (64 * KiB, 68 * KiB, 68 * KiB, 96 * KiB, 160 * KiB, 260 * KiB)  # the write log takes up to 64 KiB
SHARD_LARGE_BYTES = (300 * KiB, 300 * KiB, 520 * KiB)  # more than that for each shard of any code
KINDS = {nbd.WRITE: 12, nbd.READ: 6, nbd.FLUSH: 1, nbd.TRIM: 2, nbd.WRITE_ZEROES: 1}


class Request(NamedTuple):
    """:param zeros: the data of a write are zeros."""

    kind: int
    offset: int = 0
    length: int = 0
    flags: int = 0
    zeros: bool = False

    def __str__(self):
        return f"{nbd.NAMES[self.kind]} {self.offset}+{self.length}" + f" flags {self.flags}" * bool(self.flags)


def regions(plan, size_bytes):
    """The beginning and the end of each, in bytes."""
    reach = REACH * plan.block_bytes
    return [(max(at - reach, 0), min(at + reach, size_bytes)) for at in range(0, size_bytes + 1, plan.object_bytes)]


def draw(chance, plan, image, size_bytes):
    """It changes none of the image's ``idle`` objects. A preallocated volume gets holes only in its first object."""
    (kind,) = chance.choices(list(KINDS), KINDS.values())
    if kind == nbd.FLUSH or (image.kind == WRITE_BACK and chance.random() < 0.15):
        return Request(nbd.FLUSH)
    if CROWDED in plan.habits and chance.random() < 0.7:  # only plain writes earn leases
        kind = nbd.WRITE
    offset, length = _range(chance, plan, kind, size_bytes)
    objects = range(offset // plan.object_bytes, (offset + length - 1) // plan.object_bytes + 1)
    if kind == nbd.READ or not image.idle.isdisjoint(objects):
        return Request(nbd.READ, offset, length)
    flags = nbd.FUA if chance.random() < 0.1 else 0
    keeps_space = image.kind == PREALLOCATED and objects[-1] > 0
    if kind == nbd.WRITE_ZEROES:
        return Request(kind, offset, length, flags | nbd.NO_HOLE * (keeps_space or chance.random() < 0.3))
    if kind == nbd.TRIM and not keeps_space:
        return Request(kind, offset, length, flags)
    return Request(nbd.WRITE, offset, length, flags, zeros=kind == nbd.TRIM or chance.random() < 0.05)


def _range(chance, plan, kind, size_bytes):
    block, size = plan.block_bytes, plan.object_bytes
    begin, end = chance.choice(regions(plan, size_bytes))
    share = chance.random() * (1 if kind in (nbd.READ, nbd.WRITE) else 0.3)
    if share < (0.008 if kind == nbd.WRITE else 0.05):  # a whole object, and sometimes its neighbours' edges
        offset, more = chance.randrange(0, size_bytes, size), chance.choice((0, 0, 0, 4 * block))
        return max(offset - more, 0), min(offset + size + more, size_bytes) - max(offset - more, 0)
    if share < (0.5 if LARGE in plan.habits else 0.2):  # one end is in a region
        lengths = LARGE_BYTES + SHARD_LARGE_BYTES * (LARGE in plan.habits)
        length, at = chance.choice(lengths), chance.randrange(begin, end, block)
        return min(max(at - chance.choice((0, length)), 0), size_bytes - length), length
    if share < 0.24:  # single bytes, between the regions
        offset = chance.randrange(0, size_bytes, size) + REACH * block + chance.randrange(16 * KiB)
        return offset, chance.choice((1, 100, 513, 5000, 70_001))
    length = min(end - begin, block * chance.choice(LENGTHS) * (2 if kind == nbd.READ else 1))
    return chance.randrange(begin, end - length + 1, block), length
