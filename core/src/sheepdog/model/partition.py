"""Which members must leave so that all remaining members can reach each other.

That is a minimum vertex cover of the graph whose edges are the broken paths. Zones count before nodes, because an
object loses a replica or shard with each zone, however many nodes that has. The search is exact for up to ``EXACT_MAX``
affected members. Beyond that, the members that are cut off from the most zones and nodes leave first, which is also
exact for the usual faults: isolated hosts, and a network that has split in two.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sheepdog.model.node import NodeId

EXACT_MAX = 16

_Graph = dict[int, frozenset[int]]  # position of a member -> those that it cannot talk to


class Candidate(NamedTuple):
    """A member. ``stores``: it has disks. ``votes``: the cluster driver's quorum counts on it."""

    node: NodeId
    stores: bool = True
    votes: bool = False
    zone: int = 0


def members_to_drop(members: Sequence[Candidate], broken: Iterable[tuple[NodeId, NodeId]]) -> list[NodeId]:
    """The cheapest set of members that includes one end of every broken path.

    Its storage nodes lie in the fewest zones. Then it has the fewest storage nodes, the fewest members, the fewest
    voters, and the youngest members.

    :param members: oldest first.
    """
    position = {member.node: at for at, member in enumerate(members)}
    graph: _Graph = {}
    for one, other in broken:
        if one != other and one in position and other in position:
            for a, b in ((position[one], position[other]), (position[other], position[one])):
                graph[a] = graph.get(a, frozenset()) | {b}

    def zones(some: frozenset[int]) -> int:
        return len({members[at].zone for at in some if members[at].stores})

    def cost(dropped: frozenset[int]) -> tuple[int, int, int, int, int, list[int]]:
        stores, votes = sum(members[at].stores for at in dropped), sum(members[at].votes for at in dropped)
        return zones(dropped), stores, len(dropped), votes, -sum(dropped), sorted(dropped)

    def cover(graph: _Graph, dropped: frozenset[int]) -> frozenset[int]:
        if not graph:
            return dropped
        worst = max(graph, key=lambda at: (max(zones(graph[at]), 1), len(graph[at]), at))
        choices = [frozenset({worst})]
        if len(graph) <= EXACT_MAX or not any(members[at].stores for at in graph[worst]):
            choices.append(graph[worst])  # keep it, and drop all that cannot reach it
        if len(graph) > EXACT_MAX:
            choices = [min(choices, key=cost)]
        return min((cover(_without(graph, gone), dropped | gone) for gone in choices), key=cost)

    return [members[at].node for at in sorted(cover(graph, frozenset()))]


def _without(graph: _Graph, gone: frozenset[int]) -> _Graph:
    return {at: rest for at, others in graph.items() if at not in gone and (rest := others - gone)}
