"""Files that grow by records. Each record has its length and its CRC-32 in front, both little-endian u32."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from struct import Struct

_HEAD = Struct("<II")


def pack_record(body: bytes) -> bytes:
    return _HEAD.pack(len(body), zlib.crc32(body)) + body


def read_records(data: bytes) -> Iterator[tuple[bytes, int]]:
    """The body of each record and where the record ends, up to the first one that is damaged or cut short."""
    at = 0
    while len(data) - at >= _HEAD.size:
        length, checksum = _HEAD.unpack_from(data, at)
        at += _HEAD.size + length
        body = data[at - length : at]
        if len(body) < length or zlib.crc32(body) != checksum:
            return
        yield body, at
