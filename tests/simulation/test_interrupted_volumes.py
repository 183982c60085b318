"""A snapshot, clone or rename that is completed late must fit what has happened in the meantime."""

from functools import partial

import pytest
import trio

from sheepdog.daemon.catalog import pending_children
from sheepdog.daemon.catalog.renames import Renames
from sheepdog.daemon.catalog.vdi_child import MARK_OFFSET, ChildMaker, PendingChild
from sheepdog.daemon.cluster.barrier import Barrier
from sheepdog.errors import ClusterUnavailable, ObjectNotFound, RequestError, SheepdogError, VdiExists, VdiNotFound
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import map_offset
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op

from .guests import BLOCK, MiB
from .managing import api, on_cluster, read, write
from .operations import run
from .test_deletion import check, family, fill, outage_in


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
