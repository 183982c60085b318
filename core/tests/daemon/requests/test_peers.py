"""The connections to other nodes."""

import math
from unittest.mock import AsyncMock, Mock

import anyio
import pytest

from sheepdog.daemon.data.requests import peers
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.errors import TransportError
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

pytestmark = pytest.mark.anyio


class SilentNetwork:
    async def connect(self, address, opened):
        await anyio.sleep_forever()


@pytest.mark.parametrize("begun", [True, False])
async def test_node_leaves_while_it_is_being_connected(monkeypatch, begun):
    """Requests to a node that has left fail at once. They do not wait for the timeout of the connection."""
    monkeypatch.setattr(peers, "CONNECT_S", math.inf)
    results = []
    with anyio.fail_after(30):
        async with anyio.create_task_group() as tasks:
            pool = peers.PeerPool(SilentNetwork(), Batcher(), SystemClock(), tasks.start_soon)
            pool.link(NodeId.of("10.0.0.1", 7000)).send(Request(Op.GET_EPOCH), lambda one: results.append(one.result))
            if begun:
                await anyio.wait_all_tasks_blocked()
            pool.forget(set())

    assert results == [Result.NETWORK_ERROR]


class BriefNetwork:
    """Its connections end before ``connect`` returns."""

    def __init__(self):
        self.closed, self.may_return = anyio.Event(), anyio.Event()

    async def connect(self, address, opened):
        opened(Mock()).closed(None)
        self.closed.set()
        await self.may_return.wait()


async def test_connection_that_ends_at_once():
    """A request that comes before the attempt has ended fails with it. Nothing else would send it, or time it out."""
    network, results = BriefNetwork(), []
    async with anyio.create_task_group() as tasks:
        link = peers.PeerPool(network, Batcher(), SystemClock(), tasks.start_soon).link(NodeId.of("10.0.0.1", 7000))
        link.send(Request(Op.GET_EPOCH), lambda one: results.append(one.result))
        await network.closed.wait()
        link.send(Request(Op.GET_EPOCH), lambda one: results.append(one.result))
        network.may_return.set()

    assert results == [Result.NETWORK_ERROR] * 2


async def test_question_about_an_object_to_a_node_that_has_left():
    """Work that began in an older epoch does not connect to a node that has left the ring since."""
    spawned, results = [], []
    pool = peers.PeerPool(SilentNetwork(), Batcher(), SystemClock(), spawned.append, ring=lambda: Ring(()))
    link = pool.link(NodeId.of("10.0.0.1", 7000))

    link.send(Request(Op.GET_HASH, epoch=2, oid=1 << 32), lambda one: results.append(one.result))

    assert (results, spawned) == ([Result.NETWORK_ERROR], [])


async def test_retry_from_a_slow_callback_opens_one_connection(monkeypatch):
    """The end of a failed attempt does not forget the next attempt, which a callback has started meanwhile."""
    monkeypatch.setattr(peers, "RETRY_S", 0.0)
    attempts = []
    network = Mock(connect=AsyncMock(side_effect=TransportError("refused")))
    link = peers.PeerPool(network, Batcher(), SystemClock(), attempts.append).link(NodeId.of("10.0.0.1", 7000))
    link.send(Request(Op.GET_EPOCH), lambda _: link.send(Request(Op.GET_EPOCH), Mock()))
    await attempts.pop()()

    link.send(Request(Op.GET_EPOCH), Mock())

    assert len(attempts) == 1
