"""A deletion works in batches, and frees exactly the objects that no other volume refers to."""

from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from sheepdog.daemon.control.catalog import returned_references
from sheepdog.daemon.control.catalog.deletions import Deletions
from sheepdog.daemon.control.catalog.returned_references import ReturnedReferences
from sheepdog.daemon.control.catalog.vdi_child import ChildMaker
from sheepdog.daemon.control.catalog.vid_rows import kept
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.references import is_map_write
from sheepdog.daemon.data.objects.removals import Removals
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.run.completion import Completion
from sheepdog.daemon.repair.recovery.run.sweep import Sweeper
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.ids import data_oid, inode_oid, is_data, is_inode, is_ledger
from sheepdog.model.inode import map_offset
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

from .cases import seeds, slow_except
from .guests import BLOCK, Guest, MiB
from .managing import api, read, stored_keys
from .operations import run
from .test_reshaping import restart_all


@pytest.fixture(autouse=True)
def no_sweep(monkeypatch):
    """It would hide a leak."""
    monkeypatch.setattr(Sweeper, "soon", lambda _: None)


async def fill(simulation, name, indexes, byte):
    guest = await Guest.open(simulation.nodes[0], name)
    for index in indexes:
        await guest.write(index * MiB, byte * BLOCK)
    await guest.volume.aclose()


async def family(simulation, objects=6, redundancy="3"):
    """``disk`` and its snapshot ``s``."""
    await simulation.start(4)
    await simulation.format(copies=3, shift=20)
    one = api(simulation, 0)
    await one.create_volume("disk", objects * MiB, redundancy=redundancy)
    await fill(simulation, "disk", range(objects), b"a")
    await one.take_snapshot("disk", "s")
    return one


def left(simulation, kind=lambda oid: is_data(oid) or is_ledger(oid)):
    return {key.oid for key in stored_keys(simulation) if kind(key.oid)}


async def check(simulation, name, content, snapshot=None):
    for index, byte in enumerate(content):
        assert await read(simulation, name, index * MiB, BLOCK, snapshot) == bytes([byte]) * BLOCK


@pytest.mark.slow
@pytest.mark.parametrize(("redundancy", "waits"), [("3", True), pytest.param("2:1", False, marks=pytest.mark.slow)])
def test_messages_and_commits(monkeypatch, redundancy, waits):
    """A volume and its snapshot go with a few requests and commits for each pair of nodes, and without a ledger."""
    calls = Counter()
    for name in ("remove", "remove_many"):
        real = getattr(Shards, name)
        monkeypatch.setattr(Shards, name, lambda *what, name=name, real=real: (calls.update([name]), real(*what)))

    async def scenario(simulation):
        one = await family(simulation, 100, redundancy)
        stats = [node.sheep.stats.peer for node in simulation.nodes]
        before = sum(counters.total for counters in stats)

        first = await one.delete_volume("disk")
        if waits:
            await one.wait(first)
        await one.wait(await one.delete_snapshot(("disk", "s")))
        await one.wait(first)

        assert not left(simulation)
        assert (calls["remove"], sum(counters.by_opcode[Op.REMOVE_PEER] for counters in stats) <= 15) == (0, True)
        assert calls["remove_many"] <= 16 and sum(counters.total for counters in stats) - before < 70

    run(scenario, setup="init")


@pytest.mark.slow
def test_objects_that_ledgers_free_go_in_batches_too(monkeypatch):
    """The snapshot goes first, so each object has a ledger. They become free one by one."""
    calls, remove_many = [], Shards.remove_many
    monkeypatch.setattr(Shards, "remove_many", lambda *what: (calls.append(1), remove_many(*what)))

    async def scenario(simulation):
        one = await family(simulation, 200)

        await one.wait(await one.delete_snapshot(("disk", "s")))
        await one.wait(await one.delete_volume("disk"))

        assert not left(simulation) and len(calls) < 2 * 3 * 200 / 8, len(calls)

    run(scenario, setup="init")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-6"))
def test_any_order(monkeypatch, seed):
    """Snapshots, clones and overwrites, and then deletions in any order, some at once: nothing is lost or left."""
    monkeypatch.setattr(returned_references, "STEP_ENTRIES", 4)

    async def scenario(simulation):
        one, rng = await family(simulation), simulation.fork_random()
        things = {("disk", None): b"a" * 6, ("disk", "s"): b"a" * 6}
        for number in range(6):
            name, tag = thing = rng.choice(list(things))
            if tag is None:
                index = rng.randrange(6)
                await fill(simulation, name, [index], b"%d" % number)
                things[thing] = things[thing][:index] + b"%d" % number + things[thing][index + 1 :]
                await trio.sleep(1)  # a snapshot during the move of an overlay leaves the copy to the sweep
                await one.take_snapshot(name, f"s{number}")
                things[name, f"s{number}"] = things[thing]
            else:
                await one.clone_snapshot(thing, f"c{number}")
                things[f"c{number}", None] = things[thing]
        jobs = []
        for name, tag in rng.sample(list(things), len(things)):
            via = api(simulation, rng.randrange(2))
            jobs.append(await (via.delete_volume(name) if tag is None else via.delete_snapshot((name, tag))))
            del things[name, tag]
            if rng.random() < 0.5 or not things:
                while jobs:
                    await one.wait(jobs.pop())
                for (other, its_tag), content in things.items():
                    await check(simulation, other, content, its_tag)

        assert not left(simulation)

    run(scenario, seed, setup="init")


@pytest.mark.parametrize(
    "trouble", slow_except(["child's write", "parent's write", "late map write"], "late map write")
)
def test_no_reference_is_given_up_twice(monkeypatch, trouble):
    """A step fails after it took effect and is repeated, or a map write drops the same reference. The clone stays."""
    write, writes = ReturnedReferences._write_pairs, []

    async def write_pairs(self, vid, *what):
        writes.append(vid)
        if trouble == "late map write" and len(writes) == 1:
            await self._objects.write(inode_oid(vid), map_offset(2), bytes(4))
        await write(self, vid, *what)
        if len(writes) == {"child's write": 1, "parent's write": 2}.get(trouble):
            raise RequestError("the answer was lost")

    monkeypatch.setattr(ReturnedReferences, "_write_pairs", write_pairs)

    async def scenario(simulation):
        one = await family(simulation)
        await one.clone_snapshot(("disk", "s"), "clone")

        await one.wait(await one.delete_volume("disk"))
        await one.wait(await one.delete_snapshot(("disk", "s")))

        assert writes
        await check(simulation, "clone", b"a" * 6)

    run(scenario, setup="init")


@pytest.mark.slow
def test_an_unfinished_clone(monkeypatch):
    """All nodes crash before a clone is counted. A deletion must not make it look counted."""

    async def scenario(simulation):
        one = await family(simulation)

        async def fail(*_):
            raise RequestError("the crash is near")

        with monkeypatch.context() as patch, pytest.raises(SheepdogError):
            patch.setattr(ChildMaker, "complete", fail)
            await one.clone_snapshot(("disk", "s"), "clone")
        await restart_all(simulation, simulation.fork_random())
        for node in simulation.nodes:
            node.sheep.state.vdis.half_done.clear()
        one = api(simulation, 0)

        await one.wait(await one.delete_volume("disk"))
        await check(simulation, "clone", b"a" * 6)
        await one.wait(await one.delete_snapshot(("disk", "s")))

        await check(simulation, "clone", b"a" * 6)

    run(scenario, setup="init")


@pytest.mark.slow
def test_a_damaged_volume_goes_during_recovery(monkeypatch):
    """Recovery has given up on some of its objects by then. It must stop counting them as missing."""
    deleted, finish = trio.Event(), Completion.finish

    async def finish_late(completion):
        await deleted.wait()
        return await finish(completion)

    async def scenario(simulation):
        await simulation.start(5)
        await simulation.format(copies=3, shift=20)
        one, staying = api(simulation, 0), [node.sheep.recovery for node in simulation.nodes[:3]]
        await one.create_volume("disk", 20 * MiB, redundancy="2:1")
        await fill(simulation, "disk", range(20), b"a")
        monkeypatch.setattr(Completion, "finish", finish_late)
        await simulation.kill(3)
        await simulation.kill(4)
        await trio.sleep(20)
        assert any(recovery.missing.in_vain for recovery in staying)

        await one.wait(await one.delete_volume("disk"))
        deleted.set()
        await trio.sleep(10)

        assert all(recovery.whole() for recovery in staying)

    run(scenario, setup="init")


def test_the_search_after_an_outage_waits_for_an_absent_inode(monkeypatch):
    """Only the inode tells that its deletion was interrupted."""
    is_away, step = trio.Event(), Deletions.step

    async def step_late(*what):
        await is_away.wait()
        await step(*what)

    async def scenario(simulation):
        await family(simulation, redundancy="1")
        table = simulation.nodes[0].sheep.state.vdis
        (vid,) = (state.vid for state in table.states() if not table.readonly(state.vid))
        (host,) = simulation.copies_of(inode_oid(vid), 1)
        monkeypatch.setattr(Deletions, "step", step_late)
        await api(simulation, 0).delete_volume("disk")
        await restart_all(simulation, simulation.fork_random())
        await simulation.kill(host)
        await trio.sleep(10)
        is_away.set()
        await trio.sleep(100)

        await simulation.restart(host)
        await trio.sleep(100)

        assert vid in simulation.nodes[0].sheep.state.vdis.spent
        await check(simulation, "disk", b"a" * 6, "s")

    run(scenario, setup="init")


def test_a_snapshot_that_may_be_deleted_hides_no_reference():
    """After an outage with its inode on an absent disk, only its row is known, which does not say that it is deleted.

    Recovery must not take its cleared map for that of its descendants, or it drops their objects.
    """

    async def scenario(simulation):
        one = await family(simulation)
        await one.take_snapshot("disk", "t")
        await one.wait(await one.delete_snapshot(("disk", "s")))
        sheep = simulation.nodes[0].sheep
        (deleted,) = (state for state in sheep.state.vdis.states() if state.deleted)
        sheep.state.vdis.put(kept(deleted))

        references, oid = sheep.recovery.missing._references, data_oid(deleted.vid, 0)

        assert await references.referenced(oid) and await references.named(oid)

    run(scenario, setup="init")


async def outage_in(simulation, monkeypatch, operation, writes=0):
    """All storage nodes lose their power when the operation has made its child's inode, and so many more writes."""
    reached, write, allowed = trio.Event(), ChildMaker._write, iter(range(writes))

    async def stall(*what):
        if next(allowed, None) is not None:
            return await write(*what)
        reached.set()
        await trio.sleep_forever()

    with monkeypatch.context() as patch:
        patch.setattr(ChildMaker, "_write", stall)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(operation)
            await reached.wait()
            tasks.cancel_scope.cancel()
        hosts = [node.number for node in simulation.nodes if not node.gateway]
        for number in hosts:
            await simulation.kill(number, power=True)
    for number in hosts:
        await simulation.restart(number)
    await simulation.settled()
    return api(simulation, 0)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["clone", "deletion"])
def test_the_base_of_an_unfinished_clone_changes(monkeypatch, first):
    """After an outage only its inode says that the clone is not counted, and no lookup of another name reads that."""

    async def scenario(simulation):
        one = await family(simulation)
        one = await outage_in(simulation, monkeypatch, partial(one.clone_snapshot, ("disk", "s"), "clone"))

        if first == "clone":
            await one.clone_snapshot(("disk", "s"), "other")
            await check(simulation, "clone", b"a" * 6)
            await one.wait(await one.delete_volume("other"))
        await one.wait(await one.delete_snapshot(("disk", "s")))
        await one.wait(await one.delete_volume("disk"))

        await check(simulation, "clone", b"a" * 6)

    run(scenario, setup="init")


@pytest.mark.slow
def test_writes_after_an_outage_in_a_snapshot(monkeypatch):
    """A classic client reconnects and keeps its vid. The map that the child has copied lacks its new object."""

    async def scenario(simulation):
        one = await family(simulation)
        await one.resize_volume("disk", 7 * MiB)
        vid = (await one.get_volume("disk")).vid
        await outage_in(simulation, monkeypatch, partial(one.take_snapshot, "disk", "t"))

        client = simulation.client("qemu")
        await client.create(data_oid(vid, 6), b"b" * BLOCK)
        await client.write(inode_oid(vid), map_offset(6), vid.to_bytes(4, "little"))

        await check(simulation, "disk", b"aaaaaab")

    run(scenario, setup="init")


@pytest.mark.parametrize("marked", [True, False])
def test_a_guest_does_not_follow_an_interrupted_rollback(monkeypatch, marked):
    """The next operation completes the forced rollback. The guest must get an error, and not the older content."""
    complete = ChildMaker.complete

    async def fail(*what):
        if not marked:
            await complete(*what)
        raise RequestError("the answer was lost")

    async def scenario(simulation):
        one = await family(simulation)
        guest = await Guest.open(simulation.nodes[1])
        await guest.write(0, b"b" * BLOCK)
        with monkeypatch.context() as patch, pytest.raises(SheepdogError):
            patch.setattr(ChildMaker, "complete", fail)
            await one.roll_back(("disk", "s"), force=True)
        await check(simulation, "disk", b"a")
        await trio.sleep(1)

        with pytest.raises(SheepdogError):
            await guest.read(0)

    run(scenario, setup="init")


@pytest.mark.slow
def test_a_node_dies_in_a_batch(monkeypatch):
    """The deletion ends, and the other volume keeps its objects."""
    fan_out, began = Removals._fan_out, trio.Event()
    monkeypatch.setattr(Removals, "_fan_out", lambda *what: (began.set(), fan_out(*what)))

    async def scenario(simulation):
        one = await family(simulation, 20)
        await fill(simulation, "disk", range(20), b"b")
        job = await one.delete_volume("disk")
        await began.wait()
        await simulation.kill(2, power=True)
        await simulation.restart(2)
        await one.wait(job)
        await simulation.settled()
        for node in simulation.nodes:
            await node.sheep.recovery.sweeper.sweep()

        await check(simulation, "disk", b"a" * 20, "s")
        assert len(left(simulation, is_data)) == 20

    run(scenario, setup="init")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lost answer", "dead host", "outage"])
def test_a_fault_in_a_batch_leaks_no_private_object(monkeypatch, fault):
    """A repeated map write finds its entries cleared, and the sweep skips a volume that is older than the processes."""
    write_now, written = Primary.write_now, trio.Event()

    def write_once_in_vain(primary, oid, offset, data, placement, done, **how):
        def ended(_):
            written.set()
            if fault == "lost answer":
                done(Result.NETWORK_ERROR)

        if is_map_write(oid, offset, len(data)) and not hit:
            hit.append(primary)
            return write_now(primary, oid, offset, data, placement, ended, **how)
        return write_now(primary, oid, offset, data, placement, done, **how)

    async def scenario(simulation):
        one = await family(simulation)
        await fill(simulation, "disk", range(4), b"b")
        await trio.sleep(1)
        monkeypatch.setattr(Primary, "write_now", write_once_in_vain)

        await one.delete_volume("disk")
        await written.wait()
        hosts = [
            node.number for node in simulation.nodes if fault == "outage" or node.sheep.recovery is hit[0].recovery
        ]
        if fault != "lost answer":
            for number in hosts:
                await simulation.kill(number, power=True)
            for number in hosts:
                await simulation.restart(number)
        await simulation.settled()
        await trio.sleep(30)

        await check(simulation, "disk", b"a" * 6, "s")
        assert len(left(simulation, is_data)) == 6

    hit = []
    run(scenario, setup="init")


@pytest.mark.parametrize("late", ["the deletion", "the entry"])
@pytest.mark.parametrize("end", ["deletion", "rollback"])
def test_a_guest_does_not_read_the_cleared_map(monkeypatch, end, late):
    """A node without the map lease asks the inode for each read. Its guest gets the data or an error, never zeros."""

    async def scenario(simulation):
        one, node = await family(simulation, 1), simulation.nodes[1]
        await (await Guest.open(simulation.nodes[0])).write(0, b"b" * MiB)  # it shares nothing now
        guest = await Guest.open(node)
        device = guest.volume.shared.device
        monkeypatch.setattr(device.lease, "try_soon", lambda: None)
        assert not device.exact
        if late == "the deletion":
            simulation.cluster.delay(node.node.id, 1.5)
        else:
            submit = device.io.submit_read

            async def read_late(*what):
                await trio.sleep(1)
                with node.sheep.batcher:
                    submit(*what)

            def submit_read(oid, *what):
                device.spawn(read_late, oid, *what) if is_inode(oid) else submit(oid, *what)

            monkeypatch.setattr(device, "io", SimpleNamespace(submit_read=submit_read))

        async with trio.open_nursery() as tasks:
            back = partial(one.roll_back, ("disk", "s"), force=True)
            tasks.start_soon(back if end == "rollback" else partial(one.delete_volume, "disk", force=True))
            with trio.fail_after(60), pytest.raises(SheepdogError):
                while await guest.read(0) == b"b" * BLOCK:
                    await trio.sleep(0.5)

    run(scenario, setup="init")
