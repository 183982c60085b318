"""Computes which objects move between which nodes when the membership changes.

Most of the ring stays the same. The replica nodes differ only in the arcs from which a walk meets a position that was
added, removed or given to another owner. In a cluster of a hundred nodes, a change of one node thus affects a few
hundred arcs, and each other node exchanges objects with only a few nodes.

Results are cached for as long as both rings exist.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import TypeAlias
from weakref import WeakKeyDictionary

from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring, positions_of

POSITIONS_MAX = 1024  # with more changed positions, the computation takes longer than it saves

ReplicaNodes: TypeAlias = tuple[NodeId, ...]
Moves: TypeAlias = frozenset[tuple[ReplicaNodes, ReplicaNodes]]

_found: WeakKeyDictionary[object, WeakKeyDictionary[object, dict[frozenset[int], Moves | None]]] = WeakKeyDictionary()


def moves(before: Ring, now: Ring, widths: Iterable[int]) -> Moves | None:
    """The distinct pairs (replica nodes before, replica nodes now) of all objects whose replica nodes have changed.

    :param widths: the numbers of replicas or shards that objects have.
    :returns: ``None`` if that would take too long, as with disk classes or a kept ring, or a ring has no storage node.
    """
    if not before.storage or not now.storage or before.classes or now.classes:
        return None
    if before.vacancies.kept or now.vacancies.kept:
        return None
    of_before = _found.setdefault(now.places, WeakKeyDictionary()).setdefault(before.places, {})
    wanted = frozenset(widths)
    if wanted not in of_before:
        of_before[wanted] = _moves(before, now, wanted)
    return of_before[wanted]


def _moves(before: Ring, now: Ring, widths: frozenset[int]) -> Moves | None:
    changed = _changed(before, now)
    if len(changed) > POSITIONS_MAX:
        return None
    found: set[tuple[ReplicaNodes, ReplicaNodes]] = set()
    for width in sorted(widths):
        for start in _starts(before, changed, width) | _starts(now, changed, width):
            old, new = (tuple(node.id for node in ring.holders_from(start, width)) for ring in (before, now))
            if old != new:
                found.add((old, new))
    return frozenset(found)


def _changed(before: Ring, now: Ring) -> set[int]:
    """The positions that were added or removed, or whose owner or zone has changed."""

    def owned(ring: Ring) -> dict[tuple[object, ...], Node]:
        return {(node.id, node.zone, node.vnodes, node.disks): node for node in ring.storage}

    old, new = owned(before), owned(now)
    zones = {node.id: node.zone for node in before.storage}
    gone = {node.id: positions_of(node) for key, node in old.items() if key not in new}
    changed: set[int] = set()
    for key, node in new.items():
        if key not in old:
            positions = set(positions_of(node))
            if zones.get(node.id) == node.zone:
                positions ^= set(gone.pop(node.id))
            changed |= positions
    return changed.union(*gone.values())


def _starts(ring: Ring, changed: set[int], width: int) -> set[int]:
    """Positions from which a walk meets one of those that changed. Each stands for the arc that it ends."""
    positions = ring.positions
    starts = set()
    for position in changed:
        at = bisect_left(positions, position)
        if at == len(positions) or positions[at] != position:
            starts.add(position)  # it ends an arc of the other ring; any point of that arc gives the same nodes here
            continue
        for back in range(len(positions)):
            start = positions[at - back]
            if all(met != position for _, met in ring.walk(start, width)):
                break
            starts.add(start)
    return starts
