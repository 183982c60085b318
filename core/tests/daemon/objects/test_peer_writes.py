"""Small writes between sheep, with the batch decoder and when something interferes."""

from __future__ import annotations

import threading
from functools import partial

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import leases
from sheepdog.daemon.data.objects.batch_decoder import BatchDecoder
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.errors import StoreDeviceError, StoreFull
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.ids import data_oid
from sheepdog.model.vdi_state import VdiState
from sheepdog.testing.kits.transport import until
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

from ..data_plane import planes, random_bytes

pytestmark = pytest.mark.anyio
VID = 0x123456
OID = data_oid(VID, 3)
BLOCK = 4096


class Served:
    """Bytes that the batch decoder took."""

    def __init__(self, monkeypatch):
        self.count = 0
        serve = BatchDecoder._peer_writes

        def counted(writes, connection, view, start, end):
            stop = serve(writes, connection, view, start, end)
            self.count += stop - start
            return stop

        monkeypatch.setattr(BatchDecoder, "_peer_writes", counted)

    def since(self):
        """Since the last call."""
        count, self.count = self.count, 0
        return count


@pytest.fixture
def served(monkeypatch):
    monkeypatch.setattr(leases, "FORWARDED_MAX", 1 << 30)  # every write goes through the primary
    return Served(monkeypatch)


class Guest:
    """Writes through one sheep, as a guest's connection does."""

    def __init__(self, plane):
        self.plane = plane
        self.client = Client()

    async def write(self, offset, data):
        """The result code."""
        with anyio.fail_after(20):
            return await result_of(
                self.plane.batcher,
                lambda done: self.plane.gateway.submit_write(OID, offset, data, done, client=self.client),
            )


def know(sheep, **what):
    for plane in sheep:
        plane.state.vdis.put(VdiState(VID, block_size_shift=22, **what))


def away_from(sheep):
    """A sheep that is not the primary of the object, so that writes through it take both hops."""
    return next(plane for plane in sheep if not plane.placer.placement(OID).here)


async def begin(sheep, served):
    """A guest whose last write the batch decoder took, and what the object has."""
    know(sheep, copies=3)
    await sheep[0].objects.create(OID, 0, random_bytes(1, 4 << 20))
    guest = Guest(away_from(sheep))
    assert await guest.write(0, random_bytes(2, BLOCK)) == 0  # makes connections
    served.since()
    for _ in range(50):
        assert await guest.write(BLOCK, random_bytes(3, BLOCK)) == 0
        if served.since() >= 3 * BLOCK:
            break  # to the primary, and from there to two replica nodes
    else:
        raise AssertionError("no write came in one piece everywhere")
    return guest, bytearray(random_bytes(2, BLOCK) + random_bytes(3, BLOCK) + random_bytes(1, 4 << 20)[2 * BLOCK :])


def copies(sheep):
    found = []
    for plane in sheep:
        buffer = bytearray(4 << 20)
        plane.store.read_into(ShardKey(OID), memoryview(buffer), offset_bytes=0)
        found.append(buffer)
    return found


async def test_creations(make_store, monkeypatch):
    """In a thin cluster the decoder takes new objects too, with or without a source, unless they are too long."""
    taken, decode = [], BatchDecoder._peer_creations

    def counted(decoder, connection, view, start, end):
        stop = decode(decoder, connection, view, start, end)
        taken.append(stop - start)
        return stop

    monkeypatch.setattr(BatchDecoder, "_peer_creations", counted)
    async with planes(3, make_store, sheepdog_transport) as sheep:
        know(sheep, copies=3)
        for plane in sheep:
            plane.state.flags |= ClusterFlag.THIN
        gateway, source = away_from(sheep), data_oid(VID + 1, 3)

        def create(oid, offset, data, **options):
            return result_of(gateway.batcher, partial(gateway.gateway.submit_create, oid, offset, data, **options))

        assert await create(source, 0, b"source") == 0
        assert await create(OID, 5, b"new") == 0
        assert sum(taken) == 3 * (48 + 3) and copies(sheep) == [b"\0\0\0\0\0new".ljust(4 << 20, b"\0")] * 3
        assert await create(OID, 5, b"new", cow_oid=source) == 0
        assert copies(sheep) == [b"sourcnew".ljust(4 << 20, b"\0")] * 3
        assert await create(OID, (4 << 20) - 1, b"long") == Result.INVALID_PARMS


async def test_any_length_and_place(make_store, served):
    """What is written that way is in every copy, byte for byte, also where it begins and ends inside blocks."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest, content = await begin(sheep, served)
        for number, (offset, length) in enumerate(((0, 1), (4095, 2), (5000, 60_000), ((4 << 20) - 512, 512))):
            data = random_bytes(number, length)
            assert await guest.write(offset, data) == 0
            content[offset : offset + length] = data

        assert served.since() >= 60_000  # a busy machine brings such a write in pieces to some
        assert copies(sheep) == [content] * 3


async def test_beyond_the_end(make_store, served):
    """A write that does not fit into the object is refused, and changes nothing."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest, content = await begin(sheep, served)

        assert await guest.write((4 << 20) - 512, bytes(BLOCK)) == Result.INVALID_PARMS
        assert copies(sheep) == [content] * 3


async def test_another_epoch(make_store, served):
    """The next write goes where the object belongs then."""
    async with planes(4, make_store, sheepdog_transport, copies=3) as sheep:
        know(sheep, copies=3)
        await sheep[0].objects.create(OID, 0, random_bytes(1, 4 << 20))
        guest = Guest(away_from(sheep))
        for _ in range(2):
            assert await guest.write(0, random_bytes(2, BLOCK)) == 0
        left = next(plane for plane in sheep if plane.placer.placement(OID).here)
        others = [plane for plane in sheep if plane is not left]
        for plane in others:
            plane.join([other.node for other in others], 2, 3)

        assert await guest.write(0, random_bytes(3, BLOCK)) == 0
        assert copies(others) == [random_bytes(3, BLOCK) + random_bytes(1, 4 << 20)[BLOCK:]] * 3


async def test_a_snapshot(make_store, served):
    """A volume that has become a snapshot takes no more writes, whichever sheep learns of it first."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest, content = await begin(sheep, served)
        know([plane for plane in sheep if plane.placer.placement(OID).here], copies=3, snapshot=True)
        assert await guest.write(0, bytes(BLOCK)) == Result.READONLY
        know(sheep, copies=3)
        know([guest.plane], copies=3, snapshot=True)
        assert await guest.write(0, bytes(BLOCK)) == Result.READONLY

        assert copies(sheep) == [content] * 3


async def test_more_copies(make_store, served):
    """When a volume gets another copy, the next write reaches it, and it is whole."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        know(sheep, copies=2)
        await sheep[0].objects.create(OID, 0, random_bytes(1, 4 << 20))
        guest = Guest(away_from(sheep))
        for _ in range(2):
            assert await guest.write(0, random_bytes(2, BLOCK)) == 0
        know(sheep, copies=3)
        for plane in sheep:  # as the order to change the copies does
            plane.join([other.node for other in sheep], 2, 3)

        assert await guest.write(0, random_bytes(3, BLOCK)) == 0
        assert copies(sheep) == [random_bytes(3, BLOCK) + random_bytes(1, 4 << 20)[BLOCK:]] * 3


@pytest.mark.parametrize("at_primary", [True, False])
async def test_a_missing_copy(make_store, served, at_primary):
    """A copy that is gone is brought again, and has the write."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest, content = await begin(sheep, served)
        loser = next(plane for plane in sheep if plane.placer.placement(OID).here is at_primary)
        loser.store.remove(ShardKey(OID))
        data = random_bytes(4, BLOCK)

        assert await guest.write(0, data) == 0
        content[:BLOCK] = data
        assert copies(sheep) == [content] * 3


async def test_somebody_watches(make_store, served):
    """While requests are traced, these are seen as well."""

    class Tracer:
        def run(self, handler, connection, request):
            seen.append(request.opcode)
            handler(connection, request)

        def replied(self, request, result):
            """Not of interest."""

    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest, _ = await begin(sheep, served)
        seen = []
        for plane in sheep:
            plane.dispatcher.tracer = Tracer()
        assert await guest.write(0, bytes(BLOCK)) == 0

        assert seen.count(Op.WRITE_PEER) == 2
        assert not served.since()


async def waits(sheep, guest, content, go_on):
    """The guest's write is made only after ``go_on()``."""
    results = []

    async def write():
        results.append(await guest.write(0, bytes(BLOCK)))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(write)
        await anyio.sleep(0.1)
        assert not results
        assert copies(sheep) == [content] * 3
        go_on()
    assert results == [0]


async def test_lost_session(make_store, served):
    """A sheep that may not be a member any more takes no write; the guest's waits until it is one again."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest, content = await begin(sheep, served)

        def belong(member):
            for plane in sheep:
                if plane is not guest.plane:
                    plane.state.alive = lambda: member

        belong(False)
        await waits(sheep, guest, content, lambda: belong(True))


async def test_not_serving(make_store, served):
    """Nor does a sheep whose cluster waits."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest, content = await begin(sheep, served)

        def install(status):
            for plane in sheep:
                plane.state.install(status=status)

        install(ClusterStatus.WAIT)
        await waits(sheep, guest, content, lambda: install(ClusterStatus.OK))


class Disk(LocalStore):
    """A store whose flushes wait, or fail, when they are told to."""

    def __init__(self, inner):
        super().__init__(inner, (store := adapted(inner)).checked, store.abilities)
        self.free = threading.Event()
        self.free.set()
        self.failing = 0
        self.flushed = 0

    def sync(self, keys):
        assert self.free.wait(20)
        if self.failing:
            self.failing -= 1
            raise StoreDeviceError("the disk does not take it")
        self.engine.sync(keys)
        self.flushed += 1


@pytest.mark.parametrize("at_primary", [True, False])
async def test_durable_everywhere(make_store, served, at_primary):
    """Without ``-n``, a write is answered when all replica nodes have flushed it, also on the fast path."""
    async with planes(3, lambda number: Disk(make_store(number)), sheepdog_transport, durable=True) as sheep:
        guest, content = await begin(sheep, served)
        disk = next(plane for plane in sheep if plane.placer.placement(OID).here is at_primary).store
        results = []

        async def write(data):
            results.append(await guest.write(0, data))

        while served.since() < 3 * BLOCK:  # until one comes in one piece everywhere
            disk.free.clear()
            content[:BLOCK] = random_bytes(4, BLOCK)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(write, content[:BLOCK])
                await anyio.sleep(0.05)
                assert not results
                disk.free.set()
            assert results.pop() == 0

        assert copies(sheep) == [content] * 3


@pytest.mark.parametrize("at_primary", [True, False])
async def test_failed_flush(make_store, served, at_primary):
    """A write whose flush failed on one replica node is repeated before it is answered."""
    async with planes(3, lambda number: Disk(make_store(number)), sheepdog_transport, durable=True) as sheep:
        guest, _ = await begin(sheep, served)
        disk = next(plane for plane in sheep if plane.placer.placement(OID).here is at_primary).store
        disk.failing, disk.flushed = 1, 0

        assert await guest.write(0, random_bytes(4, BLOCK)) == 0
        assert not disk.failing and disk.flushed


async def test_head_start(make_store):
    """Idle replica nodes get the first writes of a pass before it ends, and the other writes after those."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        know(sheep, copies=3)
        await sheep[0].objects.create(OID, 0, b"")
        plane = next(plane for plane in sheep if plane.placer.placement(OID).here)
        holder = next(other for other in sheep if other is not plane)
        guest = Guest(plane)
        assert await guest.write(0, bytes(BLOCK)) == 0
        counts = holder.stats.peer.by_opcode
        before, results = counts[Op.WRITE_PEER], []

        with anyio.fail_after(20):
            with plane.batcher:
                for number in range(20):
                    data = bytes([number]) * BLOCK
                    plane.gateway.submit_write(OID, 0, data, lambda code, _: results.append(code), client=guest.client)
                while counts[Op.WRITE_PEER] != before + 8:
                    await anyio.sleep(0.001)
            while len(results) < 20:
                await anyio.sleep(0.001)
        assert results == [0] * 20
        assert await holder.objects.read(OID, 0, BLOCK) == data


async def lone_writer(sheep):
    """A guest of the primary that has waited for each of its writes; the object has zeros."""
    know(sheep, copies=3)
    await sheep[0].objects.create(OID, 0, b"")
    guest = Guest(next(plane for plane in sheep if plane.placer.placement(OID).here))
    for _ in range(3):
        assert await guest.write(0, bytes(BLOCK)) == 0
    return guest


async def test_lone_write_leaves_first(make_store, monkeypatch):
    """The other nodes work on it while the primary does. Writes that come in batches are made locally first."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest = await lone_writer(sheep)
        plane, sent, results = guest.plane, [], []
        try_write, link = plane.shards.try_write, plane.placer.placement(OID).links[0]
        monkeypatch.setattr(plane.shards, "try_write", lambda *how: sent.append(len(link._pending)) or try_write(*how))

        for batch in (1, 2, 2):
            await until(lambda: link.idle, "a quiet connection")
            with plane.batcher:
                for _ in range(batch):
                    plane.gateway.submit_write(OID, 0, b"data", lambda *end: results.append(end), client=guest.client)
            await until(lambda: len(results) == len(sent), "the answers")

        assert sent == [1, 0, 0, 0, 0]
        assert [copy[:4] for copy in copies(sheep)] == [b"data"] * 3


async def test_lone_write_that_is_refused_here(make_store, monkeypatch):
    """The other nodes, which have made it, are resynced. The next such write does not reach them."""

    def full(key, data, *, offset_bytes):
        raise StoreFull("no space")

    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest = await lone_writer(sheep)
        monkeypatch.setattr(guest.plane.store, "try_write", full)

        assert await guest.write(0, b"data") == Result.NO_SPACE
        assert OID in guest.plane.divergent.oids
        await until(lambda: not guest.plane.divergent.oids, "the object to be settled")
        for _ in range(3):
            assert await guest.write(0, b"data") == Result.NO_SPACE
        assert copies(sheep) == [bytes(4 << 20)] * 3


@pytest.mark.parametrize("how", ["removed", "lost here", "lost everywhere"])
async def test_lone_write_to_what_is_missing(make_store, how):
    """It ends as the next one, which is made here first."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        guest = await lone_writer(sheep)
        if how == "removed":
            await sheep[0].objects.remove(OID)
        for plane in {"removed": [], "lost here": [guest.plane], "lost everywhere": sheep}[how]:
            plane.store.remove(ShardKey(OID))

        assert await guest.write(0, b"data") == await guest.write(4, b"more")
        if how == "lost here":
            assert [copy[:8] for copy in copies(sheep)] == [b"datamore"] * 3
        else:
            assert not guest.plane.divergent.oids
