"""The stamp in each pack, by which the packs and the index reveal each other's older copies.

Before a commit flushes a pack, it writes its own number into the stamp as the pack's *version*, and then records that
version in the index. After the commit, the store writes the number of completed commits into the stamp of the newest
pack. Neither write needs a flush of its own.

A new pack has its stamp in its first block. A pack that has a slot there, as the oldest do, gets its stamp at its end.
"""

from __future__ import annotations

import os
import re
from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepdog.api import file_io

STAMP_BYTES = 4096
SUFFIX = ".pack"
_MAGIC = b"SDPACK1\n"
_FIELDS = Struct("<8sQQ")
_CHECKED = Struct("<24sQ")
_COPIES_AT = (0, 2048)  # one wrong bit must not cost a whole pack
_NAME = re.compile(r"[0-7][0-9a-f]{7}\.pack", re.ASCII)


class Stamp(NamedTuple):
    version: int
    commits: int
    """The index has had at least this many durable commits."""

    def pack(self, number: int) -> bytes:
        """The block for the pack with that number."""
        fields = _FIELDS.pack(_MAGIC, *self)
        return _CHECKED.pack(fields, xxh3_64_intdigest(fields, number)).ljust(_COPIES_AT[1], b"\0") * 2

    @classmethod
    def unpack(cls, block: bytes, number: int) -> Stamp | None:
        for at in _COPIES_AT:
            if len(block) >= at + _CHECKED.size:
                fields, checksum = _CHECKED.unpack_from(block, at)
                if fields.startswith(_MAGIC) and checksum == xxh3_64_intdigest(fields, number):
                    return cls(*_FIELDS.unpack(fields)[1:])
        return None


def pack_path(directory: str, number: int) -> str:
    return f"{directory}/{number:08x}{SUFFIX}"


def pack_numbers(directory: str) -> list[int]:
    """The packs that exist, in order.

    :raises OSError: the directory cannot be read.
    """
    return sorted(int(name[:8], 16) for name in os.listdir(directory) if _NAME.fullmatch(name))


def read_block(directory: str, number: int, at: int) -> bytes:
    """One block of a pack, or less at its end.

    :raises OSError: the pack cannot be opened or read.
    """
    fd = os.open(pack_path(directory, number), os.O_RDONLY | os.O_NONBLOCK)
    try:
        return file_io.read_at(fd, STAMP_BYTES, at)
    finally:
        os.close(fd)


def read_stamp(directory: str, number: int, at: int) -> Stamp | None:
    """``None`` if no valid stamp can be read there."""
    try:
        return Stamp.unpack(read_block(directory, number, at), number)
    except OSError:
        return None
