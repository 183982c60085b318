"""Recognizes an encrypted volume, and computes its sizes. It is separate so that listings import nothing else."""

from __future__ import annotations

from struct import Struct

MiB = 1024 * 1024

HEADER_BYTES_MIN = 4 * MiB  # room for 15 keys
SECTOR_BYTES = 4096
MARK_BYTES = 512
COPY_BYTES = 16 * 1024  # of each of the two copies of a header
HEAD_BYTES = 2 * COPY_BYTES
"""This many bytes at the beginning of an encrypted volume describe how it is encrypted."""
MAGICS = (b"LUKS\xba\xbe", b"SKUL\xba\xbe")
SUBSYSTEM = b"sheepdog"

# magic, version, size of a copy, number of the change, label, checksum algorithm, salt, uuid, subsystem, place of this
# copy, checksum. The specification names them hdr_size, seqid, csum_alg, hdr_offset, csum.
FIELDS = Struct(">6sHQQ48s32s64s40s48sQ184x64s")
assert FIELDS.size == MARK_BYTES


def is_marked(begin: bytes | bytearray | memoryview, magic: bytes = MAGICS[0]) -> bool:
    """Whether these are the first ``MARK_BYTES`` of an encrypted volume: of LUKS2, and not a guest's own."""
    if len(begin) < MARK_BYTES:
        return False
    found, version, *_, subsystem, _, _ = FIELDS.unpack_from(begin)
    return bool(found == magic and version == 2 and subsystem.rstrip(b"\0") == SUBSYSTEM)


def header_bytes(object_bytes: int) -> int:
    """The header size of a new volume. It is whole objects, so that the guest's data starts at an object boundary."""
    return max(HEADER_BYTES_MIN, object_bytes)


def stored_bytes(size_bytes: int, payload_offset: int) -> int:
    """The stored size of a volume in which guests see ``size_bytes``, rounded up to whole sectors."""
    return payload_offset + -(-size_bytes // SECTOR_BYTES) * SECTOR_BYTES


def payload_bytes(volume_bytes: int, payload_offset: int) -> int:
    """The inverse of ``stored_bytes``: the size that guests see."""
    return max(0, volume_bytes - payload_offset) // SECTOR_BYTES * SECTOR_BYTES
