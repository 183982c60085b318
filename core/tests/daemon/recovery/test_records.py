"""What a node answers from its record of changes, how another one follows those, and which shards are on standby."""

from types import SimpleNamespace

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.repair.recovery.peer_queries import ChangesQuery
from sheepdog.daemon.repair.recovery.records.change_record import ChangeRecord
from sheepdog.daemon.repair.recovery.records.change_sources import ChangeSources
from sheepdog.daemon.repair.recovery.standby import Standby
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.disk_classes import ClassMap
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import Vacancies

pytestmark = pytest.mark.anyio
NODES = tuple(Node(NodeId.of(f"10.0.0.{zone + 1}", 7000), 128, zone, 1 << 30) for zone in range(5))
VID = 7


def ring_of(members, vacant=None):
    """With ``vacant``, the first four nodes are its kept ring."""
    vacancies = Vacancies() if vacant is None else Vacancies(NODES[:4], frozenset(NODES[at].id for at in vacant))
    return Ring([NODES[at] for at in members], ClassMap(vacancies=vacancies))


def node_in(epoch, ring, number=0):
    state = SheepState(NODES[number])
    state.ctime, state.vdis.schemes[VID] = 1, (3, 0, 22, 0)
    state.install(status=OK, epoch=epoch, ring=ring)
    return state


# ---- the record


def record_of(*rings):
    """Of a node that has been a member from epoch 5 on."""
    state = node_in(4, Ring(()))
    shards = SimpleNamespace(changed=set(), written=None, changing=list)
    record = ChangeRecord(state, shards, SimpleNamespace(divergent=DivergentObjects(), standby=()), tuple)
    for epoch, ring in enumerate(rings, 5):
        state.install(epoch=epoch, ring=ring)
    return record


def test_a_record_does_not_answer_for_the_time_before_it():
    """An answer without changes would let the asker serve outdated replicas."""
    record = record_of(ring_of(range(4)), ring_of(range(3), vacant=[3]))

    assert "after" in record.answer_blocks(ChangesQuery(1, 5, 0))
    assert "after" not in record.answer_blocks(ChangesQuery(1, 3, 0))


def test_a_record_names_the_nodes_that_have_served_since():
    """The asker needs their records too, but not those of nodes that had left before."""
    record = record_of(ring_of(range(5)), ring_of(range(4)), ring_of(range(3), vacant=[3]))

    assert [zone for _, zone in record.answer_blocks(ChangesQuery(1, 5, 0))["nodes"]] == [0, 1, 2, 3]


# ---- its readers


class Sources:
    """Nodes 0 to 2 serve in epoch 9, and node 3 follows them. Each has two pages of changes."""

    def __init__(self, since):
        self.queries, self.changes, self.silent = [], set(), set()
        self.follower = ChangeSources(node_in(9, ring_of(range(4), vacant=[3]), 3), self.ask, since)

    async def ask(self, node, query):
        self.queries.append((query.since, query.after))
        page = min(max(query.after, 0) + 1, 2)
        answer = {
            "blocks": {page: 1},
            "objects": {},
            "nodes": [],
            "since": query.since,
            "after": page,
            "more": page < 2,
        }
        return {"epoch": 9} | ({} if node in self.silent else answer)

    async def pull(self):
        return await self.follower.pull(self.changes.update)


async def test_a_pull_takes_all_pages():
    """The last round has no other pull after it."""
    sources = Sources(since=6)

    assert await sources.pull()
    assert sources.changes == {(1, 1), (2, 1)}


async def test_a_node_without_shards_follows_from_now_on():
    """It wants nothing of earlier epochs. All nodes must answer it once, and after that one zone may be silent."""
    sources = Sources(since=0)
    assert await sources.pull()
    assert sources.queries[0] == (8, -1)

    sources.silent = {NODES[0].id}
    assert await sources.pull()
    sources.silent.add(NODES[1].id)
    assert not await sources.pull()


# ---- standby shards


def test_only_data_objects_are_on_standby():
    """Inodes follow the members at once, so the node serves them."""
    standby = Standby(node_in(9, ring_of(range(4), vacant=[3]), 3))
    standby.begin(None, 4)

    assert ShardKey(data_oid(VID, 0)) in standby and ShardKey(inode_oid(VID)) not in standby


def test_an_idle_node_keeps_its_standby_when_another_position_becomes_vacant():
    """It serves nothing under either kept ring, so it need not begin again."""
    state = node_in(9, ring := ring_of(range(5), vacant=[]), 4)
    standby = Standby(state)
    standby.begin(ring, 4)

    state.install(epoch=10, ring=ring_of((0, 1, 2, 4), vacant=[3]))
    assert standby.lasts()
    state.install(epoch=11, ring=ring_of((0, 1, 2, 4)))
    assert not standby.lasts()
