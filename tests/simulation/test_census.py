"""The census counts what the nodes store, and the commands that could endanger data go by it."""

from dataclasses import astuple

import pytest
import trio
from tests.support.fakes.store import MemoryStore

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.repair.census import counting, inventory
from sheepdog.daemon.repair.census.members import Members
from sheepdog.management.errors import Unsafe
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import VDI_SIZE_OFFSET, VMSTATE_OBJECTS_MAX
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Op

from .guests import Guest, SharedDisk
from .managing import MiB, api, read, write
from .operations import run, vote
from .outages import Scene, survive_ends

DATA = b"x" * 4096


async def cluster(simulation, hosts=5, objects=4, redundancy="3"):
    """Returns the API of the second node, and the volume ``disk``."""
    await simulation.start(hosts)
    await simulation.format(copies=3, shift=20)
    volume = await api(simulation, 1).create_volume("disk", 64 * MiB, redundancy=redundancy)
    await fill(simulation, "disk", range(objects))
    return api(simulation, 1), volume


async def fill(simulation, name, indexes):
    for index in indexes:
        await write(simulation, name, index * MiB, DATA)


def lose(simulation, oid, count):
    """So many shards of the object vanish, and no node is told."""
    stores = [node.open_store() for node in simulation.nodes]
    found = [(store, key) for store in stores for key in list(store.keys())]
    for store, key in [one for one in found if one[1].oid == oid][:count]:
        store.remove(key)


async def counts(manager):
    """(complete, misplaced, degraded, unreadable) by label, with the total under ``None``."""
    await trio.sleep(3)  # the nodes list their stores again
    found = await manager.census("all")
    return {None: astuple(found.objects)} | {one.label: astuple(one.objects) for one in found.volumes}


def keywords(health):
    return {problem.about for problem in health.problems if problem.severity}


@pytest.mark.parametrize(("size", "objects"), [(1025 * MiB + 1, 1026), ((1 << 64) - 1, VMSTATE_OBJECTS_MAX)])
def test_a_vm_state_that_was_never_written(size, objects):
    """A classic client may write any size into a snapshot's header. The census counts up to a limit."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation, hosts=3, objects=0)
        await manager.take_snapshot(volume, "first")
        gateway = simulation.nodes[0].sheep.control.vdis.objects
        await gateway.write(inode_oid(volume.vid), VDI_SIZE_OFFSET + 8, size.to_bytes(8, "little"))

        assert (await counts(manager))[None] == (2, 0, 0, objects)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("redundancy", "fatal"), [("3", 3), ("4:1", 2)])
def test_shared_objects(redundancy, fatal):
    """An object counts once in the total and once for each volume that refers to it, also in the trash."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation, redundancy=redundancy)
        await manager.set_trash_retention(3600)
        first = await manager.take_snapshot(volume, "first")
        await fill(simulation, "disk", (0, 9))
        await manager.take_snapshot(volume, "second")
        await manager.clone_snapshot(first, "clone")
        await fill(simulation, "clone", (1,))
        await manager.delete_volume("clone")
        lose(simulation, data_oid(volume.vid, 0), 1)
        lose(simulation, data_oid(volume.vid, 1), fatal)

        assert await counts(manager) == {
            None: (9, 0, 1, 1),
            "disk@1": (3, 0, 1, 1),
            "disk@2": (5, 0, 0, 1),
            "disk": (5, 0, 0, 1),
            "clone (in the trash)": (4, 0, 1, 0),
        }
        health = await manager.health()
        assert health.state == "broken" and health.problems[0].text.endswith("cannot be read: disk, disk@1, disk@2")

        await manager.wait(await manager.delete_snapshot(first))
        assert (await counts(manager))["disk@2"] == (5, 0, 0, 1)

    run(scenario)


@pytest.mark.slow
def test_vanished_shards_are_rebuilt():
    """The cluster is degraded while a node lacks shards without knowing it, and repairs that by itself."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation)
        lose(simulation, data_oid(volume.vid, 2), 1)
        lose(simulation, inode_oid(volume.vid), 1)
        assert (await counts(manager))[None] == (3, 0, 2, 0) and keywords(await manager.health()) == {"degraded"}

        await trio.sleep(120)
        assert (await counts(manager))[None] == (5, 0, 0, 0) and (await manager.health()).state == "healthy"

    run(scenario)


def test_hypervolume():
    """The objects of a hypervolume count, wherever they are in its index."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3)
        manager, volumes = api(simulation, 1), simulation.nodes[1].sheep.hypervolumes
        await volumes.create("bucket")
        bucket = await volumes.open("bucket")
        for block in (0, 5, 1 << 24):
            await bucket.create(block, DATA)
        async with bucket.hold() as held:
            await held.add((0, 5, 1 << 24))
        await bucket.aclose()
        lose(simulation, data_oid((await manager.get_volume("bucket")).vid, 1 << 24), 3)

        assert (await counts(manager))["bucket"] == (3, 0, 0, 1)

    run(scenario)


def test_misplaced_and_degraded_during_recovery():
    """A join leaves objects all their replicas, and a death does not."""

    async def scenario(simulation):
        manager, _ = await cluster(simulation, hosts=3, objects=20)
        await simulation.kill(2)
        await trio.sleep(20)
        assert (await counts(manager))[None] == (0, 0, 21, 0)

        await simulation.restart(2)
        await trio.sleep(10)
        await simulation.settled()
        await simulation.client("dog").succeed(Request(Op.DISABLE_RECOVER, proto=SHEEP_PROTO_VER))
        await simulation.start(1)
        complete, misplaced, *worse = (await counts(manager))[None]
        assert misplaced and complete + misplaced == 21 and worse == [0, 0]

    run(scenario)


def test_two_shards_on_one_node_are_degraded():
    """A survivor rebuilds the shard of its new position and keeps its former one, which spares no further node."""

    async def scenario(simulation):
        manager, _ = await cluster(simulation, hosts=3, objects=20, redundancy="2:1")
        await simulation.client("dog").succeed(Request(Op.DISABLE_RECOVER, proto=SHEEP_PROTO_VER))
        await simulation.kill(2)
        await trio.sleep(20)
        stores = [node.open_store() for node in simulation.nodes[:2]]
        moved_up = [(store, key.oid) for store in stores for key, _ in store.stale_keys() if key.index == 1]
        assert moved_up
        for store, oid in moved_up:
            store.create(ShardKey(oid, 0), DATA, offset_bytes=0, size_bytes=MiB // 2, sparse=True, durable=True)

        assert (await counts(manager))[None] == (0, 0, 21, 0)

    run(scenario)


@pytest.mark.slow
def test_no_false_alarm_under_load():
    """Guests create and free objects, and volumes come and go, but no census finds a fault."""

    async def churn(manager):
        for number in range(1000):
            snapshot = await manager.take_snapshot("disk", f"s{number}")
            await manager.delete_volume(await manager.clone_snapshot(snapshot, f"c{number}"))
            await manager.delete_snapshot(snapshot)

    async def scenario(simulation):
        manager, _ = await cluster(simulation, hosts=4, objects=0)
        disk = SharedDisk([await Guest.open(node) for node in simulation.nodes[2:]], 3, simulation.fork_random())
        async with trio.open_nursery() as nursery:
            disk.run(nursery)
            nursery.start_soon(churn, manager)
            for _ in range(60):
                found = await manager.census()
                assert found.counted and found.objects.complete == found.objects.total, found
            nursery.cancel_scope.cancel()
        assert disk.reads

    run(scenario)


def test_cost_follows_the_changes(monkeypatch):
    """After the first census, no node lists its store, and only the map of the volume that has grown is read."""
    monkeypatch.setattr(inventory, "REST", 10**9)
    monkeypatch.setattr(counting, "REST", 10**9)
    listings, maps = [], set()
    keys, read_map = MemoryStore.keys, Members.read
    monkeypatch.setattr(MemoryStore, "keys", lambda store: listings.append(store) or keys(store))
    monkeypatch.setattr(Members, "read", lambda self, stored, oid: maps.add(oid) or read_map(self, stored, oid))

    async def scenario(simulation):
        manager, volume = await cluster(simulation, hosts=3)
        await manager.take_snapshot(volume, "old")
        other = await manager.create_volume("other", 8 * MiB)
        await trio.sleep(200)
        listings.clear()
        maps.clear()

        await fill(simulation, "other", (1, 2))
        assert (await counts(manager))["other"] == (3, 0, 0, 0)
        assert not listings and maps == {inode_oid(other.vid)}

    run(scenario)


async def moved_template(simulation):
    """Only a clone with three replicas is left, but it shares 4:1 objects of its deleted template."""
    manager, volume = await cluster(simulation)
    snapshot = await manager.take_snapshot(volume, "base")
    await manager.clone_snapshot(snapshot, "clone")
    await manager.wait(await manager.move_volume(volume, redundancy="4:1"))
    await manager.wait(await manager.delete_volume(volume))
    await manager.wait(await manager.delete_snapshot(snapshot))
    await simulation.settled()
    return manager


@pytest.mark.slow
def test_drain_goes_by_the_objects():
    """The drain names the clone that is in the way, and is admitted when that has been flattened."""

    async def scenario(simulation):
        manager = await moved_template(simulation)
        details = await manager.volume_details("clone")
        assert (details.volume.redundancy, details.redundancies) == ("3", {"3": 1, "4:1": 4})
        with pytest.raises(Unsafe, match=r"need 5 zones.*clone"):
            await manager.drain_host(simulation.nodes[4].host)

        await manager.wait(await manager.flatten_volume("clone"))
        await manager.drain_host(simulation.nodes[4].host)
        assert await read(simulation, "clone", 0, len(DATA)) == DATA

    run(scenario)


def test_maintenance_minds_the_last_replica():
    """Maintenance, and its extension too, is refused for the host that has the only replica left."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation, hosts=3)
        await manager.start_maintenance(simulation.nodes[2].host)
        lose(simulation, data_oid(volume.vid, 0), 2)
        await trio.sleep(3)
        with pytest.raises(Unsafe, match="1 object of disk could not be read"):
            await manager.start_maintenance(simulation.nodes[2].host)

    run(scenario)


@pytest.mark.slow
def test_resume_waits_for_the_last_replica(monkeypatch):
    """Two of three hosts would do, but the third has the only replica of an object."""
    survive_ends(monkeypatch)
    vote(monkeypatch, 0, 1, 2)

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        await scene.shut_down()
        for node in simulation.nodes[:2]:
            node.resume_after_s = 5
            node.open_store().remove(ShardKey(data_oid(scene.vid, 0)))
        await scene.start(0, 1)
        await trio.sleep(60)
        assert scene.waits(0) and "all objects of disk" in str((await api(simulation, 0).health()).problems)

        await scene.start(2)
        assert not scene.waits(0)

    run(scenario)
