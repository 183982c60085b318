"""A set of vids, in the form that READ_VDIS sends: 2^24 bits, vid n at bit n mod 8 of byte n div 8.

Few vids are ever used, and those of a family are adjacent. So only the parts that have members are stored, and the cost
of an operation on the whole set, such as a copy, is proportional to the number of members.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from sheepdog.errors import ProtocolError
from sheepdog.model.ids import Vid
from sheepdog.model.limits import VDI_BITMAP_BYTES, VID_MAX, VIDS

Buffer = bytes | bytearray | memoryview

_NOT_FULL = re.compile(rb"[^\xff]", re.DOTALL)
_NOT_EMPTY = re.compile(rb"[^\0]", re.DOTALL)
_PART_BYTES = 256
_PART_SHIFT = (_PART_BYTES * 8).bit_length() - 1
_IN_PART = _PART_BYTES * 8 - 1
_PARTS = VDI_BITMAP_BYTES // _PART_BYTES
_EMPTY = bytes(_PART_BYTES)
_LONG_EMPTY = bytes(64 * _PART_BYTES)


class VidBitmap:
    """A mutable set of numbers from 0 to 2^24 - 1. Searches run over bytes, not bits."""

    __slots__ = ("_parts",)

    def __init__(self, vids: Iterable[int] = ()) -> None:
        self._parts: dict[int, bytearray] = {}  # those that are not empty
        for vid in vids:
            self.add(vid)

    def add(self, vid: int) -> None:
        """Adds ``vid`` to the set."""
        number = vid >> _PART_SHIFT
        part = self._parts.get(number)
        if part is None:
            if not 0 <= vid < VIDS:
                raise IndexError(f"no vid: {vid}")
            part = self._parts[number] = bytearray(_PART_BYTES)
        part[(vid & _IN_PART) >> 3] |= 1 << (vid & 7)

    def add_range(self, vids: range) -> None:
        """Adds consecutive vids, at a cost that hardly depends on their number."""
        for number in range(vids.start >> _PART_SHIFT, (vids.stop - 1 >> _PART_SHIFT) + 1) if vids else ():
            base = number << _PART_SHIFT
            bits = (1 << min(vids.stop - base, _IN_PART + 1)) - (1 << max(vids.start - base, 0))
            bits |= int.from_bytes(self._parts.get(number, _EMPTY), "little")
            self._parts[number] = bytearray(bits.to_bytes(_PART_BYTES, "little"))

    def discard(self, vid: int) -> None:
        """Removes ``vid`` from the set, if it is a member."""
        number = vid >> _PART_SHIFT
        part = self._parts.get(number)
        if part is not None:
            part[(vid & _IN_PART) >> 3] &= ~(1 << (vid & 7))
            if part == _EMPTY:
                del self._parts[number]

    def clear(self) -> None:
        """Removes all members."""
        self._parts = {}

    def __contains__(self, vid: int) -> bool:
        part = self._parts.get(vid >> _PART_SHIFT)
        return part is not None and bool(part[(vid & _IN_PART) >> 3] >> (vid & 7) & 1)

    def __iter__(self) -> Iterator[Vid]:
        """All members, ascending."""
        return self._of_parts(sorted(self._parts))

    def _of_parts(self, numbers: Iterable[int]) -> Iterator[Vid]:
        for number in numbers:
            part = self._parts.get(number, _EMPTY)
            for match in _NOT_EMPTY.finditer(part):
                yield from _members(number, match.start(), part[match.start()])

    def within(self, first: int, last: int) -> Iterator[Vid]:
        """The members from ``first`` to ``last``, both included, ascending."""
        parts = range(first >> _PART_SHIFT, (last >> _PART_SHIFT) + 1)
        numbers = sorted(number for number in self._parts if number in parts)
        return (vid for vid in self._of_parts(numbers) if first <= vid <= last)

    def descending(self) -> Iterator[Vid]:
        """All members, the highest first."""
        for number in sorted(self._parts, reverse=True):
            part = self._parts.get(number, _EMPTY)
            for byte in reversed([match.start() for match in _NOT_EMPTY.finditer(part)]):
                yield from reversed(_members(number, byte, part[byte]))

    def __len__(self) -> int:
        return sum(int.from_bytes(part, "little").bit_count() for part in self._parts.values())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, VidBitmap) and self._parts == other._parts

    __hash__ = None  # type: ignore[assignment]  # mutable

    def first_clear(self, start: int) -> Vid | None:
        """The lowest number from ``start`` on that is not in the set; ``None`` when all are."""
        vid = start
        while vid < VIDS and vid & 7:
            if vid not in self:
                return Vid(vid)
            vid += 1
        for number in range(vid >> _PART_SHIFT, _PARTS):
            part = self._parts.get(number, _EMPTY)
            match = _NOT_FULL.search(part, (vid & _IN_PART) >> 3)
            if match is not None:
                byte = match.start()
                clear = next(bit for bit in range(8) if not part[byte] >> bit & 1)
                return Vid(number << _PART_SHIFT | byte << 3 | clear)
            vid = 0  # from the beginning of the next part
        return None

    def update(self, other: VidBitmap) -> None:
        """Adds the members of ``other``."""
        for number, theirs in other._parts.items():
            ours = self._parts.get(number, _EMPTY)
            merged = int.from_bytes(ours, "little") | int.from_bytes(theirs, "little")
            self._parts[number] = bytearray(merged.to_bytes(_PART_BYTES, "little"))

    def without(self, other: VidBitmap) -> VidBitmap:
        """The members that ``other`` does not have."""
        rest = VidBitmap()
        for number, ours in self._parts.items():
            theirs = other._parts.get(number, _EMPTY)
            if ours != theirs and (bits := int.from_bytes(ours, "little") & ~int.from_bytes(theirs, "little")):
                rest._parts[number] = bytearray(bits.to_bytes(_PART_BYTES, "little"))
        return rest

    def copy(self) -> VidBitmap:
        """An independent set with the same members."""
        twin = VidBitmap()
        twin._parts = {number: part[:] for number, part in self._parts.items()}
        return twin

    def pack(self) -> bytes:
        """2097152 bytes."""
        bits = bytearray(VDI_BITMAP_BYTES)
        for number, part in self._parts.items():
            bits[number * _PART_BYTES : (number + 1) * _PART_BYTES] = part
        return bytes(bits)

    @classmethod
    def unpack(cls, buffer: Buffer) -> VidBitmap:
        """Parses a READ_VDIS reply.

        :raises ProtocolError: any other length than 2097152.
        """
        if len(buffer) != VDI_BITMAP_BYTES:
            raise ProtocolError(f"a vid bitmap has {VDI_BITMAP_BYTES} bytes, not {len(buffer)}")
        made = cls()
        bits = bytes(buffer)
        for start in range(0, VDI_BITMAP_BYTES, len(_LONG_EMPTY)):
            end = start + len(_LONG_EMPTY)
            if bits[start:end] != _LONG_EMPTY:
                for at in range(start, end, _PART_BYTES):
                    part = bits[at : at + _PART_BYTES]
                    if part != _EMPTY:
                        made._parts[at // _PART_BYTES] = bytearray(part)
        return made

    def __repr__(self) -> str:
        return f"VidBitmap({len(self)} of {VID_MAX})"


def _members(number: int, byte: int, value: int) -> list[Vid]:
    return [Vid(number << _PART_SHIFT | byte << 3 | bit) for bit in range(8) if value >> bit & 1]
