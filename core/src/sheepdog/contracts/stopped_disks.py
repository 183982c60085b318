"""How ``dog store`` reads the disks of a stopped node through a store plugin."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from sheepdog.file_reads import read_all, read_blocks
from sheepdog.model.ids import ShardKey


class Trust(IntEnum):
    """How far one block of 4 KiB can be trusted."""

    UNREADABLE = 0
    """It is missing, or fails its checksum."""
    DOUBTFUL = 1
    """It may be outdated."""
    UNCHECKED = 2
    """It has no checksum, and there is no sign of damage."""
    VERIFIED = 3
    """It matches its checksum."""


class ShardContent(NamedTuple):
    """A range of a shard, in whole blocks except at the end of the shard."""

    data: bytearray
    trust: bytearray
    """The ``Trust`` of each block."""

    @classmethod
    def zeros(cls, length: int, trust: Trust) -> ShardContent:
        """Returns ``length`` zeros whose blocks all have this trust."""
        return cls(bytearray(length), bytearray([trust]) * ((length + 4095) >> 12))

    def limit(self, trust: Trust, first: int = 0, end: int | None = None) -> None:
        """Lowers the trust of these blocks to at most ``trust``."""
        self.trust[first:end] = bytes(min(one, trust) for one in self.trust[first:end])

    def read_file(self, path: str, start: int, first: int, end: int) -> None:
        """Fills these blocks from a file in which block 0 is at ``start``, and marks those that it cannot read."""
        view = memoryview(self.data)[first << 12 : end << 12]
        count, offset = 0, start + (first << 12)
        with suppress(OSError), open(path, "rb") as file:
            try:
                count = read_all(file.fileno(), view, offset)
            except OSError:  # a bad sector costs only its own block
                for at in read_blocks(path, view, offset):
                    self.trust[at - start >> 12] = Trust.UNREADABLE
                count = max(0, os.fstat(file.fileno()).st_size - offset)
        if count < len(view):
            self.limit(Trust.UNREADABLE, first + (count >> 12), end)


class ShardVersion(NamedTuple):
    """One version of a shard on one node."""

    size: int
    read: Callable[[int, int], ShardContent]
    """``read(offset, length)``, for a range of whole blocks that lies inside the shard or ends with it."""
    stale: int | None = None
    """The epoch of a stale version."""
    superseded: bool = False
    """Whether it comes from an index that the node has discarded."""
    staged: int | None = None
    """For content that is not live and belongs to an exchange, its number as in ``Staged``."""
    checksums: Callable[[], bytes | None] | None = None
    """Reads its checksum record, if the store implements ``ChecksumRecords``."""


class StoppedDisk(ABC):
    """The shards that a store has left on one disk. Reading them changes nothing there."""

    problems: list[str]
    """Sentences about the damage that is visible without reading the data. Complete after ``versions``."""

    @abstractmethod
    def versions(self) -> Iterator[tuple[ShardKey, ShardVersion]]:
        """Every version of every shard, in any order.

        :raises OSError: the disk cannot be read.
        :raises ConfigError: it has a newer format.
        """
