"""Recognizes a tombstone: the inode of a deleted volume, which has only one block and never changes."""

from __future__ import annotations

from sheepdog.contracts.store import REPLICA, ObjectStore, ShardKey
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.errors import ProtocolError, StoreError
from sheepdog.model.ids import inode_oid, vid_of
from sheepdog.model.inode import InodeHeader


def is_inode(key: ShardKey) -> bool:
    return key.index == REPLICA and key.oid == inode_oid(vid_of(key.oid))


def read_tombstone(store: ObjectStore, key: ShardKey, epoch: int | None = None) -> tuple[memoryview, int] | None:
    """The block and the size of the live shard, or of the stale version of ``epoch``, if it is a tombstone."""
    if not is_inode(key):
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
    return block, size
