"""Entries of the journal (the write log): one for each write, creation or removal, aligned to 512 bytes.

An entry consists of a 508-byte head, the data, zero padding, and an end marker that distinguishes a complete entry from
one that a crash has cut short. Layout: docs/reference/on-disk.md#journal. The original leaves bytes 33 to 507 of the
head zero, and ignores them on replay. Our entries use 27 of them to identify the shard, to give a new file its size, to
order the two files of a journal, and to detect torn data and entries left from an earlier use of the file:

======  ====  =========================================================
offset  size  field
======  ====  =========================================================
33      1     0: original entry; 1: the fields below are filled
34      2     shard index + 1; 0 for a replica
36      4     CRC-32 of the head (with this field zero) and of the data
40      8     size of the created shard; 0: not stated
48      8     sequence number, increasing across both files; 0: none
56      4     generation of the file; the same in all its valid entries
======  ====  =========================================================
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from sheepdog.errors import ProtocolError

Buffer = bytes | bytearray | memoryview

MAGIC = 0xFEE1900D
END_MARKER = 0xDEADBEEF
UNIT_BYTES = 512
HEAD_BYTES = 508
REPLICA = -1  # the index of a replica

# magic, kind, oid, offset, size, create, form, shard index, crc, shard size, number, use
_HEAD = Struct("<IH2xQQQBBHIQQI448x")
_MARKER = Struct("<I")
_CRC = Struct("<I")
_CRC_OFFSET = 36
_SIZE = Struct("<Q")
_SIZE_OFFSET = 24
_BEHIND = bytes(UNIT_BYTES - 1) + _MARKER.pack(END_MARKER)  # the longest trailer: padding and the end marker
_MAGIC_BYTES = MAGIC.to_bytes(4, "little")
_FORM_ORIGINAL = 0
_FORM_CHECKED = 1


class JournalKind(IntEnum):
    """What an entry does to its object."""

    STORE = 0
    REMOVE = 2
    FORGET = 4  # extension: do not replay this shard's earlier entries (it is flushed, or marked stale)
    UNDO = 5  # extension: a shard's content before a change, and possibly after it (storage/undo_memory)
    DONE = 8  # extension: the shard contains the change whose number is in ``offset``
    COMPLETE = 6  # extension: which changes of erasure-coded shards are complete
    DROPPED = 7  # extension: the recorded change of the shard can no longer be rolled back
    SHARE = 9  # extension for thin clusters: a new replica shares the blocks of the oid in ``offset``


_KINDS = frozenset(JournalKind)


def entry_bytes(data_bytes: int) -> int:
    """The length of an entry with ``data_bytes`` of data."""
    return UNIT_BYTES + (data_bytes + UNIT_BYTES - 1) // UNIT_BYTES * UNIT_BYTES


@dataclass(slots=True)  # not frozen, which would triple the time it takes to make one for each small write
class JournalEntry:
    """One change of one shard. Treat it as immutable.

    :param offset: in bytes from the start of the shard.
    :param create: whether this entry creates the shard.
    :param index: the shard's index, or ``REPLICA``.
    :param checked: include the extension fields (shard index, checksum and so on); False gives the original's format.
    :param size_bytes: the size of the created shard; 0 if it is not stated.
    :param number: the sequence number, which increases across both files of a journal.
    :param use: the generation of the file from which the entry was read.
    """

    kind: JournalKind
    oid: int
    offset: int = 0
    data: Buffer = b""
    create: bool = False
    index: int = REPLICA
    checked: bool = True
    size_bytes: int = 0
    number: int = 0
    use: int = 0

    def __len__(self) -> int:
        """Bytes of the packed entry."""
        return entry_bytes(len(self.data))

    def pack_around(self, use: int = 0) -> tuple[Buffer, Buffer]:
        """Returns the bytes before and after the data, so that the data need not be copied.

        :param use: the generation of the file that the entry is written to.
        """
        size = len(self.data)
        behind = _BEHIND[(size - 1) % UNIT_BYTES :]
        if not self.checked:
            fields = (MAGIC, self.kind, self.oid, self.offset, size, self.create)
            return _HEAD.pack(*fields, _FORM_ORIGINAL, 0, 0, 0, 0, 0), behind
        head = bytearray(HEAD_BYTES)
        _HEAD.pack_into(
            head, 0, MAGIC, self.kind, self.oid, self.offset, size, self.create, _FORM_CHECKED, self.index + 1, 0,
            self.size_bytes, self.number, use,
        )  # fmt: skip
        _CRC.pack_into(head, _CRC_OFFSET, zlib.crc32(self.data, zlib.crc32(head)))
        return head, behind

    def pack(self, use: int = 0) -> bytes:
        """The whole entry."""
        before, behind = self.pack_around(use)
        return b"".join((before, self.data, behind))

    @classmethod
    def unpack(cls, buffer: Buffer, offset: int = 0) -> JournalEntry:
        """The entry at ``offset``; its data is a view of the buffer.

        :raises ProtocolError: no entry, one that was cut short, or one whose checksum is wrong.
        """
        view = memoryview(buffer)[offset:]
        if len(view) < UNIT_BYTES:
            raise ProtocolError(f"a journal entry has at least {UNIT_BYTES} bytes, {len(view)} are left")
        magic, kind, oid, start, size, create, form, shard, crc, shard_bytes, number, use = _HEAD.unpack_from(view)
        length = entry_bytes(size)
        if magic != MAGIC or kind not in _KINDS or length > len(view):
            raise ProtocolError(f"no journal entry at {offset}")
        if _MARKER.unpack_from(view, length - _MARKER.size)[0] != END_MARKER:
            raise ProtocolError(f"the journal entry at {offset} was cut short")
        data = view[HEAD_BYTES : HEAD_BYTES + size]
        if form != _FORM_CHECKED:
            return cls(JournalKind(kind), oid, start, data, bool(create), checked=False)
        head = bytearray(view[:HEAD_BYTES])
        _CRC.pack_into(head, _CRC_OFFSET, 0)
        if zlib.crc32(data, zlib.crc32(head)) != crc:
            raise ProtocolError(f"the journal entry at {offset} has a wrong checksum")
        return cls(JournalKind(kind), oid, start, data, bool(create), shard - 1, True, shard_bytes, number, use)


class PlacedEntry(NamedTuple):
    """An entry with its offset in its file."""

    at: int
    entry: JournalEntry


def scan(journal: Buffer) -> Iterator[PlacedEntry]:
    """Yields every complete entry of a journal file, or of its memory map, in order.

    It skips invalid data in steps of 512 bytes, so a truncated entry does not hide the entries after it.
    """
    view = memoryview(journal)
    firsts = bytes(view[: len(view) - len(view) % UNIT_BYTES : UNIT_BYTES])  # each unit's first byte; most are zero
    at = 0
    while (at := firsts.find(_MAGIC_BYTES[0], at // UNIT_BYTES) * UNIT_BYTES) >= 0:
        if view[at : at + 4] == _MAGIC_BYTES:
            try:
                entry = JournalEntry.unpack(view, at)
            except ProtocolError:
                pass
            else:
                yield PlacedEntry(at, entry)
                at += len(entry)
                continue
        at += UNIT_BYTES


def begins_entry(journal: Buffer, at: int, use: int | None) -> int:
    """The length that a damaged or torn entry at this offset claims to have; 0 if none begins there.

    :param use: that of the file, if it has an intact entry. The others are left from earlier uses.
    """
    if at + UNIT_BYTES > len(journal):
        return 0
    magic, _, _, _, size, *_, its_use = _HEAD.unpack_from(journal, at)
    if (magic ^ MAGIC).bit_count() > 1:
        return 0
    try:
        JournalEntry.unpack(journal, at)
    except ProtocolError:
        return entry_bytes(size) if use is None or (use ^ its_use).bit_count() <= 1 else 0
    return 0


def has_one_wrong_bit(journal: Buffer, at: int) -> bool:
    """Whether the entry at this offset is complete but for one bit. A torn one lacks whole sectors."""
    view, head = memoryview(journal)[at:], bytearray(journal[at : at + HEAD_BYTES])
    (size,), (crc,) = _SIZE.unpack_from(head, _SIZE_OFFSET), _CRC.unpack_from(head, _CRC_OFFSET)
    _CRC.pack_into(head, _CRC_OFFSET, 0)
    for tried in (size, *(size ^ 1 << bit for bit in range(64))):
        if (length := entry_bytes(tried)) <= len(view):
            _SIZE.pack_into(head, _SIZE_OFFSET, tried)
            wrong = (tried != size) + (_MARKER.unpack_from(view, length - _MARKER.size)[0] ^ END_MARKER).bit_count()
            if wrong <= 1:
                difference = crc ^ zlib.crc32(view[HEAD_BYTES : HEAD_BYTES + tried], zlib.crc32(head))
                if not difference or (not wrong and _is_of_one_bit(difference, HEAD_BYTES + tried)):
                    return True
    return False


def _is_of_one_bit(difference: int, length: int) -> bool:
    """Whether one wrong bit in a CRC-32, or in its ``length`` bytes, explains this difference.

    A CRC is linear, so this runs its register backwards until only the wrong bit is left in it.
    """
    table = [zlib.crc32(bytes([byte])) ^ zlib.crc32(b"\0") for byte in range(256)]
    by_top = {value >> 24: (value << 8 ^ byte) for byte, value in enumerate(table)}
    for _ in range(length + 1):
        if difference.bit_count() == 1:
            return True
        difference = difference << 8 ^ by_top[difference >> 24]
    return False
