"""Reads all live shards of a stopped node, and compares them with their checksums."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from sheepdog.contracts.stopped_disks import Trust
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.storage.offline.node import StoppedNode

PART_BYTES = 16 << 20


class Checked(NamedTuple):
    """One shard, with the numbers of its unreadable, doubtful and unchecked blocks."""

    key: ShardKey
    unreadable: int
    doubtful: int
    unchecked: int


def live_keys(node: StoppedNode) -> list[ShardKey]:
    return sorted(key for key in node.versions if node.live(key) is not None)


def check(node: StoppedNode) -> Iterator[Checked]:
    """Yields the result for each of the ``live_keys``."""
    for key in live_keys(node):
        version, trust = node.versions[key][0], bytearray()
        for at in range(0, version.size, PART_BYTES):
            trust += node.read(key, version, at, min(PART_BYTES, version.size - at)).trust
        yield Checked(key, *map(trust.count, (Trust.UNREADABLE, Trust.DOUBTFUL, Trust.UNCHECKED)))
