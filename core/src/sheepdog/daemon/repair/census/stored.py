"""The inventories of all members, and what they say about the objects of a group.

A shard counts only if it is certainly the newest version. That is decided as recovery does it
(``recovery.decide.newest``), for all objects of a group at once. The search goes from the present epoch backwards, and
asks the replica nodes of each. It continues to an older epoch only for the objects that one of them lacks, which proves
that they were not written then.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import NamedTuple

from sheepdog.daemon.repair.recovery.records.groups import (
    LIVE,
    SHIFT,
    Versions,
    at_least,
    oids_of,
    unpack_versions,
    vid_of_group,
)
from sheepdog.daemon.state import SheepState
from sheepdog.model.ids import REPLICA, always_replicated
from sheepdog.model.node import NodeId
from sheepdog.model.policy import data_shards
from sheepdog.model.ring import Ring

Place = tuple[NodeId, int]  # a node and a shard index


@dataclass(slots=True)
class NodeInventory:
    """The inventory that one member has reported.

    :param lossy: up to this epoch, its lack of a shard proves nothing.
    :param clean: the newest clean epoch that it knows.
    :param recovering: it knows that it lacks shards.
    :param answered: the number of the last question that it has answered.
    """

    groups: dict[int, bytes] = field(default_factory=dict)
    lossy: int = 0
    clean: int = 0
    recovering: bool = False
    answered: object = None


class Verdict(NamedTuple):
    """The objects of a group that can be read, and those among them that are degraded or misplaced."""

    readable: int = 0
    degraded: int = 0
    misplaced: int = 0


class _Found(NamedTuple):
    """The search result for one group. Each map has a bitmap of objects for each node and shard index."""

    expected: dict[Place, int]
    placed: dict[Place, int]
    current: dict[Place, int]
    unproved: dict[Place, int]  # what recovery would take if it finds nothing else


def scheme_of(state: SheepState, vid: int) -> tuple[int, int]:
    """The number of shards and the policy byte of the objects that have this vid in their ids."""
    copies, policy, _ = state.vdis.scheme_of(vid) or (0, 0, 0)
    return (copies, policy) if copies else (state.copies or 1, state.copy_policy)


class Stored:
    """Evaluates groups by these inventories.

    :param rings: by epoch, from the present one back to the last clean one.
    """

    def __init__(self, state: SheepState, nodes: Mapping[NodeId, NodeInventory], rings: Mapping[int, Ring]) -> None:
        self._state = state
        self._nodes = nodes
        self._rings = rings

    def without(self, gone: Collection[NodeId]) -> Stored:
        """The same view without these members."""
        return Stored(self._state, {node: its for node, its in self._nodes.items() if node not in gone}, self._rings)

    def objects(self, group: int) -> int:
        """The objects of which some member has any shard."""
        return _union(self._versions(group))

    def verdict(self, group: int) -> Verdict:
        """The condition of the objects. Those that are not in it cannot be read."""
        copies, policy = self._scheme(group)
        need, found = data_shards(policy), self._search(group)
        current = _distinct(found.current)
        either = {place: found.current.get(place, 0) | bits for place, bits in found.unproved.items()}
        readable = at_least(need, _distinct(found.current | either))
        whole = at_least(copies, current) & at_least(copies, _by_node(found.current))
        complete = at_least(copies, found.placed.values())
        return Verdict(readable, readable & ~whole, whole & ~complete)

    def lacking(self, group: int, bits: int) -> set[NodeId]:
        """The members that lack their own shard of one of these objects."""
        found = self._search(group)
        missing = (place for place, its in found.expected.items() if its & bits & ~found.placed.get(place, 0))
        return {node for node, _ in missing if node in self._nodes}

    def sources(self, oid: int) -> list[NodeId]:
        """The members from which a replicated object can be read, the best first."""
        found, bit = self._search(oid >> SHIFT), 1 << oid % (1 << SHIFT)
        places = (place for some in found[1:] for place, bits in some.items() if bits & bit)
        return list(dict.fromkeys(node for node, _ in places))

    def _scheme(self, group: int) -> tuple[int, int]:
        copies, policy = scheme_of(self._state, vid_of_group(group))
        return copies, 0 if always_replicated(group << SHIFT) else policy

    def _versions(self, group: int) -> dict[NodeId, Versions]:
        return {node: unpack_versions(its.groups[group]) for node, its in self._nodes.items() if group in its.groups}

    def _search(self, group: int) -> _Found:
        copies, policy = self._scheme(group)
        versions = {  # without the shards of another redundancy, which a move stages or leaves behind
            node: [one for one in its if (one[0] == REPLICA) == (not policy)]
            for node, its in self._versions(group).items()
        }
        found, unwritten = _Found({}, {}, {}, {}), _union(versions)
        for number, (epoch, ring) in enumerate(self._rings.items()):
            if not unwritten:
                break
            proved = unwritten if min(copies, ring.zones) < data_shards(policy) else 0
            for place, bits in self._expected(ring, group, unwritten, copies, policy).items():
                node, index = place
                live = valid = 0
                for its_index, its_epoch, its_bits in versions.get(node, ()):
                    if its_index == index:
                        live |= its_bits if its_epoch == LIVE else 0
                        valid |= its_bits if its_epoch == LIVE or its_epoch >= epoch else 0
                if not number:
                    found.expected[place], found.placed[place] = bits, bits & live
                found.current[place] = found.current.get(place, 0) | bits & valid
                if node in self._nodes and epoch > self._nodes[node].lossy:
                    proved |= bits & ~valid
            for place, bits in _readdressed(versions, ring, epoch):
                found.current[place] = found.current.get(place, 0) | bits & unwritten
            unwritten &= proved & _uncounted(versions, found.current)
        for node, its in versions.items() if unwritten else ():
            for index, _, bits in its:
                found.unproved[node, index] = found.unproved.get((node, index), 0) | bits & unwritten
        return found

    def _expected(self, ring: Ring, group: int, bits: int, copies: int, policy: int) -> dict[Place, int]:
        """Where these objects belong in the epoch of that ring."""
        if not policy and len(ring.storage) == ring.zones <= copies and not ring.vacancies.kept:
            return {(node.id, REPLICA): bits for node in ring.storage}
        by_identity: dict[tuple[int, int], int] = {}  # hashing a node's id would take most of the time
        ids: dict[int, NodeId] = {}
        positions_of = self._state.vdis.placing.positions_of
        for oid, bit in oids_of(group, bits):
            for position, node in positions_of(ring, oid, copies, policy):
                key = id(node), position if policy else REPLICA
                ids[key[0]] = node.id
                by_identity[key] = by_identity.get(key, 0) | bit
        found: dict[Place, int] = {}
        for (identity, index), its in by_identity.items():
            found[ids[identity], index] = found.get((ids[identity], index), 0) | its
        return found


def _union(versions: Mapping[NodeId, Versions]) -> int:
    return reduce(or_, (bits for its in versions.values() for _, _, bits in its), 0)


def _uncounted(versions: Mapping[NodeId, Versions], counted: Mapping[Place, int]) -> int:
    """The objects that have further shards."""
    rest = (bits & ~counted.get((node, index), 0) for node, its in versions.items() for index, _, bits in its)
    return reduce(or_, rest, 0)


def _readdressed(versions: Mapping[NodeId, Versions], ring: Ring, epoch: int) -> Iterator[tuple[Place, int]]:
    """The stale versions of that epoch on nodes that had another address then."""
    for node, its in versions.items():
        for index, its_epoch, bits in its:
            if its_epoch == epoch and all(member.id != node for member in ring.nodes):
                yield (node, index), bits


def _distinct(shards: Mapping[Place, int]) -> list[int]:
    """Each replica counts, but an erasure-coded shard counts once, however many nodes have it."""
    return _merged(shards, lambda place: place if place[1] == REPLICA else place[1])


def _by_node(shards: Mapping[Place, int]) -> list[int]:
    """Each node counts once, because its shards of an object are lost together."""
    return _merged(shards, lambda place: place[0])


def _merged(shards: Mapping[Place, int], key: Callable[[Place], object]) -> list[int]:
    found: dict[object, int] = {}
    for place, bits in shards.items():
        found[key(place)] = found.get(key(place), 0) | bits
    return list(found.values())
