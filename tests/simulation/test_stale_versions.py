"""Marking a shard stale, or omitting that, loses no write, whatever else happens to the shard or the node meanwhile."""

from copy import copy

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep, simulate

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.control.admin.admin import Admin
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.run import stale_marker
from sheepdog.daemon.repair.recovery.run.completion import Completion
from sheepdog.daemon.repair.recovery.run.passes import Passes
from sheepdog.daemon.repair.recovery.run.planner import Planner
from sheepdog.daemon.repair.recovery.run.returning import SavedProgress
from sheepdog.model.ids import data_oid, vid_of
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from .operations import Site, run
from .outages import Scene
from .test_summaries import FORGOTTEN_S, Disk, away, back

ALTER_COPIES = Vdis.alter_copies


@pytest.fixture(autouse=True)
def counts_change_within_an_epoch(monkeypatch):
    """As in a classic cluster."""

    class Classic:
        thin = False

        def __init__(self, state):
            self.vdis = state.vdis

    async def alter_copies(vdis, *arguments):
        view = copy(vdis)
        view.state = Classic(vdis.state)
        await ALTER_COPIES(view, *arguments)

    monkeypatch.setattr(Vdis, "alter_copies", alter_copies)


@pytest.fixture
def late_fetches(monkeypatch):
    """Nodes begin to fetch only after 5 s."""
    fetch = Passes.run

    async def late(*words):
        await trio.sleep(5)
        await fetch(*words)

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
    monkeypatch.setattr(stale_marker, "AT_ONCE", 1)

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
    """Another thread rereads the index just before the store has the stale version."""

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
        monkeypatch.setattr(simulation.nodes[2].sheep.recovery._marker, "retire", lambda _: trio.sleep_forever())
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
        await sheep.recovery._completion._purger.make_room()
        await disk.check()

    simulate(1, scenario, setup="init")


def stall_checks(monkeypatch, node, after=0):
    """The present process of the node finishes only so many more checks of its store against new rings."""
    its, left, replicas = node.sheep.recovery._marker, iter(range(after)), node.sheep.recovery.shared.replicas
    retire = its.retire

    async def slow(last_valid):
        if not replicas.is_sifted:
            await (trio.sleep_forever() if next(left, None) is None else trio.sleep(10))
        await retire(last_valid)

    monkeypatch.setattr(its, "retire", slow)
    monkeypatch.setattr(its, "_keeps_all", lambda _: False)


async def members(simulation, count):
    await simulation.until(lambda: len(simulation.nodes[0].sheep.state.ring.nodes) == count, "the new epoch")
    await trio.sleep(1)


async def fourth_joins(simulation, disk):
    """Returns the objects that it takes over from node 2."""
    own = [oid for oid in disk.oids if 2 in simulation.copies_of(oid, 1)]
    simulation.nodes.append(SimulatedSheep(simulation, 3))
    await simulation.restart(3)
    await members(simulation, 4)
    moved = [oid for oid in own if 3 in simulation.copies_of(oid, 1)]
    assert moved
    return moved


@pytest.mark.slow
def test_node_that_dies_before_it_has_checked_its_last_epoch(monkeypatch):
    """The replicas that it has written in that epoch count for it, and not only for the one before."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=(0, 1, 2, 3), copies=2, objects=48)
        oids = [oid for oid in disk.oids if simulation.copies_of(oid, 2).keys() == {1, 3}]
        stall_checks(monkeypatch, simulation.nodes[2])
        with monkeypatch.context() as patch:
            patch.setattr(Passes, "run", lambda *_: trio.sleep(1))  # only requests fetch
            await simulation.kill(3)
            await members(simulation, 3)
            oids = [oid for oid in oids if 2 in simulation.copies_of(oid, 2)]
            assert oids
            await disk.write(oids, b"y")
            for step, number, count in (("kill", 2, 2), ("restart", 3, 3), ("restart", 2, 4), ("kill", 1, 3)):
                await getattr(simulation, step)(number)
                await members(simulation, count)
        assert {await disk.client.read(oid, 0, 1) for oid in oids} == {b"y"}

    simulate(1, scenario, setup="init")


@pytest.mark.slow
@pytest.mark.parametrize("killed", [True, False])
def test_node_that_leaves_before_it_has_checked_two_epochs(monkeypatch, killed):
    """Its replicas belonged to it in its last epoch, but have missed writes in the one before."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, copies=1, objects=24)
        stall_checks(monkeypatch, simulation.nodes[2])
        moved = await fourth_joins(simulation, disk)
        await disk.write(moved, b"y")
        await simulation.kill(3)
        await members(simulation, 3)
        await simulation.kill(2) if killed else simulation.isolate(2)
        await members(simulation, 2)
        await simulation.restart(2) if killed else simulation.heal()
        await members(simulation, 3)
        for oid in moved:
            assert await simulation.nodes[2].sheep.recovery.fetched(oid, REPLICA) == Result.EIO
        await simulation.restart(3)
        await members(simulation, 4)
        assert {await disk.client.read(oid, 0, 1) for oid in moved} == {b"y"}

    simulate(1, scenario, setup="init")


def test_check_is_noted_before_the_gate_opens(monkeypatch):
    """Otherwise a restart would mark what is written during the next check stale, under an epoch before both."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, copies=1, objects=24)
        stall_checks(monkeypatch, simulation.nodes[2], after=1)
        sheep, moved = simulation.nodes[2].sheep, await fourth_joins(simulation, disk)
        await simulation.kill(3)
        await members(simulation, 3)
        assert sheep.primary.shards.gate(ShardKey(moved[0]))
        await simulation.until(lambda: not sheep.primary.shards.gate(ShardKey(moved[0])), "the first check")
        assert sheep.recovery.shared.notes._saved.retired == sheep.state.epoch - 1

    simulate(1, scenario, setup="init")


@pytest.mark.slow
def test_all_nodes_die_before_returned_ones_have_checked_their_stores(monkeypatch):
    """What these have written since their return is not taken for older than their absence."""
    check = stale_marker.StaleMarker.check

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=(0, 1, 2, 3, 4), copies=2, objects=24)
        own = [oid for oid in disk.oids if simulation.copies_of(oid, 2).keys() == {3, 4}]
        assert own
        await away(simulation, 3, 4)
        others = [node.sheep.recovery._marker for node in simulation.running()]
        with monkeypatch.context() as patch:
            patch.setattr(
                stale_marker.StaleMarker,
                "check",
                lambda its, *x: check(its, *x) if its in others else trio.sleep_forever(),
            )
            for number in (3, 4):
                await simulation.restart(number)
                await members(simulation, number + 1)
            await disk.write(own, b"y")
            async with trio.open_nursery() as tasks:
                for number in range(5):
                    tasks.start_soon(simulation.kill, number)
        for number in range(5):
            await simulation.restart(number)
        await disk.check()

    simulate(1, scenario, setup="init")


async def lower_unchecked(simulation, monkeypatch):
    """The volume has two replicas instead of three. Node 2 still has its surplus ones, which have missed a write."""
    disk = await Disk().make(simulation)
    stall_checks(monkeypatch, simulation.nodes[2])
    await simulation.nodes[0].sheep.control.vdis.alter_copies(vid_of(disk.oids[0]), 2, 0)
    await trio.sleep(1)
    await disk.write(disk.oids, b"y")
    await trio.sleep(FORGOTTEN_S)
    await disk.write(disk.oids[:1], b"z")  # flushes the notes, so that older writes are forgotten on disk too
    return disk


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["the count is raised", "a node stays down"])
def test_all_nodes_die_after_a_volume_got_fewer_replicas(monkeypatch, cause):
    """Surplus replicas that are needed again after the restart are not taken for current ones."""

    async def scenario(simulation):
        disk, scene = await lower_unchecked(simulation, monkeypatch), Scene(simulation)
        if cause == "the count is raised":
            await scene.sheep(0).control.vdis.alter_copies(vid_of(disk.oids[0]), 3, 0)
            await trio.sleep(1)
        await scene.crash()
        await scene.start(0, 2)
        if cause == "the count is raised":
            await scene.start(1)
        else:
            await scene.sheep(0).control.admin.force_recover(Request(Op.FORCE_RECOVER, data_length=1 << 20))
        await disk.check()
        assert not simulation.nodes[2].notes._saved.lowered

    simulate(1, scenario, setup="init")


@pytest.mark.parametrize("with_epochs", [True, False])
def test_a_crash_right_after_a_count_was_lowered_and_raised(monkeypatch, with_epochs):
    """A node has neither checked its replicas since, nor saved anything in the background."""
    if with_epochs:
        monkeypatch.setattr(Vdis, "alter_copies", ALTER_COPIES)

    async def scenario(simulation):
        with monkeypatch.context() as patch:
            patch.setattr(SavedProgress, "save_soon", lambda _: None)
            disk, scene = await lower_unchecked(simulation, monkeypatch), Scene(simulation)
            await scene.sheep(0).control.vdis.alter_copies(vid_of(disk.oids[0]), 3, 0)
            await trio.sleep(1)
            await scene.crash()
        await scene.start(0, 1, 2)
        await disk.check()

    simulate(1, scenario, setup="init")


def test_node_that_leaves_an_epoch_after_a_volume_got_fewer_replicas(monkeypatch):
    """Its surplus replicas belonged to it again in its last epoch, but do not count for that one."""

    async def scenario(simulation):
        disk = await lower_unchecked(simulation, monkeypatch)
        oid = next(oid for oid in disk.oids if 2 not in simulation.copies_of(oid, 2))
        epoch = simulation.nodes[2].sheep.state.epoch
        await simulation.kill(1)
        await members(simulation, 2)
        await simulation.kill(2)
        await members(simulation, 1)
        monkeypatch.setattr(Passes, "run", lambda *_: trio.sleep(1))
        await simulation.restart(2)
        await members(simulation, 2)
        assert 0 < simulation.nodes[2].sheep.recovery.stale.newest(ShardKey(oid)) <= epoch
        assert not simulation.nodes[2].notes._saved.lowered

    simulate(1, scenario, setup="init")


def test_an_outdated_shard_helps_to_decode(monkeypatch):
    """One host of three returns, and another fails before it has caught up. Only what changed meanwhile waits."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, policy=0x11)
        monkeypatch.setattr(Passes, "run", lambda *_: trio.sleep_forever())
        await simulation.kill(2)
        await trio.sleep(10)
        changed = disk.led_by(0)
        await disk.write([changed], b"y")
        await simulation.restart(2)
        await trio.sleep(10)
        await simulation.kill(1)
        await trio.sleep(10)
        for oid in disk.oids:
            response = await disk.client.request(Request(Op.READ_OBJ, oid=oid, data_length=1 << 20))
            assert response.result == (Result.EIO if oid == changed else 0)
            assert response.result or bytes(response.body).rstrip(b"\0") == b"x"

    simulate(1, scenario, setup="init", recovery_delay_s=600, redundancies=[sheepdog_redundancy()])


def test_a_node_that_has_lost_its_disks_ends_no_epoch_that_counts_on_them(monkeypatch):
    """Its recovery has nothing to do in the moment before it leaves. The others must keep what it was to fetch."""
    prepare = Planner.prepare

    async def without_disks(planner, cause):
        planner._state.lacks_disks = planner._state.me.id == joiner.node.id
        return await prepare(planner, cause)

    async def scenario(simulation):
        nonlocal joiner
        site = await Site(simulation).build(hosts=3)
        joiner = SimulatedSheep(simulation, 3)
        simulation.nodes.append(joiner)
        monkeypatch.setattr(Planner, "prepare", without_disks)
        await joiner.start()
        await trio.sleep(20)

        first = simulation.nodes[0].sheep
        assert len(first.state.ring.present) == 4 and not site.stored(3)
        assert not first.recovery.whole()

    joiner = None
    run(scenario, setup="init")


def test_a_new_shard_is_durable_before_its_node_ends_the_epoch(monkeypatch, stores):
    """Recovery does not fetch a shard that awaits its commit. Afterwards, the others may delete their stale ones."""
    finish, announce = Completion.finish, Admin.announce_recovered

    async def after_a_creation(completion):
        if key is not None and completion._state.me.id == node.node.id:
            stores.of(node).create(key, b"x", offset_bytes=0, size_bytes=1 << 20, sparse=True, durable=False)
            is_durable.append(is_logged())
        return await finish(completion)

    async def watched(admin, epoch):
        if key is not None and admin._state.me.id == node.node.id:
            is_durable.append(is_logged())
        await announce(admin, epoch)

    def is_logged():
        return not any(disk.has_unsynced((key.oid,)) for disk in stores.of(node)._disks.open)

    async def scenario(simulation):
        nonlocal node, key
        site = await Site(simulation).build(hosts=4, objects=1)
        node, key = simulation.nodes[0], ShardKey(data_oid(site.vid, 1))
        await site.down(3)

        assert is_durable == [False, True]

    node, key, is_durable, stores.durable = None, None, [], True
    monkeypatch.setattr(Completion, "finish", after_a_creation)
    monkeypatch.setattr(Admin, "announce_recovered", watched)
    run(scenario, setup="init")
