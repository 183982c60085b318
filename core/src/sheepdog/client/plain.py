"""Encrypted volumes over a blocking connection: their header and keys, and what is in them (docs/encryption.md)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from sheepdog.client.absence import explained
from sheepdog.client.admin import Call
from sheepdog.client.connection import Buffer
from sheepdog.client.encryption_record import read_record, record_of
from sheepdog.client.volume import Inode, ObjectReadError, Piece, Volume, read_object
from sheepdog.contracts.outside import RemoteVolume
from sheepdog.encryption.keyslots import WrongPassphrase
from sheepdog.encryption.luks import HEAD_BYTES, Header, HeaderWrite
from sheepdog.encryption.mark import COPY_BYTES, HEADER_BYTES_MIN, SUBSYSTEM
from sheepdog.encryption.sectors import BLOCK_BYTES
from sheepdog.errors import InvalidParameters
from sheepdog.model.ids import data_oid
from sheepdog.model.inode import ENCRYPTED, HEADER_BYTES, MAP_ENTRY_BYTES, MAP_OFFSET, PLAIN, InodeHeader
from sheepdog.wire.results import typed_error

EDGE = BLOCK_BYTES - 1


def read_header(inode: Inode) -> Header | None:
    """The header of an encrypted volume; ``None`` if it is not encrypted.

    :raises InvalidParameters: it is encrypted in an unsupported way.
    :raises ObjectReadError: refused.
    """
    if record_of(inode) == PLAIN:  # that never changes, so its start need not be readable
        return None
    owner = _first_owner(inode) if inode.header.vdi_size > HEADER_BYTES_MIN else 0
    begin = _read_head(inode.call, data_oid(owner, 0)) if owner else b""
    record = read_record(inode.call, inode.vid) if SUBSYSTEM in begin else record_of(inode)
    header = None if record == PLAIN else Header.read(begin)
    if record == ENCRYPTED and header is None:
        raise InvalidParameters("its LUKS2 header is gone")
    return header


def _read_head(call: Call, oid: int) -> bytes:
    """Both copies of what may be a LUKS2 header, with zeros in place of one that has a bad block."""
    with suppress(ObjectReadError):
        return bytes(read_object(call, oid, HEAD_BYTES, direct=False))
    with suppress(ObjectReadError):
        return bytes(read_object(call, oid, COPY_BYTES, direct=False)) + bytes(COPY_BYTES)
    return bytes(COPY_BYTES) + read_object(call, oid, COPY_BYTES, offset=COPY_BYTES, direct=False)


def payload_offset(call: Call, header: InodeHeader) -> int:
    """The offset at which the guest's data begins; 0 if the volume is not encrypted, or its header is damaged.

    :raises ObjectAbsent: hosts or disks that are away may have the header of an encrypted volume.
    """
    try:
        luks = read_header(Inode(call, bytearray(header.pack())))
    except ObjectReadError as error:
        if explained(call, error).absent and read_record(call, header.vdi_id) == ENCRYPTED:
            raise typed_error(error) from error
        return 0
    except InvalidParameters:
        return 0
    return 0 if luks is None else luks.payload_offset


def _first_owner(inode: Inode) -> int:
    """The owner of the first object; 0 if there is none. The inode may have been read without its map."""
    if len(inode.buffer) > HEADER_BYTES:
        return inode.map.get(0)
    if inode.header.is_hypervolume:
        return Inode.read(inode.call, inode.vid).map.get(0)
    return int.from_bytes(read_object(inode.call, inode.oid, MAP_ENTRY_BYTES, offset=MAP_OFFSET), "little")


def write_changes(inode: Inode, changes: Iterable[HeaderWrite]) -> None:
    """Writes these changes to the stored LUKS2 header.

    :raises ObjectWriteError: refused; the header is the old one or the new one.
    """
    stored = Volume(inode)
    for offset, data in changes:
        stored.write(offset, data)


def unlock(inode: Inode, header: Header, passphrase: bytes) -> tuple[int, bytes]:
    """(number of the key slot, the volume's key) for the passphrase.

    :raises WrongPassphrase: no slot opens with it.
    :raises InvalidParameters: a slot is of an unsupported kind, and no other opens.
    :raises ObjectReadError: refused.
    """
    stored = Volume(inode)
    for slot in header.slots():
        material = stored.read(*header.area(slot))
        try:
            return slot, header.open(slot, material, passphrase)
        except WrongPassphrase:
            continue
    raise WrongPassphrase("no key slot opens with this passphrase")


class UnlockedVolume(Volume):
    """The plain text of an encrypted volume. A ``Piece`` refers to the objects as they are stored."""

    def __init__(self, inode: Inode, header: Header, key: bytes, *, flags: int = 0) -> None:
        super().__init__(inode, flags=flags)
        self.base = header.payload_offset
        self._header = header
        self._cipher = header.cipher(key)

    @property
    def size(self) -> int:
        return self._header.payload_bytes(self.inode.header.vdi_size)

    def read_piece(self, piece: Piece) -> Buffer:
        wide, at = _whole_blocks(piece)
        stored = super().read_piece(wide)
        return self._cipher.decrypt(self._place(wide), stored)[at : at + piece.length]

    def write_piece(self, piece: Piece, data: Buffer) -> None:
        wide, at = _whole_blocks(piece)
        if wide.length != len(data) and data:
            merged = bytearray(self.read_piece(wide))
            merged[at : at + len(data)] = data
            data = merged
        super().write_piece(wide if data else piece, self._cipher.encrypt(self._place(wide), data))

    def _place(self, piece: Piece) -> int:
        return piece.object_index * self.inode.object_bytes + piece.offset - self.base


class PlainDisk(RemoteVolume):
    """The plain text of an encrypted volume that was opened without decryption. Thread-safe.

    A write must begin and end on a block boundary of the cipher.
    """

    def __init__(self, stored: RemoteVolume, header: Header, key: bytes) -> None:
        """:param stored: is closed when this disk is closed."""
        self._stored = stored
        self._header = header
        self._base = header.payload_offset
        self._cipher = header.cipher(key)
        self.object_bytes = stored.object_bytes
        self.size_bytes = header.payload_bytes(stored.size_bytes)

    def read_into(self, offset: int, buffer: memoryview) -> None:
        begin, end = offset & ~EDGE, (offset + len(buffer) + EDGE) & ~EDGE
        stored = self._stored.read(self._base + begin, end - begin)
        buffer[:] = self._cipher.decrypt(begin, stored)[offset - begin : offset - begin + len(buffer)]

    def write(self, offset: int, data: Buffer) -> None:
        self._stored.write(self._base + offset, self._cipher.encrypt(offset, data))

    def write_zeroes(self, offset: int, length: int, *, may_free: bool) -> None:
        self._stored.write_zeroes(self._base + offset, length, may_free=may_free)

    def flush(self) -> None:
        self._stored.flush()

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        return self._stored.extents(self._base + offset, length)

    def refresh(self) -> None:
        self._stored.refresh()
        self.size_bytes = self._header.payload_bytes(self._stored.size_bytes)

    def close(self) -> None:
        self._stored.close()


class WholeImage(Volume):
    """An encrypted volume as a LUKS2 disk for tools that know of no thin disks: nothing is left out.

    Unwritten ranges are stored as zeros, which other tools would decrypt to noise. This class returns encrypted zeros
    for them.
    """

    thin = False

    def __init__(self, inode: Inode, header: Header, key: bytes) -> None:
        super().__init__(inode)
        self._begin = header.payload_offset
        self._cipher = header.cipher(key)

    def read_piece(self, piece: Piece) -> Buffer:
        wide, at = _whole_blocks(piece)
        stored = memoryview(super().read_piece(wide))
        place = wide.object_index * self.inode.object_bytes + wide.offset - self._begin
        clear = min(max(-place, 0), len(stored))  # the bytes that belong to the header
        place += clear
        filled = self._cipher.encrypt(place, self._cipher.decrypt(place, stored[clear:]))
        return b"".join((stored[:clear], filled))[at : at + piece.length]


def _whole_blocks(piece: Piece) -> tuple[Piece, int]:
    """The piece widened to whole cipher blocks, and its offset within them."""
    begin = piece.offset & ~EDGE
    end = (piece.offset + piece.length + EDGE) & ~EDGE
    return Piece(piece.object_index, begin, end - begin), piece.offset - begin


PlainVolume = UnlockedVolume  # its released name
