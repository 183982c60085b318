"""No acknowledged object is lost, whenever timers fire, calls fail or sheep die (``world`` judges every answer)."""

from __future__ import annotations

import itertools

import pytest
import trio

from sheepdog_frontend_http.layout import LOG_MAX

from .world import BLOCK, run, shrink

SIZES = (9, 900, 3000, BLOCK, BLOCK + 100, 5 * BLOCK)


def slow(value):
    return pytest.param(value, marks=pytest.mark.slow)


@pytest.mark.parametrize("step", range(0, 40, 2))
def test_a_commit_while_the_upload_is_touched(monkeypatch, step):
    """An upload whose last byte comes just before its periodic touch is acknowledged, and stays."""
    shrink(monkeypatch)

    async def scenario(world):
        world.fault = lambda gateway: world.rng.uniform(0.001, 0.02)
        reply = await world.put(world.sheep[0], "one", BLOCK + 100, sending_s=7.7 + step / 150)
        assert reply.status == 200
        await world.check_end()

    run(step, scenario)


async def overwrite(world, arm):
    await world.put(world.sheep[1], "one", 2 * BLOCK)
    arm()
    await world.put(world.sheep[0], "one", BLOCK + 100)


async def small_changes(world, arm):
    await world.put(world.sheep[1], "one", 2 * BLOCK)
    arm()
    await world.put(world.sheep[0], "two", 10)
    await world.put(world.sheep[0], "two", 20)
    await world.delete(world.sheep[0], "two")
    await world.delete(world.sheep[0], "one")


async def complete_and_abort(world, arm):
    here = world.sheep[0]
    target, parts = await world.begin_parts(here, "one", (BLOCK + 1, 20, 30))
    arm()

    async def abort():
        await trio.sleep(0.5)
        await here.ask("DELETE", target)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.complete, here, "one", target, parts[:2])
        nursery.start_soon(abort)


async def forced_deletion(world, arm):
    async def interfere():
        await trio.sleep(0.5)
        await world.force_delete(world.sheep[1], "one")
        await trio.sleep(7)
        await world.put(world.sheep[1], "two", 2 * BLOCK)

    await world.put(world.sheep[1], "one", 10)
    arm()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: world.put(world.sheep[0], "one", BLOCK + 1, swift=True))
        nursery.start_soon(interfere)


async def read_and_free(world, arm):
    async def interfere():
        await trio.sleep(0.5)
        await world.delete(world.sheep[0], "one")
        await trio.sleep(7)
        await world.put(world.sheep[1], "two", 3 * BLOCK)

    await world.put(world.sheep[0], "one", 2 * BLOCK)
    arm()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: world.get(world.sheep[0], "one", reading_s=0.3))
        nursery.start_soon(interfere)


QUICK = [(overwrite, "fail"), (overwrite, "fail late"), (small_changes, "die"), (complete_and_abort, 9.0)]


@pytest.mark.parametrize(
    ("story", "fault"),
    [
        pytest.param(story, fault, marks=() if (story, fault) in QUICK else pytest.mark.slow)
        for story in (overwrite, small_changes, complete_and_abort, forced_deletion, read_and_free)
        for fault in ("die", "fail", "fail late", 9.0, 70.0)
    ],
)
def test_a_fault_at_every_call(monkeypatch, story, fault):
    """One sheep dies, fails or stalls past its timers at each of its storage calls in turn."""
    shrink(monkeypatch)

    async def scenario(world, calls, at):
        def arm():
            world.fault = lambda gateway: fault if gateway is world.sheep[0].gateway and next(calls) == at else None

        await story(world, arm)
        await world.check_end()

    assert at_every_call(scenario) > 10


def at_every_call(scenario):
    """``await scenario(world, calls, at)`` for each ``at``, until it takes fewer numbers from ``calls``."""
    for at in itertools.count():
        calls = itertools.count()
        run(at, lambda world, calls=calls, at=at: scenario(world, calls, at))
        if next(calls) <= at:
            return at


def test_a_touch_after_a_write_that_only_seemed_to_fail(monkeypatch):
    """The touch that waits behind a slow, failing allocation does not drop the blocks that it has recorded."""
    shrink(monkeypatch)

    async def scenario(world, calls, at):
        def fault(gateway):
            if next(calls) != at:
                return None
            gateway.late = True
            return 9.0

        world.fault = fault
        await world.put(world.sheep[0], "one", BLOCK + 100)
        await world.check_end()

    assert at_every_call(scenario) > 10


def test_a_bucket_is_created_while_its_predecessor_is_deleted(monkeypatch):
    """However slow the deletion is, it does not take the volumes of the new bucket."""
    shrink(monkeypatch)

    async def scenario(world, calls, at):
        here, there = world.sheep
        world.fault = lambda gateway: 5.0 if gateway is here.gateway and next(calls) == at else None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(here.ask, "DELETE", "/box")
            await trio.sleep(1)
            await there.ask("PUT", "/box")
            await world.put(there, "one", 10)
        await there.ask("PUT", "/box")
        await world.check_end()

    assert at_every_call(scenario) > 5


def test_the_keeper_does_not_make_a_bucket_look_full(monkeypatch):
    """A bucket without objects is deleted, whatever the collector is doing with its garbage."""
    shrink(monkeypatch)

    async def scenario(world, calls, at):
        here, stalled = world.sheep[0], trio.Event()
        await world.put(here, "one", BLOCK + 1)
        await world.delete(here, "one")
        await trio.sleep(3)  # the collector has seen the garbage, and frees it in its next round
        world.fault = lambda gateway: (stalled.set() or 0.5) if next(calls) == at else None
        with trio.move_on_after(2):
            await stalled.wait()
        world.fault = lambda gateway: None

        assert (await here.ask("DELETE", "/box")).status == 204

    assert at_every_call(scenario) > 10


@pytest.mark.slow
def test_more_parts_than_the_log_holds(monkeypatch, caplog):
    """A completion that removes them all at once leaves an index that another sheep need not rebuild."""
    shrink(monkeypatch)
    monkeypatch.setattr("sheepdog_frontend_http.stored_index.LEAF_BYTES", 20_000)
    caplog.set_level("INFO")

    async def scenario(world):
        target, parts = await world.begin_parts(world.sheep[0], "one", [10] * (LOG_MAX + 1))
        assert (await world.complete(world.sheep[0], "one", target, parts)).status == 200
        assert list(await world.list(world.sheep[1])) == ["one"]

    run(1, scenario)
    assert "building the index" not in caplog.text


async def client(world, steps):
    """Random requests through random sheep."""
    rng = world.rng
    for _ in range(steps):
        world.restart_dead()
        sheep, key, chance = rng.choice(world.sheep), rng.choice("abcdef"), rng.random()
        if chance < 0.3:
            await world.put(sheep, key, rng.choice(SIZES), sending_s=rng.choice((0, 0, rng.uniform(7.8, 8))))
        elif chance < 0.36:
            await world.put(sheep, key, rng.choice(SIZES), swift=True, sending_s=rng.choice((0, 9)))
        elif chance < 0.46:
            await world.delete(sheep, key)
        elif chance < 0.5:
            await world.force_delete(sheep, key)
        elif chance < 0.58:
            await world.copy(sheep, key, rng.choice("abcdef"))
        elif chance < 0.62:
            await world.tag(sheep, key)
        elif chance < 0.72:
            await in_parts(world, sheep, key)
        elif chance < 0.9:
            await world.get(sheep, key, reading_s=rng.choice((0, 0, 2)))
        else:
            await world.list(sheep)


async def in_parts(world, sheep, key):
    """A multipart upload that is completed while it is aborted, completed differently, or given a part again."""
    rng = world.rng
    begun = await world.begin_parts(sheep, key, [rng.choice(SIZES[1:5]) for _ in range(rng.randrange(1, 4))])
    if begun is None:
        return
    target, parts = begun
    other = rng.choice((sheep, *world.sheep))
    rivals = [
        lambda: other.ask("DELETE", target),
        lambda: other.ask("PUT", f"{target}&partNumber=1", parts[0][1]),
        lambda: world.complete(other, key, target, parts[:1]),
    ]

    async def later(action):
        await trio.sleep(rng.uniform(0, 0.1))
        await action()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(later, lambda: world.complete(sheep, key, target, parts))
        for rival in rng.sample(rivals, rng.randrange(3)):
            nursery.start_soon(later, rival)


def play(monkeypatch, seed):
    """Odd seeds have faults, the others only delays; in every third one all names collide."""
    shrink(monkeypatch, collide=seed % 3 == 0)

    async def scenario(world):
        rng = world.rng

        def fault(gateway):
            chance = rng.random()
            if seed % 2 and chance < 0.012:
                return rng.choice(("die", "die", "fail", "fail late", "retry", 3.0, 9.0, 9.0, 70.0))
            return rng.uniform(0.001, 0.01) if chance < 0.5 else None

        world.fault = fault
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(client, world, 12)
        assert seed % 2 or not {0, 503} & set(world.statuses), "a write failed without a fault"
        await world.check_end()

    run(seed, scenario, sheep=3)


@pytest.mark.parametrize("seed", [*range(4), *map(slow, range(4, 30))])
def test_random_requests(monkeypatch, seed):
    """Uploads, multipart uploads, copies, deletions, readers and listings through three sheep at once."""
    play(monkeypatch, seed)


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_many_random_requests():
    """The same with many more seeds."""
    for seed in range(30, 3000):
        with pytest.MonkeyPatch.context() as monkeypatch:
            play(monkeypatch, seed)
