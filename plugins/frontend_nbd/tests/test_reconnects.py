"""Only a client that has asked for it is disconnected when its volume grows, and it loses no request."""

from __future__ import annotations

import struct

import anyio
import pytest

from sheepdog.api import KeyMissing
from sheepdog_frontend_nbd import reconnects

pytestmark = pytest.mark.anyio

MiB = 1024 * 1024
READ, WRITE, DISC = range(3)


def success(cookie):
    return struct.pack(">IIQ", 0x67446698, 0, cookie)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(reconnects, "RETURN_S", 0)
    monkeypatch.setattr(reconnects, "RETRY_S", 0)


async def test_requests_in_flight_are_answered(make_wire, volumes, impatient):
    """What was started is answered before the connection closes. Nothing later is started or answered."""
    wire = make_wire()
    await wire.go("disk+reconnect")
    volumes.hold()
    wire.request(WRITE, 0, 1, payload=b"a", cookie=1)
    volumes.resize("disk", 32 * MiB)
    assert wire.channel.closes == 0

    wire.request(WRITE, 1, 1, payload=b"b", cookie=2)
    wire.request(WRITE, 2, 1, payload=b"c", cookie=3)
    await wire.settle()
    assert wire.channel.closes == 0
    volumes.let_go()

    assert (wire.channel.taken(), wire.channel.closes) == (success(1), 1)
    assert volumes.content("disk")[:3] == b"a\0\0"
    assert volumes.open_count == 1  # the server closes that one


@pytest.mark.parametrize("name", ["disk", "other+reconnect"])
async def test_other_clients_are_spared(make_wire, volumes, name):
    """A volume whose own name has the suffix is no promise either."""
    volumes.create("other", MiB)
    volumes.create("other+reconnect", MiB)
    wire = make_wire()
    await wire.go(name)
    volumes.resize(name, 32 * MiB)

    assert wire.errno(WRITE, 0, 1, payload=b"a") == 0
    assert (wire.tasks, wire.channel.closes, volumes.content(name)[:1]) == ([], 0, b"a")


async def test_a_client_that_leaves_is_not_awaited(make_wire, volumes):
    """The source of a live migration must release its lock at once."""
    wire = make_wire()
    await wire.go("disk+reconnect")
    volumes.resize("disk", 32 * MiB)

    wire.request(DISC)

    assert (wire.tasks, wire.channel.closes) == ([], 1)


async def test_a_client_that_could_not_return_stays(make_wire, volumes, impatient, monkeypatch):
    """A client that could not reconnect is served in order, and a later request triggers another attempt."""

    async def refuse(*arguments, **options):
        raise KeyMissing("no key")

    wire = make_wire()
    await wire.go("disk+reconnect")
    volumes.resize("disk", 32 * MiB)
    with monkeypatch.context() as patch:
        patch.setattr(volumes, "open", refuse)
        wire.request(WRITE, 0, 2, payload=b"aa", cookie=1)
        wire.request(WRITE, 1, 1, payload=b"b", cookie=2)
        await wire.settle()
    assert (wire.channel.taken(), wire.channel.closes) == (success(1) + success(2), 0)
    assert volumes.content("disk")[:2] == b"ab"

    wire.request(READ, 0, 1)
    await wire.settle()

    assert (wire.channel.taken(), wire.channel.closes) == (b"", 1)


async def test_the_volume_stays_open_until_the_client_is_back(make_wire, volumes, monkeypatch):
    """Otherwise another node could take its lock between the two connections."""
    monkeypatch.setattr(reconnects, "RETURN_S", float("inf"))
    shared = reconnects.Reconnects()
    first, second = make_wire(reconnects=shared), make_wire(reconnects=shared)
    await first.go("disk+reconnect")
    volumes.resize("disk", 32 * MiB)
    first.request(READ, 0, 1)

    async with anyio.create_task_group() as group:
        group.start_soon(first.settle)
        await anyio.wait_all_tasks_blocked()
        await first.connection.volume.aclose()
        assert (first.channel.closes, volumes.open_count) == (1, 1)
        await second.go("disk+reconnect")

    assert volumes.open_count == 1
    assert second.errno(WRITE, 31 * MiB, 1, payload=b"x") == 0
