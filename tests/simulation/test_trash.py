"""The trash on simulated clusters: what a restore brings back, expiry with wrong clocks, and nodes that die."""

from contextlib import suppress

import pytest
import trio

from sheepdog.client.management import Attachments, Changed, Scope
from sheepdog.daemon.control.catalog.vdi_child import ChildMaker
from sheepdog.errors import InvalidParameters, RequestError, SheepdogError, VdiExists, VdiNotFound
from sheepdog.model.ids import is_data

from .cases import seeds, slow_except
from .managing import MiB, api, on_cluster, read, stored_keys, write

HOUR_S = 3600


def data_objects(simulation):
    return {key.oid for key in stored_keys(simulation) if is_data(key.oid)}


def test_off_by_default_and_bypassed():
    """Without a retention time, with ``permanent``, and for snapshots, a deletion frees the space at once."""

    async def scenario(simulation, one, two):
        for retention_s, options in ((0, {}), (HOUR_S, {"permanent": True})):
            await one.set_trash_retention(retention_s)
            await one.create_volume("a", MiB)
            await write(simulation, "a", 0, b"x")
            await one.wait(await two.delete_volume("a", **options))
            assert await one.list_trash() == [] and not data_objects(simulation)

        await one.create_volume("huge", MiB, hyper=True)
        with pytest.raises(InvalidParameters, match="hypervolume"):
            await one.delete_volume("huge")
        await one.delete_volume("huge", permanent=True)
        await one.create_volume("a", MiB)
        await one.delete_snapshot(await one.take_snapshot("a", "s"))
        assert await one.list_trash() == []

    on_cluster(scenario)


def test_restore():
    """The name is free meanwhile, the snapshots stay, and the volume returns with its id and settings."""

    async def scenario(simulation, one, two):
        await one.set_trash_retention(HOUR_S)
        volume = await one.create_volume("old", 4 * MiB, labels={"team": "web"})
        await one.rename_volume(volume, "a")
        await one.set_limits("a", iops=5000)
        await write(simulation, "a", 0, b"first")
        snapshot = await one.take_snapshot("a", "s")
        await write(simulation, "a", MiB, b"second")
        await one.attach("a", "10.9.9.9")
        assert (await one.delete_volume("a", force=True)).finished

        (entry,) = await two.list_trash()
        assert (entry.id, entry.name, entry.size_bytes) == (volume.id, "a", 4 * MiB)
        assert entry.expires - entry.deleted == HOUR_S
        assert await two.list_volumes() == [] and await two.list_snapshots() == [snapshot]
        with pytest.raises(VdiNotFound):
            await read(simulation, "a", 0, 1)
        other = await two.create_volume("a", MiB)
        assert (other.labels, other.attachments, await read(simulation, "a", 0, 5)) == ({}, None, bytes(5))
        with pytest.raises(VdiExists, match="new name"):
            await two.restore_volume(entry)
        await two.wait(await two.delete_snapshot(snapshot))

        back = await two.restore_volume(entry, "b")
        assert await one.restore_volume(entry, "c") == back
        assert (back.id, back.name, back.labels, back.limits.iops) == (volume.id, "b", {"team": "web"}, 5000)
        assert back.attachments == Attachments()
        assert await one.list_trash() == []
        await simulation.settled()
        assert [await read(simulation, "b", at, 5) for at in (0, MiB)] == [b"first", b"secon"]

        await one.delete_volume("b")
        with pytest.raises(Changed):
            await one.purge_volume(entry)
        await one.wait(await one.purge_volume(back))
        await simulation.settled()
        assert not data_objects(simulation)
        with pytest.raises(VdiNotFound):
            await one.restore_volume(entry)

    on_cluster(scenario)


def test_the_name_can_be_taken_by_a_rename_and_by_a_tenant():
    """Neither sees the deleted volume."""

    async def scenario(simulation, one, two):
        await one.set_trash_retention(HOUR_S)
        tenant = api(simulation, 2, Scope(labels={"tenant": "t"}, quota_bytes=8 * MiB))
        for _ in range(2):
            await tenant.create_volume("a", 4 * MiB)
            await tenant.delete_volume("a")
        await one.create_volume("b", MiB)
        await one.rename_volume("b", "a")
        entries = await one.list_trash()
        assert [entry.name for entry in entries] == ["a", "a"]
        assert (await tenant.list_volumes(), await tenant.list_trash()) == ([], entries)

    on_cluster(scenario)


@pytest.mark.parametrize("skews", slow_except([(10**6, 0), (0, -(10**6))], (10**6, 0)))
def test_expiry(skews):
    """Neither a fast clock of the oldest member nor a slow one of the sheep that deletes shortens the retention."""

    async def scenario(simulation, one, two):
        simulation.nodes[0].clock.skew_s, simulation.nodes[1].clock.skew_s = skews
        await one.set_trash_retention(40)
        await one.create_volume("a", MiB)
        await write(simulation, "a", 0, b"x")
        await two.delete_volume("a")
        await one.set_trash_retention(0)
        await trio.sleep(35)
        assert len(await one.list_trash()) == 1 and data_objects(simulation)
        await trio.sleep(20)
        assert await one.list_trash() == [] and not data_objects(simulation)

    on_cluster(scenario)


@pytest.mark.parametrize("seed", slow_except(seeds("1-6"), 1))
@pytest.mark.parametrize("victims", slow_except([(0,), (0, 1, 2)], (0,)))
def test_nodes_die(seed, victims):
    """Whenever a deletion or restore is interrupted, the volume is either there or in the trash, with its data."""

    async def scenario(simulation, one, two):
        rng = simulation.fork_random()
        await one.set_trash_retention(HOUR_S)
        volume = await one.create_volume("a", MiB, labels={"k": "v"})
        await write(simulation, "a", 0, b"precious")

        async def operate():
            with suppress(SheepdogError):
                while True:
                    await one.delete_volume(volume)
                    await one.restore_volume(volume)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(operate)
            await trio.sleep(rng.uniform(0, 0.4))
            for number in victims:
                await simulation.kill(number, power=True)
            tasks.cancel_scope.cancel()
        await trio.sleep(rng.choice((0, 20)))
        for number in rng.sample(victims, len(victims)):
            await simulation.restart(number)
        await simulation.settled()

        two = api(simulation, 1)
        back = await two.restore_volume(volume)
        assert (back.id, back.name, back.labels) == (volume.id, "a", {"k": "v"})
        assert await two.list_volumes() == [back] and await two.list_trash() == []
        assert await read(simulation, "a", 0, 8) == b"precious"

    on_cluster(scenario, seed)


@pytest.mark.parametrize("then", ["restore", "delete"])
def test_a_new_volume_after_a_failed_restore(monkeypatch, then):
    """The restore has given the name its id. A volume that takes the name must not pass for the restored one."""

    async def fail(*_):
        raise RequestError("the disks are full")

    async def scenario(simulation, one, two):
        await one.set_trash_retention(HOUR_S)
        volume = await one.create_volume("a", MiB)
        await write(simulation, "a", 0, b"precious")
        await one.delete_volume(volume)
        with monkeypatch.context() as patch, pytest.raises(SheepdogError):
            patch.setattr(ChildMaker, "create_pending", fail)
            await one.restore_volume(volume)
        await simulation.client("qemu").create_volume("a", MiB)

        if then == "delete":
            await one.delete_volume("a")
        back = await one.restore_volume(volume, "b")

        assert (back.id, await read(simulation, back.name, 0, 8)) == (volume.id, b"precious")

    on_cluster(scenario)
