"""Computes the checksums of tombstones, which need no checksum file.

A tombstone stays forever, so that its vid is not reused, and so would its checksum file. It has one block, which says
only that the volume is deleted. While it says so, its sums are computed from its content. If damage makes it say
anything else, it counts as a shard without checksums, and is compared with the other replicas.
"""

from __future__ import annotations

from array import array

from sheepdog.contracts.store import REPLICA, ObjectStore, ShardKey
from sheepdog.daemon.compat.object_store.checksum_files import Saved
from sheepdog.daemon.storage.block_sums import BLOCK_BYTES, sums_of_new, without_last_zeros
from sheepdog.errors import ProtocolError, StoreError
from sheepdog.model.ids import inode_oid, vid_of
from sheepdog.model.inode import InodeHeader


def may_be_deleted(key: ShardKey, sums: array[int], size: int) -> bool:
    """Whether a shard with these sums is an inode with one block."""
    return _of_volume(key) and len(without_last_zeros(sums, size)) == 1


def sums_of_deleted(store: ObjectStore, key: ShardKey, epoch: int | None = None) -> Saved | None:
    """The checksums of the live shard, or of the stale version of ``epoch``, if it is a tombstone."""
    if not _of_volume(key):
        return None
    block = memoryview(bytearray(BLOCK_BYTES))
    try:
        if any(begin + length > BLOCK_BYTES for begin, length in store.extents(key, epoch=epoch)):
            return None
        if epoch is None:
            size = store.size(key)
            store.read_into(key, block, offset_bytes=0)
        else:
            size = store.stale_size(key, epoch)
            store.read_stale_into(key, epoch, block, offset_bytes=0)
        header = InodeHeader.unpack(block)
    except (StoreError, ProtocolError):
        return None
    # A block of zeros is no tombstone: a crashed file system can leave a file with its size and without its data.
    if not header.is_deleted or header.vdi_size or header.vdi_id != vid_of(key.oid):
        return None
    return Saved(size, sums_of_new(block, 0, size))


def _of_volume(key: ShardKey) -> bool:
    return key.index == REPLICA and key.oid == inode_oid(vid_of(key.oid))
