"""Snapshots of several volumes are of one moment, and all there or none."""

import pytest

from sheepdog.errors import Halted
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import inode_oid
from sheepdog.wire.results import Result

from .test_orders import order
from .test_volumes import entries, fill
from .world import Death, machines

pytestmark = pytest.mark.anyio
MiB = 1 << 20
NAMES = [b"data", b"log", b"root"]


async def volumes(world, sheep):
    """Their numbers."""
    await sheep.format()
    vids = {}
    for name in NAMES:
        _, vids[name] = await sheep.new_vdi(name, size=16 * MiB)
        await fill(world, vids[name], 1)
    return vids


async def found(sheep, tag):
    """Which of the volumes have a snapshot with the tag."""
    return [name for name in NAMES if (await sheep.find(name, tag))[0] == Result.SUCCESS]


async def test_all_of_them():
    """The volumes continue, every gateway knows the snapshots, and the tag is taken."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        before = await volumes(world, one)
        answer = await order(two, "snapshot", names=NAMES, tag=b"nightly")
        assert [frozen for _, frozen in answer["vids"]] == [before[name] for name in NAMES]
        assert await found(one, b"nightly") == NAMES
        for name, (now, frozen) in zip(NAMES, answer["vids"], strict=True):
            assert await one.find(name) == (0, now)
            assert one.state.vdis.readonly(frozen)
            assert entries(world, now, 2) == [0, frozen]

        answer = await order(one, "snapshot", names=NAMES[1:], tag=b"nightly")
        assert (answer["result"], answer["why"]) == (
            Result.VDI_EXIST,
            "log: a snapshot of the volume has that tag",
        )


async def test_numbers_side_by_side():
    """Two names whose numbers follow each other get two children."""
    names = [b"disk-13703-of-guest", b"disk-15843-of-guest"]
    first = vdi_hash(names[0])
    assert vdi_hash(names[1]) == first + 1
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        for name in names:
            await sheep.new_vdi(name, size=MiB)
        answer = await order(sheep, "snapshot", names=names, tag=b"t")
        assert answer["vids"] == [[first + 2, first], [first + 3, first + 1]]
        assert [await sheep.find(name) for name in names] == [(0, first + 2), (0, first + 3)]


@pytest.mark.parametrize(
    ("names", "reason"),
    [([], "1 to 256"), ([b"data", b"data"], "named twice"), ([b"data", b"nosuch"], "nosuch: no vdi of that name")],
)
async def test_refusals(names, reason):
    """Nothing was done."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await volumes(world, sheep)
        assert reason in (await order(sheep, "snapshot", names=names, tag=b"t"))["why"]
        assert await found(sheep, b"t") == []


async def test_one_fails():
    """The others are as they were, and writable."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        before = await volumes(world, one)
        created = []

        def fail(operation, oid):
            if operation == "create":
                created.append(oid)
                if len(created) == 3:
                    raise Halted("too few zones")

        world.space.fail = fail
        assert "result" in await order(one, "snapshot", names=NAMES, tag=b"t")
        world.space.fail = None
        for sheep in (one, two):
            await world.until(lambda sheep=sheep: not sheep.control.vdis.half_done.known, "undo")
            assert sorted(sheep.state.vdis.in_use) == sorted(before.values())
            assert not any(sheep.state.vdis.readonly(vid) for vid in before.values())
        assert not {oid for oid in created if oid in world.space.pages} - {inode_oid(vid) for vid in before.values()}
        assert await found(one, b"t") == []


@pytest.mark.parametrize("step", range(0, 26, 2))
async def test_the_maker_dies(step):
    """After any step: the others complete all snapshots, or take all back."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await volumes(world, one)
        with Death(one, step) as death:
            await order_or_death(one)
        if death.happened:
            await one.ended.wait()
            await world.until(lambda: not two.control.vdis.half_done.known, "repair")
        assert await found(two, b"t") in ([], NAMES)
        for name in NAMES:
            result, working = await two.find(name)
            assert result == 0
            assert not two.state.vdis.readonly(working)
            assert await two.delete(name) == 0


async def order_or_death(sheep):
    try:
        await order(sheep, "snapshot", names=NAMES, tag=b"t")
    except AssertionError:
        pass
