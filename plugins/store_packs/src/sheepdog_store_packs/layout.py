"""Where each block of one shard is stored."""

from __future__ import annotations

import re
from array import array
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from typing import NamedTuple

from sheepdog.api import INDEX_MASK, TYPE_BITS, ShardKey
from sheepdog_store_packs.constants import block_count

HOLE = 0
LAYERS_MAX = 254
"""Of one shard. A layer number has one byte, and 255 stands for "none of these" in comparisons."""
LIVE = -1
"""In place of an epoch. Stale versions have their epoch, and staged contents have numbers below this one."""

_RUN = re.compile(rb"(.)\1*", re.DOTALL)
_NONZERO = re.compile(rb"\0*([^\0]+)")  # skips zeros much faster than a search does
PRIVATE = 1  # bit of a stored slot, whose address is a multiple of the block size


class Name(NamedTuple):
    """One version of a shard."""

    oid: int
    shard: int
    epoch: int = LIVE

    @property
    def key(self) -> ShardKey:
        return ShardKey(self.oid, self.shard)


def lock_number(oid: int) -> int:
    """The same for all members of a family: they are data objects with one index, or versions of one other object."""
    return (oid >> 32) + (oid & INDEX_MASK) if oid & TYPE_BITS else oid & INDEX_MASK


def spare_name(key: ShardKey, serial: int) -> Name:
    """The name of a content that is staged, or that an exchange has replaced."""
    return Name(key.oid, key.index, LIVE - 1 - serial)


def serial_of_spare(name: Name) -> int:
    return LIVE - 1 - name.epoch


class Row(NamedTuple):
    """A layout as the index stores it."""

    family: int
    serial: int
    size: int
    used: int
    shared: int
    reserved: bool
    slots: bytes
    layers: bytes


class Layout:
    """The layout of one version of a shard. The slots that it refers to are its *layers*, numbered from 1.

    Readers take no lock. ``slots`` therefore only grows, and a layer is added before any block names it.
    """

    __slots__ = ("changes", "family", "layers", "private", "reserved", "serial", "shared", "size", "slots")

    def __init__(self, size: int, family: int, serial: int) -> None:
        """A shard that is one hole."""
        self.size = size
        self.family = family
        self.serial = serial
        """Identifies the content from its creation on. A later creation has a larger number."""
        self.slots = [0]
        """The address of each layer's slot."""
        self.layers = bytearray(block_count(size))
        """The layer of each block."""
        self.private: frozenset[int] = frozenset()
        """The layers that no other shard refers to."""
        self.shared = 0
        """How many blocks other shards refer to as well. The family's next reclaim pass makes it exact."""
        self.reserved = False
        """All its space was allocated when it was created."""
        self.changes = 0

    @classmethod
    def of(cls, row: Row) -> Layout:
        layout = cls(row.size, row.family, row.serial)
        stored = array("Q", row.slots)
        layout.slots += (slot & ~PRIVATE for slot in stored)
        layout.private = frozenset(layer for layer, slot in enumerate(stored, 1) if slot & PRIVATE)
        layout.layers[: len(row.layers)] = row.layers
        layout.shared, layout.reserved = row.shared, bool(row.reserved)
        return layout

    def row(self) -> Row:
        slots = array("Q", self.slots)
        for layer in self.private:
            slots[layer] |= PRIVATE
        layers = bytes(self.layers).rstrip(b"\0")
        used = len(layers) - layers.count(HOLE)
        shared = min(self.shared, used)
        return Row(self.family, self.serial, self.size, used, shared, self.reserved, slots[1:].tobytes(), layers)

    @property
    def used(self) -> int:
        """The number of blocks that are no holes."""
        return len(self.layers) - self.layers.count(HOLE)

    @property
    def memory_bytes(self) -> int:
        """An estimate that ignores later growth."""
        return 600 + len(self.layers) + 40 * len(self.slots)

    def needed_layers(self) -> list[int]:
        """The layers that a block names, or that the next write may use. The slots of the others may be freed."""
        return [layer for layer in range(1, len(self.slots)) if layer in self.private or layer in self.layers]

    def add_layer(self, slot: int) -> int:
        assert len(self.slots) <= LAYERS_MAX, "the caller makes room for another layer"
        self.slots.append(slot)
        return len(self.slots) - 1

    def compacted(self) -> Layout:
        """A copy without the layers that are neither private nor named by a block."""
        kept = [HOLE, *self.needed_layers()]
        copy = Layout(self.size, self.family, self.serial)
        copy.slots = [self.slots[layer] for layer in kept]
        copy.layers = self.layers.translate(bytes.maketrans(bytes(kept), bytes(range(len(kept)))))
        copy.private = frozenset(kept.index(layer) for layer in self.private)
        copy.shared, copy.reserved = self.shared, self.reserved
        return copy

    def only(self, layers: Collection[int]) -> Layout:
        """A copy that has only these layers, and holes in place of the others."""
        copy = Layout(self.size, self.family, self.serial)
        copy.slots = self.slots
        copy.layers = self.layers.translate(bytes(layer * (layer in layers) for layer in range(256)))
        return copy.compacted()

    def mask(self, layer: int) -> int:
        """The blocks of a layer as a number in which byte ``n`` is 1 or 0 for block ``n``."""
        return int.from_bytes(self.layers.translate(_only(layer)), "little")

    def unshared(self, other: Layout) -> Iterator[tuple[int, int]]:
        """The runs of blocks (first, end) that the two shards store in different places."""
        ours = {slot: layer for layer, slot in enumerate(self.slots)}
        theirs = bytes(other.layers)
        table = bytes(ours.get(slot, 255) for slot in other.slots).ljust(256, b"\xff")
        different = int.from_bytes(self.layers, "little") ^ int.from_bytes(theirs.translate(table), "little")
        return marked_runs(different.to_bytes(len(theirs), "little"))


@cache
def _only(layer: int) -> bytes:
    return bytes(number == layer for number in range(256))


def layer_runs(layers: bytes | bytearray) -> list[tuple[int, int, int]]:
    """The runs of equal layers: (first block, end, layer)."""
    if layers.count(layers[0]) == len(layers):
        return [(0, len(layers), layers[0])]
    return [(run.start(), run.end(), layers[run.start()]) for run in _RUN.finditer(layers)]


def runs_without(layers: bytearray, layer: int) -> list[tuple[int, int, int]]:
    """As ``layer_runs``, for all layers but one."""
    return [(*run.span(), run[0][0]) for run in _runs_without(layer).finditer(bytes(layers))]


@cache
def _runs_without(layer: int) -> re.Pattern[bytes]:
    return re.compile(rb"([^\x%02x])\1*" % layer)


def marked_runs(marks: bytes | bytearray) -> Iterator[tuple[int, int]]:
    """The runs (first, end) of bytes that are not zero."""
    return (run.span(1) for run in _NONZERO.finditer(marks.rstrip(b"\0")))


def runs_of(blocks: Iterable[int]) -> list[tuple[int, int]]:
    """The runs (first, end) of these numbers."""
    runs: list[tuple[int, int]] = []
    for block in sorted(blocks):
        runs.append((runs.pop()[0] if runs and runs[-1][1] == block else block, block + 1))
    return runs


def byte_ranges(runs: Iterable[tuple[int, int]], size: int) -> list[tuple[int, int]]:
    """(offset, length) of runs of blocks in a shard of ``size`` bytes."""
    return [(first << 12, min(end << 12, size) - (first << 12)) for first, end in runs]
