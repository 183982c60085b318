"""Reads the blocks of a shard that are not zero.

An inode has 12.5 MB, of which a volume of 10 GB uses 35 KB. Comparisons and transfers therefore skip the
holes of a shard, and neither hash nor send its blocks of zeros.
"""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Iterator, Sequence
from typing import Protocol

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.toolkit.filestore.io import BLOCK_BYTES, nonzero_runs

INSIDE = BLOCK_BYTES - 1
PART_BYTES = 1 << 20  # the default size of one read


class Readable(Protocol):
    """The methods of ``ObjectStore`` that read a shard."""

    def size(self, key: ShardKey) -> int: ...

    def stale_size(self, key: ShardKey, epoch: int) -> int: ...

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]: ...

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int: ...

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int: ...


def held(
    store: Readable, key: ShardKey, *, epoch: int | None = None, offset: int = 0, part_bytes: int = PART_BYTES
) -> Iterator[tuple[int, memoryview]]:
    """Yields the offset and data of each run of blocks that are not zero, in ascending order. Runs may be adjacent.

    :param epoch: of a stale version, or ``None`` for the live shard.
    :param offset: a multiple of 4 KiB; what lies before is left out.
    :param part_bytes: the size of one read, a multiple of 4 KiB.
    :raises ObjectNotFound: there is no such shard. Other errors of a read are raised too.
    """
    at, size = offset, size_of(store, key, epoch)
    for begin, length in store.extents(key, epoch=epoch):
        at = max(at, begin & ~INSIDE)
        end = min((begin + length + INSIDE) & ~INSIDE, size)
        while at < end:
            part = memoryview(bytearray(min(part_bytes, end - at)))
            if epoch is None:
                count = store.read_into(key, part, offset_bytes=at)
            else:
                count = store.read_stale_into(key, epoch, part, offset_bytes=at)
            for start, stop in nonzero_runs(part[:count], at):
                yield at + start, part[start:stop]
            if count < len(part):
                return
            at += count


def size_of(store: Readable, key: ShardKey, epoch: int | None) -> int:
    """Bytes of the live shard, or of the stale version of ``epoch``."""
    return store.size(key) if epoch is None else store.stale_size(key, epoch)


def digest(store: ObjectStore, key: ShardKey, *, epoch: int | None = None, without_zeros: bool) -> bytes:
    """A digest for comparing the content of shards.

    :param without_zeros: SHA-1 of all blocks of 4 KiB that are not zero, then their numbers (u32) and the size (u64);
        otherwise SHA-1 of everything.
    """
    if not without_zeros:
        return store.digest(key, epoch=epoch)
    sha1 = hashlib.sha1(usedforsecurity=False)
    blocks = array("I")
    for offset, data in held(store, key, epoch=epoch):
        sha1.update(data)
        blocks.extend(range(offset // BLOCK_BYTES, (offset + len(data) + INSIDE) // BLOCK_BYTES))
    sha1.update(blocks)
    sha1.update(size_of(store, key, epoch).to_bytes(8, "little"))
    return sha1.digest()
