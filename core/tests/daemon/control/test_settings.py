"""What operators set is the same on every member, outlives a restart of all, and goes with its volume."""

import anyio
import pytest

from sheepdog.errors import InvalidParameters, RequestError, VdiLocked
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.settings import DETAILS, INCOMPLETE, LABELS, TEXT_BYTES_MAX, Change
from sheepdog.wire.results import Result

from .world import machines

pytestmark = pytest.mark.anyio


def texts(sheep, subject=LABELS):
    return {name: setting.text for name, setting in sheep.control.settings.of(subject).items()}


async def test_all_have_the_same():
    """Also who comes later, and all of them after a restart."""
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        await first.control.settings.change([Change(LABELS, b"a", "team=web"), Change("other", b"a", "x")])
        await second.control.settings.change([Change(LABELS, b"b", "team=db")])
        (third,) = await world.start_all(2)
        await world.agreed(first, second, third)
        expected = {b"a": "team=web", b"b": "team=db"}
        assert [texts(one) for one in (first, second, third)] == [expected] * 3

        await world.stop(first, second, third)
        sheep = await world.start_all(2, 1, 0)
        await world.until(lambda: all(texts(one) == expected for one in sheep), "settings of before")


async def test_two_change_one():
    """The second is told, and changes nothing."""
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        outcomes = []

        async def change(sheep, text):
            try:
                await sheep.control.settings.change([Change("s", b"new", text, 0), Change("s", text.encode(), "x")])
                outcomes.append(text)
            except RequestError as error:
                outcomes.append(error.result)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(change, first, "1")
            tasks.start_soon(change, second, "2")
        done = next(text for text in outcomes if isinstance(text, str))
        assert sorted(outcomes, key=str) == sorted([done, Result.AGAIN], key=str)
        await world.agreed(first, second)
        assert [texts(one, "s") for one in (first, second)] == [{b"new": done, done.encode(): "x"}] * 2


async def test_they_go_with_the_volume():
    """A new volume of the name begins without; formatting ends all."""
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        await first.new_vdi(b"v")
        await first.control.settings.change([Change(LABELS, b"v", "x"), Change("task", b"v", "stays")])
        await second.delete(b"v")
        await world.agreed(first, second)
        assert [texts(one) for one in (first, second)] == [{}, {}]
        assert texts(first, "task") == {b"v": "stays"}

        await first.format(copies=2, ctime=first.state.ctime + (1 << 32))  # virtual time may not have moved
        assert texts(first, "task") == {}


async def test_limits():
    """What is too long is refused by name of the limit."""
    async with machines() as world:
        (first,) = await world.start_all(0)
        await first.format(copies=1)
        with pytest.raises(InvalidParameters, match=f"at most {TEXT_BYTES_MAX} bytes"):
            await first.control.settings.change([Change("s", b"a", "x" * (TEXT_BYTES_MAX + 1))])
        with pytest.raises(InvalidParameters, match="is limited to"):
            await first.control.settings.change([Change("s", b"%d" % n, "x" * TEXT_BYTES_MAX) for n in range(40)])
        assert texts(first, "s") == {}


@pytest.mark.parametrize("flags", [ClusterFlag.AUTO_VNODES, ClusterFlag.AUTO_VNODES | ClusterFlag.USE_LOCK])
async def test_what_is_being_filled_opens_for_nobody(flags):
    """Clients that look the volume up, or lock it, are refused. Orders find it, and it can be deleted."""
    async with machines() as world:
        (first,) = await world.start_all(0)
        await first.format(copies=1, flags=flags)
        await first.new_vdi(b"v")
        await first.control.settings.change([Change(INCOMPLETE, b"v", f"is being restored{DETAILS}from x")])
        assert (await first.find(b"v"))[0] == await first.lock(b"v") == Result.VDI_LOCKED
        with pytest.raises(VdiLocked, match=r"^volume v is being restored$"):
            await first.control.vdis.find(b"v", b"", 0)
        assert (await first.control.commands.answer("users", {"name": b"v"}))["users"] == []

        await first.delete(b"v")
        await first.new_vdi(b"v")
        assert await first.lock(b"v") == Result.SUCCESS
