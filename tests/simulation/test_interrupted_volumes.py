"""A snapshot, clone or rename that is completed late must fit what has happened in the meantime."""

from functools import partial
from pathlib import Path

import pytest
import trio

from sheepdog.daemon.control.catalog import pending_children
from sheepdog.daemon.control.catalog.renames import Renames
from sheepdog.daemon.control.catalog.vdi_child import MARK_OFFSET, ChildMaker, PendingChild
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.errors import ClusterUnavailable, ObjectNotFound, RequestError, SheepdogError, VdiExists, VdiNotFound
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import map_offset
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_store_packs.testing import packed_shards

from .guests import BLOCK, Guest, MiB
from .managing import api, on_cluster, read, write
from .operations import run
from .test_deletion import check, family, fill, outage_in

OPERATIONS = {
    "snapshot": lambda one: one.take_snapshot("disk", "t"),
    "rollback": lambda one: one.roll_back(("disk", "s")),
    "clone": lambda one: one.clone_snapshot(("disk", "s"), "clone"),
}


@pytest.mark.slow
@pytest.mark.parametrize("writes", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_an_object_is_made_again_after_an_outage_in_a_snapshot(monkeypatch, writes):
    """The map looks as it did, but the discard has dropped the reference. The counts must not have grown by then."""

    async def scenario(simulation):
        one = await family(simulation, 2)
        await fill(simulation, "disk", range(2), b"b")
        vid = (await one.get_volume("disk")).vid
        one = await outage_in(simulation, monkeypatch, partial(one.take_snapshot, "disk", "t"), writes)

        client, content = simulation.client("qemu"), b"bb"
        if not simulation.nodes[0].sheep.state.vdis.readonly(vid):
            await client.succeed(Request(Op.DISCARD_OBJ, oid=data_oid(vid, 0)))
            await client.create(data_oid(vid, 0), b"c" * BLOCK)
            await client.write(inode_oid(vid), map_offset(0), vid.to_bytes(4, "little"))
            content = b"cb"
        await one.wait(await one.delete_snapshot(("disk", "t")))

        await check(simulation, "disk", content)

    run(scenario, setup="init")


@pytest.mark.slow
def test_a_classic_client_clears_the_base_of_an_unfinished_clone(monkeypatch):
    """The clone cannot be counted any more, so it must not appear with objects that go with another volume."""

    async def scenario(simulation):
        one = await family(simulation, 2)
        vid = (await one.get_snapshot(("disk", "s"))).vid
        one = await outage_in(simulation, monkeypatch, partial(one.clone_snapshot, ("disk", "s"), "clone"))

        await simulation.client("dog").write(inode_oid(vid), map_offset(0), bytes(8))
        await one.wait(await one.delete_snapshot(("disk", "s")))

        with pytest.raises(VdiNotFound):
            await read(simulation, "clone", 0, BLOCK)
        await check(simulation, "disk", b"aa")

    run(scenario, setup="init")


@pytest.mark.slow
def test_an_unfinished_clone_is_unreadable_while_its_base_is_cloned(monkeypatch):
    """The other clone changes the digest, but the first one has no references yet, so it cannot have been counted."""

    async def absent(*_):
        raise ObjectNotFound("its nodes are absent")

    async def scenario(simulation):
        one = await family(simulation, 2)
        one = await outage_in(simulation, monkeypatch, partial(one.clone_snapshot, ("disk", "s"), "clone"))

        with monkeypatch.context() as patch:
            patch.setattr(pending_children, "read_pending", absent)
            await one.clone_snapshot(("disk", "s"), "other")
        await check(simulation, "clone", b"aa")
        await one.wait(await one.delete_volume("other"))
        await one.wait(await one.delete_snapshot(("disk", "s")))
        await one.wait(await one.delete_volume("disk"))
        await trio.sleep(1)

        await check(simulation, "clone", b"aa")

    run(scenario, setup="init")


@pytest.mark.parametrize("operation", ["snapshot", "rollback"])
def test_the_inode_of_an_unfinished_child_is_lost(monkeypatch, operation):
    """The nodes know its vid from their start. It must not hide the volume that it was to continue."""

    async def scenario(simulation):
        one = await family(simulation, 2)
        await fill(simulation, "disk", range(2), b"b")
        vid = (await one.get_volume("disk")).vid
        take, roll_back = partial(one.take_snapshot, "disk", "t"), partial(one.roll_back, ("disk", "s"))
        one = await outage_in(simulation, monkeypatch, take if operation == "snapshot" else roll_back)

        await simulation.nodes[0].sheep.control.vdis.objects.remove(inode_oid(vid + 1))

        await check(simulation, "disk", b"bb")
        assert (await one.take_snapshot("disk", "u")).vid == vid
        await check(simulation, "disk", b"bb")

    run(scenario, setup="init")


def corrupt_inode(simulation, stores, vid):
    for node in simulation.running():
        (disk,) = stores.of(node)._disks.open
        disk.seal()
        for shard in packed_shards(Path(disk.disk.path)):
            if shard.name.oid == inode_oid(vid):
                shard.overwrite(b"rotten", 0)


@pytest.mark.parametrize(
    ("operation", "writes"), [("snapshot", 1), ("snapshot", 3), ("rollback", 0), ("rollback", 3), ("clone", 1)]
)
def test_the_inode_of_an_unfinished_child_is_corrupt(stores, monkeypatch, operation, writes):
    """The data from before stays readable, and the name can be used."""
    real, allowed = ChildMaker._write, iter(range(writes))

    async def fail_later(*what):
        if next(allowed, None) is None:
            raise RequestError("the disks are full")
        await real(*what)

    async def scenario(simulation):
        one = await family(simulation, 2, "1")
        await fill(simulation, "disk", range(2), b"b")
        with monkeypatch.context() as patch, pytest.raises(RequestError):
            patch.setattr(ChildMaker, "_write", fail_later)
            await OPERATIONS[operation](one)
        vdis = simulation.nodes[0].sheep.state.vdis
        ((child, (_, retired)),) = vdis.half_done.items()
        has_retired = retired and (await simulation.nodes[0].sheep.control.vdis.header(retired)).is_snapshot
        corrupt_inode(simulation, stores, child)
        if has_retired:
            await one.wait(await one.delete_volume("disk"))
        else:
            await check(simulation, "disk", b"bb")
            await one.take_snapshot("disk", "u")

        await check(simulation, "disk", b"aa", "s")
        assert not vdis.half_done

    run(scenario, setup="init")


def test_the_inode_of_an_unfinished_child_is_corrupt_after_an_outage(stores, monkeypatch):
    """No member tracks the child then, and only the inode had its mark."""

    async def scenario(simulation):
        one = await family(simulation, 2, "1")
        await fill(simulation, "disk", range(2), b"b")
        vid = (await one.get_volume("disk")).vid
        await outage_in(simulation, monkeypatch, partial(one.take_snapshot, "disk", "t"))

        corrupt_inode(simulation, stores, vid + 1)

        await check(simulation, "disk", b"bb")
        assert vid + 1 not in simulation.nodes[0].sheep.state.vdis.in_use

    run(scenario, setup="init")


def test_a_finished_child_whose_inode_is_lost():
    """Guests may have written to it, so the volume does not fall back to its snapshot."""

    async def scenario(simulation):
        one = await family(simulation, 2)
        vid = (await one.get_volume("disk")).vid
        await simulation.nodes[0].sheep.control.vdis.objects.remove(inode_oid(vid))

        with pytest.raises(SheepdogError, match="cannot be read"):
            await read(simulation, "disk", 0, BLOCK)
        assert vid in simulation.nodes[0].sheep.state.vdis.in_use

    run(scenario, setup="init")


def test_a_mark_comes_back():
    """Without durable writes, a power loss can undo the clearing of the mark. The clone keeps what was written."""

    async def scenario(simulation):
        one = await family(simulation, 2)
        base = (await one.get_snapshot(("disk", "s"))).vid
        vid = (await one.clone_snapshot(("disk", "s"), "clone")).vid
        await fill(simulation, "clone", range(2), b"b")
        await one.wait(await one.delete_snapshot(("disk", "s")))

        await simulation.client("dog").write(inode_oid(vid), MARK_OFFSET, PendingChild(base, 0, 2, bytes(20)).pack())

        await check(simulation, "clone", b"bb")

    run(scenario, setup="init")


def test_the_names_of_an_unfinished_rename_are_taken(monkeypatch):
    """Its completion renames whatever has one of them, which would leave two working volumes with one name."""

    async def fail(*_):
        raise RequestError("the disks are full")

    async def scenario(simulation, one, two):
        await one.create_volume("a", MiB)
        await one.create_volume("c", MiB)
        await one.take_snapshot("c", "s")
        await write(simulation, "a", 0, b"precious")
        with monkeypatch.context() as patch:
            patch.setattr(Renames, "_move_attributes", fail)
            with pytest.raises(SheepdogError):
                await one.rename_volume("a", "b")

            for take in (
                partial(two.create_volume, "a", MiB),
                partial(two.create_volume, "b", MiB),
                partial(two.clone_snapshot, ("c", "s"), "b"),
                partial(two.rename_volume, "c", "b"),
            ):
                with pytest.raises(VdiExists):
                    await take()

        assert await read(simulation, "b", 0, 8) == b"precious"

    on_cluster(scenario)


def test_completion_is_retried(monkeypatch):
    """A snapshot's node dies, and a member is too slow for the first attempt to complete it. No command follows."""
    confirm, attempts = Barrier.confirm, []

    async def slow_at_first(barrier, **options):
        attempts.append(barrier)
        if len(attempts) == 1:
            raise ClusterUnavailable("a member has not finished the volume's writes")
        await confirm(barrier, **options)

    async def scenario(simulation):
        await family(simulation, 2)
        reached = trio.Event()

        async def stall(*_):
            reached.set()
            await trio.sleep_forever()

        with monkeypatch.context() as patch:
            patch.setattr(ChildMaker, "complete", stall)
            async with trio.open_nursery() as tasks:
                tasks.start_soon(api(simulation, 3).take_snapshot, "disk", "t")
                await reached.wait()
                await simulation.kill(3)
                tasks.cancel_scope.cancel()
        monkeypatch.setattr(Barrier, "confirm", slow_at_first)
        half_done = simulation.nodes[0].sheep.state.vdis.half_done
        assert half_done

        await simulation.until(lambda: not half_done, "the snapshot", 30)

        assert len(attempts) == 2
        assert await read(simulation, "disk", 0, BLOCK, snapshot="t") == b"a" * BLOCK

    run(scenario, setup="init")


async def die_in(simulation, monkeypatch, operation, whose):
    """Interrupts an operation on ``disk``, which has one copy, after its first write.

    Its node dies, and so does the host of the inode of its ``child`` or ``base``. Returns that host.
    """
    reached, real, allowed = trio.Event(), ChildMaker._write, iter([True])

    async def stall(*what):
        if next(allowed, False):
            return await real(*what)
        reached.set()
        await trio.sleep_forever()

    await simulation.start(1, gateways=True)
    await simulation.settled()
    with monkeypatch.context() as patch:
        patch.setattr(ChildMaker, "_write", stall)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(OPERATIONS[operation], api(simulation, 4))
            await reached.wait()
            ((child, (base, _)),) = simulation.nodes[0].sheep.state.vdis.half_done.items()
            hosts = {"child": child, "base": base}
            hosts = {key: min(simulation.copies_of(inode_oid(vid), 1)) for key, vid in hosts.items()}
            assert hosts == {"child": 1, "base": 0}
            await simulation.kill(hosts[whose])
            await simulation.kill(4)
            tasks.cancel_scope.cancel()
    await trio.sleep(30)
    return hosts[whose]


async def beside_another_volume(simulation):
    one = await family(simulation, 2, "1")
    await one.create_volume("other", MiB)
    await fill(simulation, "other", range(1), b"o")
    await fill(simulation, "disk", range(2), b"b")


@pytest.mark.parametrize("whose", ["child", "base"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_an_inode_of_an_unfinished_child_is_away(monkeypatch, operation, whose):
    """Other volumes stay usable. This one is not taken for deleted, and is whole when the host returns."""

    async def scenario(simulation):
        await beside_another_volume(simulation)
        host = await die_in(simulation, monkeypatch, operation, whose)
        two = api(simulation, 2)

        await two.take_snapshot("other", "s")
        await check(simulation, "other", b"o")
        if (operation, whose) != ("clone", "child"):
            with pytest.raises(SheepdogError, match=rf"cannot be completed.*10\.0\.0\.{host + 1}"):
                await two.get_volume("disk")

        await simulation.restart(host)
        await simulation.settled()
        await check(simulation, "disk", b"aa" if operation == "rollback" else b"bb")
        await check(simulation, "disk", b"aa", "s")
        if operation == "clone":
            await check(simulation, "clone", b"aa")

    run(scenario, setup="init")


@pytest.mark.parametrize("whose", ["child", "base"])
def test_a_guest_waits_for_an_unfinished_child(monkeypatch, whose):
    """Its write continues when the host returns."""

    async def scenario(simulation):
        await beside_another_volume(simulation)
        sheep = simulation.nodes[2].sheep
        guest = Guest(sheep, await sheep._guest_volumes(lambda: True).open("disk"))
        host = await die_in(simulation, monkeypatch, "snapshot", whose)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(guest.write, 0, b"c" * BLOCK)
            await trio.sleep(120)
            await simulation.restart(host)

        await check(simulation, "disk", b"cb")
        await check(simulation, "disk", b"bb", "t")

    run(scenario, setup="init")


def test_the_base_of_an_unfinished_child_is_lost(monkeypatch):
    """The operator has removed its host, and can delete the volume as any that is lost."""

    async def scenario(simulation):
        await beside_another_volume(simulation)
        host = await die_in(simulation, monkeypatch, "snapshot", "base")
        two = api(simulation, 2)

        await two.remove_host(simulation.nodes[host].host, lost=True, force=True)
        await two.wait(await two.delete_volume("disk"))

        assert not simulation.nodes[2].sheep.state.vdis.half_done
        await check(simulation, "other", b"o")

    run(scenario, setup="init")


def test_the_base_of_a_blocked_child_gets_no_other(monkeypatch):
    """A classic client names the base by its vid. Its clone would change the counts from under the unfinished one."""

    async def fail(*_):
        raise RequestError("the disks are full", result=Result.BASE_VDI_WRITE)

    async def scenario(simulation):
        one = await family(simulation, 2)
        base = (await one.get_snapshot(("disk", "s"))).vid
        vdis, real = simulation.nodes[0].sheep.control.vdis, ChildMaker._write
        with monkeypatch.context() as patch:
            patch.setattr(ChildMaker, "_write", lambda *what: (fail if what[2] == base else real)(*what))
            with pytest.raises(SheepdogError):
                await one.clone_snapshot(("disk", "s"), "clone")

            await one.create_volume("other", MiB)
            async with vdis.sequencer.exclusive() as lock:
                await vdis.lookup(lock, b"second")
                with pytest.raises(RequestError, match="the disks are full"):
                    await vdis.half_done.complete_children(lock, base)

        await check(simulation, "clone", b"aa")

    run(scenario, setup="init")


def test_the_inode_of_an_unfinished_child_is_away_after_an_outage(monkeypatch):
    """Only a lost one is rolled back. This one is completed when its host returns."""

    async def scenario(simulation):
        one = await family(simulation, 2, "1")
        vid = (await one.get_volume("disk")).vid + 1
        await outage_in(simulation, monkeypatch, partial(one.take_snapshot, "disk", "t"))
        (host,) = simulation.copies_of(inode_oid(vid), 1)
        await simulation.kill(host)
        await trio.sleep(30)

        assert (await api(simulation, 2).get_volume("disk")).state == "unavailable"

        await simulation.restart(host)
        await simulation.settled()
        await check(simulation, "disk", b"aa", "t")

    run(scenario, setup="init")
