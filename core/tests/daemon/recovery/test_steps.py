"""Single decisions of the steps of recovery, in situations that a whole cluster rarely gets into."""

from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import REPLICA, ShardKey, StoreOptions
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.disk_classes import ClassMap
from sheepdog.model.ids import vid_of
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import Vacancies
from sheepdog.testing.kits.transport import until

from ..recovery_world import world

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
async def made():
    """Four nodes with two replicas."""
    async with world(4, lambda number: MemoryStore(StoreOptions((f"/d{number}",)), MemoryMedium())) as made:
        yield made


# ---- the gate


async def test_a_handed_over_shard_was_valid_in_the_epoch_before(made):
    """With the present epoch, it would pass for a version that has that epoch's writes."""
    plane, oid = made.sheep[0], made.object_on(1, 2)
    last_valid = plane.recovery._marker._last_valid([(5, plane.state.ring, {})], same_epoch=False)

    assert last_valid(ShardKey(oid)) == 4


@pytest.mark.parametrize(("vacant", "keeps"), [(0, False), (1, True)])
async def test_a_node_checks_its_store_when_its_position_becomes_vacant(made, vacant, keeps):
    """Its replicas miss writes from then on, although the members are the same as before."""
    plane, ring = made.sheep[0], made.rings[1]
    plane.state.flags |= ClusterFlag.THIN
    vacancies = Vacancies(ring.storage, frozenset([made.sheep[vacant].node.id]))
    plane.recovery._marker._checked = 0, ring

    assert plane.recovery._marker._keeps_all([Ring(ring.nodes, ClassMap(vacancies=vacancies))]) == keeps


# ---- a returning node


async def test_a_fetch_from_before_a_rejoin_is_not_stored(made):
    """The shard would be live, and lack the writes of the absence."""
    recovery = made.sheep[0].recovery
    generation = recovery.shared.generation

    await recovery.retire_all(1)

    assert recovery.missing._refusal(ShardKey(1), generation)


async def test_a_node_that_has_never_checked_its_store_goes_by_its_last_epoch(made):
    """It has no earlier one to fall back to, also if its address is new."""
    plane = made.sheep[0]
    plane.recovery.shared.notes.progress.ctime = plane.state.ctime
    made.rings[4] = made.rings[5] = Ring(made.rings[1].nodes[:0])
    made.put(0, oid := made.object_on(0, 1), b"x")
    assert plane.recovery._returning._unchecked(5) == []

    await plane.recovery.retire_all(5)

    assert made.stale(0) == [(ShardKey(oid), 5)]


# ---- the clean epoch


async def test_the_last_announcement_makes_an_idle_node_clean_up(made):
    """It saves the clean epoch, forgets what it has handed over, and deletes its stale shards."""
    plane, oid, saved = made.sheep[0], made.object_on(1, 2), []
    for number in range(3):
        made.put(number, oid, b"x")
    plane.recovery.stale.retire(ShardKey(oid), 1)
    plane.recovery._marker.handed[1, REPLICA] = {}
    plane.recovery._saved.start(crashed=False)
    plane.recovery.shared.notes.save = lambda: saved.append(plane.recovery.clean_epoch)

    for member in made.sheep:
        plane.recovery.completed(1, member.node.id)

    await until(lambda: 1 in saved and not made.stale(0), "the saved epoch and the purge")
    assert not plane.recovery._marker.handed


# ---- the search


async def test_a_corrupt_replica_ends_the_search(made):
    """It is newer than those of earlier epochs, even if the other node of its epoch was removed."""
    plane, nodes = made.sheep[0], [one.node for one in made.sheep]
    made.rings |= {1: Ring(nodes[:1]), 2: Ring(nodes[1:3])}
    plane.state.install(epoch=3, ring=Ring([nodes[0], replace(nodes[1], vnodes=0)]))
    plane.recovery.shared.removed_nodes = frozenset([nodes[2].id.text])

    async def ask(node, key, placement, epoch):
        return Answer(None, 2, corrupt=True) if node == nodes[1].id else Answer(b"old" if epoch == 1 else None, 1)

    found = await plane.recovery.finder.find(1, plane.placer.placement(1), 1, skip_own=False, ask=ask)

    assert found.corrupt and not found.parts


@pytest.mark.parametrize(("version", "own"), [(1, 1), (LIVE, 0)])
async def test_only_a_stale_version_is_revived(made, version, own):
    """A live shard may have appeared here during the search."""
    plane = made.sheep[0]

    async def ask(node, *_, **__):
        return Answer(b"x", version) if node == plane.node.id else Answer(None, 0)

    plane.recovery.finder.ask = ask

    assert (await plane.recovery.finder.find_anywhere(1, REPLICA, plane.placer.placement(1), since=0)).own == own


async def test_a_small_shard_comes_with_its_reservation(made, monkeypatch):
    """The shards of a wide code take one request each, and the new ones must have their space too."""
    plane, oid = made.sheep[0], made.object_on(1, 2)
    made.put(1, oid, b"x")
    monkeypatch.setattr(MemoryStore, "reserved", lambda *_, **__: True)

    answer = await plane.recovery.finder.ask(
        made.sheep[1].node.id, ShardKey(oid), plane.placer.placement(oid), 1, length=4096
    )

    assert answer.reserved


# ---- catching up


@pytest.fixture
def catch_up(made):
    """Of a node on standby, which lacks one block of object 1."""
    plane, copier = made.sheep[0], AsyncMock()
    copier.copy.side_effect = lambda blocks, **_: set(blocks)
    plane.state.vdis.schemes[vid_of(1)] = 2, 0, 22, 0
    made.put(0, 1, b"x")
    recovery = plane.recovery
    one = replace(recovery._catch_up, _spawn=MagicMock(), _ask=AsyncMock(), _copier=copier, _ring_of=AsyncMock())
    recovery.shared.replicas.enter()
    one.keep(1, 1, (), 3)
    one._behind[1] = 0b10
    return one


async def test_a_standby_remembers_what_it_has_copied(made, catch_up):
    """If the source fails before its next answer, the node copies those blocks again."""
    async with catch_up._working:
        await catch_up._apply([1])

    assert made.sheep[0].recovery.shared.standby.take_copied() == {1: 0b10}


async def test_a_standby_does_not_begin_twice(catch_up):
    """It would forget the changes that it has not applied yet."""
    catch_up._ask.return_value = {"epoch": 1}

    assert await catch_up.begin()
    assert catch_up._behind == {1: 0b10}


async def test_a_node_is_ready_when_its_standby_has_ended(made, catch_up):
    """No further round would count down those that were left, so the kept ring would never end."""
    assert not catch_up.is_ready

    made.sheep[0].recovery.shared.standby.end()

    assert catch_up.is_ready
