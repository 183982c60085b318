"""Writes that a client sends together: they travel together where they can, and each has its own fate."""

from __future__ import annotations

from contextlib import asynccontextmanager

import anyio
import pytest
from anyio.streams.buffered import BufferedByteReceiveStream

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import leases
from sheepdog.daemon.data.requests import peers
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.loads import Loads
from sheepdog.errors import ConfigError, StoreFull
from sheepdog.model.ids import data_oid
from sheepdog.model.vdi_state import VdiState
from sheepdog.testing.kits.transport import until
from sheepdog.wire.header import HEADER_BYTES, Request, unpack_response
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result

from ..data_plane import planes, random_bytes
from .test_peer_writes import BLOCK, VID, Disk, know

pytestmark = pytest.mark.anyio


class Guest:
    """Connected to the first sheep, which is the primary of both ``oids``."""

    def __init__(self, sheep, stream, taken):
        self.sheep = sheep
        self.stream = stream
        self.answers = BufferedByteReceiveStream(stream)
        self.taken = taken
        ours = (oid for index in range(200) if sheep[0].placer.placement(oid := data_oid(VID, index)).here)
        self.oids = [next(ours), next(ours)]

    async def send(self, writes):
        """Of (oid, offset, data), in one piece."""
        self.taken.clear()
        requests = [
            Request(Op.WRITE_OBJ, id=id_, oid=oid, offset=at, flags=Flag.WRITE, data_length=len(data)).pack() + data
            for id_, (oid, at, data) in enumerate(writes)
        ]
        await self.stream.send(b"".join(requests))

    async def results(self, count):
        """In the order of the requests."""
        answers = [
            unpack_response(memoryview(await self.answers.receive_exactly(HEADER_BYTES)), 0) for _ in range(count)
        ]
        assert sorted(answer.id for answer in answers) == list(range(count))
        return [answer.result for answer in sorted(answers, key=lambda answer: answer.id)]

    async def write(self, writes):
        await self.send(writes)
        return await self.results(len(writes))

    def each(self):
        """A write to each of the two objects."""
        return [(oid, 0, random_bytes(oid, BLOCK)) for oid in self.oids]

    def has(self, oid, offset, data):
        """Every sheep has."""
        buffer = bytearray(len(data))
        return all(
            plane.store.read_into(ShardKey(oid), memoryview(buffer), offset_bytes=offset) and buffer == data
            for plane in self.sheep
        )


@pytest.fixture
def guest_of(make_store, monkeypatch):
    """``async with guest_of()``: a guest of three sheep; its ``taken`` has the sizes of the last batches."""
    taken = []

    broadcast = peers.PeerPool.broadcast

    def counted(pool, links, epoch, batch, **options):
        if batch[0][0].opcode == Op.WRITE_PEER:
            taken.append(len(batch))
        broadcast(pool, links, epoch, batch, **options)

    monkeypatch.setattr(peers.PeerPool, "broadcast", counted)
    monkeypatch.setattr(leases, "FORWARDED_MAX", 1 << 30)

    @asynccontextmanager
    async def guest_of(**how):
        with anyio.fail_after(30):
            async with planes(3, lambda number: Disk(make_store(number)), sheepdog_transport, **how) as sheep:
                know(sheep, copies=3)
                async with await anyio.connect_tcp("127.0.0.1", sheep[0].node.id.port) as stream:
                    guest = Guest(sheep, stream, taken)
                    for oid in guest.oids:
                        await sheep[0].objects.create(oid, 0, b"")
                    assert await guest.write([(oid, 0, bytes(BLOCK)) for oid in guest.oids]) == [0, 0]
                    yield guest
                assert (sheep[0].stats.gateway.active, sheep[0].gateway.changes_in_flight) == (0, 0)

    return guest_of


async def test_order_is_kept(guest_of):
    """Of writes to the same bytes the last one stays everywhere, also across batches."""
    async with guest_of() as guest:
        writes = [(guest.oids[number % 2], 100, bytes([number]) * 700) for number in range(20)]

        assert await guest.write(writes) == [0] * 20
        assert guest.taken == [8, 8, 4]
        assert guest.has(*writes[-1]) and guest.has(*writes[-2])
        assert (len(guest.sheep[0].primary.queues), guest.sheep[0].divergent.in_flight) == (0, 0)


async def test_what_does_not_belong_goes_alone(guest_of):
    """A write beyond the end is refused, one that another sheep orders goes there, and those around them are made."""
    async with guest_of() as guest:
        placer = guest.sheep[0].placer
        foreign = next(oid for index in range(200) if not placer.placement(oid := data_oid(VID, index)).here)
        await guest.sheep[0].objects.create(foreign, 0, b"")
        good = [(guest.oids[0], number * BLOCK, random_bytes(number, BLOCK)) for number in range(4)]
        writes = [*good[:2], (guest.oids[0], (4 << 20) - 1, b"ab"), *good[2:], (foreign, 0, b"data")]

        assert await guest.write(writes) == [0, 0, Result.INVALID_PARMS, 0, 0, 0]
        assert guest.taken == [2, 2, 1]
        assert all(guest.has(*write) for write in (*good, writes[-1]))


@pytest.mark.parametrize("loser", [0, 1], ids=["primary", "replica"])
async def test_a_missing_copy(guest_of, loser):
    """It is brought again, and has the write."""
    async with guest_of() as guest:
        guest.sheep[loser].store.remove(ShardKey(guest.oids[1]))

        assert await guest.write(guest.each()) == [0, 0]
        assert guest.taken[0] == 1 + loser
        assert all(guest.has(*write) for write in guest.each())


async def test_one_is_refused(guest_of):
    """What a replica says of one write is the result of that one alone."""
    async with guest_of() as guest:
        store = guest.sheep[1].store.engine
        write = store.try_write

        def full(key, data, *, offset_bytes):
            if key.oid == guest.oids[0]:
                raise StoreFull("no space")
            return write(key, data, offset_bytes=offset_bytes)

        store.try_write = full

        assert await guest.write(guest.each()) == [Result.NO_SPACE, 0]
        assert guest.taken == [2]


async def test_broken_connection(guest_of):
    """All that was on its way is made again."""
    async with guest_of() as guest:
        pool = guest.sheep[0].peers
        send = pool.broadcast

        def broken(links, *words, **options):
            del pool.broadcast
            links[0].abort()
            send(links, *words, **options)

        pool.broadcast = broken

        assert await guest.write(guest.each()) == [0, 0]
        assert guest.taken[0] == 2
        assert all(guest.has(*write) for write in guest.each())


@pytest.mark.parametrize("slow", [0, 1], ids=["primary", "replica"])
async def test_durable_everywhere(guest_of, slow):
    """Without ``-n`` nothing is answered before the last flush, and a flush that fails has all of them made again."""
    async with guest_of(durable=True) as guest:
        disk = guest.sheep[slow].store
        disk.free.clear()
        disk.failing, disk.flushed = 1, 0
        await guest.send(guest.each())
        with anyio.move_on_after(0.1) as waiting:
            await guest.results(1)
        disk.free.set()

        assert waiting.cancelled_caught
        assert await guest.results(2) == [0, 0]
        assert guest.taken[0] == 2 and disk.flushed


async def test_ids_begin_again(guest_of):
    """Before they would look like those of traced requests."""
    async with guest_of() as guest:
        pool = guest.sheep[0].peers
        pool._next_common = peers.TRACED - 1

        assert await guest.write(guest.each()) == [0, 0]
        assert pool._next_common == peers.COMMON + 2


def measure(plane):
    plane.stats.loads = Loads(plane.clock.monotonic, lambda vid: b"volume")


def limit(plane):
    plane.dispatcher.hold([Op.WRITE_OBJ], lambda request, begin: begin())


def trace(plane):
    class Tracer:
        def run(self, handler, connection, request):
            handler(connection, request)

        def replied(self, request, result):
            """Not of interest."""

    plane.dispatcher.tracer = Tracer()


@pytest.mark.parametrize("setting", [measure, limit, trace])
async def test_batches_whatever_is_switched_on(guest_of, setting):
    """Metrics, limits and tracing leave the write path as it is."""
    async with guest_of() as guest:
        setting(guest.sheep[0])

        assert await guest.write(guest.each()) == [0, 0]
        assert guest.taken == [2]


async def submit(guest, writes, first_done=None):
    """As a front end does; returns the results."""
    plane, results = guest.sheep[0], []
    client = Client()
    client.fenced.add(plane.node.id)
    guest.taken.clear()
    with plane.batcher:
        for number, (oid, offset, data) in enumerate(writes):
            done = first_done if first_done and not number else lambda result, _: results.append(result)
            plane.gateway.submit_write(oid, offset, data, done, client=client)
    await until(lambda: not plane.gateway.in_flight, "the results")
    return results


async def test_callback_that_raises(guest_of, caplog):
    """The other writes of a front end's batch get their results, and the object is not left locked."""

    def broken(result, _):
        raise RuntimeError("a bug in a front end")

    async with guest_of() as guest:
        assert await submit(guest, guest.each() * 2, broken) == [0, 0, 0]
        assert guest.taken == [4]
        assert not guest.sheep[0].primary.queues and "a bug in a front end" in caplog.text


@pytest.mark.parametrize("length", [BLOCK, 1 << 20])
@pytest.mark.parametrize("node", [0, 1], ids=["primary", "replica"])
async def test_store_that_raises(guest_of, monkeypatch, node, length):
    """A bug in a store costs one write. The object can be written again, and the low-water mark moves on."""

    def broken(*_, **__):
        raise RuntimeError("a bug in a store")

    async with guest_of() as guest:
        write = guest.oids[0], 0, random_bytes(1, length)
        with monkeypatch.context() as patch:
            for method in ("write", "try_write"):
                patch.setattr(guest.sheep[node].store.engine, method, broken)
            assert await submit(guest, [write]) == [Result.SYSTEM_ERROR]

        assert await submit(guest, [write]) == [0]
        assert guest.has(*write)
        await until(lambda: not guest.sheep[0].divergent.in_flight, "the resync")


async def test_large_writes_overlap_in_time(guest_of):
    """Those of a sequential writer are on their way together. One to the same bytes waits for them."""
    async with guest_of() as guest:
        plane, oid = guest.sheep[0], guest.oids[0]
        writes = [(oid, number << 20, random_bytes(number, 1 << 20)) for number in range(3)]
        writes.append((oid, 0, random_bytes(9, 1 << 20)))
        write, running = plane.shards.write, []
        plane.shards.write = lambda *how: (running.append(plane.divergent.in_flight), write(*how))

        assert await submit(guest, writes) == [0] * 4
        assert running == [1, 2, 3, 1]
        assert all(guest.has(*write) for write in writes[1:])


async def test_volume_whose_plugin_is_missing(guest_of):
    """A write that cannot be placed gets an error, and the others of its batch are made."""
    async with guest_of() as guest:
        guest.sheep[0].state.vdis.put(VdiState(VID + 1, block_size_shift=22, copies=3, copy_policy=0x11))
        results = await guest.write([(data_oid(VID + 1, 0), 0, b"data"), *guest.each()])

        assert results == [ConfigError.result, 0, 0]
        assert all(guest.has(*write) for write in guest.each())
