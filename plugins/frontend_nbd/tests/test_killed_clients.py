"""The node learns that a client was killed, although all its requests wait and its connection is at its limits."""

import select
import socket
import struct
from functools import partial

import anyio
import pytest

from sheepdog.testing.kits.transport import until
from sheepdog.toolkit.net.tcp import TcpTransport
from sheepdog_frontend_nbd import connection as connection_module
from sheepdog_frontend_nbd.connection import Connection
from sheepdog_frontend_nbd.negotiation import Negotiation

pytestmark = pytest.mark.anyio

READ, WRITE, DISC = range(3)
REQUEST = struct.Struct(">IHHQQI")
GREETING = struct.pack(">IQII", 3, 0x49484156454F5054, 1, 4) + b"disk"


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for name, value in {"REQUESTS_MAX": 2, "STALL_S": 0.02, "BLIND_S": 0.04, "CLIENT_POLL_S": 0.01}.items():
        monkeypatch.setattr(connection_module, name, value)


@pytest.mark.parametrize("fills", [False, True], ids=["all sent", "its host has more to send"])
async def test_killed_while_all_requests_wait(volumes, fills):
    """The end of the connection comes behind the requests, so the node has to read them."""
    transport, connections, stopped = TcpTransport(), [], []
    write = REQUEST.pack(0x25609513, 0, WRITE, 1, 0, 32 << 10) + bytes(32 << 10)
    async with anyio.create_task_group() as tasks:

        def accept(channel):
            connections.append(connection := Connection(channel, lambda _: None))
            Negotiation(connection, volumes, tasks.start_soon, read_only=False, start_tls=None, tls_missing=False)
            return connection

        listener = await transport.listen("127.0.0.1:0", accept)
        with socket.create_connection(("127.0.0.1", int(listener.addresses[0].rpartition(":")[2]))) as client:
            client.sendall(GREETING)
            await until(lambda: connections and connections[0].decoder.transmission, "the export")
            await until(lambda: select.select([client], [], [], 0)[0], "its reply")
            client.recv(1000)  # unread bytes would make its host reset the connection
            volumes.hold()
            connections[0].volume.stop_waiting = partial(stopped.append, None)
            client.sendall(2 * write)
            client.setblocking(False)
            if fills:
                with pytest.raises(BlockingIOError):
                    client.sendall(1000 * write)

        await until(lambda: stopped, "the end of the waits")
        tasks.cancel_scope.cancel()
    await listener.aclose()
    await transport.aclose()


async def test_beyond_the_higher_limits(make_wire, volumes, monkeypatch):
    """Nothing shows any more whether the client lives, so none of its writes is repeated."""
    monkeypatch.setattr(connection_module, "STALLED_REQUESTS_MAX", 4)
    wire = make_wire()
    await wire.go()
    volumes.hold()
    for _ in range(5):
        wire.request(WRITE, 0, 1, payload=b"x")
    assert wire.connection._is_there() and volumes.held == 2

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(wire.settle)
        await until(lambda: not wire.connection._is_there(), "the doubt")
        tasks.cancel_scope.cancel()

    assert (volumes.held, wire.channel.aborts) == (4, 1)


async def test_the_usual_limits_return(make_wire, volumes):
    """A stall does not let the client use more memory for good."""
    wire = make_wire()
    await wire.go()
    volumes.hold()
    for _ in range(5):
        wire.request(WRITE, 0, 1, payload=b"x")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(wire.settle)
        await until(lambda: volumes.held == 5, "the other requests")
        volumes.let_go()
    volumes.hold()
    for _ in range(5):
        wire.request(WRITE, 0, 1, payload=b"x")

    assert volumes.held == 2 and wire.channel.paused


async def test_a_closing_connection_is_read(make_wire, volumes):
    """Its last requests may still wait when the client is killed."""
    wire = make_wire()
    await wire.go()
    volumes.hold()
    for _ in range(2):
        wire.request(WRITE, 0, 1, payload=b"x")
    assert wire.channel.paused

    wire.connection.finish()

    assert not wire.channel.paused
