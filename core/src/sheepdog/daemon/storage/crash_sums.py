"""Gives the shards that were busy at a crash their checksums back, before the write log is replayed."""

from __future__ import annotations

from array import array
from collections.abc import Mapping

from sheepdog.contracts.store import ShardKey
from sheepdog.contracts.store_interfaces import OrderedCommits
from sheepdog.daemon.storage.block_sums import BLOCK_BYTES, block_count, sum_of
from sheepdog.daemon.storage.checksums import Checksums
from sheepdog.daemon.storage.recent_sums import Version
from sheepdog.errors import ShardCorrupt

Left = Mapping[ShardKey, Mapping[int, Version]]

NO_MATCH = 0xDEADDEAD  # in place of the checksum of a block that must not be used
REASON = "it may lack writes of a damaged log"


def restore(checksums: Checksums, engine: OrderedCommits, left: Left) -> None:
    """A block that was changing keeps the checksum that it matches, of those that it has had since its last flush."""
    for key, versions in left.items():
        version = versions.get(engine.serial(key) or 0)
        if version is None or checksums.known(key):
            continue
        for block, earlier in version.earlier().items():
            found = _sum_of_block(engine, key, block)
            if found in earlier:
                version.sums[block] = found
            elif 0 in earlier and found != version.sums[block]:
                version.sums[block] = 0
        _adopt(checksums, engine, key, version.size, version.sums)


def distrust(checksums: Checksums, engine: OrderedCommits, left: Left) -> list[ShardCorrupt]:
    """In place of ``restore`` if the write log is lost. Returns the shards that fail their checksums from now on.

    Any change may have been acknowledged, so only the last checksum of a block counts. A shard without any checksums
    may lack a write anywhere.
    """
    failing = []
    for key in engine.keys():  # noqa: SIM118  a store is no mapping
        if checksums.known(key):
            continue
        serial, version = next(reversed(list(left.get(key, {}).items())), (None, None))
        if version is None or serial != engine.serial(key):
            size = engine.size(key)
            _adopt(checksums, engine, key, size, array("I", [NO_MATCH]) * block_count(size))
            failing.append(key)
            continue
        changed = version.earlier()
        for block in changed:
            version.sums[block] = version.sums[block] or NO_MATCH
        _adopt(checksums, engine, key, version.size, version.sums)
        if any(_sum_of_block(engine, key, block) != version.sums[block] for block in changed):
            failing.append(key)
    checksums.save_all()
    return [ShardCorrupt(key.oid, key.index, REASON) for key in failing]


def _adopt(checksums: Checksums, engine: OrderedCommits, key: ShardKey, size: int, sums: array[int]) -> None:
    engine.sync([key])  # the new log of checksums begins with what is durable
    checksums.adopt(key, size, sums)


def _sum_of_block(engine: OrderedCommits, key: ShardKey, block: int) -> int:
    buffer = memoryview(bytearray(BLOCK_BYTES))
    return sum_of(buffer[: engine.read_into(key, buffer, offset_bytes=block << 12)])
