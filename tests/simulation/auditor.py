"""Reads the stores of simulated nodes, and judges the objects that some volumes refer to.

It knows the stored formats, but asks no node, and uses no code of the census, of placement or of recovery. It takes no
virtual time, so it sees one instant. It tells erasure codes apart by the size of their shards. All have one parity
shard.
"""

import struct
from collections import defaultdict

from sheepdog.contracts.store import REPLICA, ShardKey

OBJECT_BYTES = 1 << 20
INODE = 1 << 63
MAP_AT, REDUNDANCY_AT = 4664, 552


def _read(store, key, offset, length):
    content = bytearray(length)
    store.read_into(key, memoryview(content), offset_bytes=offset)
    return bytes(content)


class Audit:
    """:param stores: by the number of their node. :param objects: the length of the longest block map."""

    def __init__(self, stores, objects):
        self.stores, self.objects = stores, objects
        self.live = defaultdict(list)  # oid -> (node, key)
        self.stale = defaultdict(list)  # oid -> (node, key, epoch)
        for number, store in stores.items():
            for key in list(store.keys()):
                self.live[key.oid].append((number, key))
            for key, epoch in list(store.stale_keys()):
                self.stale[key.oid].append((number, key, epoch))

    def referenced(self, vids):
        """The inodes, and the objects that all live replicas of an inode name."""
        for vid in vids:
            inode = INODE | vid << 32
            yield inode
            maps = [_read(self.stores[number], key, MAP_AT, 4 * self.objects) for number, key in self.live[inode]]
            for index, owners in enumerate(
                zip(*(struct.unpack(f"<{self.objects}I", one) for one in maps), strict=True)
            ):
                if owners[0] and len(set(owners)) == 1:
                    yield owners[0] << 32 | index

    def _shards(self, oid, *, stale):
        """By the number of data shards, 1 for replicas: which shard each node has."""
        found = defaultdict(set)
        sizes = [(number, key, self.stores[number].size(key)) for number, key in self.live[oid]]
        if stale:
            sizes += [
                (number, key, self.stores[number].stale_size(key, epoch)) for number, key, epoch in self.stale[oid]
            ]
        for number, key, size in sizes:
            found[1 if key.index == REPLICA else OBJECT_BYTES // size].add((number, key.index))
        return found

    def lost(self, vids):
        """The objects that not even old versions could restore."""
        return {
            oid
            for oid in self.referenced(vids)
            if not any(len({index for _, index in its}) >= data for data, its in self._shards(oid, stale=True).items())
        }

    def incomplete(self, vids, replicas):
        """The objects that have neither so many replicas nor all shards of a code, each on a node of its own."""

        def complete(data, its):
            nodes, indexes = ({one[part] for one in its} for part in (0, 1))
            return len(nodes) >= replicas if data == 1 else min(len(nodes), len(indexes)) > data

        return {
            oid
            for oid in self.referenced(vids)
            if not any(complete(data, its) for data, its in self._shards(oid, stale=False).items())
        }

    def faults_at_rest(self, vids):
        """What is wrong in a cluster that has finished all work, by the redundancy in the inode of each vid."""
        for oid in sorted(set(self.referenced(vids))):
            inode, found = INODE | (oid >> 32 & 0xFFFFFF) << 32, self.live[oid]
            for number, _ in self.live[inode][:1]:
                policy, _, copies = _read(self.stores[number], ShardKey(inode), REDUNDANCY_AT, 3)
                wanted = list(range(copies)) if policy and oid != inode else [REPLICA] * copies
                if sorted(key.index for _, key in found) != wanted:
                    yield f"{oid:016x} should have the shards {wanted}, and has {found}"
            if len({_read(self.stores[n], key, 0, 1 << 16) for n, key in found if key.index == REPLICA}) > 1:
                yield f"the replicas of {oid:016x} differ"
        if stale := [one for versions in self.stale.values() for one in versions]:
            yield f"{len(stale)} stale shards are left, such as {stale[0]}"
