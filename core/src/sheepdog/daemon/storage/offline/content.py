"""Bytes of a shard, with how far each of its blocks can be trusted."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from sheepdog.daemon.storage.block_sums import block_count


class Trust(IntEnum):
    UNREADABLE = 0
    """It is missing, or fails its checksum."""
    DOUBTFUL = 1
    """It may be outdated."""
    UNCHECKED = 2
    """It has no checksum, and nothing speaks against it."""
    VERIFIED = 3


class Content(NamedTuple):
    """Whole blocks, except at the end of the shard."""

    data: bytearray
    trust: bytearray
    """For each block."""

    @classmethod
    def zeros(cls, length: int, trust: Trust) -> Content:
        return cls(bytearray(length), bytearray([trust]) * block_count(length))

    def limit(self, trust: Trust, first: int = 0, end: int | None = None) -> None:
        """These blocks are trusted no further than that."""
        self.trust[first:end] = bytes(min(one, trust) for one in self.trust[first:end])


class Version(NamedTuple):
    """One version of a shard on one node."""

    size: int
    read: Callable[[int, int], Content]
    """``read(offset, length)``, for a range of whole blocks that lies inside the shard or ends with it."""
    stale: int | None = None
    """The epoch of a stale version."""
    superseded: bool = False
    """It comes from an index that the node has given up."""
