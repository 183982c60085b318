"""Computes how objects spread over the nodes of a ring, and how full the disks become when the ring changes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from sheepdog.model.census import ObjectCounts
from sheepdog.model.hosts import from_fields
from sheepdog.model.node import Node, NodeId
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.ring import Ring, auto_vnodes

FULL = 0.9  # fraction of a node's disks above which health reports a lack of space
CROWDED = 0.95  # fraction of a disk above which moves and copies pause, to leave the rest to guests
ARCS_MAX = 1 << 14  # a ring with more positions is sampled
ROUNDS = 60  # iterations of the search for weights
SKEW_MAX = 16  # the largest ratio of two nodes' weights per byte, so that small nodes keep enough vnodes
_CIRCLE = 1 << 64


class NodeSpace(NamedTuple):
    """The bytes that objects take on all disks of a node, and those that they could take."""

    used: int
    size: int


@dataclass(frozen=True, slots=True)
class NodeCapacity:
    """A node that has disks.

    :param share: the part of all stored bytes that the ring gives it, from 0 to 1.
    :param disks: path -> (used bytes, size in bytes). The size is the used space and the free space together.
    """

    name: str
    zone: int
    share: float
    disks: Mapping[str, tuple[int, int]]

    @property
    def used_bytes(self) -> int:
        """The used space of all its disks."""
        return sum(used for used, _ in self.disks.values())

    @property
    def size_bytes(self) -> int:
        """The size of all its disks."""
        return sum(size for _, size in self.disks.values())


@dataclass(frozen=True, slots=True)
class Capacity:
    """The space of a cluster. Usable and available bytes count guest data, stored with the default redundancy.

    :param usable_bytes: what the empty cluster could store before its first node is full.
    :param available_bytes: what can still be written before the first node is full.
    :param provisioned_bytes: the sizes of all volumes, without snapshots and hypervolumes.
    :param imbalance: how much fuller than the mean the ring makes the fullest node; 0.1 means a tenth.
    :param largest_zone: the nodes of the zone that has the most space, which is a host unless zones were named.
    :param rebuild_obstacle: why the other nodes could not rebuild its data if it were lost; empty if they could.
    :param rebuild_fill: how full the fullest of them would be then, as a fraction; 0 if there are too few zones.
    :param silent: the nodes that did not answer, and are missing from all figures.
    :param classes: the same figures for the disks and the volumes of each disk class.
    :param objects: the census of the whole cluster; ``None`` if there is none, and in ``classes``.
    """

    redundancy: str
    usable_bytes: int
    available_bytes: int
    provisioned_bytes: int
    imbalance: float
    largest_zone: tuple[str, ...]
    rebuild_obstacle: str
    rebuild_fill: float
    nodes: tuple[NodeCapacity, ...]
    silent: tuple[str, ...]
    classes: Mapping[str, Capacity] = field(default_factory=dict)
    objects: ObjectCounts | None = None

    def with_redundancy(self, guest_bytes: int, redundancy: str) -> int:
        """Converts usable or available bytes to another redundancy, such as ``4:2``; empty for the default one."""
        data, stored = _parts(self.redundancy)
        other_data, other_stored = _parts(redundancy or self.redundancy)
        return guest_bytes * stored * other_data // (data * other_stored)

    @property
    def zones(self) -> int:
        """The number of zones that store objects."""
        return len({node.zone for node in self.nodes if node.share})

    @property
    def raw_bytes(self) -> int:
        """The size of all disks."""
        return sum(node.size_bytes for node in self.nodes)

    @property
    def used_bytes(self) -> int:
        """The space that all replicas and shards take on the disks."""
        return sum(node.used_bytes for node in self.nodes)

    @property
    def fullest_disk(self) -> tuple[str, str, float]:
        """The node, the path and the fill level (from 0 to 1) of the fullest disk."""
        disks = ((node.name, *disk) for node in self.nodes for disk in node.disks.items())
        fills = ((name, path, used / max(size, 1)) for name, path, (used, size) in disks)
        return max(fills, key=lambda disk: disk[2], default=("", "", 0.0))

    @classmethod
    def unpack(cls, packed: Mapping[str, Any]) -> Capacity:  # Any: what CBOR carries
        """Reads what ``dataclasses.asdict`` made."""
        found = from_fields(cls, packed)
        nodes = (from_fields(NodeCapacity, node) for node in packed["nodes"])
        return replace(
            found,
            largest_zone=tuple(found.largest_zone),
            silent=tuple(found.silent),
            objects=from_fields(ObjectCounts, packed["objects"]) if packed.get("objects") else None,
            classes={name: cls.unpack(its) for name, its in packed.get("classes", {}).items()},
            nodes=tuple(replace(node, disks={path: (a, b) for path, (a, b) in node.disks.items()}) for node in nodes),
        )


@dataclass(frozen=True, slots=True)
class Balance:
    """The result of a search for better weights.

    :param before: the ``Capacity.imbalance`` of the weights that the cluster had.
    :param after: the imbalance of the new weights; equal to ``before`` if no gain is worth moving data.
    :param changed: whether the cluster has the new weights, and is moving data.
    """

    before: float
    after: float
    changed: bool


@dataclass(frozen=True, slots=True)
class SpacePlan:
    """What some work would do to the disks. It exists only for work that the cluster would admit.

    :param needed_bytes: what it would store, with all replicas or shards, before it frees anything.
    :param node: the node that would be the fullest then.
    :param fill: how full its disks would be, from 0 to 1.
    :param exact: ``False`` if the figures count whole objects, although a thin cluster may store less.
    """

    needed_bytes: int
    node: str
    fill: float
    exact: bool = True


def headroom(size: int, free: int) -> int:
    """The bytes that a disk can take before it reaches ``CROWDED``; negative if it is already fuller."""
    return free - int(size * (1 - CROWDED))


def shares(ring: Ring, width: int) -> dict[NodeId, float]:
    """The part of all stored bytes that each storage node gets, if every object has ``width`` replicas or shards."""
    positions = ring.positions
    if len(positions) > ARCS_MAX:
        positions = tuple(range(0, _CIRCLE, _CIRCLE // ARCS_MAX))
    found = dict.fromkeys((node.id for node in ring.storage), 0)
    for number, position in enumerate(positions):
        arc = (position - positions[number - 1]) % _CIRCLE or _CIRCLE
        for node, _ in ring.walk(position, width):
            found[node.id] += arc
    total = sum(found.values())
    return {node: part / total for node, part in found.items()}


def projected_fill(now: Ring, later: Ring, width: int, space: Mapping[NodeId, NodeSpace]) -> dict[NodeId, float]:
    """How full each storage node of ``later`` is after the data has moved there, from 0 to 1 and beyond.

    A node is never expected to free space, because it keeps what it hands over until recovery has finished.
    """
    stored = sum(one.used for one in space.values())
    before = shares(now, width)
    return {
        node: (space[node].used + stored * max(share - before.get(node, 0.0), 0.0)) / max(space[node].size, 1)
        for node, share in shares(later, width).items()
        if node in space
    }


def imbalance(spread: Mapping[NodeId, float], sizes: Mapping[NodeId, int]) -> float:
    """How much fuller than the mean the fullest node is with these ``shares``: 0.1 means a tenth."""
    total = sum(sizes[node] for node in spread)
    return max(share * total / max(sizes[node], 1) for node, share in spread.items()) - 1


def balanced_weights(nodes: Sequence[Node], sizes: Mapping[NodeId, int], width: int) -> dict[NodeId, int]:
    """The ``space`` that each node should announce so that the fullest one is as empty as possible.

    Vnodes in proportion to the sizes do not achieve that, for two reasons. Their positions are random. And a large node
    gets less than its part, because it can have only one shard of each object. So the search corrects each weight by
    the share that the real ring gives the node. It starts from the present weights, so that little data has to move.
    """
    total = sum(sizes[node.id] for node in nodes)
    weights = {node.id: float(node.space) for node in nodes}
    best, best_weights = float("inf"), {node.id: node.space for node in nodes}
    for number in range(ROUNDS):
        whole = {node: max(round(weight), 1) for node, weight in weights.items()}
        ring = Ring(auto_vnodes(replace(node, space=whole[node.id]) for node in nodes))
        spread = shares(ring, width)
        if len(spread) == len(nodes) and (found := imbalance(spread, sizes)) < best:
            best, best_weights = found, whole
        step = 1 - number / ROUNDS  # the steps shrink, because a single vnode changes a share abruptly
        per_byte = {
            node: weight / sizes[node] * (sizes[node] / total / spread[node] if node in spread else 2) ** step
            for node, weight in weights.items()
        }
        limit = min(per_byte.values()) * SKEW_MAX
        weights = {node: min(value, limit) * sizes[node] for node, value in per_byte.items()}
        scale = total / sum(weights.values())
        weights = {node: weight * scale for node, weight in weights.items()}
    return best_weights


def _parts(redundancy: str) -> tuple[int, int]:
    """The number of data shards and the number of all stored shards."""
    first, _, parity = redundancy.partition(":")
    return (int(first), int(first) + int(parity)) if parity else (1, int(first))


def stretch(redundancy: CopyPolicy, zones: int) -> float:
    """The bytes stored for each byte of guest data."""
    return min(redundancy.copies, max(zones, 1)) / redundancy.data
