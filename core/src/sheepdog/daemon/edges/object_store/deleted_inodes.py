"""Computes the checksums of tombstones, which need no checksum file.

A tombstone stays forever, so that its vid is not reused, and so would its checksum file. It has one block, which says
only that the volume is deleted. While it says so, its sums are computed from its content. If damage makes it say
anything else, it counts as a shard without checksums, and is compared with the other replicas.
"""

from __future__ import annotations

from array import array

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.daemon.data.storage.block_sums import sums_of_new, without_last_zeros
from sheepdog.daemon.data.storage.tombstones import is_inode, read_tombstone
from sheepdog.daemon.edges.object_store.checksum_files import Saved


def may_be_deleted(key: ShardKey, sums: array[int], size: int) -> bool:
    """Whether a shard with these sums is an inode with one block."""
    return is_inode(key) and len(without_last_zeros(sums, size)) == 1


def sums_of_deleted(store: ObjectStore, key: ShardKey, epoch: int | None = None) -> Saved | None:
    """The checksums of the live shard, or of the stale version of ``epoch``, if it is a tombstone."""
    if (found := read_tombstone(store, key, epoch)) is None:
        return None
    block, size = found
    return Saved(size, sums_of_new(block, 0, size))
