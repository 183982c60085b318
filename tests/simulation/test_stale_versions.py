"""Marking a shard stale, or omitting that, loses no write, whatever else happens to the shard or the node meanwhile."""

import pytest
import trio

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.recovery import aside
from sheepdog.daemon.recovery.passes import Passes
from sheepdog.daemon.recovery.versions import StaleIndex
from sheepdog.model.ids import vid_of
from sheepdog.testing.simulation import simulate
from sheepdog.testing.simulation.cluster import SimulatedSheep

from .test_summaries import FORGOTTEN_S, Disk, back


@pytest.fixture
def late_fetches(monkeypatch):
    """Nodes begin to fetch only after 5 s."""
    run = Passes.run

    async def late(*words):
        await trio.sleep(5)
        await run(*words)

    monkeypatch.setattr(Passes, "run", late)


async def join(simulation):
    """A second node is a member, and the first one has begun to hand objects over."""
    simulation.nodes.append(SimulatedSheep(simulation, 1))
    await simulation.restart(1)
    await simulation.until(lambda: len(simulation.nodes[0].sheep.state.ring.nodes) == 2, "the join")
    await trio.sleep(1)


@pytest.mark.usefixtures("late_fetches")
def test_shards_that_are_being_written_when_a_node_joins(monkeypatch):
    """Their node meets each of them twice, as a busy shard and in a later part of its list, and hands them over."""
    monkeypatch.setattr(aside, "AT_ONCE", 1)

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=(0,), copies=1)
        sheep, ends = simulation.nodes[0].sheep, []
        for oid in disk.oids:  # as a write does that waits for the disk
            sheep.primary.shards.occupy(ShardKey(oid), ends.append, lambda *_: None)
        await join(simulation)
        for end in ends:
            end(0, None)
        await disk.check()
        assert any(1 in simulation.copies_of(oid, 1) for oid in disk.oids)

    simulate(1, scenario, setup="init")


def test_disks_that_change_while_a_shard_is_marked_stale(monkeypatch):
    """Another thread reads the index anew just before the store has the stale version."""

    async def scenario(simulation):
        key = ShardKey((await Disk().make(simulation, zones=(0,), copies=1, objects=1)).oids[0])
        store = simulation.nodes[0].open_store()
        index, retire = StaleIndex(lambda: store), store.retire
        monkeypatch.setattr(store, "retire", lambda *what: (index.forget(), index.keys(), retire(*what)))
        index.retire(key, 1)
        assert index.newest(key) == 1

    simulate(1, scenario, setup="init")


def test_node_that_dies_after_a_volume_got_fewer_replicas(monkeypatch):
    """It has not yet marked its surplus replicas, which miss writes in its last epoch, and are needed on its return."""

    async def scenario(simulation):
        disk = await Disk().make(simulation)
        vdis, vid = simulation.nodes[0].sheep.control.vdis, vid_of(disk.oids[0])
        monkeypatch.setattr(simulation.nodes[2].sheep.recovery._aside, "retire", lambda _: trio.sleep_forever())
        await vdis.alter_copies(vid, 2, 0)
        await trio.sleep(1)
        await disk.write(disk.oids, b"y")
        await trio.sleep(FORGOTTEN_S)  # a busy node forgets recent writes after 2 s
        await simulation.kill(2)
        await simulation.settled()
        await vdis.alter_copies(vid, 3, 0)
        await back(simulation, 2)
        await disk.check()

    simulate(1, scenario, setup="init")


@pytest.mark.usefixtures("late_fetches")
def test_making_room_keeps_objects_that_no_map_names_yet():
    """A node with a full disk has handed them over, between their creation and the write to the block map."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=(0,), copies=1, objects=1)
        sheep, new = simulation.nodes[0].sheep, [disk.oids[0] + index for index in range(1, 12)]
        for oid in new:
            await disk.client.create(oid, b"n")
            disk.content[oid] = b"n"
        await join(simulation)
        assert sheep.recovery.stale.oids().intersection(new)
        await sheep.recovery._purger.make_room()
        await disk.check()

    simulate(1, scenario, setup="init")
