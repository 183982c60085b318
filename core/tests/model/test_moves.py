"""Compares the computed moves between two rings with the replica nodes of many objects."""

from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from sheepdog.model.moves import POSITIONS_MAX, moves
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring

OIDS = range(0, 400 << 40, 1 << 40)
NODES = st.builds(
    lambda number, vnodes, zone: Node(NodeId.of(f"10.0.0.{number}", 7000), vnodes, zone),
    st.integers(1, 12), st.integers(0, 12), st.integers(0, 6),
)  # fmt: skip
MEMBERS = st.lists(NODES, max_size=10, unique_by=lambda node: node.id)
WIDTHS = st.sets(st.integers(1, 5), min_size=1, max_size=3)


def pairs(before: Ring, now: Ring, widths: set[int]) -> set[tuple[tuple[NodeId, ...], tuple[NodeId, ...]]]:
    """As ``moves``, of some objects."""
    found = {
        tuple(tuple(node.id for node in ring.holders(oid, width)) for ring in (before, now))
        for oid in OIDS
        for width in widths
    }
    return {(old, new) for old, new in found if old != new}


@settings(deadline=None)
@given(MEMBERS, MEMBERS, WIDTHS)
def test_whatever_changes(first: list[Node], second: list[Node], widths: set[int]) -> None:
    """The result includes every move, whichever nodes join, leave, or change their weight or zone."""
    before, now = Ring(first), Ring(second)

    told = moves(before, now, widths)

    if told is None:
        assert not before.storage or not now.storage
    else:
        assert pairs(before, now, widths) <= told
        assert all(old != new for old, new in told)


def test_one_of_many() -> None:
    """When one of a hundred leaves, each of the others gets something from a few."""
    nodes = [Node(NodeId.of(f"10.0.0.{number}", 7000), 128, number) for number in range(1, 101)]
    before, now = Ring(nodes), Ring(nodes[1:])

    told = moves(before, now, {3})

    assert told is not None
    sources = {
        node.id: {old for olds, news in told if node.id in set(news) - set(olds) for old in olds} - {nodes[0].id}
        for node in nodes[1:]
    }
    assert sum(map(len, sources.values())) < 2 * 3 * 128
    assert moves(before, now, {3}) is told, "it was worked out again"


def test_everything_changes() -> None:
    """If too many positions change, ``moves`` returns ``None`` instead of a slow exact answer."""
    nodes = [Node(NodeId.of(f"10.0.0.{number}", 7000), 128, number) for number in range(1, 101)]
    heavier = [replace(node, vnodes=2 * node.vnodes) for node in nodes]

    assert len(nodes) * 128 > POSITIONS_MAX
    assert moves(Ring(nodes), Ring(heavier), {3}) is None
