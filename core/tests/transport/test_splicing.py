"""Large bodies that go to a socket without a copy: what arrives is what they were when they were sent."""

import ctypes
import errno
import socket

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.model.node import NodeId
from sheepdog.testing.kits.transport import ASYNCIO, UVLOOP, RecordingReceiver, noise, until
from sheepdog.toolkit import huge_pages
from sheepdog.toolkit.net import splicing
from sheepdog.wire.header import HEADER_BYTES, pack_answer
from sheepdog.wire.opcodes import Op
from sheepdog.wire.peer_messages import ReplicaWrite
from sheepdog.wire.results import Result

pytestmark = pytest.mark.anyio
MiB = 1 << 20


@pytest.fixture(params=[ASYNCIO, UVLOOP])
def anyio_backend(request):
    return request.param


class Wire:
    """A channel, and its other end, which reads only when it is asked to."""

    def __init__(self, channel, other):
        self.channel = channel
        self.other = other
        other.setblocking(False)

    async def read(self, count):
        """So many bytes, or all up to the end."""
        data = bytearray()
        with anyio.fail_after(20):
            while len(data) < count:
                await anyio.wait_readable(self.other)
                if not (piece := self.other.recv(count - len(data))):
                    break
                data += piece
        return data


@pytest.fixture
async def wire(anyio_backend):
    transport = sheepdog_transport()
    with socket.create_server(("127.0.0.1", 0)) as server:
        channel = await transport.connect(f"127.0.0.1:{server.getsockname()[1]}", RecordingReceiver)
        with server.accept()[0] as other:
            yield Wire(channel, other)
    await transport.aclose()


def body_of(length, seed=1):
    return bytearray(noise(length, seed))


async def test_order(wire):
    """Bodies of any length, more than the socket holds, and what is written between them arrive in order."""
    expected, held = bytearray(), []
    for number, length in enumerate((MiB, 9 * MiB + 1, 2 * MiB - 1)):
        body = memoryview(body_of(length + number, number))[number:]
        held.append(wire.channel.splice([b"head"], body))
        wire.channel.write([b"between"])
        wire.channel.write_now(b"now")
        expected += b"head" + body + b"betweennow"

    assert None not in held
    assert await wire.read(len(expected)) == expected
    await until(lambda: not wire.channel.congested, "room for more")


@pytest.mark.parametrize("body", [bytearray(MiB - 1), bytes(MiB)], ids=["small", "not ours"])
async def test_others_are_copied(wire, body):
    """Only memory that can be given new pages is handed over."""
    assert wire.channel.splice([b"head"], body) is None
    assert await wire.read(4 + len(body)) == b"head" + body


async def test_close_sends_everything(wire):
    """Also what waits behind a full socket."""
    body = body_of(16 * MiB)
    spliced = wire.channel.splice([b"head"], body)
    wire.channel.write([b"end"])
    assert spliced.sent < len(spliced.pages)
    wire.channel.close()

    assert await wire.read(17 * MiB) == b"head" + body + b"end"


@pytest.mark.parametrize("abandoned", [True, False])
@pytest.mark.parametrize("memory", [bytearray, huge_pages.take])
async def test_body_that_changes_after_a_break(wire, memory, abandoned):
    """What was on its way stays as it was, and so does the body. Without ``abandon`` it would not."""
    body, content = memory(4 * MiB), body_of(4 * MiB)
    body[:] = content
    spliced = wire.channel.splice([], body)
    await until(lambda: spliced.sent, "the first pages to leave")
    wire.channel.abort()
    if abandoned:
        spliced.abandon()
    assert bytes(body) == content
    body[:] = bytes(4 * MiB)

    arrived = await wire.read(32 << 10)
    assert (arrived == content[: 32 << 10]) == abandoned


async def test_system_that_refuses(wire, monkeypatch):
    """Where the call is forbidden the bytes are copied, and it is not tried again."""

    def forbidden(*_):
        ctypes.set_errno(errno.EPERM)
        return -1

    monkeypatch.setattr(splicing._libc, "vmsplice", forbidden)
    body = body_of(2 * MiB)
    first = wire.channel.splice([b"head"], body)
    await until(lambda: first.sent, "the first bytes to leave")

    assert wire.channel.splice([b"head"], body) is None
    assert await wire.read(2 * (4 + len(body))) == 2 * (b"head" + body)


async def test_other_side_goes(wire):
    """The channel ends, with nothing left in the pipe that all connections share."""
    spliced = wire.channel.splice([], body_of(16 * MiB))
    await until(lambda: spliced.sent, "the first pages to leave")
    wire.other.close()
    await until(lambda: wire.channel._ended, "the end of the connection")

    ours, theirs = socket.socketpair()
    body = bytearray(b"next")
    with ours, theirs:
        assert wire.channel._cork.pipe.send(ours.fileno(), memoryview(body)) == 4
        assert theirs.recv(100) == b"next"


@pytest.mark.parametrize("answered", [True, False])
async def test_request_to_another_sheep(wire, answered):
    """Who is told of its end may use the body for something else at once, also when no answer came."""
    pool = PeerPool(None, Batcher(), SystemClock(), None)
    link = pool.link(NodeId.of("127.0.0.1", 1))._opened(wire.channel)
    body, results = body_of(MiB), []

    def done(response):
        results.append(response.result)
        body[:] = bytes(MiB)

    pool.broadcast([link], 1, [(ReplicaWrite(1, 0, body, 3), done)])
    assert link._pending[1][0] is not done, "it is copied"
    if answered:
        arrived = await wire.read(HEADER_BYTES + MiB)
        link.get_buffer()[:HEADER_BYTES] = pack_answer(Op.WRITE_PEER, 1, 1, 0, 0)
        link.buffer_updated(HEADER_BYTES)
    else:
        await anyio.sleep(0.01)  # older versions of uvloop write in the next turn
        link.abort()
        link.closed(None)
        arrived = await wire.read(32 << 10)

    assert results == [0 if answered else Result.NETWORK_ERROR]
    assert len(arrived) > HEADER_BYTES and body_of(MiB).startswith(arrived[HEADER_BYTES:])
