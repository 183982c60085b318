"""Orders for volumes: each is done to the present state, whatever others did since the client looked."""

import anyio
import cbor2
import pytest

from sheepdog.errors import StoreError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.results import Result

from .test_volumes import RECYCLE, TEST, entries, fill, one_sheep
from .world import AUTO, machines

pytestmark = pytest.mark.anyio
MiB = 1 << 20


async def order(sheep, do, **fields):
    """The answer of VOLUME_ORDER."""
    response = await sheep.ask(VOLUME_ORDER, body=cbor2.dumps({"do": do, **fields}))
    assert response.result == Result.SUCCESS
    return cbor2.loads(response.body)


def listed(sheep, vdis):
    return [(vid, header.tag.decode(), header.is_snapshot) for vid, header, *_ in vdis]


# ---- deletion


async def test_a_deletion_goes_on_without_its_sheep():
    """The name is free at once; the sheep that frees what the volume held dies, and another one does the rest."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format()
        await one.new_vdi(b"test", size=2 << 30)
        await fill(world, TEST, *range(60))
        answer = await order(two, "delete", name=b"test", batch=10, pause=300)

        assert answer == {"vid": TEST}
        assert await one.new_vdi(b"test") == (0, TEST + 1)
        assert (await order(one, "wait", vid=TEST))["left"]
        left = len(world.space.data_objects())
        assert 0 < left < 60
        await world.kill(two)
        await world.until(lambda: not world.space.data_objects(), "the rest to go", seconds=120)
        assert await order(one, "wait", vid=TEST) == {"left": False}
        assert world.space.header(TEST).vdi_size == 0
        assert [vid for vid, *_ in await one.control.volumes.list_vdis()] == [TEST + 1]


@pytest.mark.parametrize("flags", [AUTO, RECYCLE])
async def test_a_deletion_goes_on_after_a_restart(flags):
    """All sheep stop in the middle: the volume stays deleted, and what it still held is freed when they run again."""
    async with machines() as world:
        sheep = await one_sheep(world, flags)
        _, vid = await sheep.new_vdi(b"test", size=2 << 30)
        await fill(world, vid, *range(50))
        await order(sheep, "delete", name=b"test", batch=10, pause=100_000)
        await world.until(lambda: len(world.space.data_objects()) < 50, "some to go")
        await world.stop(sheep)
        assert world.space.data_objects()

        (again,) = await world.start_all(0)
        assert (await again.find(b"test"))[0] == Result.NO_VDI
        await world.until(lambda: not world.space.data_objects(), "the rest to go")
        await world.until(lambda: not again.state.vdis.going, "the end")
        if flags & ClusterFlag.RECYCLE_VID:
            await world.until(lambda: not world.space.pages and not list(again.state.vdis.in_use), "the free vid")


async def test_a_deletion_whose_inode_is_lost(monkeypatch):
    """A deletion whose inode is lost in the middle still ends, so that no client waits for ever."""
    monkeypatch.setattr("sheepdog.daemon.control.jobs.runner.RETRY_S", 0.05)
    async with machines() as world:
        sheep = await one_sheep(world)
        await sheep.new_vdi(b"test", size=40 * MiB)
        await fill(world, TEST, 0, 1)
        await order(sheep, "delete", name=b"test", batch=1, pause=100)
        del world.space.pages[inode_oid(TEST)]
        await world.until(lambda: not sheep.state.vdis.going, "the end", seconds=60)

        assert await order(sheep, "wait", vid=TEST) == {"left": False}
        assert world.space.header(TEST).is_deleted


async def test_a_refused_deletion_changes_nothing():
    """The name cannot be taken out of the inode: the volume is as it was."""
    async with machines() as world:
        sheep = await one_sheep(world)
        await sheep.new_vdi(b"test", size=40 * MiB)
        await fill(world, TEST, 0, 1)

        def broken(operation, oid):
            if operation == "write":
                raise StoreError("no")

        world.space.fail = broken
        assert (await order(sheep, "delete", name=b"test"))["result"] == StoreError.result
        world.space.fail = None
        assert await sheep.find(b"test") == (0, TEST)
        assert world.space.data_objects() == [data_oid(TEST, 0), data_oid(TEST, 1)]


async def test_what_is_in_use_stays():
    """Deletion and rollback name the clients that have the volume open on any sheep, and proceed if forced."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format(flags=int(AUTO | ClusterFlag.USE_LOCK))
        await one.new_vdi(b"test", size=16 * MiB)
        await one.snapshot(b"test", b"good")
        two.control.vdis.steps.opened.users = lambda vid: ["guest 7"] if vid == TEST + 1 else []
        why = f"it is in use by guest 7 at node {two.node.id.text}"

        for do, fields in (("delete", {}), ("rollback", {"tag": b"good"})):
            assert await order(one, do, name=b"test", **fields) == {"result": Result.VDI_LOCKED, "why": why}
        assert await one.delete(b"test") == Result.VDI_LOCKED
        assert await order(one, "users", name=b"test") == {"vid": TEST + 1, "users": [why[16:]]}
        assert await order(one, "rollback", name=b"test", tag=b"good", force=True) == {
            "vid": TEST + 2,
            "gone": TEST + 1,
        }
        assert await two.lock(b"test") == 0
        why = f"it is in use by its lock owner at node {two.node.id.text}"
        assert await order(one, "delete", name=b"test") == {"result": Result.VDI_LOCKED, "why": why}
        await world.kill(two)
        assert await order(one, "delete", name=b"test", force=True) == {"vid": TEST + 2}


# ---- rollback


async def test_rollback():
    """The volume has the snapshot's content, later writes are freed, and the discarded state takes no snapshot id."""
    async with machines() as world:
        sheep = await one_sheep(world)
        await sheep.new_vdi(b"test", size=40 * MiB)
        await fill(world, TEST, 0, 1)
        for tag in (b"one", b"two"):
            await sheep.snapshot(b"test", tag)
        await fill(world, TEST + 2, 1, 2)
        assert await order(sheep, "rollback", name=b"test", id=1) == {"vid": TEST + 3, "gone": TEST + 2}
        await world.until(lambda: not sheep.state.vdis.going, "the end")

        header = world.space.header(TEST + 3)
        assert (header.snap_id, header.parent_vdi_id, header.vdi_size) == (3, TEST, 40 * MiB)
        assert entries(world, TEST + 3, 3) == [TEST, TEST, 0]
        assert world.space.data_objects() == [data_oid(TEST, 0), data_oid(TEST, 1)]
        assert [vid for vid, *_ in await sheep.control.volumes.list_vdis()] == [TEST, TEST + 1, TEST + 3]
        assert (await order(sheep, "rollback", name=b"test"))["result"] == Result.NO_TAG
        assert (await order(sheep, "rollback", name=b"test", tag=b"none"))["result"] == Result.NO_TAG


async def test_rollback_that_fails_or_stops():
    """Whatever happens on the way, the name has one working volume."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format()
        await one.new_vdi(b"test", size=40 * MiB)
        await fill(world, TEST, 0)
        await one.snapshot(b"test", b"one")
        await fill(world, TEST + 1, 1)

        def full(operation, oid):
            if operation == "create":
                raise StoreError("no")

        world.space.fail = full
        assert (await order(one, "rollback", name=b"test", tag=b"one"))["result"] == Result.VDI_WRITE
        world.space.fail = None
        assert await one.find(b"test") == (0, TEST + 1)
        assert not one.state.vdis.readonly(TEST + 1)

        def dies(operation, oid):
            if (operation, oid) == ("create", inode_oid(TEST + 2)):
                one.scope.cancel()

        world.space.fail = dies
        with anyio.move_on_after(1):
            await order(one, "rollback", name=b"test", tag=b"one")
        world.space.fail = None
        await world.kill(one)
        result, vid = await two.find(b"test")
        assert (result, [v for v, header, *_ in await two.control.volumes.list_vdis() if not header.is_snapshot]) == (
            0,
            [vid],
        )
