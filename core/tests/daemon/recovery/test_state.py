"""The transitions of a node's replicas, and what the gate does in each state."""

from types import SimpleNamespace

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.repair.recovery.standby import Standby
from sheepdog.daemon.repair.recovery.state import (
    ABSENT,
    EMPTIED,
    LAST_ROUND,
    RETURNING,
    SERVING,
    STANDBY,
    TRANSITIONS,
    UNCHECKED,
    Replicas,
    State,
)  # fmt: skip
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.ids import data_oid

from .test_records import VID, node_in, ring_of

KEY = ShardKey(data_oid(VID, 0))


class Node:
    """Its position in the kept ring is vacant."""

    def __init__(self):
        self.state, self.shards = node_in(9, ring_of(range(4), vacant=[3]), 3), SimpleNamespace(gate=None)
        self.standby = Standby(self.state)
        self.replicas = Replicas(self.state, self.shards, self.standby)
        self.events = {
            "sift": lambda: self.replicas.move(RETURNING, ""),
            "empty": lambda: self.replicas.move(EMPTIED, ""),
            "keep": lambda: self.standby.begin(None, 4),
            "join": self.replicas.enter,
            "leave": lambda: self.state.install(status=ClusterStatus.WAIT),
            "serve": lambda: self.state.install(epoch=10, ring=ring_of(range(4))),
            "lose": lambda: self.replicas.lose_standby(""),
            "end": self.replicas.end_standby,
            "doubt": lambda: self.replicas.doubt(lambda _: True),
            "check": lambda: self.replicas.doubt(None),
        }


@pytest.mark.parametrize(
    ("events", "state", "is_gated"),
    [
        ("join", SERVING, False),
        ("join doubt", UNCHECKED, True),
        ("join doubt check", SERVING, False),
        ("join lose", SERVING, False),
        ("empty leave", EMPTIED, False),
        ("keep join", UNCHECKED, True),
        ("sift keep join", STANDBY, False),
        ("sift keep leave", ABSENT, True),
        ("sift keep serve join", LAST_ROUND, True),
        ("sift keep join serve", LAST_ROUND, True),
        ("sift keep join serve check", LAST_ROUND, True),
        ("sift keep join serve end", SERVING, False),
        ("sift keep join serve doubt end", UNCHECKED, True),
        ("sift keep join serve lose", UNCHECKED, True),
        ("sift keep join lose check", UNCHECKED, True),
        ("sift keep join lose end", SERVING, False),
        ("sift keep join leave", ABSENT, True),
    ],
)
def test_events(events, state, is_gated):
    """Requests wait exactly while a shard that they may reach can lack a write."""
    node = Node()
    for event in events.split():
        node.events[event]()

    assert (node.replicas.now, bool(node.shards.gate and node.shards.gate(KEY))) == (state, is_gated)


def test_standby_shards_do_not_serve_without_a_last_round():
    """The table refuses that, and has a row for every state."""
    node = Node()
    for event in ("sift", "keep", "join"):
        node.events[event]()

    with pytest.raises(AssertionError, match="from standby to serving"):
        node.replicas.move(SERVING, "a bug")
    assert set(TRANSITIONS) == set(State)
