"""What operators set is the same on every member, outlives a restart of all, and goes with its volume."""

import anyio
import pytest

from sheepdog.daemon.metadata.merged import MergedSettings
from sheepdog.errors import InvalidParameters, RequestError, VdiLocked
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.settings import CACHE, DETAILS, IDENTITY, INCOMPLETE, LABELS, TEXT_BYTES_MAX, Change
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


async def test_who_was_away():
    """Changes made during an absence count, whichever sheep starts the cluster again."""
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        await first.control.settings.change([Change(LABELS, b"a", "old"), Change(LABELS, b"gone", "old")])
        await world.stop(first)
        await second.control.settings.change([Change(LABELS, b"a", "new"), Change(LABELS, b"gone", None)])
        await world.stop(second)

        sheep = await world.start_all(0, 1)
        await world.until(lambda: all(texts(one) == {b"a": "new"} for one in sheep), "the newer settings")


async def test_who_was_away_for_long(monkeypatch):
    """A removed setting does not come back from an old file, even after the cluster has forgotten the removal."""
    monkeypatch.setattr("sheepdog.daemon.metadata.merged.GONE_MAX", 2)
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        await first.control.settings.change([Change(LABELS, b"gone", "old"), Change(LABELS, b"kept", "old")])
        await world.stop(first)
        for name in (b"gone", *(b"%d" % number for number in range(6))):
            await second.control.settings.change([Change(LABELS, name, None)])

        (first,) = await world.start_all(0)
        await world.agreed(first, second)
        await first.control.settings.change([Change(LABELS, b"last", "new")])  # waits until the file is brought in

        assert texts(first) == texts(second) == {b"kept": "old", b"last": "new"}


def merge_late(monkeypatch, node):
    """That node brings in its file two seconds after the others."""
    bring_in = MergedSettings._bring_in

    async def late(self):
        await anyio.sleep(2 * (self._state.me.id == node))
        await bring_in(self)

    monkeypatch.setattr(MergedSettings, "_bring_in", late)


@pytest.mark.parametrize("late", [0, 1])
async def test_who_was_away_for_long_until_a_total_outage(monkeypatch, late):
    """The same holds when all sheep start at once, whichever file is merged first."""
    monkeypatch.setattr("sheepdog.daemon.metadata.merged.GONE_MAX", 2)
    async with machines() as world:
        both = first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        await first.control.settings.change([Change(LABELS, b"gone", "old"), Change(LABELS, b"kept", "old")])
        await world.stop(first)
        for name in (b"gone", *(b"%d" % number for number in range(6))):
            await second.control.settings.change([Change(LABELS, name, None)])
        await world.stop(second)

        merge_late(monkeypatch, both[late].state.me.id)
        sheep = await world.start_all(0, 1)
        await sheep[0].control.settings.change([Change(LABELS, b"last", "new")])
        await anyio.sleep(3)

        assert [texts(one) for one in sheep] == [{b"kept": "old", b"last": "new"}] * 2


async def delete_cached_volumes(sheep, names):
    """The removal of such a setting keeps the version that the setting had."""
    for name in names:
        await sheep.delete(name)
        await sheep.control.settings.store()


async def cached_volumes(sheep, count):
    names = [b"v%d" % number for number in range(count)]
    for name in names:
        await sheep.new_vdi(name)
        await sheep.control.settings.change([Change(CACHE, name, "write-back")])
    return names


@pytest.mark.parametrize("outage", [False, True])
async def test_removals_with_old_versions(monkeypatch, outage):
    """The deletion of old volumes does not hide from a returning sheep how much the cluster has forgotten."""
    monkeypatch.setattr("sheepdog.daemon.metadata.merged.GONE_MAX", 2)
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        names = await cached_volumes(first, 6)
        await first.control.settings.change([Change(LABELS, b"gone", "old"), Change(LABELS, b"kept", "old")])
        await world.stop(first)
        await second.control.settings.change([Change(LABELS, b"gone", None)])
        await delete_cached_volumes(second, names)

        if outage:
            await world.stop(second)
        sheep = await world.start_all(0, 1) if outage else [*await world.start_all(0), second]
        await world.agreed(*sheep)
        await sheep[0].control.settings.change([Change(LABELS, b"last", "new")])
        await anyio.sleep(3)

        assert [texts(one) for one in sheep] == [{b"kept": "old", b"last": "new"}] * 2
        assert [texts(one, CACHE) for one in sheep] == [{}, {}]


async def test_versions_after_forgotten_removals(monkeypatch):
    """A sheep that joins counts versions as the others do, although they have forgotten the newest change."""
    monkeypatch.setattr("sheepdog.daemon.metadata.merged.GONE_MAX", 2)
    async with machines() as world:
        (first,) = await world.start_all(0)
        await first.format(copies=1)
        names = await cached_volumes(first, 6)
        await first.control.settings.change([Change(LABELS, b"gone", None)])
        await delete_cached_volumes(first, names)

        (second,) = await world.start_all(1)
        await world.agreed(first, second)
        await second.control.settings.change([Change(LABELS, b"last", "new")])
        await world.agreed(first, second)

        assert first.control.settings.of(LABELS) == second.control.settings.of(LABELS) != {}


async def test_change_right_after_a_total_outage(monkeypatch):
    """A file that is merged late does not undo a change that was acknowledged."""
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        await world.stop(first)
        for text in ("1", "2", "3"):
            await second.control.settings.change([Change(LABELS, b"a", text)])
        await world.stop(second)

        merge_late(monkeypatch, second.state.me.id)
        sheep = await world.start_all(0, 1)
        await sheep[0].control.settings.change([Change(LABELS, b"a", "new")])
        await anyio.sleep(3)

        assert [texts(one) for one in sheep] == [{b"a": "new"}] * 2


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


async def test_save_that_overlaps_a_format(monkeypatch):
    """A save that reaches its worker thread after the format does not bring old settings into the new cluster."""
    async with machines() as world:
        (first,) = await world.start_all(0)
        await first.format(copies=1, ctime=1 << 32)
        settings, executor = first.control.settings, first.backend.executor
        await first.new_vdi(b"v")
        await settings.change([Change("task", b"a", "old"), Change(LABELS, b"v", "x")])
        run, held, formatted = executor.run, anyio.Event(), anyio.Event()

        async def late(work):
            if not held.is_set():
                held.set()
                await formatted.wait()
            return await run(work)

        monkeypatch.setattr(executor, "run", late)
        settings.volume_gone(b"v")  # saves in the background
        await held.wait()
        await first.format(copies=1, ctime=2 << 32)
        formatted.set()
        await world.until(lambda: settings._merged._saved[0] == 2 << 32, "the save of the new cluster")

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


async def test_an_id_goes_without_a_new_version():
    """Sheep of release 1.1 keep it and count no change, and versions must stay alike. It does not come back from the
    file of a sheep that was away."""
    async with machines() as world:
        first, second = await world.start_all(0, 1)
        await first.format(copies=2)
        await first.new_vdi(b"v", size=1 << 20)
        await second.control.settings.change([Change(IDENTITY, b"v", "its id")])
        version = second.control.settings.of(IDENTITY)[b"v"].version
        await world.stop(second)
        await first.delete(b"v")
        (second,) = await world.start_all(1)
        await world.agreed(first, second)
        await second.control.settings.change([Change(LABELS, b"other", "x")])

        assert texts(first, IDENTITY) == texts(second, IDENTITY) == {}
        assert second.control.settings.of(LABELS)[b"other"].version == version + 1
