"""A rename changes nothing but the name, whichever sheep dies meanwhile."""

import pytest

from sheepdog.model.attribute import ATTRIBUTE_BYTES, Attribute
from sheepdog.model.ids import attribute_oid
from sheepdog.model.settings import LABELS, Change
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result

from .test_locks_and_attributes import attribute
from .test_orders import order
from .test_volumes import fill
from .world import Death, machines

pytestmark = pytest.mark.anyio
MiB = 1 << 20


async def a_volume(world, sheep, name=b"old"):
    """Three snapshots and the working volume; their numbers."""
    vids = [(await sheep.new_vdi(name, size=16 * MiB))[1]]
    await fill(world, vids[0], 1)
    for tag in (b"one", b"two", b"three"):
        vids.append((await sheep.snapshot(name, tag))[1])
    return vids


async def tag_of(sheep, name, tag):
    result, vid = await sheep.find(name, tag)
    return vid if result == Result.SUCCESS else None


async def value_of(world, sheep, name, key):
    """Of an attribute."""
    result, where = await attribute(sheep, key, name=name)
    if result:
        return None
    return Attribute.unpack(world.space.peek(attribute_oid(where.vdi_id, where.attr_id), 0, ATTRIBUTE_BYTES)).value


async def test_everything_moves():
    """Snapshots, attributes and settings; new snapshots join them; the old name is free, and another's soon."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format()
        vids = await a_volume(world, one)
        await one.control.settings.change([Change(LABELS, b"old", "x")])
        await attribute(one, b"key", b"value", Flag.CREAT, name=b"old")

        assert await order(one, "rename", name=b"old", new=b"new") == {}
        for sheep in (one, two):
            assert await sheep.find(b"new") == (0, vids[-1])
            assert [await tag_of(sheep, b"new", tag) for tag in (b"one", b"two", b"three")] == vids[:-1]
            assert (await sheep.find(b"old"))[0] == Result.NO_VDI
            assert sheep.control.settings.text(LABELS, b"new") == "x"
            assert await value_of(world, sheep, b"new", b"key") == b"value"
        _, child = await two.snapshot(b"new", b"four")
        assert await one.find(b"new") == (0, child)
        assert await tag_of(one, b"new", b"four") == vids[-1]
        assert world.space.header(child).snap_id == 5

        result, other = await two.new_vdi(b"old")
        assert (result, other in vids) == (0, False)
        assert await value_of(world, two, b"old", b"key") is None
        answer = await order(one, "rename", name=b"new", new=b"old")
        assert (answer["result"], answer["why"]) == (Result.VDI_EXIST, "a volume or a snapshot of one has that name")
        assert await two.delete(b"old") == 0
        answer = await order(one, "rename", name=b"old", new=b"x")
        assert answer["result"] == Result.NO_VDI


async def test_there_and_back():
    """A volume that has its first name again is what it was, also after a restart of all."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format()
        vids = await a_volume(world, one)
        await order(one, "rename", name=b"old", new=b"new")
        _, later = await one.snapshot(b"new", b"four")
        await order(two, "rename", name=b"new", new=b"old")
        await world.stop(one, two)
        one, two = await world.start_all(1, 0)
        await world.agreed(one, two)
        await world.until(lambda: one.state.vdis.strays and two.state.vdis.strays, "the settings")
        assert await one.find(b"old") == (0, later)
        assert [await tag_of(two, b"old", tag) for tag in (b"one", b"two", b"three", b"four")] == vids
        assert (await one.find(b"new"))[0] == Result.NO_VDI
        for tag in (b"one", b"two", b"three", b"four", b""):
            assert await one.delete(b"old", tag) == 0


@pytest.mark.parametrize("step", range(0, 14, 2))
async def test_the_sheep_dies(step):
    """After any step: all have the old name, or all get the new one."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format()
        vids = await a_volume(world, one)
        await attribute(one, b"key", b"value", Flag.CREAT, name=b"old")
        with Death(one, step) as death:
            try:
                await order(one, "rename", name=b"old", new=b"new")
            except AssertionError:
                pass
        if death.happened:
            await one.ended.wait()
        found = {name: await two.find(name) for name in (b"old", b"new")}
        name = b"new" if found[b"new"][0] == 0 else b"old"
        assert found[name] == (0, vids[-1])
        assert found[b"old" if name == b"new" else b"new"][0] == Result.NO_VDI
        assert [await tag_of(two, name, tag) for tag in (b"one", b"two", b"three")] == vids[:-1]
        assert await value_of(world, two, name, b"key") == b"value"
