"""A gateway with the lease orders an object's shards, and no sheep builds on its interrupted changes."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial

import pytest

from sheepdog.contracts.services import completed
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import leases
from sheepdog.daemon.data.objects.resync_scheduler import ResyncScheduler
from sheepdog.daemon.data.objects.striped_undo import BORROWED
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.peers import LOST, PeerLink
from sheepdog.model.vdi_state import VdiState
from sheepdog.testing.kits.transport import until
from sheepdog.wire.extensions import STRIP_DECIDE
from sheepdog.wire.opcodes import Op
from sheepdog_redundancy_ec import sheepdog_redundancy

from ..data_plane import random_bytes
from ..recovery_world import OBJECT, VID
from .test_leases import BLOCK, forwarded, write
from .test_striped import TWO_ONE, read_whole, striped_world

pytestmark = pytest.mark.anyio
PRIMARY, HOLDER, PARITY, STRANGER = range(4)


@pytest.fixture(autouse=True)
def _nobody_settles(monkeypatch):
    """Turns off the requests for resyncs, which would soon repair what these tests look for."""
    monkeypatch.setattr(ResyncScheduler, "tick", lambda resync_scheduler, now: None)


class Scene:
    """An object of 2:1, and a gateway that writes it."""

    def __init__(self, made, gateway):
        self.made = made
        self.oid = made.object_on(PRIMARY, HOLDER, PARITY, copies=3)
        self.primary, self.gateway = made.sheep[PRIMARY], made.sheep[gateway]
        self.client = Client()
        self.content = bytearray(random_bytes(1, OBJECT))

    async def write(self, plane, offset, length=BLOCK):
        data = random_bytes(offset + length, length)
        assert await write(plane, self.client if plane is self.gateway else Client(), offset, data, self.oid) == 0
        self.content[offset : offset + length] = data

    def records(self):
        return [plane.gateway.striped.undo.memory.records.get(self.oid) for plane in self.made.sheep[:3]]

    async def tear(self, monkeypatch):
        """Makes a write of the gateway reach only one shard, without a retry."""
        request, reached = PeerLink.request, self.made.sheep[HOLDER].node.id

        def lose(link, message, epoch, done, **options):
            if message.opcode == Op.WRITE_PEER and link.node != reached:
                done(LOST)
            else:
                request(link, message, epoch, done, **options)

        with monkeypatch.context() as patch:
            patch.setattr(PeerLink, "request", lose)
            patch.setattr(self.client, "patient", False)
            assert await write(self.gateway, self.client, 0, b"torn" * 1024, self.oid)
        assert not self.is_whole()

    def is_whole(self):
        """Whether every shard has exactly the acknowledged writes."""
        strips = sheepdog_redundancy().scheme(TWO_ONE, 3).split(self.content, offset_bytes=0)
        return all(self.made.content(strip.index, self.oid, strip.index) == bytes(strip.data) for strip in strips)


@asynccontextmanager
async def lent(gateway=STRANGER):
    """The gateway has the write lease, and has not used it yet."""
    async with striped_world(4, TWO_ONE) as made:
        for plane in made.sheep:
            plane.state.vdis.put(VdiState(VID, block_size_shift=22, copies=3, copy_policy=TWO_ONE))
            plane.gateway.striped.undo.start = 1000
        scene = Scene(made, gateway)
        await scene.primary.objects.create(scene.oid, 0, bytes(scene.content))
        for number in range(leases.FORWARDED_MAX + 1):
            await scene.write(scene.gateway, number * BLOCK)
        await until(lambda: scene.oid in scene.gateway.primary.leased, "the lease")
        yield scene


@pytest.mark.parametrize("gateway", [HOLDER, STRANGER])
async def test_one_hop(gateway):
    """Writes of all sizes go straight to the nodes of the shards."""
    async with lent(gateway) as scene:
        before = forwarded(scene.made.sheep)
        for offset, length in ((0, OBJECT), (5000, 1), (BLOCK, BLOCK), (777, 300_000)):
            await scene.write(scene.gateway, offset, length)

        assert forwarded(scene.made.sheep) == before
        assert scene.is_whole()
        assert {record.start for record in scene.records()} == {BORROWED}


async def test_records_of_one_sheep():
    """When a lease begins no record of the primary is left, which would look later than those of the lessee."""
    async with lent() as scene:
        assert scene.records() == [None] * 3


async def test_journals_are_told():
    """Nodes without a record in memory are told of a hand-over too, as a crash would revive their journals' records."""
    async with lent() as scene:
        counts = scene.made.sheep[PARITY].stats.peer.by_opcode
        before = counts[STRIP_DECIDE]
        await scene.write(scene.primary, 0)

        assert counts[STRIP_DECIDE] == before + 1


@pytest.mark.parametrize("then", ["the lessee writes", "the primary writes", "the lessee dies"])
async def test_left_half_way(then, monkeypatch):
    """The change is rolled back before the next write, though the primary has seen nothing of it."""
    async with lent() as scene:
        await scene.write(scene.gateway, 0, 512)
        await scene.tear(monkeypatch)
        if then == "the lessee dies":
            await scene.made.change(PRIMARY, HOLDER, PARITY)
            await scene.made.recovered()
        await scene.write(scene.gateway if then == "the lessee writes" else scene.primary, 9 * BLOCK)

        assert scene.is_whole()
        assert not scene.primary.gateway.leases.granted


async def test_nothing_is_computed_of_a_mixture(monkeypatch):
    """The lessee dies in the middle of a write, and a shard is lost."""
    async with lent() as scene:
        await scene.tear(monkeypatch)
        await scene.made.change(PRIMARY, HOLDER, PARITY)
        await scene.made.recovered()
        scene.primary.store.remove(ShardKey(scene.oid, 0))

        assert bytes(await scene.made.sheep[PARITY].objects.read(scene.oid, 0, BLOCK)) == scene.content[:BLOCK]


@pytest.mark.parametrize("then", ["written", "decided"])
async def test_a_change_that_waited_for_its_disk(then, monkeypatch):
    """A node that has reported that it lacks a change does not make it later, when its old bytes have been read."""
    async with lent() as scene:
        holder, reads, results = scene.made.sheep[HOLDER], [], []
        with monkeypatch.context() as patch:
            patch.setattr(holder.shards, "read", lambda *arguments: reads.append(arguments))
            scene.client.patient = False
            scene.gateway.gateway.submit_write(
                scene.oid, 0, b"late" * 1024, lambda result, _: results.append(result), client=scene.client
            )
            await until(lambda: reads, "the holder to read")
        scene.gateway.peers.link(holder.node.id).abort()
        await until(lambda: results, "the write to fail")
        if then == "written":
            await scene.write(scene.primary, 0)
        else:
            await completed(partial(read_whole, scene.primary, scene.oid))
        holder.shards.read(*reads[0])
        await until(lambda: not holder.stats.peer.active, "the late change to end")

        assert scene.is_whole()
