"""What both forms of a volume's map have in common, and what they need of the inode that they belong to."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Protocol

from sheepdog.client.connection import Buffer
from sheepdog.model.inode import InodeHeader
from sheepdog.wire.opcodes import Flag

# Released names of what ``sheepdog.wire`` declares.
FLAG_DIRECT = Flag.DIRECT


class MappedInode(Protocol):
    """What a block map needs of its inode: the bytes as they were read, and access to the cluster."""

    @property
    def buffer(self) -> bytearray: ...

    @property
    def header(self) -> InodeHeader: ...

    def write(self, data: Buffer, *, offset: int = 0, flags: int = 0) -> None: ...

    def read_node(self, oid: int, length: int) -> bytearray: ...

    def write_node(self, oid: int, data: Buffer, *, create: bool, flags: int = 0) -> None: ...


class BlockMap(ABC):
    """Reads come from memory where they can; changes are stored at once."""

    @abstractmethod
    def get(self, index: int) -> int:
        """The vid that owns data object ``index``, 0 for a hole."""

    @abstractmethod
    def store(self, index: int, vid: int, *, flags: int = Flag.DIRECT) -> None:
        """Sets the entry to ``vid``, in memory and in the cluster.

        :raises ObjectWriteError: refused.
        """

    @abstractmethod
    def items(self) -> Iterator[tuple[int, int]]:
        """(index, vid) of every allocated object, ascending."""

    def nodes(self) -> Iterator[int]:
        """The ids of the objects, beside the inode, that hold the map."""
        return iter(())

    @abstractmethod
    def clear(self, first: int, last: int, *, flags: int = Flag.DIRECT) -> None:
        """Zeroes the entries from ``first`` to ``last``, both included, in memory and in the cluster.

        :raises ObjectWriteError: refused.
        """
