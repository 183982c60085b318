"""When a sheep joins again after its session was lost."""

from __future__ import annotations

from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from sheepdog.contracts.cluster import ClusterDriver, ClusterSession
from sheepdog.daemon.control.cluster.session import REJOIN_MAX_S, REJOIN_S, STEADY_S, SessionOwner
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ClusterUnavailable, SessionLost
from sheepdog.model.node import Node, NodeId

ME = Node(NodeId.of("10.0.0.1", 7000), 128, 1, 1 << 30)


class Session(ClusterSession):
    """Lasts so long."""

    def __init__(self, seconds):
        self.seconds = seconds

    def alive(self):
        return True

    async def broadcast(self, payload):
        """Drops the message."""

    async def update(self, node):
        """Drops the record."""

    async def events(self):
        await trio.sleep(self.seconds)
        raise SessionLost("too busy")
        yield


class Driver(ClusterDriver):
    """Each join gives a session that lasts as ``lives`` says. ``None`` means that the service is unavailable."""

    def __init__(self, lives):
        self.lives = list(lives)
        self.joined = []
        self.ended = []

    @asynccontextmanager
    async def join(self, me, greeting):
        self.joined.append(trio.current_time())
        if not self.lives:
            await trio.sleep_forever()
        life = self.lives.pop(0)
        try:
            if life is None:
                raise ClusterUnavailable("nobody is there")
            yield Session(life)
        finally:
            self.ended.append(trio.current_time())


class Keeper(SessionOwner):
    async def _prepare(self, *, again):
        return b"", []

    async def _handle(self, event):
        """There is none."""

    def _ended(self):
        """Does nothing, because no task waits."""


def pauses(lives, me=ME):
    """Between the end of each session and the next attempt."""
    driver = Driver(lives)

    async def main():
        with trio.move_on_after(100_000):
            await Keeper(SheepState(me), driver).run()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return [round(joined - ended, 3) for ended, joined in zip(driver.ended, driver.joined[1:], strict=True)]


def test_sessions_lost_one_after_the_other():
    """Later each time, so that the others come to rest; after a session that lasted at once again. No two sheep come
    back at the same moment.
    """
    wanted = [REJOIN_S, 2, 4, 8, 16, REJOIN_MAX_S, REJOIN_MAX_S, REJOIN_MAX_S, REJOIN_S, 2]
    found = pauses([1] * 8 + [STEADY_S + 1, 1])
    assert all(
        pause == REJOIN_S or 0.5 * full <= pause <= 1.5 * full for pause, full in zip(found, wanted, strict=True)
    )
    assert found[0] == found[8] == REJOIN_S

    others = [pauses([1] * 4, Node(NodeId.of("10.0.0.1", port), 128, 1, 1 << 30))[3] for port in range(7001, 7021)]
    assert len(set(others)) == len(others)
    assert max(others) > 1.5 * min(others)


def test_nobody_there():
    """A sheep that waits for the coordination service retries without backing off."""
    assert pauses([None] * 5) == [REJOIN_S] * 5
