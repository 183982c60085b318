"""A member is expelled before its session expires only on proof that its process has ended."""

import socket
import struct
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.daemon.control.cluster.crash_watch import CrashWatch, watched
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import Node, NodeId
from sheepdog.toolkit.net.tcp import TcpTransport


@pytest.fixture
def anyio_backend():
    return "asyncio"


class CountingTransport(TcpTransport):
    attempts = 0

    async def connect(self, address, make_receiver):
        try:
            return await super().connect(address, make_receiver)
        finally:
            self.attempts += 1


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("reset", "listens", "dead"),
    [
        pytest.param(False, False, True, id="closed and refused"),
        pytest.param(True, False, False, id="a firewall resets and refuses"),
        pytest.param(False, True, False, id="closed by a sheep that still listens"),
    ],
)
async def test_proof(reset, listens, dead):
    """It takes both an orderly close and a refusal."""
    expelled = []

    async def expel(node, is_dead):
        if await is_dead():
            expelled.append(node)

    async def until(condition):
        with anyio.fail_after(30):
            while not condition():
                await anyio.sleep(0.01)

    transport = CountingTransport()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        me, other = (Node(NodeId.of("127.0.0.1", port), 1, 0, 1) for port in (1, listener.getsockname()[1]))
        state = SheepState(me)
        async with anyio.create_task_group() as tasks:
            CrashWatch(state, SimpleNamespace(expel=expel), transport, SystemClock(), tasks.start_soon)
            state.install(status=ClusterStatus.OK, members=(me, other))
            await until(lambda: transport.attempts == 1)
            connection, _ = listener.accept()
            if not listens:
                listener.shutdown(socket.SHUT_RD)  # keeps the port, and refuses connections
            if reset:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.close()
            await until(lambda: transport.attempts >= (2 if listens else 3))
            tasks.cancel_scope.cancel()
    await transport.aclose()

    assert expelled == ([other.id] if dead else [])


def test_every_node_is_watched_from_another_host():
    """The nodes of a host can die together, and then none of them tells of the others."""
    members = [NodeId.of(f"10.0.0.{host}", 7000 + node) for host in (1, 2, 3) for node in range(4)]

    assert {node for me in members for node in watched(members, me) if node.address != me.address} == set(members)
    assert watched(members[::4], members[0]) == [members[4], members[8]]
