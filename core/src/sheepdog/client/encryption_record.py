"""The record in an inode that says whether the volume is encrypted (docs/encryption.md).

Snapshots and clones inherit it. A program that copies a volume into a new inode copies the record, too.
"""

from __future__ import annotations

from sheepdog.client.admin import Call
from sheepdog.client.volume import Inode, read_object, write_object
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import ENCRYPTION_BYTES, ENCRYPTION_OFFSET, encryption_record
from sheepdog.wire.opcodes import Flag


def read_record(call: Call, vid: int) -> bytes:
    """``PLAIN``, ``ENCRYPTED`` or ``UNRECORDED``.

    :raises ObjectReadError: refused.
    """
    return encryption_record(read_object(call, inode_oid(vid), ENCRYPTION_BYTES, offset=ENCRYPTION_OFFSET))


def write_record(call: Call, vid: int, record: bytes) -> None:
    """:raises ObjectWriteError: refused."""
    write_object(call, inode_oid(vid), record, offset=ENCRYPTION_OFFSET, copies=0, flags=Flag.DIRECT)


def record_of(inode: Inode) -> bytes:
    """The record as it was when the inode was read."""
    return encryption_record(inode.buffer[ENCRYPTION_OFFSET : ENCRYPTION_OFFSET + ENCRYPTION_BYTES])


def set_record(inode: Inode, record: bytes) -> None:
    """Writes the record to the stored inode, unless the inode had it when it was read.

    :raises ObjectWriteError: refused.
    """
    if record != record_of(inode):
        write_record(inode.call, inode.vid, record)
        inode.buffer[ENCRYPTION_OFFSET : ENCRYPTION_OFFSET + ENCRYPTION_BYTES] = record
