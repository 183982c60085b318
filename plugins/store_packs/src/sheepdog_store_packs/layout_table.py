"""The committed layouts of a disk's live shards in a compact form, so that a request needs no query of the index.

A layout takes about 170 bytes if all its blocks are in one layer. Otherwise it takes one more bit for each block with
two kinds of blocks, two bits with up to four kinds, and so on. The table is filled in the background after the start,
and then follows each commit. What does not fit is looked up in the index.
"""

from __future__ import annotations

from array import array
from struct import Struct

from sheepdog_store_packs.constants import block_count
from sheepdog_store_packs.layout import PRIVATE, Layout, Row

TABLE_BYTES = 256 << 20
"""For all disks of a node. That covers 6 TiB of full objects, or over 3 TiB of partly written ones."""
ENTRY_BYTES = 140  # that Python needs beside the packed layout

_HEAD = Struct("<qqII?BB")  # family, serial, size, shared, reserved, and the numbers of slots and of kinds of blocks
_DIGITS = [bytes(48 + (number >> bit & 1) for number in range(256)) for bit in range(8)]
_BITS = [bytes.maketrans(b"01", bytes((0, 1 << bit))) for bit in range(8)]


def pack_row(row: Row) -> bytes:
    """The compact form: the head, the slots, the layers that occur, and the bit planes of each block's choice."""
    count, slots = block_count(row.size), len(row.slots) // 8
    layers = row.layers.ljust(count, b"\0")
    kinds = bytes(layer for layer in range(slots + 1) if layer in layers)
    parts = [
        _HEAD.pack(row.family, row.serial, row.size, row.shared, row.reserved, slots, len(kinds)),
        row.slots,
        kinds,
    ]
    if len(kinds) > 1:
        choices = layers.translate(bytes.maketrans(kinds, bytes(range(len(kinds)))))
        for digits in _DIGITS[: (len(kinds) - 1).bit_length()]:
            parts.append(int(choices.translate(digits), 2).to_bytes(count + 7 >> 3, "big"))
    return b"".join(parts)


def unpack_layout(packed: bytes) -> Layout:
    """The reverse of ``pack_row``."""
    family, serial, size, shared, reserved, slots, count = _HEAD.unpack_from(packed)
    layout, at = Layout(size, family, serial), _HEAD.size + 8 * slots
    layout.shared, layout.reserved = shared, reserved
    stored = array("Q", packed[_HEAD.size : at])
    layout.slots += [slot & ~PRIVATE for slot in stored]
    layout.private = frozenset([layer for layer, slot in enumerate(stored, 1) if slot & PRIVATE])
    kinds, blocks = packed[at : at + count], len(layout.layers)
    if count <= 1:
        layout.layers[:] = kinds * blocks
        return layout
    choices, length = 0, blocks + 7 >> 3
    for bits, begin in zip(_BITS, range(at + count, len(packed), length), strict=False):
        plane = format(int.from_bytes(packed[begin : begin + length], "big"), f"0{blocks}b")
        choices |= int.from_bytes(plane.encode().translate(bits), "big")
    layout.layers[:] = choices.to_bytes(blocks, "big").translate(kinds.ljust(256, b"\0"))
    return layout


class LayoutTable:
    """The table of one disk. The caller of a change holds the disk's lock."""

    def __init__(self) -> None:
        self._rows: dict[int, bytes] = {}
        self._bytes = 0
        self.bytes_max = TABLE_BYTES
        self.filled_to: int | None = 0
        """The last row of the index that the table has taken in; ``None`` once it has seen all."""

    def get(self, oid: int, shard: int) -> Layout | None:
        """A new copy of the committed layout. ``None`` proves nothing."""
        packed = self._rows.get(oid << 9 | shard + 1)
        return None if packed is None else unpack_layout(packed)

    def put(self, oid: int, shard: int, packed: bytes | None) -> None:
        """Sets the result of ``pack_row`` if it fits, or removes the shard."""
        key = oid << 9 | shard + 1
        if (former := self._rows.get(key)) is not None:
            self._bytes -= ENTRY_BYTES + len(former)
        if packed is not None and not self.is_full:
            self._rows[key] = packed
            self._bytes += ENTRY_BYTES + len(packed)
        elif former is not None:
            del self._rows[key]

    @property
    def is_full(self) -> bool:
        return self._bytes >= self.bytes_max

    def clear(self) -> None:
        """Empties the table, which is then filled again."""
        self._rows, self._bytes, self.filled_to = {}, 0, 0
