"""Clients first, and of the objects those first that a client waits for."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.repair.recovery.run import pace as recovery_pace
from sheepdog.daemon.repair.recovery.run.pace import AHEAD, PIECE_BYTES, PIECE_BYTES_MIN, PIECE_BYTES_URGENT, Pace
from sheepdog.wire.extensions import SETTLE
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op

PIECES = 4

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(30)]


class _World:
    def __init__(self):
        self.now = 100.0
        self.requests = 0
        self.rate = 64 << 20
        self.pace = Pace(SimpleNamespace(monotonic=lambda: self.now), lambda: self.requests, PIECES, lambda: self.rate)
        self.passed = []

    async def wait_turn(self, oid):
        async with self.pace.piece(oid):
            self.passed.append(oid)

    async def begin(self, oid):
        """The piece is in flight until the result is closed."""
        fetch = AsyncExitStack()
        await fetch.enter_async_context(self.pace.piece(oid))
        return fetch

    def request(self):
        """One more, a moment later."""
        self.requests += 1
        self.now += recovery_pace.SAMPLE_S


async def test_full_speed_without_clients():
    """Without clients, several large pieces are fetched at a time without pauses. With clients, one by one."""
    w = _World()
    with anyio.fail_after(30):
        for _ in range(3):
            await w.wait_turn(1)
    assert (w.pace.ahead(1), w.pace.piece_bytes(1)) == (AHEAD, PIECE_BYTES)
    w.request()
    assert (w.pace.ahead(1), w.pace.piece_bytes(1)) == (1, PIECE_BYTES_MIN)
    w.pace.hurry(1)
    assert (w.pace.ahead(1), w.pace.piece_bytes(1)) == (AHEAD, PIECE_BYTES_URGENT)
    w.pace.calm(1)
    w.now += 2 * recovery_pace.BUSY_S
    assert w.pace.ahead(1) == AHEAD


async def test_pieces_follow_the_rate():
    """A higher allowance makes larger pieces, and an object is urgent until the last request for it has ended."""
    w = _World()
    w.request()
    w.rate = 256 << 20
    assert w.pace.piece_bytes(1) == 1 << 20
    ended = [w.pace.hurried(1, w.passed.append) for _ in range(2)]
    for done in ended:
        assert w.pace.piece_bytes(1) == PIECE_BYTES_URGENT
        done(0)
    assert (w.pace.piece_bytes(1), w.passed) == (1 << 20, [0, 0])


@pytest.mark.parametrize("end", ["time", "need"])
async def test_head_start(end):
    """Only a node with guests waits, and no longer than until the time is over or a request needs it."""
    w, needed = _World(), []
    await w.pace.give_head_start(w.now, lambda: False)
    w.request()

    async def wait():
        await w.pace.give_head_start(w.now, lambda: bool(needed))
        w.passed.append(1)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(wait)
        await anyio.sleep(3 * recovery_pace.HEAD_START_STEP_S)
        assert not w.passed
        if end == "time":
            w.now += 2 * recovery_pace.HEAD_START_S
        else:
            needed.append(True)
    w.now += 2 * recovery_pace.RECENT_S
    await w.pace.give_head_start(w.now, lambda: False)


async def test_clients_of_long_ago():
    """What came before the last looks does not slow down a recovery that begins now."""
    w = _World()
    w.requests = 1000
    w.pace.sample()
    w.now += 2 * recovery_pace.BUSY_S
    w.pace.sample()

    assert w.pace.ahead(1) == AHEAD


async def test_what_a_client_waits_for_takes_no_breath(monkeypatch):
    """An object that becomes urgent during a pause continues at once, and the others keep waiting."""
    monkeypatch.setattr(recovery_pace, "DEBT_S_MAX", 3600.0)
    w = _World()
    w.request()
    await w.wait_turn(1)
    w.pace.received(3600 * w.rate)  # the next one is an hour away
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(w.wait_turn, 1)
        tasks.start_soon(w.wait_turn, 2)
        await anyio.wait_all_tasks_blocked()
        w.pace.hurry(1)
        await anyio.wait_all_tasks_blocked()
        assert w.passed == [1, 1]
        tasks.cancel_scope.cancel()


async def test_the_others_stand_back(monkeypatch):
    """While an urgent object is fetched all others wait, and they continue as soon as it has arrived."""
    monkeypatch.setattr(recovery_pace, "STAND_BACK_S", 3600.0)
    w = _World()
    w.pace.hurry(1)
    with anyio.fail_after(30):
        async with anyio.create_task_group() as tasks:
            for oid in (2, 3, 1):
                tasks.start_soon(partial(w.wait_turn, oid))
            await anyio.wait_all_tasks_blocked()
            assert w.passed == [1]
            w.pace.calm(1)
    assert sorted(w.passed) == [1, 2, 3]


async def test_few_pieces_at_a_time():
    """However many objects are fetched at once, what a client asks for meanwhile waits behind a few pieces; behind one
    while clients are at work. What a request waits for does not count."""
    w = _World()
    under_way = []

    async def piece(oid):
        under_way.append(await w.begin(oid))

    ending = iter(under_way)

    async with anyio.create_task_group() as tasks:
        for oid in range(10):
            tasks.start_soon(piece, oid)
        await anyio.wait_all_tasks_blocked()
        assert len(under_way) == 1, "a client that comes in the first moment waits behind one"
        for ended, allowed in ((1, 2), (2, 3), (3, PIECES), (4, PIECES)):
            await next(ending).aclose()
            await anyio.wait_all_tasks_blocked()
            assert len(under_way) - ended == allowed, "one more with each that came while there was no client"

        w.request()
        for _ in range(PIECES - 1):
            await next(ending).aclose()
        await anyio.wait_all_tasks_blocked()
        assert len(under_way) == 8, "one is still under way"
        w.pace.hurry(99)
        await w.wait_turn(99)
        w.pace.calm(99)
        await next(ending).aclose()
        await anyio.wait_all_tasks_blocked()
        assert len(under_way) == 9, "one by one"
        w.now += 2 * recovery_pace.BUSY_S
        await next(ending).aclose()
    assert len(under_way) == 10


async def test_a_wait_that_is_given_up_holds_nobody_up():
    """A waiter that is cancelled just as it is admitted passes its turn to the next one."""
    w = _World()
    w.request()
    first = await w.begin(1)
    w.pace.received(1 << 20)
    with anyio.fail_after(30):
        async with anyio.create_task_group() as tasks:
            gone = anyio.CancelScope()

            async def give_up():
                with gone:
                    await w.wait_turn(2)

            tasks.start_soon(give_up)
            await anyio.wait_all_tasks_blocked()
            tasks.start_soon(w.wait_turn, 3)
            await anyio.wait_all_tasks_blocked()
            await first.aclose()
            gone.cancel()
    assert w.passed == [3]


async def test_clients_at_the_source():
    """A sheep that serves objects and clients slows down those that fetch from it, but not those that these serve."""
    w = _World()
    w.pace.source_busy()
    assert w.pace.busy() and not w.pace.busy_here()
    w.now += 2 * recovery_pace.BUSY_S
    assert not w.pace.busy()


def test_what_other_sheep_recover_is_no_client():
    """Resync requests, and the replicas and shards that they send, do not slow down the recovery that causes them."""
    stats = Stats()
    for opcode in (SETTLE, Op.CREATE_AND_WRITE_PEER):
        stats.peer.began(Request(opcode))
    assert stats.client_requests() == 0
    stats.peer.began(Request(Op.WRITE_PEER))
    stats.gateway.began(Request(Op.READ_OBJ))
    assert stats.client_requests() == 2
