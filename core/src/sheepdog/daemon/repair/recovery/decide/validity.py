"""Decides whether a node may serve a live shard.

A shard is valid only if it has belonged to its node in every epoch. One that belongs here, then elsewhere, and then
here again has missed the changes of the epoch in between. A temporary reduction of a volume's replica count is like an
epoch of its own. A shard that is not valid becomes stale, unless it is on *standby*: the node then applies the changes
that it misses, which is possible for as long as the same nodes serve under the same kept ring.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import pairwise
from typing import TypeAlias

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.model.ids import is_data
from sheepdog.model.moves import moves
from sheepdog.model.node import NodeId
from sheepdog.model.placement import Placing
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import REPLICAS_MIN, follows_kept_ring

Locate: TypeAlias = Callable[[int], int | None]
"""Gives the index of a node's shard of an object in one ring, or ``None`` if it has none."""


def index_on(node: NodeId | None, placing: Placing, ring: Ring, copies: int, policy: int, oid: int) -> int | None:
    """As ``Locate``."""
    placed = placing.positions_of(ring, oid, copies, policy)
    return next((at if policy else REPLICA for at, one in placed if one.id == node), None)


def excluded_in(key: ShardKey, epochs: Iterable[tuple[int, Locate | None]]) -> int:
    """The first of the epochs in which the shard has missed changes, or 0. One whose ring is unknown counts."""
    for epoch, locate in epochs:
        if locate is None or locate(key.oid) != key.index:
            return epoch
    return 0


def keeps_all(node: NodeId, rings: Iterable[Ring], policies: Collection[int], widths: Collection[int]) -> bool:
    """Whether the rings alone show that all shards of the node in the first one are valid in the others."""
    for before, now in pairwise(rings):
        was, its = before.vacancies, now.vacancies
        is_same = its.kept == (was.kept or before.storage) if its.kept else not was.kept
        if not is_same or node in its.vacant - was.vacant:
            return False
        if before.places is now.places and its.kept:
            continue
        # An epoch with the same storage nodes may have changed the redundancy of a volume.
        moved = None if before.places is now.places else moves(before.plain, now.plain, widths)
        coded = any(policies)  # also under a kept ring, which does not place the attributes
        if moved is None or any(
            node in old and (node not in new or (coded and old.index(node) != new.index(node))) for old, new in moved
        ):
            return False
    return True


def can_stand_by(oid: int, copies: int, policy: int, zones: int) -> bool:
    """Whether shards of the object can be on standby under a kept ring of so many zones."""
    return is_data(oid) and copies >= REPLICAS_MIN and follows_kept_ring(policy, zones)


def standby_lasts(node: NodeId, served: Ring | None, zones: int, now: Ring) -> bool:
    """Whether the ring ``now`` lets the node serve none of its standby shards.

    :param served: the ring under which the standby began; ``None`` if the node has served nothing then.
    :param zones: of the kept ring at that time.
    """
    if served is None:
        return now.vacancies.is_idle(node) and now.kept_zones == zones
    return (now.vacancies.kept, now.vacancies.vacant) == (served.vacancies.kept, served.vacancies.vacant)
