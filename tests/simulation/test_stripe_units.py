"""The stripe unit: which volumes get it, how a move converts the others, and partial writes that are interrupted."""

import shutil

import pytest
import trio
from tests.support.verifying import guest as verifying

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import leases
from sheepdog.model.ids import inode_oid, is_data, vid_of
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec.scheme import ErasureScheme

from .cases import seeds
from .guests import BLOCK, Guest, SharedDisk
from .managing import MiB, api, read, stored_keys
from .operations import run
from .outages import Scene as Outage
from .test_local_store import machines as machines
from .test_reshaping import Scene, on_thin, restart_all


def units(simulation):
    """The shifts of the stripe units of all stored data objects, as all nodes know them."""
    vids = {vid_of(key.oid) for key in stored_keys(simulation) if is_data(key.oid)}
    return {node.sheep.state.vdis.get(vid).unit_shift for node in simulation.running() for vid in vids}


async def classic_volume(simulation, monkeypatch, hosts=4):
    """A 2:1 volume with snapshots, made by a plugin that has no stripe units yet."""
    with monkeypatch.context() as patch:
        patch.delattr(ErasureScheme, "with_unit")
        scene = await Scene(simulation).build("2:1", hosts)
    assert units(simulation) == {0}
    return scene


@pytest.mark.slow
def test_a_read_from_before_a_switch_is_repeated():
    """The primary would otherwise return a shard of the former code as if it were the new replica."""

    async def scenario(simulation):
        scene = await Scene(simulation).build("2:1")
        gateway, oid, results = simulation.nodes[-1].sheep.gateway, min(scene.shards()), []
        coded = gateway.placer.placement(oid)
        await scene.finish(await scene.api.move_volume("disk", redundancy="3"), "3")
        for placement in (coded, gateway.placer.placement(oid)):
            gateway.striped.read_computed(oid, 0, BLOCK, placement, lambda result, _: results.append(result))

        assert results == [Result.OLD_NODE_VER] * 2

    on_thin(scenario)


def test_inherited_and_kept():
    """Snapshots, clones and rollbacks have the unit, and a client that rewrites the inode does not remove it."""

    async def scenario(simulation):
        scene = await Scene(simulation).build("2:1")
        await scene.api.roll_back(("disk", "first"))
        scene.content[None] = dict(scene.content["first"])
        await scene.write([2, 6])
        clone = await scene.api.clone_snapshot(("disk", "last"), "clone")
        guest = await Guest.open(simulation.nodes[0], "clone")
        await guest.write(3 * MiB + BLOCK, b"c" * BLOCK)
        await guest.volume.aclose()
        await simulation.client("qemu").write(inode_oid(clone.vid), 600, bytes(200))
        await restart_all(simulation, scene.random)

        assert units(simulation) == {12}
        assert simulation.nodes[0].sheep.state.vdis.get(clone.vid).unit_shift == 12
        assert await read(simulation, "clone", 3 * MiB + BLOCK, BLOCK) == b"c" * BLOCK
        assert (await simulation.client("qemu").read(inode_oid(clone.vid), 648, 3)) == bytes([3, 0x11, 12])
        await scene.check()

    on_thin(scenario)


@pytest.mark.parametrize("setup", ["init", "classic"])
def test_only_new_volumes_get_the_unit(monkeypatch, setup):
    """Only a thin cluster gives new volumes the unit. Older ones keep their layout."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3, shift=20, policy=0x11)
        one = api(simulation, 0)
        with monkeypatch.context() as patch:
            patch.setattr("sheepdog.daemon.control.metadata.codings.replace", lambda wanted, **_: wanted)
            await one.take_snapshot(await one.create_volume("old", MiB), "before")
        await one.take_snapshot("old", "after")
        await one.clone_snapshot(("old", "before"), "clone")
        await one.create_volume("new", MiB)
        await one.create_volume("replicas", MiB, redundancy="3")

        vids = [(await one.get_volume(name)).vid for name in ("old", "clone", "replicas", "new")]
        found = [simulation.nodes[0].sheep.state.vdis.get(vid).unit_shift for vid in vids]
        assert found == [0, 0, 0, 12 if setup == "init" else 0]

    run(scenario, setup=setup)


@pytest.mark.slow
def test_conversion_under_guests(monkeypatch):
    """A move to the same code converts a volume and its snapshots. A clone of it reads and writes as before."""

    async def scenario(simulation):
        scene = await classic_volume(simulation, monkeypatch)
        await scene.api.clone_snapshot(("disk", "last"), "clone")
        assert (await scene.api.plan_move("disk", redundancy="2:1")).needed_bytes
        guests = [await Guest.open(node) for node in simulation.nodes[-2:]]
        disk = SharedDisk(guests, 2, scene.random)
        async with trio.open_nursery() as tasks:
            disk.run(tasks)
            job = await scene.api.move_volume("disk", redundancy="2:1")
            assert await api(simulation, 1).move_volume("disk", redundancy="2:1") == job
            await scene.api.wait(job)
            disk.going = False
        for guest in guests:
            await guest.volume.aclose()
        await scene.finish(job, "2:1")
        await restart_all(simulation, scene.random)
        await scene.finish(job, "2:1")
        assert units(simulation) == {12}

        guest = await Guest.open(simulation.nodes[0], "clone")
        for at, data in scene.content["last"].items():
            await guest.write(at + BLOCK, b"c" * BLOCK)
            assert (await guest.read(at), await guest.read(at + BLOCK)) == (data, b"c" * BLOCK)
        await guest.volume.aclose()
        assert units(simulation) == {0, 12}

    on_thin(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-3"))
@pytest.mark.parametrize("event", ["cancel", "host", "all"])
def test_interrupted_conversion(event, seed, monkeypatch):
    """A cancellation brings the classic stripes back. A dead host or a power failure only delays the conversion."""

    async def scenario(simulation):
        scene = await classic_volume(simulation, monkeypatch, hosts=5)
        random, state = scene.random, simulation.nodes[-1].sheep.state
        switches = state.epoch + random.randrange(2 if event == "cancel" else 3)
        job = await scene.api.move_volume("disk", redundancy="2:1")
        with trio.fail_after(120):
            while state.epoch < switches:
                await trio.sleep(0.001)
        await trio.sleep(random.choice((0, 0.003, 0.02, 0.1)))
        if event == "cancel":
            (job,) = await scene.api.cancel_move("disk")
        elif event == "all":
            await restart_all(simulation, random)
        else:
            await simulation.kill(victim := random.randrange(5), power=True)
            await scene.check()
            await trio.sleep(random.choice((0, 20)))
            await simulation.restart(victim)
        await scene.check()
        await scene.finish(job, "2:1")

        assert units(simulation) == {0 if event == "cancel" else 12}

    on_thin(scenario, seed)


@pytest.mark.slow
def test_shards_of_the_former_layout(monkeypatch):
    """A host that has missed a conversion returns with shards under the same keys. No rebuild mixes them in."""

    async def scenario(simulation):
        scene = await classic_volume(simulation, monkeypatch)
        away = simulation.nodes[0]
        keys = [key for key in away.open_store().keys() if is_data(key.oid)]  # noqa: SIM118
        await away.kill()
        await simulation.settled()
        await scene.finish(await scene.api.move_volume("disk", redundancy="2:1"), "2:1")
        for node in simulation.running()[:-1]:  # only one shard of the new layout is left
            for key in keys:
                last = (key.index + 1) % 3
                for index in {0, 1, 2} - {last}:
                    if node.open_store().exists(lost := ShardKey(key.oid, index)):
                        node.open_store().remove(lost)
        await simulation.restart(0)
        await trio.sleep(60)

        live = [key for key in stored_keys(simulation) if key.oid in {one.oid for one in keys}]
        assert keys and len(live) <= len(keys)

    on_thin(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-4"))
@pytest.mark.parametrize("fault", ["one", "all", "all and a disk"])
def test_interrupted_partial_writes(fault, seed, machines, monkeypatch, tmp_path):
    """Nodes die during writes of single blocks. Each block is old or new, and its neighbour in the stripe is intact."""
    monkeypatch.setattr(leases, "FORWARDED_MAX", 1 if seed % 2 else 1 << 30)

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=3, shift=20, policy=0x11)
        await simulation.start(1, gateways=True)
        await simulation.settled()
        random, gateway = simulation.fork_random(), simulation.nodes[-1]
        await api(simulation, 4).create_volume("disk", 12 * MiB)
        blocks = [(index * MiB) // BLOCK + number for index in range(12) for number in range(4)]
        verifier = verifying.Guest(numbers=iter(lambda: random.getrandbits(64), None))

        async def write(guest, block):
            with verifier.write(block, BLOCK) as data:
                await guest.write(block * BLOCK, data)

        async def keep_writing(guest, block):
            while True:
                await write(guest, block)
                await trio.sleep(random.uniform(0, 0.01))

        async def check():
            for node in simulation.running()[-2:]:
                guest = await Guest.open(node)
                for block in blocks:
                    began = verifier.history.now()
                    verifier.check(block, await guest.read(block * BLOCK), began)
                await guest.volume.aclose()

        guest = await Guest.open(gateway)
        for block in blocks:
            await write(guest, block)
        await trio.sleep(5)
        victim, deaf = random.sample(range(4), 2)
        async with trio.open_nursery() as tasks:
            for first in blocks[::2]:
                tasks.start_soon(keep_writing, guest, first + random.randrange(2))
            await trio.sleep(random.uniform(0.05, 0.15))
            for node in simulation.nodes:  # so that many writes reach only some of their nodes
                if node.number != deaf:
                    simulation.network.cut(node.host, simulation.nodes[deaf].host)
            await trio.sleep(0.03)
            tasks.cancel_scope.cancel()
        if fault == "one":  # with the gateway, so that no write is repeated
            async with trio.open_nursery() as tasks:
                tasks.start_soon(gateway.kill)
                tasks.start_soon(simulation.nodes[victim].kill)
            simulation.network.break_connections(simulation.nodes[deaf].host, None)
            simulation.heal()
            await simulation.settled()
            await check()
            await simulation.restart(victim)
        else:
            await Outage(simulation).crash()
            simulation.heal()
            if fault == "all and a disk":
                machines.abandon(machines.stores.pop(victim))
                shutil.rmtree(tmp_path / str(victim))
                Outage(simulation).put_back(victim, Outage(simulation).empty_directory())
            for number in random.sample(range(5), 5):
                await simulation.restart(number)
        await simulation.settled()
        await check()
        await simulation.kill(random.choice([number for number in range(4) if number != victim]))
        await simulation.settled()
        await check()

    run(scenario, seed, setup="init")
