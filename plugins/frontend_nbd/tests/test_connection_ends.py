"""How a connection ends: by a farewell, by half, without a word, or because the server does."""

from __future__ import annotations

import gc
import struct
import tracemalloc

import anyio
import pytest

from sheepdog.api import RequestError, StoreError, StoreFull
from sheepdog_frontend_nbd import connection as connection_module
from sheepdog_frontend_nbd.protocol import Errno, Reply

pytestmark = pytest.mark.anyio

READ, WRITE, DISC = range(3)
FUA = 1
REQUEST = struct.Struct(">IHHQQI")


async def test_disc_waits_for_what_is_in_flight(make_wire, volumes):
    """After DISC nothing more is read; requests in flight are answered before the connection closes."""
    wire = make_wire()
    await wire.go()
    volumes.hold()

    wire.request(WRITE, 0, 1, payload=b"x")
    wire.request(DISC)
    wire.feed(b"whatever follows" * 1000)
    assert wire.channel.closes == 0
    volumes.let_go()

    assert wire.channel.taken() == struct.pack(">IIQ", 0x67446698, 0, 1)
    assert wire.channel.closes >= 1
    assert wire.ended == []
    wire.connection.closed(None)
    assert wire.ended == [wire.connection]
    assert volumes.abandoned == 0


@pytest.mark.parametrize("result", [0x11, 0x8D])
@pytest.mark.parametrize("structured", [False, True])
async def test_end_of_the_sheep_is_no_answer(make_wire, volumes, structured, result):
    """What fails because the sheep ends is not answered, but by the end of the connection once the rest has been: who
    can connect again asks again, and an error would be the guest's."""
    wire = make_wire()
    await wire.go(structured=structured)
    volumes.hold()
    wire.request(WRITE, 0, 1, payload=b"x", cookie=1)

    for method, command, payload in (("write", WRITE, b"y"), ("read", READ, b"")):
        volumes.fail_next(method, RequestError("stopping", result=result))
        assert wire.request(command, 0, 1, payload=payload, cookie=2) == b""
    assert wire.channel.closes == 0
    volumes.let_go()

    assert wire.channel.taken() == struct.pack(">IIQ", 0x67446698, 0, 1)
    assert wire.channel.closes == 1


async def test_errors_after_the_stop_are_no_answers(make_wire, monkeypatch):
    """While the front end ends, a failure may come from that: it is not told, but what is wrong with a request is."""
    wire = make_wire()
    await wire.go()
    under_way = []
    monkeypatch.setattr(wire.connection.volume, "write", lambda offset, data, done: under_way.append(done))
    wire.request(WRITE, 0, 1, payload=b"x", cookie=1)
    wire.request(WRITE, 0, 1, payload=b"x", cookie=2)

    wire.connection.stop()
    under_way[0](StoreError("a disk, or the end"), None)
    under_way[1](StoreFull("full"), None)

    assert wire.channel.taken() == struct.pack(">IIQ", 0x67446698, Errno.ENOSPC, 2)
    assert wire.channel.closes == 1


async def test_farewell_without_listening(make_wire, volumes):
    """Who says goodbye and closes at once has not abandoned what it asked for before."""
    wire = make_wire()
    await wire.go()
    volumes.hold()
    wire.request(WRITE, 0, 1, payload=b"x")
    wire.request(DISC)

    wire.connection.closed(ConnectionResetError("nobody takes the answers"))
    assert (volumes.abandoned, wire.connection.volume.patient) == (0, False)
    volumes.let_go()

    assert wire.ended == [wire.connection]
    assert volumes.content("disk")[:1] == b"x"


@pytest.mark.parametrize("count", [3, 1000])
async def test_half_closed(make_wire, volumes, count):
    """What came before the client's last byte is done and answered, also what had to wait for room; then we close."""
    wire = make_wire()
    await wire.go()
    volumes.hold()
    requests = [REQUEST.pack(0x25609513, 0, WRITE, number, number, 1) + b"x" for number in range(count)]
    wire.feed(b"".join(requests) + b"a request that is cut o")
    assert volumes.held == min(count, connection_module.REQUESTS_MAX)

    wire.connection.finished()
    assert (wire.channel.closes, wire.connection.volume.patient) == (0, False)
    volumes.let_go()

    said = wire.channel.taken()
    assert sorted(struct.iter_unpack(">IIQ", said)) == [(0x67446698, 0, number) for number in range(count)]
    assert (wire.channel.closes, wire.channel.paused) == (1, count > 3)
    assert volumes.content("disk")[: count + 1] == b"x" * count + b"\0"
    wire.connection.closed(None)
    assert wire.ended == [wire.connection]


async def test_half_closed_while_negotiating(make_wire, volumes):
    """An option is answered, and an export opened and closed again, when the client said all it has to say."""
    wire = make_wire()
    wire.feed(b"\0\0\0\3")
    wire.option(7, b"\0\0\0\4disk\0\0")

    wire.connection.finished()
    assert wire.channel.closes == 0
    await wire.settle()

    assert wire.channel.taken().endswith(struct.pack(">QIII", 0x0003E889045565A9, 7, Reply.ACK, 0))
    assert wire.channel.closes == 1


async def test_lost_connection_ends_when_requests_have_ended(make_wire, volumes):
    """The connection reports its end once, after its last request, so the volume is not closed while in use."""
    wire = make_wire()
    await wire.go()
    volumes.hold()
    wire.request(READ, 0, 512)
    wire.request(WRITE, 0, 1, payload=b"x", flags=FUA)

    wire.connection.closed(ConnectionResetError("gone"))
    assert wire.ended == []
    assert volumes.abandoned == 1  # a write that waits for the cluster must not be made after what the client does next
    volumes.let_go()

    assert wire.ended == [wire.connection]
    assert wire.channel.taken() == b""


@pytest.mark.parametrize("returns", [False, True])
async def test_held_back_writes_need_their_client(make_wire, volumes, monkeypatch, returns):
    """A write that had to wait for room starts only when its client is known to be there. A client that has gone may
    have repeated it through another sheep."""
    monkeypatch.setattr(connection_module, "REQUESTS_MAX", 1)
    wire = make_wire()
    await wire.go()
    volumes.hold()
    wire.request(READ, 0, 1)
    wire.request(WRITE, 0, 1, payload=b"x")
    wire.channel.is_there = lambda: False

    volumes.let_go()
    async with anyio.create_task_group() as group:
        group.start_soon(wire.settle)
        await anyio.wait_all_tasks_blocked()
        assert "write" not in volumes.calls
        if returns:
            wire.channel.is_there = lambda: True
        else:
            wire.connection.closed(ConnectionResetError("gone"))

    assert ("write" in volumes.calls, len(wire.ended)) == (returns, not returns)


async def test_lost_while_opening(make_wire):
    """A client that vanishes while its volume is opened does not leave the volume behind."""
    wire = make_wire()
    wire.feed(b"\0\0\0\3")
    wire.option(7, b"\0\0\0\4disk\0\0")

    wire.connection.closed(None)
    assert wire.ended == []
    await wire.settle()

    assert wire.ended == [wire.connection]
    assert wire.connection.volume is not None  # for its owner to close


async def test_violation_with_requests_in_flight(make_wire, volumes):
    """Garbage behind good requests: those are answered, then the connection closes."""
    wire = make_wire()
    await wire.go()
    volumes.hold()

    wire.request(READ, 0, 512)
    wire.feed(b"garbage that is no request at all, certainly")
    wire.feed(b"more" * 100_000)
    volumes.let_go()

    assert len(wire.channel.taken()) == 16 + 512
    assert wire.channel.closes >= 1


async def test_an_ended_connection_keeps_no_buffers(make_wire, volumes):
    """What connections received into is free at once, though they themselves wait for the garbage collector."""
    count, half = 16, REQUEST.pack(0x25609513, 0, WRITE, 0, 0, 1 << 20) + bytes(1 << 19)
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        for _ in range(count):
            wire = make_wire()
            await wire.go()
            wire.feed(half)
            wire.connection.closed(None)
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()

    assert (after - before) / count < 32 << 10
