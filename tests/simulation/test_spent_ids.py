"""A deleted volume that nothing needs loses its state and its inode, and its vid stays in use."""

from contextlib import suppress

import pytest
import trio
from tests.support.fakes.cluster import MemorySession
from tests.support.simulation.host_parts import SimulatedStoreDirectory

from sheepdog.daemon.control.catalog import spending
from sheepdog.daemon.control.catalog.spending import Spending
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.run.absent_data import AbsentData
from sheepdog.daemon.repair.recovery.run.sweep import Sweeper
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.errors import SheepdogError, VdiNotFound
from sheepdog.model.attribute import Attribute
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import data_oid, index_of, inode_oid, is_inode, ledger_oid, vid_of
from sheepdog.model.inode import INODE_BYTES, InodeHeader
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import VdiStateRequest
from sheepdog.wire.results import Result

from .cases import slow_except
from .managing import MiB, api, read, stored_keys, write
from .operations import run
from .outages import Scene

BLOCK = 4096


def table(simulation, number=0):
    return simulation.nodes[number].sheep.state.vdis


def inodes(simulation):
    """The vids that have a live or stale inode on any running node."""
    stale = [key for node in simulation.running() if not node.gateway for key, _ in node.open_store().stale_keys()]
    return {vid_of(key.oid) for key in (*stored_keys(simulation), *stale) if is_inode(key.oid)}


async def age(one, count, name="disk"):
    """Takes and deletes snapshots, and returns their vids."""
    vids = []
    for _ in range(count):
        vids.append((snapshot := await one.take_snapshot(name, "old")).vid)
        await one.wait(await one.delete_snapshot(snapshot))
    return vids


async def build(simulation, nodes=3, redundancy="2", **format_options):
    """Returns the API, and the first vid of ``disk``, which has its first object."""
    await simulation.start(nodes)
    await simulation.format(copies=2, shift=20, **format_options)
    one = api(simulation, 0)
    first = (await one.create_volume("disk", 128 * MiB, redundancy=redundancy)).vid
    await write(simulation, "disk", 0, b"a" * BLOCK)
    await age(one, 1)
    return one, first


async def passes(count=2):
    await trio.sleep(count * (spending.DELAY_S + 5))


async def check_spent(simulation, vids):
    """Every node knows that, no inode is left, and the volume continues above them."""
    await simulation.until(lambda: inodes(simulation).isdisjoint(vids), "the removal of the tombstones")
    for node in simulation.running():
        its = node.sheep.state.vdis
        assert all(vid in its.spent and vid in its.in_use and vid in its.deleted and not its.get(vid) for vid in vids)
    one = api(simulation, simulation.running()[-1].number)
    assert [volume.name for volume in await one.list_volumes()] == ["disk"] and not await one.list_snapshots()
    assert await read(simulation, "disk", 0, BLOCK) == b"a" * BLOCK
    assert (await one.take_snapshot("disk", "new")).vid > max(vids) < (await one.get_volume("disk")).vid


def test_age_leaves_nothing():
    """The states, the inodes, the rows and the state for a joiner do not grow with the deleted snapshots."""

    async def scenario(simulation):
        one, first = await build(simulation)
        control, sizes, vids = simulation.nodes[1].sheep.control, [], []
        for count in (3, 40):
            vids += await age(one, count)
            await passes()
            transfer = control.membership._transfer((), advanced=False).pack()
            sizes.append((len(table(simulation, 1)), len(control.state.settings), len(transfer)))

        assert sizes[0][:2] == sizes[1][:2] and sizes[1][2] < sizes[0][2] + 40
        assert inodes(simulation) == {first, (await one.get_volume("disk")).vid}
        assert table(simulation).ids_used == 45
        await Scene(simulation).crash()
        await Scene(simulation).start(2, 1, 0)
        await check_spent(simulation, vids)

    run(scenario)


def test_clients_see_a_tombstone():
    """A late client reads the inode of a spent vid, can neither write nor announce it, and finds the successor."""

    async def scenario(simulation):
        one, first = await build(simulation)
        vids = await age(one, 4)
        kept = await one.take_snapshot("disk", "kept")
        abandoned = await age(one, 2)
        await one.roll_back(kept)
        await one.clone_snapshot(kept, "clone")
        await passes()
        client, vdis = simulation.client("classic"), simulation.nodes[1].sheep.control.vdis

        assert all(vid in table(simulation).spent for vid in (*vids, *abandoned))
        inode = await client.read(inode_oid(vids[1]), 0, INODE_BYTES)
        header = InodeHeader.unpack(inode)
        assert (header.name, header.vdi_id, header.parent_vdi_id, header.snap_id) == (b"", vids[1], vids[0], 3)
        variant = VdiStateRequest(new_vid=vids[0], copies=2, set_bitmap=1).pack()
        assert (await client.request(Request(Op.NOTIFY_VDI_ADD, variant=variant))).result == Result.VDI_EXIST
        for oid, result in ((data_oid(vids[0], 0), Result.READONLY), (inode_oid(vids[0]), Result.NO_VDI)):
            assert (await client.request(Request(Op.WRITE_OBJ, oid=oid, body=bytes(8)))).result == result
        for vid in (first, vids[0], vids[-1]):
            assert await vdis.present(vid) == (await one.get_volume("disk")).vid
        with pytest.raises(VdiNotFound):
            await vdis.present(abandoned[0])

    run(scenario)


@pytest.mark.parametrize("redundancy", slow_except(["2", "2:1"], "2"))
def test_a_vid_with_objects_stays(redundancy):
    """It is spent only when its last object has been overwritten, and the whole family goes after the volume."""

    async def scenario(simulation):
        one, _ = await build(simulation, redundancy=redundancy)
        await write(simulation, "disk", MiB, b"b" * BLOCK)
        owner, empty = await age(one, 2)
        await passes()
        assert (owner in table(simulation).spent, empty in table(simulation).spent) == (False, True)
        assert await read(simulation, "disk", MiB, BLOCK) == b"b" * BLOCK

        await write(simulation, "disk", MiB, b"c" * BLOCK)
        await age(one, 1)
        await passes()
        assert owner in table(simulation).spent
        assert await read(simulation, "disk", MiB, BLOCK) == b"c" * BLOCK

        await one.delete_volume("disk", permanent=True)
        await passes(3)
        assert not len(table(simulation)) and not stored_keys(simulation)

    run(scenario)


@pytest.mark.parametrize("absent", ["object", "map"])
def test_absent_replicas_keep_a_vid(monkeypatch, absent):
    """No member has an object of the vid, but a map names it, or cannot be read. The data returns with its host.

    The epoch becomes clean without that host, as it does in release 1.5. Otherwise no vid would be spent at all.
    """
    monkeypatch.setattr(AbsentData, "_on_absent_hosts", lambda _: trio.sleep(0))

    async def scenario(simulation):
        one, _ = await build(simulation, 4, "1")
        state = simulation.nodes[0].sheep.state

        def holder(oid):
            return state.vdis.placing.nodes_of(state.ring, oid, 1)[0].zone

        while True:
            owner = (await one.get_volume("disk")).vid
            away = holder(inode_oid(owner + 1))
            if holder(inode_oid(owner)) != away != 0:
                break
            await age(one, 1)
        if absent == "object":
            away = min({1, 2, 3} - {away, holder(inode_oid(owner))})
        oids = (data_oid(owner, index) for index in range(1, 128))
        index = index_of(next(oid for oid in oids if holder(oid) == holder(ledger_oid(oid)) == away))
        await write(simulation, "disk", index * MiB, b"b" * BLOCK)
        await age(one, 1)
        await simulation.kill(away)
        await passes(3)

        assert simulation.nodes[0].sheep.recovery.whole() and owner not in state.vdis.spent
        await simulation.restart(away)
        await simulation.settled()
        await passes()
        assert await read(simulation, "disk", index * MiB, BLOCK) == b"b" * BLOCK

    run(scenario)


def test_an_object_that_no_map_names_keeps_its_vid(monkeypatch):
    """Only the sweep may decide that it is an orphan, because that reads every replica of the maps."""
    monkeypatch.setattr(Sweeper, "sweep", lambda _: trio.sleep(0))

    async def scenario(simulation):
        one, _ = await build(simulation)
        oid = data_oid((await one.get_volume("disk")).vid, 5)
        await simulation.client("classic").create(oid, b"late")
        owner, empty = await age(one, 2)
        await passes()

        assert (owner in table(simulation).spent, empty in table(simulation).spent) == (False, True)
        assert oid in {key.oid for key in stored_keys(simulation)}

    run(scenario)


def test_attributes_keep_their_place():
    """The vid that is the hash of a name stays while the name exists, because it places the attributes."""

    async def scenario(simulation):
        one, _ = await build(simulation)
        first = (await one.create_volume("other", MiB, redundancy="3")).vid
        await one.wait(await one.delete_volume("other", permanent=True))
        await one.create_volume("other", MiB)
        await passes()

        assert vid_of(Attribute(b"other", b"", 0, 0, b"key", b"").oid_at(0)) == first
        assert table(simulation).get(first).copies == 3

    run(scenario)


@pytest.mark.parametrize("how", slow_except(["joins", "starts first"], "joins"))
def test_a_host_that_returns_brings_nothing_back(how):
    """Its directory has the inodes and objects of volumes that were deleted and spent in its absence."""

    async def scenario(simulation):
        one, _ = await build(simulation, redundancy="3")
        gone = await one.create_volume("gone", MiB, redundancy="3")
        await write(simulation, "gone", 0, b"g" * BLOCK)
        snapshot = await one.take_snapshot("disk", "s")
        await simulation.kill(2)
        await one.wait(await one.delete_volume(gone, permanent=True))
        await one.wait(await one.delete_snapshot(snapshot))
        vids = [snapshot.vid, *await age(one, 3)]
        await passes(3)
        assert all(vid in table(simulation).spent for vid in (gone.vid, *vids))

        if how == "joins":
            await simulation.restart(2)
        else:
            await Scene(simulation).crash()
            await Scene(simulation).start(2, 0, 1)
        await simulation.settled()
        await check_spent(simulation, vids)
        await passes(1)
        assert gone.vid not in inodes(simulation) | {vid_of(key.oid) for key in stored_keys(simulation)}
        assert (await api(simulation, 2).create_volume("gone", MiB)).vid == gone.vid + 1

    run(scenario)


def test_a_returning_host_does_not_hold_up_a_start(monkeypatch):
    """The present hosts cannot read a volume that only the outdated one still has, and continue anyway."""

    async def status(session):
        return {"voters": "the sheep"}

    monkeypatch.setattr(MemorySession, "status", status)

    async def scenario(simulation):
        one, _ = await build(simulation, 4, "3")
        gone = await one.create_volume("gone", 8 * MiB, redundancy="3")
        for index in range(8):
            await write(simulation, "gone", index * MiB, b"g" * BLOCK)
        state = simulation.nodes[0].sheep.state
        old = max(node.zone for node in state.vdis.placing.nodes_of(state.ring, inode_oid(gone.vid), 3))
        await simulation.kill(old)
        await one.wait(await one.delete_volume(gone, permanent=True))
        await passes(3)
        assert gone.vid in state.vdis.spent

        await Scene(simulation).crash()
        for node in simulation.nodes:
            node.resume_after_s = 5
        await Scene(simulation).start(old, *[number for number in range(4) if number != old][:2])
        await simulation.settled()
        assert [volume.name for volume in await api(simulation, old).list_volumes()] == ["disk"]

    run(scenario)


async def upgraded(simulation, monkeypatch):
    """A cluster with the tombstones that an earlier release has left. Returns their vids."""
    one, _ = await build(simulation)
    with monkeypatch.context() as patch:
        patch.setattr(Spending, "_is_ours", False)
        vids = await age(one, 5)
        await passes()
    assert inodes(simulation) >= set(vids) and not table(simulation).spent
    return vids


STEPS = {
    "read": (Spending, "_records"),
    "apply": (VdiTable, "spend"),
    "store": (SimulatedStoreDirectory, "write_metadata"),
    "list": (Sweeper, "_remove_spent"),
    "remove": (Shards, "remove_many"),
}


@pytest.mark.parametrize("victims", slow_except(["oldest", "other", "all"], "all"))
@pytest.mark.parametrize("step", slow_except(list(STEPS), "store"))
def test_a_power_cut_at_each_step(monkeypatch, step, victims):
    """The migration of an upgraded cluster ends anyway, whichever call of the step the power cut meets."""
    monkeypatch.setattr(spending, "VIDS_MAX", 3)
    real, countdown = getattr(*STEPS[step]), [0, None]

    def counted(*arguments, **options):
        countdown[0] -= 1
        if not countdown[0]:
            countdown[1].set()
        return real(*arguments, **options)

    monkeypatch.setattr(*STEPS[step], counted)

    async def scenario(simulation, call):
        vids = await upgraded(simulation, monkeypatch)
        simulation.nodes[0].sheep.state.install()
        countdown[:] = call, trio.Event()
        with trio.move_on_after(2 * spending.DELAY_S):
            await countdown[1].wait()
        countdown[0] = 0
        if victims == "all":
            await Scene(simulation).crash()
            await Scene(simulation).start(*simulation.random.sample(range(3), 3))
        else:
            await simulation.kill(number := int(victims == "other"), power=True)
            await Scene(simulation).start(number)
        await simulation.settled()
        await check_spent(simulation, vids)
        reached.append(countdown[1].is_set())

    reached = []
    while all(reached):
        run(lambda simulation: scenario(simulation, len(reached) + 1), seed=len(reached))
    assert len(reached) > 2


def test_no_inode_goes_before_all_have_stored_that(monkeypatch):
    """Otherwise the slow member could continue after an outage, with a deleted volume that it cannot read."""

    async def scenario(simulation):
        one, _ = await build(simulation)
        vids = await age(one, 6)
        settings, may_store = simulation.nodes[2].sheep.control.settings, trio.Event()
        store = settings.store

        async def slowly():
            await may_store.wait()
            await store()

        settings.store = slowly
        before = sorted(stored_keys(simulation))
        await passes(1)
        assert vids[0] in table(simulation).spent and sorted(stored_keys(simulation)) == before
        may_store.set()
        await check_spent(simulation, vids)

    run(scenario)


def test_all_metadata_is_lost():
    """The name is still found beyond the gap in its run, and a vid that is named as a parent is not reused."""

    async def scenario(simulation):
        one, _ = await build(simulation, 1, "1")
        vids = await age(one, 3)
        await passes()
        await Scene(simulation).crash()
        simulation.nodes[0].storedir.write_metadata(b"", more=False)
        await Scene(simulation).start(0)
        await simulation.settled()
        one = api(simulation, 0)

        assert not table(simulation).spent
        taken = [(await one.take_snapshot("disk", f"s{number}")).vid for number in range(5)]
        assert len(set(taken)) == 5 and vids[-1] not in taken
        for snapshot in (None, "s0", "s4"):
            assert await read(simulation, "disk", 0, BLOCK, snapshot) == b"a" * BLOCK

    run(scenario)


@pytest.mark.parametrize("kind", ["classic", "recycling"])
def test_other_clusters_keep_their_tombstones(kind):
    """The original's daemons read the directories of a classic cluster, and one that reuses vids spends none."""

    async def scenario(simulation):
        one, _ = await build(simulation, flags=ClusterFlag.AUTO_VNODES | ClusterFlag.RECYCLE_VID * (kind != "classic"))
        vids = await age(one, 3)
        await passes()

        assert inodes(simulation) >= set(vids) and not table(simulation).spent

    run(scenario, thin=kind != "classic")


def test_a_gateway_can_be_the_oldest():
    """A witness has no inventory of its own, and spends the vids anyway."""

    async def scenario(simulation):
        await build(simulation)
        await simulation.start(1, gateways=True)
        for number in range(3):
            await simulation.kill(number)
            await Scene(simulation).start(number)
            await simulation.settled()
        assert simulation.nodes[3].sheep.control.membership.oldest

        await check_spent(simulation, await age(api(simulation, 0), 3))

    run(scenario)


@pytest.mark.slow
def test_a_move_meets_spent_vids(monkeypatch):
    """The generations that a move has listed are spent under it."""
    monkeypatch.setattr(spending, "DELAY_S", 0.05)

    async def scenario(simulation):
        one, _ = await build(simulation)
        vids = await age(one, 3)
        for redundancy in ("2:1", "3"):
            job = await one.move_volume("disk", redundancy=redundancy)
            with suppress(SheepdogError):
                vids += await age(one, 3)
            await one.wait(job)

        await check_spent(simulation, vids)

    run(scenario)
