"""The gateway that writes an object gets its write lease, and returns it when another sheep changes the object."""

from __future__ import annotations

from functools import partial

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import leases
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.peers import LOST
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.model.ids import data_oid
from sheepdog.model.vdi_state import VdiState
from sheepdog.testing.kits.transport import until
from sheepdog.wire.extensions import FORWARD_WRITE, RECALL
from sheepdog.wire.results import Result

from ..data_plane import planes, random_bytes

pytestmark = pytest.mark.anyio
VID = 0x123456
OID = data_oid(VID, 3)
BLOCK = 4096
SIZE = 4 << 20


async def write(plane, client, offset, data, oid=OID):
    """The result code."""
    with anyio.fail_after(60):
        return await result_of(
            plane.batcher, lambda done: plane.gateway.submit_write(oid, offset, data, done, client=client)
        )


def copies(sheep):
    found = []
    for plane in sheep:
        buffer = bytearray(SIZE)
        plane.store.read_into(ShardKey(OID), memoryview(buffer), offset_bytes=0)
        found.append(buffer)
    return found


def forwarded(sheep):
    """Writes that gateways brought to primaries."""
    return sum(plane.stats.peer.by_opcode[FORWARD_WRITE] for plane in sheep)


async def lent(sheep, oid=OID):
    """The object exists, and a gateway has its order: (primary, that gateway, one more, its client, content)."""
    for plane in sheep:
        plane.state.vdis.put(VdiState(VID, block_size_shift=22, copies=3))
    content = bytearray(random_bytes(1, SIZE))
    await sheep[0].objects.create(oid, 0, content)
    primary = next(plane for plane in sheep if plane.placer.placement(oid).here)
    others = [plane for plane in sheep if plane is not primary]
    gateway, other = sorted(others, key=lambda plane: plane.placer.placement(oid).local)[:2]
    client = Client()
    for number in range(leases.FORWARDED_MAX + 1):
        data = random_bytes(number, BLOCK)
        assert await write(gateway, client, number * BLOCK, data, oid) == 0
        content[number * BLOCK : (number + 1) * BLOCK] = data
    assert oid in gateway.gateway.leases.held
    return primary, gateway, other, client, content


@pytest.mark.parametrize("durable", [False, True])
async def test_one_hop(make_store, durable):
    """Writes of all sizes go straight to the replica nodes, and are in every replica."""
    async with planes(3, make_store, sheepdog_transport, durable=durable) as sheep:
        _, gateway, _, client, content = await lent(sheep)
        before = forwarded(sheep)
        for number, length in enumerate((1, BLOCK, 60_000, 1 << 20)):
            data = random_bytes(10 + number, length)
            assert await write(gateway, client, 5000, data) == 0
            content[5000 : 5000 + length] = data

        assert forwarded(sheep) == before
        assert copies(sheep) == [content] * 3
        assert all(not plane.primary.queues for plane in sheep)  # nothing is under way


@pytest.mark.parametrize("durable", [False, True])
async def test_without_a_copy(make_store, durable):
    """A gateway without a replica of the object gets the lease too, until a replica node writes."""
    async with planes(4, make_store, sheepdog_transport, copies=3, durable=durable) as sheep:
        _, gateway, holder, client, content = await lent(sheep)
        holders = [plane for plane in sheep if plane.placer.placement(OID).local]
        assert gateway not in holders
        before = forwarded(sheep)
        for number, length in enumerate((1, BLOCK, 60_000, 1 << 20)):
            data = random_bytes(10 + number, length)
            assert await write(gateway, client, 5000, data) == 0
            content[5000 : 5000 + length] = data
        assert forwarded(sheep) == before
        assert copies(holders) == [content] * 3

        data = random_bytes(3, BLOCK)
        assert await write(holder, Client(), 0, data) == 0
        content[:BLOCK] = data
        assert copies(holders) == [content] * 3
        assert OID not in gateway.gateway.leases.held


async def test_large_write_asks_first(make_store):
    """Where the gateway has a copy, it is not sent to the primary and back; unless others write the object, too."""
    async with planes(4, make_store, sheepdog_transport, copies=3) as sheep:
        for plane in sheep:
            plane.state.vdis.put(VdiState(VID, block_size_shift=22, copies=3))
        await sheep[0].objects.create(OID, 0, b"")
        stranger, primary, holder, other = sorted(sheep, key=lambda plane: plane.placer.placement(OID).index)
        guests, hops = {plane: Client() for plane in sheep}, []
        for plane, client in guests.items():
            assert await write(plane, client, 0, b"first") == 0
        for number, plane in enumerate((stranger, holder, holder, primary, holder)):
            before, data = forwarded(sheep), random_bytes(number, SIZE)
            assert await write(plane, guests[plane], 0, data) == 0
            assert copies([primary, holder, other]) == [data] * 3
            hops.append(forwarded(sheep) - before)

        assert hops == [1, 0, 0, 0, 1]


@pytest.mark.parametrize("through_primary", [False, True])
async def test_somebody_else_writes(make_store, through_primary):
    """Writes of the same bytes through two sheep at once end the same in all copies, and those that follow as well."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary, gateway, other, client, content = await lent(sheep)
        second = primary if through_primary else other
        guest = Client()
        for turn in range(5):
            async with anyio.create_task_group() as tasks:
                for number in range(8):
                    tasks.start_soon(write, gateway, client, 0, random_bytes(100 * turn + number, BLOCK))
                    tasks.start_soon(write, second, guest, 0, random_bytes(100 * turn + 50 + number, BLOCK))
            first, *others = copies(sheep)
            assert others == [first] * 2
        last = random_bytes(7, BLOCK)
        assert await write(second, guest, 0, last) == 0

        content[:BLOCK] = last
        assert copies(sheep) == [content] * 3
        assert OID not in gateway.gateway.leases.held


@pytest.mark.parametrize("change", ["create", "discard", "remove", "settle"])
async def test_other_changes(make_store, change):
    """Whatever else changes the object waits until its order is back, and is made."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary, gateway, other, client, content = await lent(sheep)
        with anyio.fail_after(20):
            if change == "create":
                content = bytearray(random_bytes(2, SIZE))
                await other.objects.create(OID, 0, content)
            elif change == "discard":
                await result_of(other.batcher, partial(other.gateway.submit_discard, OID, 0, BLOCK))
                content[:BLOCK] = bytes(BLOCK)
            elif change == "remove":
                await other.objects.remove(OID)
            else:
                with primary.batcher:
                    primary.divergent.oids[OID] = None
                while primary.divergent.oids:
                    await anyio.sleep(0.01)

        assert OID not in gateway.gateway.leases.held
        if change == "remove":
            assert await write(gateway, client, 0, bytes(BLOCK)) == Result.NO_OBJ
            return
        assert await write(gateway, client, 0, random_bytes(3, BLOCK)) == 0
        content[:BLOCK] = random_bytes(3, BLOCK)
        assert copies(sheep) == [content] * 3


async def test_a_borrower_out_of_reach(make_store):
    """Its lease is called back again until it hears; who wants to write waits."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary, gateway, _, _, content = await lent(sheep)
        link = primary.peers.link(gateway.node.id)
        request, lost = link.request, []

        def lose(message, epoch, done, **options):
            if message.opcode == RECALL and len(lost) < 3:
                lost.append(message)
                done(LOST)
            else:
                request(message, epoch, done, **options)

        with_loss = type("Link", (), {"request": staticmethod(lose)})
        for lease in primary.gateway.leases._granted.values():
            lease.link = with_loss
        data = random_bytes(3, BLOCK)
        assert await write(primary, Client(), 0, data) == 0

        assert len(lost) == 3
        content[:BLOCK] = data
        assert copies(sheep) == [content] * 3


async def test_a_new_epoch(make_store):
    """The primary has the order again, also if it does not hear from the lessee."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary, gateway, _, client, content = await lent(sheep)
        for plane in sheep:
            plane.join([other.node for other in sheep], 2, 3)
        assert not gateway.gateway.leases.held
        data = random_bytes(3, BLOCK)
        assert await write(primary, Client(), 0, data) == 0
        assert await write(gateway, client, BLOCK, data) == 0

        content[: 2 * BLOCK] = data * 2
        assert copies(sheep) == [content] * 3


async def test_a_new_client(make_store):
    """Before a new client writes, the gateway lets go of what it has: older requests may wait for it."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        _, gateway, _, _, content = await lent(sheep)
        before = forwarded(sheep)
        data = random_bytes(3, BLOCK)
        assert await write(gateway, Client(), 0, data) == 0

        assert forwarded(sheep) == before + 1
        content[:BLOCK] = data
        assert copies(sheep) == [content] * 3


async def test_a_missing_copy(make_store):
    """The lessee's own copy is gone: the primary has it brought again."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        _, gateway, _, client, content = await lent(sheep)
        gateway.store.remove(ShardKey(OID))
        data = random_bytes(3, BLOCK)
        assert await write(gateway, client, 0, data) == 0

        content[:BLOCK] = data
        assert copies(sheep) == [content] * 3


async def test_not_too_many(make_store, monkeypatch):
    """A primary lends a limited number of objects; for one more the oldest comes back."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary, gateway, *_ = await lent(sheep)
        assert primary.gateway.leases.granted == 1
        monkeypatch.setattr(leases, "GRANTED_MAX", 1)
        another = next(oid for oid in map(partial(data_oid, VID), range(4, 99)) if primary.placer.placement(oid).here)
        await lent(sheep, another)
        with anyio.fail_after(20):
            while OID in gateway.gateway.leases.held:
                await anyio.sleep(0.01)


async def test_complete_is_told_when_changes_pause(make_store):
    """While changes follow each other they say what is complete; a request of its own does so after the last one."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary, gateway, _, client, _ = await lent(sheep)
        link = gateway.peers.link(primary.node.id)
        await write(gateway, client, 0, b"first")
        with gateway.batcher:
            gateway.primary.tick()
            gateway.divergent.end(gateway.divergent.begin(OID), complete=True)
            other = gateway.divergent.begin(OID)
            gateway.gateway.submit_write(OID, 0, b"next", lambda *_: None, client=client)
            gateway.gateway._start_batch()
            gateway.divergent.end(other, complete=True)
            gateway.primary.tick()

            assert link.told == other < gateway.divergent.low_water
        await until(lambda: link.told == gateway.divergent.low_water == other + 2, "the holder to hear of all")
