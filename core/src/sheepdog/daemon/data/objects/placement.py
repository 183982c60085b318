"""Computes an object's nodes and redundancy scheme, from the ring, the volume table and the redundancy plugins.

Every request needs the result, so it is cached for each object until the ring changes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from typing import NamedTuple

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.schemes import scheme_for, unit_of
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.ids import TYPE_BITS, VID_MASK, VID_SHIFT, always_replicated, object_bytes, vid_of
from sheepdog.model.node import Node, NodeId
from sheepdog.model.placement import Placing
from sheepdog.model.ring import Ring

CACHE_MAX = 1 << 16

SchemeOf = Callable[[int, int], RedundancyScheme]  # policy byte, number of shards


class ReplicaNodes(NamedTuple):
    """The nodes of an object, in order. Many objects share one instance, because comparing node ids is slow."""

    nodes: tuple[Node, ...]
    ids: tuple[NodeId, ...]
    positions: Mapping[int, NodeId]  # in order; the position of a vacant erasure-coded shard is left out
    position: int  # of this sheep, or -1
    others: tuple[NodeId, ...]
    links: tuple[PeerLink, ...]
    replica_set: frozenset[PeerLink]  # equal for the same other nodes, in whatever order

    @classmethod
    def of(cls, placed: Mapping[int, Node], me: NodeId, peers: PeerPool) -> ReplicaNodes:
        positions = {at: node.id for at, node in placed.items()}
        ids, own = tuple(positions.values()), next((at for at, node in positions.items() if node == me), -1)
        others = tuple(node for node in ids if node != me)
        links = tuple(map(peers.link, others))
        return cls(tuple(placed.values()), ids, positions, own, others, links, frozenset(links))


class Placement:
    """The nodes of one object in one ring, with the derived values that every request needs."""

    __slots__ = (
        "copies",
        "here",
        "identical",
        "index",
        "links",
        "local",
        "object_bytes",
        "others",
        "placed_as",
        "placing",
        "policy",
        "positions",
        "primary",
        "primary_link",
        "replica",
        "replica_nodes",
        "replica_set",
        "ring",
        "scheme",
        "shard_bytes",
        "short",
        "unit_bytes",
        "writes_well",
    )  # fmt: skip

    def __init__(
        self,
        oid: int,
        placing: Placing,
        ring: Ring,
        replica_nodes: ReplicaNodes,
        scheme: RedundancyScheme,
        bytes_: int,
        striped_bytes: int,
        unit_bytes: int = 0,
    ) -> None:
        self.ring = ring  # the placement is valid only for this ring
        self.replica = ShardKey(oid, REPLICA)  # the key of a replica
        self.placing = placing
        self.placed_as = placing.placement_oid(oid)  # equal for objects that are always placed together
        _, self.replica_nodes, self.positions, self.index, self.others, self.links, self.replica_set = replica_nodes
        self.scheme = scheme
        self.policy = scheme.policy
        self.copies = scheme.shards
        self.unit_bytes = unit_bytes  # of the scheme; 0 if only the plugin knows its layout
        self.object_bytes = bytes_
        self.shard_bytes = bytes_ if scheme.identical else scheme.shard_bytes(striped_bytes)  # of each shard's file
        self.local = self.index >= 0  # a shard belongs here
        self.primary = self.replica_nodes[0] if self.replica_nodes else None
        self.here = self.index == 0 or (self.index == 1 and 0 not in self.positions)  # we are the primary
        self.primary_link = self.links[0] if self.links and not self.here else None
        self.identical = scheme.identical
        self.short = len(self.replica_nodes) < scheme.shards and ring.zones < scheme.shards  # too few zones
        self.writes_well = False  # the last small write to our copy succeeded; no promise for the next one

    def replica_nodes_in(self, ring: Ring, copies: int = 0) -> tuple[NodeId, ...]:
        """The nodes of the object under another ring, and with ``copies`` for another number of replicas."""
        nodes = self.placing.nodes_of(ring, self.replica.oid, copies or self.copies, self.policy)
        return tuple(node.id for node in nodes)

    def positions_in(self, ring: Ring) -> dict[int, NodeId]:
        """As ``positions``, under another ring."""
        return {at: node.id for at, node in self.placing.positions_of(ring, self.replica.oid, self.copies, self.policy)}

    @property
    def is_on_kept_ring(self) -> bool:
        """Whether the kept ring of the epoch places the object (``model.vacancies``)."""
        return self.ring.is_on_kept_ring(self.replica.oid, self.policy)


class PlainObjects(dict[int, Placement | None]):
    """The placements of the objects whose writes need no further checks, and ``None`` for all others.

    A *plain* object is a data object of a known volume that is no snapshot, with enough zones for all its shards.
    Entries are computed on first use. ``Placer.plain`` drops them all when the ring or the volume table changes.
    """

    def __init__(self, placer: Placer, ring: Ring, vdis: VdiTable) -> None:
        super().__init__()
        self.ring = ring
        self.edition = vdis.edition
        self._vdis = vdis
        self._placer = placer

    def __missing__(self, oid: int) -> Placement | None:
        if len(self) > CACHE_MAX:
            self.clear()
        placement = None
        vid = oid >> VID_SHIFT & VID_MASK
        if not oid & TYPE_BITS and vid in self._vdis.schemes and vid not in self._vdis.snapshots:
            try:
                placement = self._placer.placement(oid)
            except Exception:  # of a redundancy plugin; it recurs on the slow path, and fails one request
                return None
            if placement.short:
                placement = None
        self[oid] = placement
        return placement


class Placer:
    """Answers ``placement(oid)`` for the current ring."""

    def __init__(self, state: SheepState, scheme_of: SchemeOf, peers: PeerPool) -> None:
        self._state = state
        self._peers = peers
        self._scheme_of = scheme_of
        self._ring: Ring | None = None
        self._cache: dict[int, tuple[Placement, tuple[int, ...]]] = {}
        # By the identities of the nodes, which the value keeps, and by their positions if these may have a gap.
        self._replica_nodes: dict[tuple[int, ...], ReplicaNodes] = {}
        self._plain = PlainObjects(self, state.ring, state.vdis)

    def placement(self, oid: int, copies: int = 0, policy: int = 0) -> Placement:
        """Where ``oid`` belongs now.

        :param copies: what the request says; used only for volumes that this sheep has not heard of.
        """
        state = self._state
        ring = state.ring
        if ring is not self._ring or len(self._cache) > CACHE_MAX:
            self._cache, self._replica_nodes = {}, {}
            self._ring = ring
        known = state.vdis.schemes.get(oid >> VID_SHIFT & VID_MASK)
        entry, placing = self._cache.get(oid), state.vdis.placing
        if entry is not None and entry[0].placed_as == placing.placement_oid(oid):
            asked = entry[1]
            if asked is known or asked == (known or (copies, policy)):
                return entry[0]
        asked = known or (copies, policy)
        if known is not None:
            copies, policy, shift, unit_shift = known
        else:
            shift, unit_shift = state.block_size_shift or 22, 0
            copies = copies or state.copies or 1
            policy = policy or (state.copy_policy if copies == state.copies else 0)
        if always_replicated(oid):
            policy = 0
        scheme = scheme_for(oid, self._scheme_of(policy, copies), unit_shift)
        nodes = placing.nodes_of(ring, oid, scheme.shards, policy)
        identities = tuple(map(id, nodes))
        if policy and ring.kept_zones:
            identities += tuple(at for at, _ in placing.positions_of(ring, oid, scheme.shards, policy))
        replica_nodes = self._replica_nodes.get(identities)
        if replica_nodes is None:
            placed = dict(placing.positions_of(ring, oid, scheme.shards, policy))
            replica_nodes = self._replica_nodes[identities] = ReplicaNodes.of(placed, state.me.id, self._peers)
        # Every shard has the size of a data object's shard, even for attributes, which are smaller.
        sizes = object_bytes(oid, shift), 1 << shift, unit_of(oid, unit_shift)
        made = Placement(oid, placing, ring, replica_nodes, scheme, *sizes)
        self._cache[oid] = (made, asked)
        return made

    def forget(self, vids: Set[int]) -> None:
        """Drops the cached placements of the objects of these volumes."""
        for oid in [oid for oid in self._cache if oid >> VID_SHIFT & VID_MASK in vids]:
            del self._cache[oid]

    def locator(self, ring: Ring, lowered: Mapping[int, int] | None = None) -> Callable[[int], int | None]:
        """A function that gives the index of this node's shard of an object in that ring, or ``None`` if it has none.

        It is for passes over many objects: it is several times as fast as ``placement``, and leaves that cache alone.

        :param lowered: by vid, a number of replicas that counts instead of a higher one.
        """
        me, vdis = self._state.me.id, self._state.vdis
        zone = next((node.zone for node in ring.nodes if node.id == me), None)  # cheaper to compare than ids
        known: dict[int, tuple[tuple[int, ...] | None, int, bool, int]] = {}  # by the id without its index

        def locate(oid: int) -> int | None:
            vid, entry = oid >> VID_SHIFT & VID_MASK, known.get(oid >> VID_SHIFT)
            if entry is None or entry[0] is not vdis.schemes.get(vid):
                one = self.placement(oid)
                copies = min(one.copies, lowered.get(vid, one.copies)) if lowered and one.identical else one.copies
                entry = known[oid >> VID_SHIFT] = vdis.schemes.get(vid), copies, one.identical, one.policy
            for at, node in vdis.placing.positions_of(ring, oid, entry[1], entry[3]):
                if node.zone == zone and node.id == me:
                    return REPLICA if entry[2] else at
            return None

        return locate

    def plain(self) -> PlainObjects:
        """The current cache of plain objects. The caller must not keep it."""
        state = self._state
        known = self._plain
        if known.ring is not state.ring or known.edition is not state.vdis.edition:
            known = self._plain = PlainObjects(self, state.ring, state.vdis)
        return known

    def has_form(self, key: ShardKey) -> bool:
        """Whether the key is that of a replica for a replicated object, or of a shard for an erasure-coded one."""
        known = self._state.vdis.schemes.get(vid_of(key.oid))
        return known is None or always_replicated(key.oid) or (key.index == REPLICA) == (not known[1])

    def writable(self, oid: int) -> bool:
        """Data objects of snapshots are read-only."""
        vid, vdis = oid >> VID_SHIFT & VID_MASK, self._state.vdis
        return bool(oid & TYPE_BITS) or not (vid in vdis.snapshots if vid in vdis.schemes else vdis.readonly(vid))
