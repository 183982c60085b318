"""A connection moves to another node of the host, or stays. It is never served by both, and never lost."""

import os
import secrets
from contextlib import asynccontextmanager
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.testing.kits.transport import ASYNCIO, UVLOOP, Server, until
from sheepdog.toolkit.net import handovers
from sheepdog.toolkit.net.handovers import HostSiblings
from sheepdog.toolkit.net.tcp import TcpTransport

pytestmark = pytest.mark.anyio

KEYS = {HostSiblings("", 0, 2, None).home_of(bytes([number])): bytes([number]) for number in range(20)}


@pytest.fixture(params=[ASYNCIO, UVLOOP])
def anyio_backend(request):
    return request.param


async def yes(_):
    return True


async def no(_):
    return False


@asynccontextmanager
async def host(address="127.0.0.1:0", agrees=yes):
    """Two nodes, and a client of the first whose channel is paused there. Without ``agrees``, the second is down."""
    transport, family, notes = TcpTransport(), secrets.token_hex(8), []
    first, second, clients = Server(), Server(), Server()

    def accept(note, channel):
        notes.append(note)
        return second.accept(channel)

    async with anyio.create_task_group() as tasks:
        if agrees is not None:
            await tasks.start(HostSiblings(family, 1, 2, transport).receive, "test", agrees, accept)
        first.listener = await transport.listen(address, first.accept)
        await transport.connect(first.address, clients.accept)
        await until(lambda: first.receivers, "the connection")
        (old,), (client,) = first.receivers, clients.receivers
        old.channel.pause_reading()

        async def move(key=KEYS[1], is_ready=lambda: True):
            return await HostSiblings(family, 0, 2, transport).hand_over("test", key, b"no\0te", old.channel, is_ready)

        yield SimpleNamespace(move=move, old=old, client=client, new=second.receivers, notes=notes)
        tasks.cancel_scope.cancel()
    await transport.aclose()


@pytest.mark.parametrize("unix", [False, True])
async def test_moves(tmp_path, unix):
    """The client notices nothing, and the second node gets the bytes that the first has not read."""
    async with host(f"unix:{tmp_path}/s" if unix else "127.0.0.1:0") as it:
        it.old.channel.write([b"from the first, "])
        it.client.channel.write([b"unread"])

        assert await it.move()
        await until(lambda: it.new and it.new[0].data and it.old.ended, "the move")
        (new,) = it.new
        new.channel.write([b"from the second"])
        await until(lambda: it.client.data == b"from the first, from the second", "the answers")
        assert (it.notes, new.data, it.old.data) == ([b"no\0te"], b"unread", b"")
        assert (new.channel.local, new.channel.remote) == (it.old.channel.local, it.old.channel.remote)
        new.channel.close()
        await until(lambda: it.client.ended, "the end, which no other descriptor may delay")


@pytest.mark.parametrize("why", ["at home", "down", "refuses", "hangs", "not ready", "another user"])
async def test_stays(why, monkeypatch):
    """The channel works as before."""
    if why == "hangs":
        monkeypatch.setattr(handovers, "OFFER_S", 0.05)
    agrees = {"down": None, "refuses": no, "hangs": lambda _: anyio.sleep_forever()}.get(why, yes)
    async with host(agrees=agrees) as it:
        if why == "another user":
            monkeypatch.setattr(os, "geteuid", lambda user=os.geteuid(): user + 1)  # noqa: B008  before the patch

        assert not await it.move(KEYS[why != "at home"], lambda: why != "not ready")
        it.old.channel.resume_reading()
        it.client.channel.write([b"still here"])
        await until(lambda: it.old.data == b"still here", "the bytes")
        assert not it.new
