"""A gateway that writes many objects of a volume gets all their write leases at once, and returns them one by one."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import leases, volume_leases
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.peers import LOST
from sheepdog.model.ids import data_oid
from sheepdog.model.vdi_state import VdiState
from sheepdog.testing.kits.transport import until
from sheepdog.wire.results import Result

from ..data_plane import planes, random_bytes
from .test_leases import BLOCK, VID, forwarded, write

pytestmark = pytest.mark.anyio
ASKED_AFTER = 3


class Scene(SimpleNamespace):
    """Three sheep, and eight objects that have the same primary."""

    async def write(self, oid, plane=None, client=None):
        """Returns whether the write has gone through the primary. All replicas must have it."""
        before, data = forwarded(self.sheep), random_bytes(next(self.numbers), BLOCK)
        assert await write(plane or self.gateway, client or self.client, 0, data, oid) == 0
        assert self.copies(oid) == [data] * 3
        return forwarded(self.sheep) > before

    def copies(self, oid):
        buffers = [bytearray(BLOCK) for _ in self.sheep]
        for plane, buffer in zip(self.sheep, buffers, strict=True):
            plane.store.read_into(ShardKey(oid), memoryview(buffer), offset_bytes=0)
        return buffers

    async def earn(self):
        """The gateway asks for the lease with the first objects, and has the answer."""
        is_new = self.primary.node.id not in self.client.fenced  # the write that waits for the fence does not count
        for oid in self.oids[: ASKED_AFTER + is_new]:
            assert await self.write(oid)
        await until(lambda: self.link.idle, "the answer")

    @property
    def link(self):
        return self.gateway.peers.link(self.primary.node.id)

    @property
    def is_leased(self):
        return bool(self.primary.primary.queues.volume_leases)

    def hold(self, plane, oid):
        """Starts a change in the object's queue, and returns the list with the function that ends it."""
        ends = []
        plane.primary.queues.enter(oid, ends.append, lambda _: None)
        return ends


@pytest.fixture
def scene(make_store, monkeypatch):
    monkeypatch.setattr(volume_leases, "FORWARDED_MAX", ASKED_AFTER)
    monkeypatch.setattr(leases, "FORWARDED_MAX", 1 << 30)

    @asynccontextmanager
    async def scene():
        async with planes(3, make_store, sheepdog_transport) as sheep:
            for plane in sheep:
                plane.state.vdis.put(VdiState(VID, block_size_shift=20, copies=3))
            primary, gateway, other = sheep
            oids = [oid for oid in map(partial(data_oid, VID), range(99)) if primary.placer.placement(oid).here][:8]
            for oid in oids:
                await primary.objects.create(oid, 0, b"")
            yield Scene(
                sheep=sheep, primary=primary, gateway=gateway, other=other, oids=oids, client=Client(),
                numbers=iter(range(1 << 30)),
            )  # fmt: skip

    return scene


async def test_first_write_takes_one_hop(scene):
    """Also for objects that the gateway has never written."""
    async with scene() as it:
        await it.earn()

        assert [await it.write(oid) for oid in it.oids[4:]] == [False] * 4


async def test_busy_and_marked_objects_stay(scene):
    """The primary keeps ordering what it is working on at the grant."""
    async with scene() as it:
        busy, marked, idle = it.oids[-3:]
        ends, resync = it.hold(it.primary, busy), it.primary.primary.resync
        it.primary.primary.resync = lambda *_, **__: None
        it.primary.divergent.oids[marked] = None
        await it.earn()
        it.primary.divergent.resynced(marked)
        it.primary.primary.resync = resync
        ends[0](0)

        assert [await it.write(oid) for oid in (busy, marked, idle)] == [True, True, False]


@pytest.mark.parametrize("second", ["primary", "other"])
async def test_another_writer_waits_for_the_lessee(scene, second):
    """The primary revokes that object alone, and orders it only after the lessee's changes."""
    async with scene() as it:
        await it.earn()
        shared, own = it.oids[-2:]
        ends, before = it.hold(it.gateway, shared), it.copies(shared)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(it.write, shared, getattr(it, second), Client())
            await until(lambda: it.gateway.primary.queues.last_waiting(shared), "the revocation")
            assert it.copies(shared) == before
            ends[0](0)

        assert [await it.write(oid) for oid in (shared, own)] == [True, False]


async def test_revocation_overtakes_the_grant(scene, monkeypatch):
    """They travel on different connections. The object stays an exception."""
    async with scene() as it:
        answers, answered = [], volume_leases.HeldVolumes._answered
        monkeypatch.setattr(volume_leases.HeldVolumes, "_answered", lambda *call: answers.append(call))
        await it.earn()
        shared, own = it.oids[-2:]
        await it.write(shared, it.primary, Client())
        answered(*answers.pop())

        assert [await it.write(oid) for oid in (shared, own)] == [True, False]


async def test_lost_grant(scene, monkeypatch):
    """The primary believes in a lease that the gateway does not have, and nothing waits for ever."""
    async with scene() as it:
        answered = volume_leases.HeldVolumes._answered
        monkeypatch.setattr(volume_leases.HeldVolumes, "_answered", lambda *call: answered(*call[:-1], LOST))
        await it.earn()

        assert it.is_leased and await it.write(it.oids[-1])


async def test_many_exceptions_end_the_lease(scene, monkeypatch):
    """The gateway does not ask again soon."""
    monkeypatch.setattr(volume_leases, "REVOKED_MAX", 1)
    async with scene() as it:
        await it.earn()
        for oid in it.oids[:2]:
            await it.write(oid, it.primary, Client())
        await until(lambda: not it.is_leased, "the end of the lease")

        assert all([await it.write(oid) for oid in it.oids]) and not it.is_leased


async def test_fence_waits_for_the_lessee(scene):
    """A detached host's writes under the lease end first, although the primary knows of none."""
    async with scene() as it:
        await it.earn()
        await it.write(oid := it.oids[-1])
        ends = it.hold(it.gateway, oid)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(it.primary.gateway.fence, VID)
            await until(lambda: it.gateway.primary.queues.last_waiting(oid), "the revocation")
            assert it.is_leased
            ends[0](0)

        assert not it.is_leased and await it.write(oid)


async def test_revocation_is_repeated(scene):
    """The lease stays in force until the lessee has answered."""
    async with scene() as it:
        await it.earn()
        (lease,) = it.primary.gateway.leases.granted_volumes._granted.values()
        link, failures = lease.link, [LOST] * 2

        def request(message, epoch, done, **options):
            return done(failures.pop()) if failures else link.request(message, epoch, done, **options)

        lease.link = SimpleNamespace(request=request)
        with anyio.fail_after(20):
            await it.primary.gateway.fence(VID)

        assert not failures and not it.is_leased


async def test_new_client(scene):
    """Older requests may wait for the lease, so the gateway abandons it. It soon gets another one."""
    async with scene() as it:
        await it.earn()
        it.client = Client()
        await it.earn()
        await until(lambda: not it.is_leased, "the end of the abandoned lease")
        await it.earn()

        assert not await it.write(it.oids[-1])


async def test_new_epoch(scene):
    """Both sides forget the lease."""
    async with scene() as it:
        await it.earn()
        for plane in it.sheep:
            plane.join([other.node for other in it.sheep], 2, 3)

        assert not it.is_leased and await it.write(it.oids[-1])


async def test_earlier_release_refuses(scene, monkeypatch):
    """It takes the request for that of an inode's lease. The gateway does not ask again soon."""
    monkeypatch.setattr("sheepdog.daemon.data.objects.peer_requests.is_volume", lambda _: False)
    async with scene() as it:
        results, answered = [], volume_leases.HeldVolumes._answered
        monkeypatch.setattr(
            volume_leases.HeldVolumes, "_answered", lambda *call: (results.append(call[-1].result), answered(*call))
        )
        await it.earn()

        assert all([await it.write(oid) for oid in it.oids]) and results == [Result.INVALID_PARMS]


async def test_idle_objects_are_forgotten(scene, monkeypatch):
    """The memory of a lease does not grow with the volume. An object with a waiting write stays."""
    async with scene() as it:
        await it.earn()
        for oid in it.oids:
            await it.write(oid)
        ends = it.hold(it.gateway, it.oids[0])
        monkeypatch.setattr(leases, "IDLE_MAX", 1)  # not earlier, because the sheep also ticks by itself
        it.gateway.gateway.leases.tick()
        assert it.gateway.primary.leased == {it.oids[0]}
        ends[0](0)

        assert not await it.write(it.oids[1])
