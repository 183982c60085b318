"""The anchor of a volume: the vid by which its data objects are placed.

Each snapshot gives the working volume a new vid, and the classic placement would scatter the generations of an object
over the cluster. In a thin cluster the new vid inherits the anchor of its parent, so that they meet on the same nodes
and disks, and can share blocks. A new volume and a clone are their own anchors, as is every volume that is older than
the conversion of its cluster. The anchor of a vid never changes.

The inode records it together with a checksum over the cluster's identity, so that an inode which is copied to another
cluster has no anchor there. The disk class that the volume was created in follows in the same way, and then
its stripe unit with the redundancy that a move has given it, and the origins of a clone (``model.overlays``).
"""

from __future__ import annotations

import zlib
from struct import Struct

from sheepdog.model.disk_classes import NAME_BYTES_MAX
from sheepdog.model.ids import VID_MASK
from sheepdog.model.overlays import ORIGINS_MAX

Buffer = bytes | bytearray | memoryview

_RECORD = Struct("<II")  # anchor, checksum
_CHECKED = Struct("<QII")  # ctime, vid, anchor
RECORD_OFFSET = 616  # in the inode
_CLASS = Struct(f"<{NAME_BYTES_MAX}sI")  # name, checksum
_CLASS_OFFSET = RECORD_OFFSET + _RECORD.size
_SCHEME = Struct("<IBBBxI")  # revision, copies, policy, shift of the stripe unit, checksum
_SCHEME_OFFSET = _CLASS_OFFSET + _CLASS.size
_ORIGINS = Struct(f"<{ORIGINS_MAX}I")  # a checksum follows
_ORIGINS_OFFSET = _SCHEME_OFFSET + _SCHEME.size
RECORD_END = _ORIGINS_OFFSET + _ORIGINS.size + 4


def pack_record(ctime: int, vid: int, anchor: int) -> bytes:
    """Packs the anchor's record, which is all zeros if ``anchor`` is 0."""
    return _RECORD.pack(anchor, zlib.crc32(_CHECKED.pack(ctime, vid, anchor)) if anchor else 0)


def pack_class(ctime: int, vid: int, disk_class: str) -> bytes:
    """Packs the disk class, which follows the anchor's record in a thin cluster. It is all zeros for no class."""
    name = disk_class.encode()
    return _CLASS.pack(name, zlib.crc32(_CHECKED.pack(ctime, vid, 0) + name) if name else 0)


def recorded_class(inode: Buffer, ctime: int, vid: int) -> str:
    """Reads the disk class from the beginning of an inode; empty if the volume was created without one."""
    record = bytes(inode[_CLASS_OFFSET:_SCHEME_OFFSET])
    name = record[:NAME_BYTES_MAX].rstrip(b"\0").decode("ascii", "ignore")
    return name if record == pack_class(ctime, vid, name) else ""


def pack_scheme(ctime: int, vid: int, revision: int, copies: int, policy: int, unit_shift: int = 0) -> bytes:
    """Packs the redundancy, which follows the disk class. It is all zeros if the header alone describes it."""
    if not revision and not unit_shift:
        return bytes(_SCHEME.size)
    checked = _CHECKED.pack(ctime, vid, revision) + bytes([copies, policy, unit_shift][: 3 if unit_shift else 2])
    return _SCHEME.pack(revision, copies, policy, unit_shift, zlib.crc32(checked))


def recorded_scheme(inode: Buffer, ctime: int, vid: int) -> tuple[int, int, int, int] | None:
    """Reads the revision, copies, policy and stripe unit shift from the beginning of an inode, if it has them."""
    record = bytes(inode[_SCHEME_OFFSET:_ORIGINS_OFFSET]).ljust(_SCHEME.size, b"\0")
    scheme = _SCHEME.unpack(record)[:4]
    return scheme if any(record) and record == pack_scheme(ctime, vid, *scheme) else None


def pack_origins(ctime: int, vid: int, origins: tuple[int, ...]) -> bytes:
    """Packs the origins, which follow the redundancy. They are all zeros for a volume that is not a clone."""
    packed = _ORIGINS.pack(*origins, *[0] * (ORIGINS_MAX - len(origins)))
    return packed + (zlib.crc32(_CHECKED.pack(ctime, vid, 0) + packed) if origins else 0).to_bytes(4, "little")


def recorded_origins(inode: Buffer, ctime: int, vid: int) -> tuple[int, ...]:
    """Reads the origins of a clone from the beginning of an inode."""
    record = bytes(inode[_ORIGINS_OFFSET:RECORD_END]).ljust(_ORIGINS.size, b"\0")
    origins = tuple(origin for origin in _ORIGINS.unpack_from(record) if 0 < origin <= VID_MASK)
    return origins if record == pack_origins(ctime, vid, origins) else ()


def recorded_anchor(inode: Buffer, ctime: int, vid: int) -> int:
    """Reads the anchor from the beginning of an inode; 0 if the volume is its own anchor."""
    record = bytes(inode[RECORD_OFFSET:_CLASS_OFFSET])
    anchor = int.from_bytes(record[:4], "little")
    return anchor if anchor <= VID_MASK and record == pack_record(ctime, vid, anchor) else 0


def with_record(data: Buffer, offset: int, record: bytes) -> Buffer:
    """Returns ``data``, which belongs at ``offset`` of an inode, with ``record`` patched in where the two overlap."""
    begin, end = max(offset, RECORD_OFFSET), min(offset + len(data), RECORD_OFFSET + len(record))
    part = record[begin - RECORD_OFFSET : end - RECORD_OFFSET]
    if begin >= end or data[begin - offset : end - offset] == part:
        return data
    patched = bytearray(data)
    patched[begin - offset : end - offset] = part
    return patched
