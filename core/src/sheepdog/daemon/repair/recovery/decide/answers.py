"""What one node answers about a shard, and what a search makes of the answers of several."""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import REPLICA, Buffer
from sheepdog.model.node import NodeId

LIVE = 0xFFFFFFFF  # in place of the epoch of a stale version

Checksums: TypeAlias = frozenset[tuple[int, int]]
"""Pairs of a shard index and the checksum that one block has in that shard."""
BadBlocks: TypeAlias = Mapping[int, Checksums]
"""By the number of the block."""


@dataclass(slots=True)
class Answer:
    content: Buffer | None
    version: int
    lossy: int = 0
    removed: int = 0
    corrupt: bool = False  # the node has the shard, but it fails its checksums
    vouched: bool = True
    incoming: Incoming | None = None  # holds the content if that was received into the store
    encoded: bool = False  # the content is the body that WITHOUT_ZEROS or BLOCK_HASHES has asked for
    reserved: bool = False  # the shard's space is preallocated, in a thin cluster
    sums: array[int] | None = None  # the block checksums of the whole content, if this node has computed them
    suspect: bool = False  # ``Progress.doubted``; or no bytes of a live shard that is among ``Shards.suspects``
    bad: BadBlocks = field(default_factory=dict)  # the blocks that the content lacks, if ``salvage`` has asked
    divergent: bool = False  # with ``bad``: the node has marked the object for a resync
    awaits_disk: bool = False  # without content: up to ``lossy``, an absent disk of the node may have the shard

    @property
    def is_intact(self) -> bool:
        """Whether the node has a live shard, and knows of no damage to it."""
        return self.version == LIVE and not (self.corrupt or self.suspect)


@dataclass(slots=True)
class Found:
    """The verdict of a search.

    With too few parts, the object is *absent for now* if nodes are ``awaited``. Otherwise it is *lost* if the result is
    ``doubtful``, and does not exist if it is not.

    :param parts: the content by shard index (``REPLICA`` for a replica).
    :param sources: by shard index, the node that has sent the part, and the epoch of its version.
    :param version: the epoch of the oldest version among the parts, or ``LIVE`` if all are live.
    :param doubtful: nodes that may have the object are absent or do not answer, or their shards are corrupt.
    :param corrupt: a shard was corrupt.
    :param suspect: a shard that may lack writes was left out.
    :param removed: the object was removed after any version that may exist.
    :param since: the epoch that is in doubt. A version that was valid then or later is the newest one.
    :param own: the only part is this node's stale version of this epoch.
    :param vouched: the sources have verified the parts with their checksums.
    :param incoming: takes the place of the only part's content, if that was received into the store.
    :param sums: the block checksums of a replica, if they were computed during the transfer.
    :param reserved: a part had its space preallocated, in a thin cluster.
    :param awaited: of a doubtful result, the absent nodes whose return could change it. Removed ones do not count.
    :param silent: the members that have not answered. There is no verdict without them.
    """

    parts: dict[int, Buffer] = field(default_factory=dict)
    version: int = LIVE
    doubtful: bool = False
    corrupt: bool = False
    suspect: bool = False
    removed: bool = False
    since: int = 0
    own: int = 0
    vouched: bool = True
    incoming: Incoming | None = None
    sums: array[int] | None = None
    reserved: bool = False
    awaited: frozenset[NodeId] = frozenset()
    silent: frozenset[NodeId] = frozenset()
    sources: dict[int, tuple[NodeId, int]] = field(default_factory=dict)

    def add(self, index: int, node: NodeId, answer: Answer) -> None:
        """Adds the content of ``node``'s answer as a part."""
        assert answer.content is not None, "an answer without content is no part"
        assert index not in self.parts, "an older version would replace the part that was found first"
        self.parts[index], self.sources[index] = answer.content, (node, answer.version)
        self.incoming, self.sums = answer.incoming, answer.sums if index == REPLICA else None
        self.vouched = self.vouched and answer.vouched
        self.reserved = self.reserved or answer.reserved
        self.version = min(self.version, answer.version)
