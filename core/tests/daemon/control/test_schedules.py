"""Scheduled work runs once, whichever members are alive, and keeps no more than its retention says."""

import calendar
import time
from dataclasses import replace
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.contracts.modules.jobs import Progress
from sheepdog.model.ids import data_oid
from sheepdog.model.labels import pack
from sheepdog.model.retention import Retention
from sheepdog.model.schedule import At, Schedule, tag_of, time_of, unpack_run
from sheepdog.model.settings import LABELS, RUN, SCHEDULE, TASK, Change
from sheepdog.wire.opcodes import Op
from sheepdog_module_schedules.schedules import COMMAND_RETRY_S, RETRY_S, SNAPSHOTS, Schedules

from .test_volumes import fill
from .world import machines

pytestmark = pytest.mark.anyio
HOUR, DAY, MiB = 3600, 86400, 1 << 20
START = float(calendar.timegm((2026, 1, 1, 0, 30, 0)))


@pytest.fixture(autouse=True)
def utc(monkeypatch):
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


class Calendar:
    """The clock on the wall, which tests move."""

    def __init__(self, now=START):
        self.now = now

    def time(self):
        return self.now

    def monotonic(self):
        return self.now


class Care(Schedules):
    """The test plays the runner: a look takes the snapshots that are due, and starts the commands."""

    def __init__(self, world, control, clock, run_dog):
        self._world = world
        runner = SimpleNamespace(leads=lambda: control.membership.oldest, add=lambda kind: None)
        services = SimpleNamespace(clock=clock)
        context = replace(control.modules._context, name="schedules", jobs=runner, services=services, _dog=run_dog)
        super().__init__(context)

    async def look(self):
        await super().look()
        for one in self.wanted():
            if one is SNAPSHOTS:
                await self.step(one, Progress())
            elif one.id not in self._running:
                self._world.tasks.start_soon(self.step, one, Progress())
                await anyio.lowlevel.checkpoint()


def schedules(world, sheep, clock, run_dog=None):
    return Care(world, sheep.control, clock, run_dog)


async def work(world, sheep, *names):
    """Guests write something."""
    for name in names:
        _, vid = await sheep.find(name)
        await fill(world, vid, 0)


async def plan(sheep, name, schedule, subject=SCHEDULE):
    await sheep.control.settings.change([Change(subject, name, schedule.pack())])


async def tags(sheep, name):
    """Of the volume's snapshots by schedule, as hours since the start."""
    headers = [vdi.header for vdi in await sheep.control.volumes.list_vdis()]
    times = [time_of(header.tag.decode()) for header in headers if header.name == name and header.is_snapshot]
    return sorted((when - START) / HOUR for when in times if when is not None)


@pytest.mark.slow
async def test_a_year():
    """Two volumes with a schedule for both and one more; the sheep that does it is another one each month."""
    async with machines() as world:
        sheep = await world.start_all(0, 1)
        await sheep[0].format()
        for name in (b"db-1", b"db-2", b"other"):
            await sheep[0].new_vdi(name, size=MiB)
        clock = Calendar()
        daily = Schedule("daily", At(0, 2), Retention(daily=7, monthly=12), START)
        await plan(sheep[0], b"db-*", daily)
        await plan(sheep[0], b"db-2", Schedule("weekly", At(0, 3, 6), Retention(weekly=52), START))
        care = [schedules(world, one, clock) for one in sheep]
        for day in range(365):
            clock.now = START + day * DAY + 4 * HOUR
            await work(world, sheep[0], b"db-1", b"db-2")
            for one in care:
                await one.look()
            if day % 30 == 29:
                left = sheep.pop(0)
                care.pop(0)
                await world.stop(left)
                (back,) = await world.start_all(int(left.node.id.text[-1]))
                sheep.append(back)
                care.append(schedules(world, back, clock))
                await world.agreed(*sheep)

        taken = [START + day * DAY + 1.5 * HOUR for day in range(365)]
        assert await tags(sheep[0], b"db-1") == sorted((when - START) / HOUR for when in daily.retention.kept(taken))
        assert len(await tags(sheep[0], b"db-1")) == 7 + 11
        both = await tags(sheep[0], b"db-2")
        assert len([hours for hours in both if hours % 24 == 2.5]) == 51  # and of this week the last daily one
        assert len({time.gmtime(START + hours * HOUR).tm_mon for hours in both}) == 12
        assert await tags(sheep[0], b"other") == []
        assert all(not one.failing() for one in care)


async def test_missed():
    """After three days off one snapshot is made up for, and none where that was not wanted. What was due before the
    schedule was made is not missed."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        for name in (b"a", b"b"):
            await sheep.new_vdi(name, size=MiB)
        clock = Calendar()
        await plan(sheep, b"a", Schedule("hourly", since=START, retention=Retention(last=9)))
        await plan(sheep, b"b", Schedule("hourly", since=START, retention=Retention(last=9), skip=True))
        care = schedules(world, sheep, clock)
        await care.look()
        assert await tags(sheep, b"a") == []
        clock.now += 72 * HOUR + 1000
        await care.look()
        assert (await tags(sheep, b"a"), await tags(sheep, b"b")) == ([72 - 0.5 + 0], [])
        await work(world, sheep, b"a")
        clock.now = START + 72.5 * HOUR + 5
        await care.look()
        assert (await tags(sheep, b"a"), await tags(sheep, b"b")) == ([71.5, 72.5], [72.5])


async def test_retention_that_is_raised_during_a_run(monkeypatch):
    """The run deletes nothing by the former retention."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        await sheep.new_vdi(b"a", size=MiB)
        clock, list_vdis = Calendar(), sheep.control.volumes.list_vdis

        async def list_slowly():
            if clock.now > START + HOUR:
                await plan(sheep, b"a", Schedule("hourly", since=START, retention=Retention(last=9)))
            return await list_vdis()

        await plan(sheep, b"a", Schedule("hourly", since=START, retention=Retention(last=1)))
        care = schedules(world, sheep, clock)
        monkeypatch.setattr(care._catalog, "listed", list_slowly)
        for _ in range(2):
            clock.now += HOUR
            await work(world, sheep, b"a")
            await care.look()

        assert await tags(sheep, b"a") == [0.5, 1.5]


async def test_labels_and_one_moment():
    """Volumes with a label, made together; a volume without a schedule keeps what schedules made before."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        for name in (b"data", b"log", b"other"):
            await sheep.new_vdi(name, size=MiB)
        labels = [Change(LABELS, name, pack({"app": "db"})) for name in (b"data", b"log")]
        await sheep.control.settings.change(labels)
        clock = Calendar()
        wanted = Schedule("hourly", retention=Retention(last=2), since=START, labels={"app": "db"}, together=True)
        await plan(sheep, b"--label app=db", wanted)
        care = schedules(world, sheep, clock)
        for _ in range(3):
            clock.now += HOUR
            await work(world, sheep, b"log")
            await care.look()
        assert [await tags(sheep, name) for name in (b"data", b"log", b"other")] == [[1.5, 2.5], [1.5, 2.5], []]
        await sheep.control.settings.change([Change(LABELS, b"log", None)])
        clock.now += HOUR
        await work(world, sheep, b"data")
        await care.look()
        assert [await tags(sheep, name) for name in (b"data", b"log")] == [[2.5, 3.5], [1.5, 2.5]]


async def test_idle_volumes():
    """An unchanged volume gets no further snapshot, and keeps the one it has. Growing and freeing are changes."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        await sheep.new_vdi(b"v", size=MiB)
        await work(world, sheep, b"v")
        clock = Calendar()
        await plan(sheep, b"v", Schedule("hourly", since=START, retention=Retention(last=2)))
        care = schedules(world, sheep, clock)
        for changes in (None, None, "grow", None, "free", None):
            if changes == "grow":
                await sheep.control.front_end_orders.resize("v", 2 * MiB)
            elif changes == "free":
                _, vid = await sheep.find(b"v")
                await sheep.ask(Op.DISCARD_OBJ, oid=data_oid(vid, 0))
            clock.now += HOUR
            await care.look()
        assert await tags(sheep, b"v") == [2.5, 4.5]
        assert not care.failing()


async def test_failures_are_told():
    """A failed run is retried, and all members know the reason until it succeeds."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format()
        clock = Calendar()
        await plan(one, b"later", Schedule("hourly", since=START, retention=Retention(last=2)))
        care = [schedules(world, sheep, clock) for sheep in (one, two)]
        clock.now += HOUR
        for part in care:
            await part.look()
        await world.until(lambda: all(part.failing() == {"later": "there is no such volume"} for part in care), "it")
        await one.new_vdi(b"later", size=MiB)
        await care[0].look()
        assert await tags(one, b"later") == []
        clock.now += RETRY_S
        await care[0].look()
        assert await tags(one, b"later") == [0.5]
        await world.until(lambda: not any(part.failing() for part in care), "the end of it")
        await one.delete(b"later")
        assert not one.control.settings.of(SCHEDULE)


async def test_commands():
    """They run beside everything else, once; a failure is repeated; who leads no more stops them."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        clock = Calendar()
        await plan(sheep, b"nightly", Schedule("daily", since=START, command="backup run /b"), TASK)
        told = []

        async def run_dog(words):
            told.append(words)
            return (2, "no space left") if len(told) == 1 else (0, "")

        care = schedules(world, sheep, clock, run_dog)
        clock.now += DAY
        await care.look()
        await world.until(lambda: care.failing(), "the failure")
        assert care.failing() == {"nightly": "exit code 2: no space left"}
        await care.look()
        assert told == ["backup run /b"]
        clock.now += COMMAND_RETRY_S
        await care.look()
        await world.until(lambda: not care.failing(), "success")
        for _ in range(3):
            await care.look()
        assert len(told) == 2
        run = unpack_run(sheep.control.settings.text(TASK + RUN, b"nightly"))
        assert tag_of(run.due) == "auto-2026-01-02T00:00Z"


@pytest.mark.parametrize("ahead", [366 * DAY, 3 * HOUR])
async def test_a_clock_that_was_ahead(ahead):
    """Each hour after the clock is right again gets its snapshot, also one whose tag was used, and retention keeps
    the newest."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        await sheep.new_vdi(b"v", size=MiB)
        clock = Calendar()
        await plan(sheep, b"v", Schedule("hourly", since=START, retention=Retention(last=3)))
        care = schedules(world, sheep, clock)
        for seconds in (ahead, 0, HOUR, 2 * HOUR, 3 * HOUR):
            clock.now = START + seconds
            await work(world, sheep, b"v")
            await care.look()

        assert [round(hours, 2) for hours in await tags(sheep, b"v")] == [0.5, 1.5, 2.5]
        assert not care.failing()


@pytest.mark.parametrize("also_by_name", [False, True])
async def test_labels_that_go_during_a_run(monkeypatch, also_by_name):
    """The trash takes a volume's labels and leaves its snapshots. The run must not apply the retention that is left."""
    async with machines() as world:
        (sheep,) = await world.start_all(0)
        await sheep.format()
        await sheep.new_vdi(b"a", size=MiB)
        await sheep.control.settings.change([Change(LABELS, b"a", pack({"app": "db"}))])
        hourly = Schedule("hourly", retention=Retention(last=9), since=START, labels={"app": "db"})
        await plan(sheep, b"--label app=db", hourly)
        if also_by_name:
            await plan(sheep, b"a*", replace(hourly, retention=Retention(last=1), labels={}))
        clock = Calendar()
        care = schedules(world, sheep, clock)
        make = care._make

        async def make_slowly(*what):
            if clock.now > START + HOUR:
                await sheep.control.settings.change([Change(LABELS, b"a", None)])
            return await make(*what)

        monkeypatch.setattr(care, "_make", make_slowly)
        for _ in range(2):
            clock.now += HOUR
            await work(world, sheep, b"a")
            await care.look()

        assert await tags(sheep, b"a") == [0.5, 1.5]
