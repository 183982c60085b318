"""On full and nearly full disks, readers agree, and background work is refused, pauses and can be cancelled."""

from pathlib import Path

import pytest
import trio

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import striped_undo
from sheepdog.errors import SheepdogError, StoreFull
from sheepdog.management.errors import Unsafe
from sheepdog.model.ids import data_oid
from sheepdog.wire.results import Result
from sheepdog_store_packs.testing import packed_shards

from .auditor import Audit
from .guests import BLOCK, Guest, MiB
from .managing import api, write
from .operations import run
from .outages import Scene, survive_ends
from .real_stores import CROWDED, FULL

OBJECTS = 6
DATA = b"d" * BLOCK


async def cluster(simulation, hosts, redundancy):
    await simulation.start(hosts)
    await simulation.format(copies=3, shift=20)
    volume = await api(simulation, 0).create_volume("disk", OBJECTS * MiB, redundancy=redundancy)
    for index in range(OBJECTS):
        await write(simulation, "disk", index * MiB, DATA)
    return api(simulation, 0), volume


async def views(simulation, name="disk", at=8 * BLOCK):
    """The different contents that the nodes return for one block of each object."""
    found = set()
    for node in simulation.running():
        guest = await Guest.open(node, name)
        found.add(tuple([await guest.read(index * MiB + at) for index in range(OBJECTS)]))
        await guest.volume.aclose()
    return found


def shards(simulation, stores):
    return sorted((node.number, key) for node in simulation.nodes for key in list(stores.of(node).keys()))


@pytest.mark.slow
@pytest.mark.parametrize(("redundancy", "restart"), [("3", False), ("3", True), ("2:1", False)])
def test_failed_write(stores, monkeypatch, redundancy, restart):
    """One host refuses writes. All nodes return the same bytes, and the replicas are equal soon after there is room."""
    survive_ends(monkeypatch)

    async def scenario(simulation):
        manager, volume = await cluster(simulation, 3, redundancy)
        stores.fill[1] = FULL
        guest, results = await Guest.open(simulation.nodes[0]), set()
        for index in range(OBJECTS):
            try:
                await guest.write(index * MiB + 8 * BLOCK, DATA)
            except SheepdogError as error:
                results.add(error.result)
        await guest.volume.aclose()
        seen = await views(simulation)
        assert results == {Result.NO_SPACE} and len(seen) == 1

        if restart:
            await Scene(simulation).shut_down()
            await Scene(simulation).start(0, 1, 2)
            manager = api(simulation, 0)
        await trio.sleep(100)
        assert await views(simulation) == seen

        stores.fill.clear()
        await trio.sleep(10)
        audit = Audit({node.number: stores.of(node) for node in simulation.nodes}, OBJECTS)
        assert not list(audit.faults_at_rest([volume.vid]))
        assert await views(simulation) == seen and (await manager.health()).state == "healthy"

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("finder", ["resync", "scrub"])
def test_failed_write_outlasts_a_bad_block(stores, finder):
    """A primary with another block corrupt is not repaired from the full host, which would change a snapshot."""

    async def scenario(simulation):
        _, volume = await cluster(simulation, 3, "3")
        stores.fill[1] = FULL
        guest = await Guest.open(simulation.nodes[0])
        for index in range(OBJECTS):
            with pytest.raises(SheepdogError):
                await guest.write(index * MiB + 8 * BLOCK, DATA)
        await guest.volume.aclose()
        seen = await views(simulation)

        for node in (simulation.nodes[0], simulation.nodes[2]):
            oids = {data_oid(volume.vid, index) for index in range(OBJECTS)}
            (disk,) = stores.of(node)._disks.open
            disk.seal()
            for shard in packed_shards(Path(disk.disk.path)):
                if shard.name.oid in oids and node.sheep.placer.placement(shard.name.oid).here:
                    shard.overwrite(b"rotten", 0)
            if finder == "scrub":
                node.sheep.scrubber.start()
        await trio.sleep(10)

        assert await views(simulation, at=0) == {(DATA,) * OBJECTS}
        assert await views(simulation) == seen

    run(scenario, setup="init")


def test_read_while_a_rollback_has_no_room(stores, monkeypatch):
    """One host refuses a write, and another has no room to roll it back. The remaining shards serve reads."""
    put_back = striped_undo.put_back

    async def scenario(simulation):
        def refuse_on_one_host(store, record, durable):
            if store.engine is stores.of(simulation.nodes[2]):
                raise StoreFull("no space for the old bytes")
            put_back(store, record, durable)

        await cluster(simulation, 4, "2:2")
        before = await views(simulation, at=0)
        monkeypatch.setattr(striped_undo, "put_back", refuse_on_one_host)
        stores.fill[1] = FULL
        guest = await Guest.open(simulation.nodes[0])
        for index in range(OBJECTS):
            with pytest.raises(SheepdogError):
                await guest.write(index * MiB, b"n" * 16 * BLOCK)
        await guest.volume.aclose()

        assert await views(simulation, at=0) == before

    run(scenario)


def test_work_is_refused_without_room(stores):
    """The commands and their dry runs refuse alike, and change nothing."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation, 4, "2")
        await manager.clone_snapshot(await manager.take_snapshot(volume, "base"), "clone")
        plan = await manager.plan_move(volume, redundancy="3")
        assert (plan.needed_bytes, plan.exact) == (OBJECTS * BLOCK, True)

        stores.fill.update(dict.fromkeys(range(4), CROWDED))
        before, host = shards(simulation, stores), simulation.nodes[3].host
        for call in (
            manager.plan_move(volume, redundancy="3"), manager.move_volume(volume, redundancy="3"),
            manager.plan_flatten("clone"), manager.flatten_volume("clone"),
            manager.plan_drain(host), manager.drain_host(host), manager.plan_copy(MiB),
        ):  # fmt: skip
            with pytest.raises(Unsafe, match=r"would be \d+ % full"):
                await call
        await trio.sleep(10)
        assert shards(simulation, stores) == before and not await manager.list_jobs()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [("2", "3"), ("3", "2:1"), ("2:1", "3")])
def test_move_pauses_and_is_cancelled(stores, before, after):
    """A move stores no data on crowded disks, and its cancellation ends although the disks are full by then."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation, 3, before)
        job = await manager.move_volume(volume, redundancy=after)
        stores.fill.update(dict.fromkeys(range(3), CROWDED))
        await trio.sleep(60)
        assert not (await manager.get_job(job)).finished
        assert any("full" in one.what or "waits for space" in one.what for one in await manager.list_jobs())

        stores.fill.update(dict.fromkeys(range(3), FULL))
        with trio.fail_after(120):
            for back in await manager.cancel_move(volume):
                await manager.wait(back)
        details = await manager.volume_details(volume)
        assert (details.volume.redundancy, details.redundancies) == (before, {before: OBJECTS + 1})
        assert len(await views(simulation, at=0)) == 1 and not await manager.cancel_move(volume)

    run(scenario)


@pytest.mark.slow
def test_join_pauses_and_rebuild_does_not(stores):
    """A crowded host gets no data after it has joined, but it does when another host has died."""

    async def scenario(simulation):
        manager, _ = await cluster(simulation, 3, "3")
        stores.fill[3] = CROWDED
        await simulation.start(1)
        await trio.sleep(60)
        found = (await manager.census()).objects
        assert found.misplaced and not found.degraded

        await simulation.kill(2)
        await trio.sleep(60)
        assert (await manager.census()).objects.complete == OBJECTS + 1

    run(scenario)


@pytest.mark.slow
def test_flattening_pauses_and_is_cancelled(stores):
    """A cancelled flattening does not continue when there is room again."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation, 4, "3")
        await manager.clone_snapshot(await manager.take_snapshot(volume, "base"), "clone")
        job = await manager.flatten_volume("clone")
        stores.fill[2] = CROWDED
        await trio.sleep(30)
        assert "full" in (await manager.get_job(job)).what

        assert await manager.cancel_flatten("clone") and not await manager.cancel_flatten("clone")
        stores.fill.clear()
        await trio.sleep(60)
        assert (await manager.get_volume("clone")).shared_bytes == OBJECTS * MiB and not await manager.list_jobs()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("redundancy", ["3", "2:1"])
def test_read_while_the_new_nodes_are_full(stores, redundancy):
    """Objects that cannot come to the nodes where they belong are read from where they are. Writes to them fail."""

    async def scenario(simulation):
        await cluster(simulation, 3, redundancy)
        stores.fill.update(dict.fromkeys(range(3, 6), FULL))
        await simulation.start(3)
        assert len(await views(simulation, at=0)) == 1

        guest = await Guest.open(simulation.nodes[0])
        for index in range(OBJECTS):
            with pytest.raises(StoreFull):
                await guest.write(index * MiB, DATA * 256)

    run(scenario)


@pytest.mark.slow
def test_primary_without_room_for_its_lost_replica(stores):
    """After a write has failed, the only replica is marked as possibly divergent. Its own node still reads it."""

    async def scenario(simulation):
        _, volume = await cluster(simulation, 3, "2")
        oid = volume.vid << 32
        primary = next(node for node in simulation.nodes if node.sheep.gateway.placer.placement(oid).here)
        stores.fill[primary.number] = FULL
        stores.of(primary).remove(ShardKey(oid))
        await trio.sleep(30)
        guest = await Guest.open(primary)
        with pytest.raises(StoreFull):
            await guest.write(0, b"n" * BLOCK)

        assert len(await views(simulation, at=0)) == 1

    run(scenario)


@pytest.mark.slow
def test_leftovers_of_a_failed_creation(stores):
    """The shards that a refused copy-on-write leaves behind are too few after a failure, and are not missed."""

    async def scenario(simulation):
        manager, volume = await cluster(simulation, 5, "4:1")
        await manager.take_snapshot(volume, "base")
        stores.fill[1] = FULL
        guest = await Guest.open(simulation.nodes[0])
        for index in range(OBJECTS):
            with pytest.raises(StoreFull):
                await guest.write(index * MiB, DATA * 4)  # a whole stripe, which needs space on every node
        await simulation.kill(4)
        await trio.sleep(30)
        await simulation.restart(4)
        await trio.sleep(30)
        stores.fill.clear()
        await trio.sleep(1000)  # until the scrub has run
        assert (await manager.health()).state == "healthy" and await views(simulation, at=0) == {(DATA,) * OBJECTS}

    run(scenario)
