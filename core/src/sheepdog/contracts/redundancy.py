"""The redundancy contract (sync, pure): no I/O, no clock, no state.

A scheme defines how an object is split into shards, and how it is assembled from them. Offsets and lengths are bytes of
the object unless a name says ``shard``.

A *policy* is the byte stored in inodes. 0 means replication. Otherwise its upper four bits are half the number of data
shards (2, 4, 8 or 16), and its lower four bits are the number of parity shards (1 to 15), so ``-c 4:1`` gives 0x21.
Several plugins may accept the same byte and produce different shards for it. ``dog vdi create --redundancy NAME``
selects one plugin, once for each byte, and the cluster records the choice.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

Buffer: TypeAlias = bytes | bytearray | memoryview


class ShardRange(NamedTuple):
    """A range of one shard's file."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    offset_bytes: int
    length_bytes: int


class ShardWrite(NamedTuple):
    """Bytes for one shard's file. ``data`` may be shared between shards."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    offset_bytes: int
    data: Buffer


class RedundancyScheme(ABC):
    """One scheme with fixed numbers, for example "3 copies" or "4:2". Immutable."""

    @property
    @abstractmethod
    def policy(self) -> int:
        """The policy byte, 0..255."""

    @property
    @abstractmethod
    def shards(self) -> int:
        """The number of shards of an object, 1..31, given enough zones. An inode calls it nr_copies."""

    @property
    @abstractmethod
    def shards_to_read(self) -> int:
        """The number of shards needed to decode the content, 1..shards."""

    @property
    @abstractmethod
    def identical(self) -> bool:
        """Whether every shard is a full replica. Placement order then does not matter, and names have no index."""

    @abstractmethod
    def shard_bytes(self, object_bytes: int) -> int:
        """Size of a shard's file."""

    @abstractmethod
    def widen(self, offset_bytes: int, length_bytes: int) -> tuple[int, int]:
        """The smallest (offset, length) around the range that can be written without reading anything first."""

    @abstractmethod
    def split(self, data: Buffer, *, offset_bytes: int) -> Sequence[ShardWrite]:
        """One write per shard, in order of index.

        :param data: a range that ``widen`` leaves unchanged.
        """

    @abstractmethod
    def plan_read(self, offset_bytes: int, length_bytes: int, available: Sequence[int]) -> Sequence[ShardRange] | None:
        """What to read so that ``join`` can answer; ``None`` if the available shards do not suffice.

        Touches only the shards that hold the range when those are available.
        """

    @abstractmethod
    def join(self, parts: Mapping[ShardRange, Buffer], *, offset_bytes: int, length_bytes: int) -> Buffer:
        """Assembles the bytes of the range from the reads that ``plan_read`` asked for."""

    @abstractmethod
    def rebuild(self, index: int, parts: Mapping[int, Buffer]) -> Buffer:
        """Computes the whole shard ``index`` from ``shards_to_read`` other whole shards."""

    @property
    def field_polynomial(self) -> int:
        """The polynomial of GF(2^8) over which the code is linear, such as 0x11D, or else 0.

        Linear means that byte ``n`` of every shard is a fixed linear combination of byte ``n`` of any sufficient
        others, and that ``rebuild`` accepts parts of any common length. Recovery can then resync shards by block.
        """
        return 0

    def with_unit(self, unit_bytes: int) -> RedundancyScheme | None:
        """The same code with another stripe unit, or ``None`` if it has only its own layout.

        Unit ``n`` of an object is then stored as it is, as unit ``n // shards_to_read`` of shard
        ``n % shards_to_read``. Core relies on that to read one shard for a small read, and to write only the changed
        units and the parity. ``rebuild`` and ``verify`` must not depend on the unit.

        :param unit_bytes: a power of two. Every object is a whole number of such stripes.
        """
        return None

    def verify(self, parts: Mapping[int, Buffer]) -> bool:
        """Whether whole shards agree with each other (all shards given)."""
        return len({bytes(part) for part in parts.values()}) <= 1


class RedundancyFactory(ABC):
    """The product of a redundancy plugin. It returns schemes by policy byte and number of shards."""

    @property
    def form(self) -> int:
        """The version of the shard format. Change it whenever a policy would produce other bytes.

        The cluster records it with the plugin's name, and refuses nodes that have another version.
        """
        return 1

    @abstractmethod
    def accepts(self, policy: int) -> bool:
        """Whether this plugin knows the policy byte."""

    @abstractmethod
    def scheme(self, policy: int, shards: int) -> RedundancyScheme:
        """The scheme for a policy byte. Cached by core.

        :param shards: nr_copies of the volume; must fit the policy.
        :raises ConfigError: the data model forbids this combination of policy and shards.
        """
