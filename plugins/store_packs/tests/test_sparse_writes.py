"""Writes to inodes, whose tables are mostly zeros."""

from sheepdog.contracts.store import ShardKey
from sheepdog.model.ids import inode_oid
from sheepdog.testing.kits.store import get

from .helpers import BLOCK, create, stored_blocks, thin_store


def test_zero_blocks_of_an_inode_take_no_space(tmp_path):
    """Zeros still replace what was stored, also where the write begins and ends within a block."""
    store, inode, size = thin_store(tmp_path), ShardKey(inode_oid(1)), 64 * BLOCK + 100
    create(store, inode, b"h" * 2 * BLOCK, size)
    table = bytes(30 * BLOCK) + b"x" + bytes(size - 30 * BLOCK - 1 - 500)

    store.write(inode, table, offset_bytes=500, durable=True)

    assert get(store, inode) == b"h" * 500 + table
    assert stored_blocks(tmp_path) == 3
    store.close()
