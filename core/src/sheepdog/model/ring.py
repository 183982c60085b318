"""Consistent hashing: which nodes, and which disks of a node, store an object.

Every node owns ``vnodes`` positions on a circle of 64-bit numbers. An object's primary is the owner of the first
position at or after the hash of its oid. Its other replica nodes (``holders``) are found by walking clockwise from
there, skipping each position whose zone is already used. A node that joins or leaves thus moves only the objects of its
own arcs. See docs/reference/data-model.md#placement.

Where vnodes belong to disks, each disk has its own positions, in proportion to its size. The ring inside the node has
the same positions, so an object is stored on the disk whose position selected its node. Adding or removing a disk moves
only the objects of its arcs, mostly to or from other nodes.

A ring is immutable, and each epoch has a new one. The replica nodes depend only on the position where the walk starts,
so walks are cached by position, and results also by oid. The positions are sorted on first use. Rings with the same
storage nodes share the positions and the caches, so a gateway-only node that joins or leaves changes no placement, and
costs the other nodes almost nothing.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from heapq import merge
from itertools import chain
from struct import Struct
from typing import TypeVar
from weakref import WeakValueDictionary

from sheepdog.model.disk_classes import NO_CLASSES, ClassMap
from sheepdog.model.hashing import fnv1a, hash_chain, hash_oid, sd_hash
from sheepdog.model.ids import is_data
from sheepdog.model.node import VNODES_DEFAULT, VNODES_MAX, Node, NodeDisk, NodeId, VnodeMode
from sheepdog.model.ordering import in_order
from sheepdog.model.vacancies import NO_VACANCIES, REPLICAS_MIN, Vacancies, follows_kept_ring

ZONES_MAX = 31  # further zones are not counted, because no object has more replicas or shards
CACHE_OIDS_MAX = 1 << 17  # cached placements for each ring and number of copies; about 20 MiB when full
DISK_POSITION_BYTES = 16 << 20  # disk space for one position on the ring of disks

_FLOAT = Struct("<f")
_U64 = 1 << 64
T = TypeVar("T")


def _identity(node: NodeId) -> bytes:
    """The bytes from which the positions of a node are hashed."""
    return node.address + node.port.to_bytes(2, "little")


@lru_cache(maxsize=8192)
def _node_positions(identity: bytes, count: int) -> tuple[int, ...]:
    """The positions of one node. They are cached across rings, because most nodes stay for the next epoch."""
    return hash_chain(sd_hash(identity), count)


@lru_cache(maxsize=8192)
def _disk_positions(identity: bytes, disk: int, count: int) -> tuple[int, ...]:
    """The positions of one disk of a node, where vnodes belong to disks. They are cached like those of nodes."""
    return hash_chain(_disk_start(identity, disk), count)


def _disk_start(identity: bytes, disk: int) -> int:
    return fnv1a(disk.to_bytes(8, "little"), sd_hash(identity))


def positions_of(node: Node) -> tuple[int, ...]:
    """The node's positions on the ring, before collisions with other nodes are resolved."""
    identity = _identity(node.id)
    if not node.disks:
        return _node_positions(identity, node.vnodes)
    return tuple(chain.from_iterable(_disk_positions(identity, disk.id, disk.vnodes) for disk in node.disks))


def _owners(places: Sequence[tuple[Sequence[int], T]]) -> dict[int, T]:
    """Maps each position to its owner.

    The original aborts if two vnodes collide. Here the later one takes the next free position, which gives the same
    result on every node, because all build the ring in the same order. Rings of large disks have a million positions
    and hardly ever a collision.
    """
    owners: dict[int, T] = {}
    for positions, owner in places:
        owners.update(dict.fromkeys(positions, owner))
    if len(owners) == sum(len(positions) for positions, _ in places):
        return owners
    owners = {}
    for positions, owner in places:
        for place in positions:
            position = place
            while position in owners:
                position = (position + 1) % _U64
            owners[position] = owner
    return owners


def _disk_key(path: str) -> bytes:
    """The bytes from which the positions of a disk are hashed: its path as given, without trailing slashes."""
    return (path.rstrip("/") or "/").encode("utf-8", "surrogateescape")


def node_disk(path: str, space: int) -> NodeDisk:
    """How a node announces one of its disks, where vnodes belong to disks.

    :param path: as the operator gave it.
    :param space: its recorded size in bytes.
    """
    return NodeDisk(sd_hash(_disk_key(path)), space)


class _Circle:
    """The positions of a set of storage nodes, and the caches of lookups in them."""

    __slots__ = ("__weakref__", "caches", "owners", "positions", "walks")

    def __init__(self, storage: Sequence[Node]) -> None:
        owners = _owners([(positions_of(node), node) for node in storage])
        self.positions = tuple(sorted(owners))
        self.owners = tuple(map(owners.__getitem__, self.positions))
        self.caches: dict[int, dict[int, tuple[Node, ...]]] = {}
        self.walks: dict[tuple[int, int], tuple[Node, ...]] = {}


# The keys are packed node records, which also contain the fields that do not count for equality.
_circles: WeakValueDictionary[tuple[bytes, ...], _Circle] = WeakValueDictionary()


class Ring:
    """The placement of one epoch. Immutable."""

    __slots__ = (
        "_kept",
        "_known",
        "_of_classes",
        "_plain",
        "classes",
        "kept_zones",
        "nodes",
        "storage",
        "vacancies",
        "with_disks",
        "zones",
    )  # fmt: skip

    nodes: tuple[Node, ...]
    """All members in order of (address, port), gateways included."""
    storage: tuple[Node, ...]
    """The members that store objects."""
    with_disks: tuple[Node, ...]
    """The members that have disks. This includes drained ones, and those whose disks round to no vnodes."""
    zones: int
    """The number of zones among ``storage``, at most 31. No object has more replicas or shards."""
    classes: ClassMap
    """The disk classes of the epoch."""
    vacancies: Vacancies
    """Those of ``classes``. Of the methods, only ``serving`` and ``serving_shards`` apply them."""
    kept_zones: int
    """As ``zones``, of the kept ring; 0 without one."""

    def __init__(self, nodes: Iterable[Node], classes: ClassMap = NO_CLASSES) -> None:
        self.classes, self.vacancies = classes, classes.vacancies
        kept = self.vacancies.kept
        self._kept = Ring(kept, replace(classes, vacancies=NO_VACANCIES)) if kept else None
        self.kept_zones = self._kept.zones if self._kept is not None else 0
        self._plain: Ring | None = None
        self._of_classes: dict[str, Ring] = {}
        self.nodes = tuple(sorted(nodes, key=lambda node: (node.id.address, node.id.port)))
        self.storage = tuple(node for node in self.nodes if node.vnodes > 0)
        self.with_disks = tuple(node for node in self.nodes if node.vnodes > 0 or node.space > 0)
        self.zones = min(len({node.zone for node in self.storage}), ZONES_MAX)
        self._known: _Circle | None = None

    @property
    def _circle(self) -> _Circle:
        found = self._known
        if found is None:
            records = tuple(node.pack() for node in self.storage)
            found = _circles.get(records)
            if found is None:
                found = _circles[records] = _Circle(self.storage)
            self._known = found
        return found

    @property
    def present(self) -> set[NodeId]:
        """The members, except those that run without their disks. Whatever these have stored is here."""
        return {node.id for node in self.nodes if not node.lacks_disks}

    @property
    def places(self) -> object:
        """An object that is identical for all rings with the same storage nodes."""
        return self._circle

    @property
    def positions(self) -> tuple[int, ...]:
        """All vnode positions, ascending."""
        return self._circle.positions

    @property
    def plain(self) -> Ring:
        """The ring that the epoch would have without its vacancies."""
        if self._plain is None and self.vacancies:
            self._plain = Ring(self.nodes, replace(self.classes, vacancies=NO_VACANCIES))
        return self._plain or self

    def is_on_kept_ring(self, oid: int, policy: int) -> bool:
        """Whether the kept ring of this epoch places an object that has this policy (``model.vacancies``)."""
        return self.kept_zones > 0 and is_data(oid) and follows_kept_ring(policy, self.kept_zones)

    @property
    def layout_zones(self) -> int:
        """The same as ``kept_zones``."""
        return self.kept_zones

    def serving(self, oid: int, copies: int, name: str = "") -> tuple[Node, ...]:
        """As ``holders_in``, for a data object that the kept ring of this epoch places.

        The next node of the kept ring fills a vacant position only if too few replicas would be left.
        """
        assert self._kept is not None, "the epoch has no kept ring"
        found, vacant = self._kept.holders_in(name, oid, copies), self.vacancies.vacant
        left = tuple(node for node in found if node.id not in vacant) if vacant else found
        if len(left) < min(copies, REPLICAS_MIN):
            return tuple(node for node in self._kept.holders_in(name, oid, copies + 1) if node.id not in vacant)
        return left

    def serving_shards(self, oid: int, shards: int, name: str = "") -> list[tuple[int, Node]]:
        """As ``serving``, for an erasure-coded object. Each node comes with the index of its shard."""
        assert self._kept is not None, "the epoch has no kept ring"
        placed = enumerate(self._kept.holders_in(name, oid, shards))
        return [one for one in placed if one[1].id not in self.vacancies.vacant]

    def holders_in(self, name: str, oid: int, copies: int) -> tuple[Node, ...]:
        """As ``holders``, for an object of that disk class, or of none.

        If the class has too few zones, other zones make up for them. An object thus has as many shards as it would have
        without a class, and no rule about redundancy needs to know of classes.
        """
        if not name:
            return self.holders(oid, copies)
        found = self.of_class(name).holders(oid, copies)
        if len(found) >= min(copies, self.zones):
            return found
        taken = {node.zone for node in found}
        return (*found, *(node for node in self.holders(oid, copies) if node.zone not in taken))[:copies]

    def of_class(self, name: str) -> Ring:
        """The ring of the storage nodes that have disks of a class."""
        if name not in self._of_classes:
            self._of_classes[name] = self.with_sizes(self.classes.sizes.get(name, {}))
        return self._of_classes[name]

    def with_sizes(self, sizes: Mapping[str, int]) -> Ring:
        """The ring of those storage nodes that have a size here, by ``address:port``, with vnodes in proportion."""
        sized = (replace(node, space=size, disks=()) for node in self.storage if (size := sizes.get(node.id.text)))
        return Ring(replace(node, vnodes=node.vnodes or 1) for node in auto_vnodes(sized))

    def holders(self, oid: int, copies: int) -> tuple[Node, ...]:
        """The nodes that store ``oid``, with the primary first.

        These are min(copies, zones) nodes, each in another zone; none if no node has storage.
        """
        caches = self._circle.caches
        cache = caches.get(copies)
        if cache is None:
            cache = caches[copies] = {}
        found = cache.get(oid)
        if found is None:
            if len(cache) >= CACHE_OIDS_MAX:
                cache.clear()
            found = cache[oid] = self.holders_from(hash_oid(oid), copies)
        return found

    def walk(self, position: int, copies: int) -> tuple[tuple[Node, int], ...]:
        """As ``holders``, from any position, with the position of the vnode that selected each node."""
        positions, owners = self._circle.positions, self._circle.owners
        wanted = min(copies, self.zones)
        count = len(positions)
        start = bisect_left(positions, position)
        taken: set[int] = set()
        found: list[tuple[Node, int]] = []
        for step in range(count):
            if len(found) >= wanted:
                break
            at = (start + step) % count
            node = owners[at]
            if node.zone not in taken:
                taken.add(node.zone)
                found.append((node, positions[at]))
        return tuple(found)

    def holders_from(self, position: int, copies: int) -> tuple[Node, ...]:
        """As ``holders``, for an object with that hash."""
        circle = self._circle
        start = bisect_left(circle.positions, position)
        walk = circle.walks.get((start, copies))
        if walk is None:
            walk = circle.walks[start, copies] = tuple(node for node, _ in self.walk(position, copies))
        return walk

    def __repr__(self) -> str:
        return f"Ring({len(self.storage)} of {len(self.nodes)} nodes store, zones={self.zones})"


def _single(number: float) -> float:
    """The nearest single-precision number, as the original calculates."""
    return float(_FLOAT.unpack(_FLOAT.pack(number))[0])


def auto_vnodes(nodes: Iterable[Node]) -> tuple[Node, ...]:
    """The same nodes with vnodes in proportion to their space, 128 for the mean of those that have any.

    Order is kept. A node without space becomes a gateway; if none has space the numbers stay as announced. Rounded to
    the nearest integer, ties to even, in single precision, so that all implementations agree.
    """
    members = tuple(nodes)
    spaces = [node.space for node in members if node.space > 0]
    if not spaces:
        return members
    mean = _single(sum(spaces) // len(spaces))
    vnodes = {
        space: min(round(VNODES_DEFAULT * _single(_single(space) / mean)), 0xFFFF)
        for space in {node.space for node in members}
    }
    return tuple(
        node if node.vnodes == vnodes[node.space] else replace(node, vnodes=vnodes[node.space]) for node in members
    )


def disk_vnodes(nodes: Iterable[Node]) -> tuple[Node, ...]:
    """The same nodes with the numbers of vnodes that their disks have together. Order is kept."""
    return tuple(replace(node, vnodes=min(sum(disk.vnodes for disk in node.disks), VNODES_MAX)) for node in nodes)


def weighted_ring(nodes: Iterable[Node], mode: VnodeMode, *, auto: bool, classes: ClassMap = NO_CLASSES) -> Ring:
    """The ring that these members form.

    Drained nodes get no vnodes, and the others get those that they will have when the drained ones have left. But while
    failures leave the others too few zones, the drained nodes store again: they may have the last copies.

    Sick nodes get none either.

    :param auto: vnodes follow from the space of each node, and are not those that it announces.
    """

    def weigh(some: Sequence[Node]) -> Sequence[Node]:
        return disk_vnodes(some) if mode is VnodeMode.DISK else auto_vnodes(some) if auto else some

    everyone, sick = tuple(nodes), classes.vacancies.sick
    members = [node for node in everyone if node.id not in sick]
    aside = [replace(node, vnodes=0) for node in everyone if node.id in sick]
    others = weigh([node for node in members if not node.drain_zones])
    if len({node.zone for node in others if node.vnodes}) < max((node.drain_zones for node in members), default=0):
        return Ring([*weigh(members), *aside], classes)
    return Ring([*others, *aside, *(replace(node, vnodes=0) for node in members if node.drain_zones)], classes)


class DiskRing:
    """Computes which of a node's disks stores an object. Immutable.

    :param disks: pairs of the path as the operator gave it and the recorded size in bytes. Trailing slashes are
        ignored.
    :param node: set if vnodes belong to disks. The positions are then those of that node's vnodes.
    """

    __slots__ = ("_disks",)

    def __init__(self, disks: Iterable[tuple[str, int]], node: NodeId | None = None) -> None:
        self._disks: list[tuple[Sequence[int], str]] = []
        for path, weight_bytes in sorted(disks):
            if node is None:
                positions = _sorted_chain(sd_hash(_disk_key(path)), -(-weight_bytes // DISK_POSITION_BYTES))
            else:
                disk = node_disk(path, weight_bytes)
                positions = _sorted_chain(_disk_start(_identity(node), disk.id), disk.vnodes)
            if positions:
                self._disks.append((positions, path))

    @property
    def positions(self) -> tuple[int, ...]:
        """All positions on the ring, ascending."""
        return tuple(merge(*(positions for positions, _ in self._disks)))

    def disk_of(self, oid: int) -> str:
        """The path of the disk where ``oid`` belongs, as it was given.

        :raises LookupError: no disk has any space.
        """
        if not self._disks:
            raise LookupError("no disk with space to place an object on")
        start, nearest, found = hash_oid(oid), 2 * _U64, ""
        for positions, path in self._disks:
            at = bisect_left(positions, start)
            position = positions[at] if at < len(positions) else positions[0] + _U64
            if position < nearest:
                nearest, found = position, path
        return found


@lru_cache(maxsize=128)
def _sorted_chain(start: int, count: int) -> Sequence[int]:
    """The positions of one disk, 60,000 for each TB.

    All rings with that disk share them, because the event loop makes a new ring when a disk fails.
    """
    return array("Q", in_order(hash_chain(start, count)))
