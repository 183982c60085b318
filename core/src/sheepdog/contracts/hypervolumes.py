"""Hypervolumes as front ends see them: large tables of blocks that are created and removed one by one.

A hypervolume has room for 2^32 blocks of 4 MiB. A front end that stores many items in the cluster, such as HTTP objects
or files, addresses each block by its number. It needs no block map for that, because a block either exists or does not.
Other programs and the deletion of the volume rely on the map to find the blocks. Only the node that holds the volume's
lock may change the map, and the lock moves to any node that asks for it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol, TypeAlias

Buffer: TypeAlias = bytes | bytearray | memoryview

BLOCK_BYTES = 4 * 1024 * 1024
BLOCKS_MAX = 1 << 32


class HeldMap(Protocol):
    """The block map of a hypervolume while this node holds its lock. Valid only inside the ``hold`` block."""

    turn: int
    """Changes whenever another node may have held the lock meanwhile."""

    def blocks(self, first: int = 0, last: int = BLOCKS_MAX) -> Sequence[int]:
        """The numbers of the blocks in the map with ``first`` <= number < ``last``, in ascending order."""

    def has(self, block: int) -> bool:
        """Whether the block is in the map."""

    async def add(self, blocks: Collection[int]) -> None:
        """Adds these blocks to the map, whether or not they exist yet.

        :raises SheepdogError: some of them may have been added.
        """

    async def drop(self, blocks: Collection[int]) -> None:
        """Takes these blocks out of the map. Remove the blocks first, because an unmapped block cannot be found.

        :raises SheepdogError: some of them may still be in the map.
        """


class Hypervolume(Protocol):
    """An open hypervolume. Every method raises ``VdiNotFound`` once the volume is deleted.

    A cancelled change is never started later: it is either done, on its way to the disks, or dropped. Other changes in
    flight through this object may then fail, and can be retried.
    """

    name: str
    """The name of the volume."""

    vid: int
    """The volume's id, which distinguishes it from other volumes that had or will have its name."""

    @property
    def deleted(self) -> bool:
        """Whether it was deleted. Every node knows that before the deletion returns."""

    async def read(self, block: int, offset: int, length: int, *, still: bool = False) -> Buffer | None:
        """Reads ``length`` bytes, atomically with respect to ``create``. Returns ``None`` if the block does not exist.

        :param still: the caller guarantees that the block does not change meanwhile, which allows a faster read.
        :raises ObjectAbsent: it may exist, on hosts or disks that are away.
        :raises SheepdogError: it cannot be read now.
        """

    async def create(self, block: int, data: Buffer) -> None:
        """Atomically replaces the block with ``data``, followed by zeros.

        It does not change the map. The caller must not change ``data`` until the call ends.

        :raises SheepdogError: the block may be the old or the new one.
        """

    async def write(self, block: int, offset: int, data: Buffer) -> None:
        """Replaces bytes of the block in place.

        :raises ObjectNotFound: there is no such block.
        :raises SheepdogError: some of them may be replaced.
        """

    async def remove(self, blocks: Collection[int]) -> None:
        """Removes the blocks, ignoring those that do not exist. It does not change the map.

        :raises SheepdogError: some of them may be gone.
        """

    def hold(self) -> AbstractAsyncContextManager[HeldMap]:
        """Locks the volume against other nodes inside the block. Tasks of this node share the lock.

        The node keeps the lock until another node asks for it. Keep the block short, because other nodes wait.

        :raises SheepdogError: this node is not a member of the cluster now.
        """

    async def aclose(self) -> None:
        """Closes this handle."""


class Hypervolumes(Protocol):
    """The hypervolumes of the cluster. They share one namespace with all volumes, so ``Volumes.list`` shows them."""

    async def create(self, name: str) -> None:
        """Creates an empty hypervolume with the cluster's default redundancy.

        :raises VdiExists: the name is taken.
        """

    async def open(self, name: str, *, user: str = "") -> Hypervolume:
        """Opens a hypervolume. Any number of nodes may do so, even in a cluster that enforces locks.

        :param user: as for ``Volumes.open``.
        :raises VdiNotFound: no such name.
        :raises InvalidParameters: it is not a hypervolume of 16 PiB, as ``create`` makes them.
        """

    async def elsewhere(self, vid: int) -> bool:
        """Whether that volume may be open on another node. A node that does not answer counts as having it open."""

    async def delete(self, name: str) -> None:
        """Deletes the volume, even if it is open. Its space is freed in the background.

        :raises VdiNotFound: no such name.
        :raises InvalidParameters: another kind of volume has the name. It stays.
        """
