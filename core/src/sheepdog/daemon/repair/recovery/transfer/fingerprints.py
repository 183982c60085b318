"""Fingerprints of the blocks of an erasure-coded shard, which the code can rebuild like the shard itself.

A fingerprint is the remainder of a block, read as a polynomial over GF(2^8), by a polynomial of degree 16 that is drawn
for each object. That map is linear. So in a linear code, the fingerprints of a lost shard follow from those of the
other shards by the same arithmetic as its data, and no data has to be read across the network to learn them.
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.toolkit._stripes import remainders
from sheepdog.toolkit.held import held, size_of

FINGERPRINT_BYTES: Final = 16


def length_for(size_bytes: int) -> int:
    """The length of the fingerprints of that many bytes."""
    return size_bytes // BLOCK_BYTES * FINGERPRINT_BYTES


def within(fingerprints: Buffer, begin: int, end: int) -> Buffer:
    """The fingerprints of a byte range of the shard."""
    return fingerprints[length_for(begin) : length_for(end)]


class Fingerprinter(NamedTuple):
    """Computes the fingerprints of one object's shards.

    :param ctime: of the cluster.
    :param field: as ``RedundancyScheme.field_polynomial``.
    """

    oid: int
    ctime: int
    field: int

    def of(self, blocks: Buffer) -> bytes:
        """One fingerprint for each block. That of zeros is zero."""
        seed = self.oid.to_bytes(8, "little") + self.ctime.to_bytes(8, "little")
        return remainders(blocks, hashlib.blake2b(seed, digest_size=FINGERPRINT_BYTES).digest(), self.field & 0xFF)

    def of_shard(self, store: ObjectStore, key: ShardKey, epoch: int | None) -> bytes:
        """The fingerprints of the whole blocks of the live shard, or of a stale version. Reads the disk."""
        found = bytearray(length_for(size_of(store, key, epoch)))
        for offset, data in held(store, key, epoch=epoch):
            found[length_for(offset) : length_for(offset + len(data))] = self.of(data)
        return bytes(found)


def differing(ours: Buffer, theirs: Buffer) -> list[int]:
    """The numbers of the blocks whose fingerprints differ."""
    ours, theirs, step = bytes(ours), bytes(theirs), FINGERPRINT_BYTES
    return [at // step for at in range(0, len(ours), step) if ours[at : at + step] != theirs[at : at + step]]
