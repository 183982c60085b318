"""A Bloom filter of object ids, which tells without a query of the index that a disk lacks an object."""

from __future__ import annotations

BITS_PER_OID = 16  # at capacity, so that at most one lookup in 16 finds another object's bit
ORDER_MIN = 20
_GOLDEN = 0x9E3779B97F4A7C15  # spreads consecutive ids evenly
_WORD = (1 << 64) - 1


class OidFilter:
    """Contains every id that was added, and a few others. The caller runs one ``add`` at a time."""

    def __init__(self, count: int) -> None:
        """:param count: the ids that will be added first. The filter has room for at least as many again."""
        order = max(ORDER_MIN, (2 * count * BITS_PER_OID).bit_length())
        self._shift = 64 - order
        self._bits = bytearray(1 << order - 3)
        self._room = (1 << order) // BITS_PER_OID

    def add(self, oid: int) -> None:
        at = (oid * _GOLDEN & _WORD) >> self._shift
        if not self._bits[at >> 3] >> (at & 7) & 1:
            self._bits[at >> 3] |= 1 << (at & 7)
            self._room -= 1

    def __contains__(self, oid: int) -> bool:
        at = (oid * _GOLDEN & _WORD) >> self._shift
        return self._bits[at >> 3] >> (at & 7) & 1 == 1

    @property
    def crowded(self) -> bool:
        """Whether a new filter would be wrong less often, because it is larger or leaves out the removed objects."""
        return self._room < 0
