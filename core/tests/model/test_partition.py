"""Which members leave when paths between them are broken."""

import itertools
import random

import pytest

from sheepdog.model.node import NodeId
from sheepdog.model.partition import Candidate, members_to_drop

NODES = [NodeId.of("10.0.0.1", port) for port in range(1, 101)]


def dropped(count, broken, *, gateways=(), voters=(), zones=(0,) * 100):
    members = [Candidate(node, at not in gateways, at in voters, zones[at]) for at, node in enumerate(NODES[:count])]
    return [NODES.index(node) for node in members_to_drop(members, [(NODES[a], NODES[b]) for a, b in broken])]


def test_smallest_set():
    """For random faults it covers every broken path, and no smaller set does."""
    rng = random.Random(1)
    for _ in range(200):
        count = rng.randrange(2, 9)
        broken = [pair for pair in itertools.permutations(range(count), 2) if rng.random() < 0.2]

        found = set(dropped(count, broken))

        assert all(found & set(pair) for pair in broken)
        for smaller in itertools.combinations(range(count), len(found) - 1) if found else ():
            assert not all(set(smaller) & set(pair) for pair in broken)


def test_fewest_zones():
    """For random faults and zones, no set that covers every broken path lies in fewer zones."""
    rng = random.Random(3)
    for _ in range(200):
        zones = [rng.randrange(4) for _ in range(7)]
        broken = [pair for pair in itertools.combinations(range(7), 2) if rng.random() < 0.3]
        sets = (set(some) for size in range(8) for some in itertools.combinations(range(7), size))
        covers = [some for some in sets if all(some & set(pair) for pair in broken)]

        found = set(dropped(7, broken, zones=zones))

        assert found in covers
        assert len({zones[at] for at in found}) == min(len({zones[at] for at in some}) for some in covers)


@pytest.mark.parametrize("nodes", [3, 20])
def test_an_isolated_host_with_many_nodes(nodes):
    """It leaves, although the two other hosts together have fewer nodes."""
    broken = itertools.product(range(nodes), (nodes, nodes + 1))

    assert dropped(nodes + 2, broken, zones=[0] * nodes + [1, 2]) == list(range(nodes))


def test_ties():
    """Gateways leave before storage nodes, then members without a vote, then the youngest."""
    assert dropped(3, [(0, 1)]) == [1]
    assert dropped(3, [(0, 1)], voters=[1]) == [0]
    assert dropped(3, [(0, 1), (0, 2)], gateways=[1, 2]) == [1, 2]


def test_large_cluster():
    """The smaller side of a split leaves, and many faults at once are decided too."""
    assert dropped(100, itertools.product(range(40), range(40, 100))) == list(range(40))
    rng = random.Random(2)
    broken = [(rng.randrange(50), rng.randrange(50, 100)) for _ in range(300)]
    found = set(dropped(100, broken))
    assert all(found & set(pair) for pair in broken)
