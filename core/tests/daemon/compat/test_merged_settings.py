"""Without the feature ``metadata``, the nodes merge their files of settings, and no removed setting comes back."""

import anyio
import pytest

from sheepdog.daemon.compat.release_1_2.merged_settings import MergedSettings
from sheepdog.model.settings import CACHE, IDENTITY, LABELS, Change
from sheepdog.testing.simulation.virtual_time import VirtualClock

from ..control.test_settings import texts
from ..control.world import machines

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "trio", {"clock": VirtualClock()}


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
    monkeypatch.setattr("sheepdog.daemon.compat.release_1_2.merged_settings.GONE_MAX", 2)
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
    monkeypatch.setattr("sheepdog.daemon.compat.release_1_2.merged_settings.GONE_MAX", 2)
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
    monkeypatch.setattr("sheepdog.daemon.compat.release_1_2.merged_settings.GONE_MAX", 2)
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
    monkeypatch.setattr("sheepdog.daemon.compat.release_1_2.merged_settings.GONE_MAX", 2)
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
