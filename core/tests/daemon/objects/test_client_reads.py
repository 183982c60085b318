"""Small reads of classic clients: the batch decoder and the general one give the same responses."""

from __future__ import annotations

import random
import threading
from functools import partial
from unittest.mock import Mock

import anyio
import pytest
from anyio.streams.buffered import BufferedByteReceiveStream
from tests.support.fakes.local_stores import checksummed

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.client.connection import Connection
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.batch_decoder import BatchDecoder
from sheepdog.daemon.data.requests.client import LATE_S
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.loads import Loads
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit import huge_pages
from sheepdog.wire.header import HEADER_BYTES, Request
from sheepdog.wire.opcodes import Flag, Op

from ..data_plane import planes, random_bytes

pytestmark = pytest.mark.anyio
VID = 0x123456
OID = data_oid(VID, 3)
OBJECT = 4 << 20
BLOCK = 4096
CONTENT = random_bytes(1, OBJECT)


@pytest.fixture
def served(monkeypatch):
    """Bytes of requests that the batch decoder took, one number for each time that it was tried."""
    serve = BatchDecoder._reads
    counts = []

    def counted(reads, connection, view, start, end):
        stop = serve(reads, connection, view, start, end)
        if view[start + 1] == Op.READ_OBJ:
            counts.append(stop - start)
        return stop

    monkeypatch.setattr(BatchDecoder, "_reads", counted)
    return counts


async def begin(sheep, copies=3):
    for plane in sheep:
        plane.state.vdis.put(VdiState(VID, block_size_shift=22, copies=copies))
    await sheep[0].objects.create(OID, 0, CONTENT)


async def ask(plane, reads, *, flags=0):
    """(header, body) of the answer to each read of (oid, offset, length), all asked for at once."""

    def work():
        with Connection(plane.listener.addresses[0]) as connection:
            return [(answer.header, bytes(answer.body)) for answer in connection.read_all(reads, flags=flags)]

    return await anyio.to_thread.run_sync(work)


def elsewhere(sheep):
    """A sheep that has a copy and is not the primary."""
    return next(plane for plane in sheep if not plane.placer.placement(OID).here)


async def test_any_length_and_place(make_store, served):
    """Every replica node answers from its own replica, byte for byte."""
    rng = random.Random(1)
    places = [(rng.randrange(OBJECT - 65536), rng.choice((1, 512, BLOCK, 65536))) for _ in range(40)]
    places += [(0, BLOCK), (OBJECT - BLOCK, BLOCK)]
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        for plane in sheep:
            before = plane.stats.gateway.by_opcode[Op.READ_OBJ], plane.stats.gateway.tx_bytes
            for flags in (0, Flag.CACHE, Flag.DIRECT):
                served.clear()
                answers = await ask(plane, [(OID, offset, length) for offset, length in places], flags=flags)

                assert [body for _, body in answers] == [CONTENT[begin : begin + length] for begin, length in places]
                assert sum(served) == len(places) * HEADER_BYTES
            assert plane.stats.gateway.by_opcode[Op.READ_OBJ] == before[0] + 3 * len(places)
            assert plane.stats.gateway.tx_bytes == before[1] + 3 * sum(length for _, length in places)
            assert plane.stats.gateway.active == 0


async def test_counted_by_volume(make_store, served):
    """While the loads of volumes are measured, these reads count too, each once."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        plane = sheep[0]
        plane.stats.loads = Loads(plane.clock.monotonic, lambda vid: f"{vid:x}".encode())
        await ask(plane, [(OID, 0, BLOCK), (OID, 0, 100_000), (OID, 512, 512)])

        _, found = plane.stats.loads.snapshot()
        assert sum(served) == HEADER_BYTES
        assert sum(found[f"{VID:x}".encode()]["read"].durations.counts) == 3
        assert found[f"{VID:x}".encode()]["read"].bytes == BLOCK + 100_000 + 512


async def test_same_answers(make_store):
    """Whatever a client asks for, the answer is that of the general decoder, to the last byte of its header."""

    class Tracer:
        def run(self, handler, connection, request):
            handler(connection, request)

        def replied(self, request, result):
            """Not of interest."""

    reads = [
        (OID, 0, BLOCK),
        (OID, 0, 0),
        (OID, 100, 70_000),
        (OID, OBJECT - 100, BLOCK),
        (OID, OBJECT, BLOCK),
        (OID, 0xFFFFFFFF, BLOCK),
        (data_oid(VID, 4), 0, BLOCK),
        (data_oid(0x77, 0), 0, BLOCK),
        (inode_oid(VID), 0, BLOCK),
        (OID, BLOCK, BLOCK),
    ]
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        for flags in (0, Flag.TGT, Flag.CACHE):
            for read in reads:
                short = await ask(sheep[0], [read, read], flags=flags)
                sheep[0].dispatcher.tracer = Tracer()
                assert await ask(sheep[0], [read, read], flags=flags) == short
                sheep[0].dispatcher.tracer = None


def hold(plane):
    plane.dispatcher.hold([Op.READ_OBJ], lambda request, begin: begin())


def doubt(plane):
    plane.divergent.oids[OID] = None
    plane.resync_scheduler._asked.add(OID)  # the resync does not end before the read comes


def close_gate(plane):
    plane.shards.gate = lambda key: True


def lose(plane):
    plane.store.remove(ShardKey(OID))


def is_written(plane):
    plane.gateway.in_flight[OID] = 1


@pytest.mark.parametrize("what", [hold, doubt, close_gate, lose, is_written])
async def test_something_is_in_the_way(make_store, what):
    """Then the read takes the whole read path, instead of the cached bytes of our replica."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        plane = elsewhere(sheep)
        plane.gateway.submit_read = submit = Mock(wraps=plane.gateway.submit_read)
        assert (await ask(plane, [(OID, 0, BLOCK)]))[0][1] == CONTENT[:BLOCK]
        assert not submit.called
        what(plane)

        assert (await ask(plane, [(OID, 0, BLOCK)]))[0][1] == CONTENT[:BLOCK]
        assert submit.called


async def test_not_a_member(make_store, served):
    """A sheep whose session may be lost answers no read from its copy: others may have changed theirs."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        plane = elsewhere(sheep)
        plane.state.alive = lambda: False
        answers = []

        async def read():
            answers.extend(await ask(plane, [(OID, 0, BLOCK)]))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(read)
            await anyio.sleep(0.1)
            assert not served
            assert not answers
            plane.state.alive = lambda: True
        assert answers[0][1] == CONTENT[:BLOCK]


async def test_another_holder_has_it(make_store, served):
    """What does not lie here is asked for where it does, and also answered when that sheep does not have it at once."""
    async with planes(3, make_store, sheepdog_transport, copies=2) as sheep:
        await begin(sheep, copies=2)
        far = next(plane for plane in sheep if not plane.placer.placement(OID).local)
        primary = next(plane for plane in sheep if plane.placer.placement(OID).here)
        reads = [(OID, 0, BLOCK), (OID, 5, 60_000), (OID, OBJECT - 1, 1), (data_oid(VID, 4), 0, BLOCK)]
        for what in (None, lose):
            if what is not None:
                what(primary)
            served.clear()
            answers = await ask(far, reads)

            assert [body for _, body in answers] == [CONTENT[:BLOCK], CONTENT[5:60_005], CONTENT[-1:], b""]
            assert sum(served) >= 3 * HEADER_BYTES
            assert far.stats.gateway.active == 0


@pytest.mark.parametrize(("limit", "value"), [("INFLIGHT_MAX", 256), ("INFLIGHT_BYTES_MAX", 256 * BLOCK)])
async def test_flood(make_store, served, monkeypatch, limit, value):
    """A client that asks for more than it takes is not read from; afterwards it gets everything."""
    monkeypatch.setattr(f"sheepdog.daemon.data.requests.connection.{limit}", value)
    throttle, paused = ClientConnection._throttle, []
    monkeypatch.setattr(ClientConnection, "_throttle", lambda self: (throttle(self), paused.append(self._paused)))
    async with planes(3, make_store, sheepdog_transport, copies=1) as sheep:
        await begin(sheep, copies=1)
        far = next(plane for plane in sheep if not plane.placer.placement(OID).local)
        answers = await ask(far, [(OID, number % 64 * BLOCK, BLOCK) for number in range(2000)])

        starts = (number % 64 * BLOCK for number in range(2000))
        assert [body for _, body in answers] == [CONTENT[start : start + BLOCK] for start in starts]
        assert any(paused)
        assert far.stats.gateway.active == 0


async def test_unread_and_unanswered(make_store, monkeypatch):
    """The end of such a connection may lie behind its unread requests, so no change of its client is repeated."""
    monkeypatch.setattr("sheepdog.daemon.data.requests.connection.INFLIGHT_MAX", 2)
    async with planes(1, make_store, sheepdog_transport, copies=1) as (plane,):
        plane.dispatcher.now = clock = Mock(return_value=0.0)
        channel = Mock(identity=None, congested=False, remote="127.0.0.1:1", local="127.0.0.1:2")
        client = plane.server.accept(channel)
        for _ in range(5):
            client.began(0)
        client.writable()
        clock.return_value += LATE_S
        client.ended(Op.WRITE_OBJ, 1, 0, 0, None)
        clock.return_value += LATE_S
        assert client.may_resume()

        clock.return_value += LATE_S

        assert not client.may_resume() and channel.abort.called


async def test_corrupt(make_store, served, tmp_path):
    """Corrupt bytes never reach the client, and are reported."""

    def make(number):
        return checksummed(make_store(number), ChecksumFiles(str(tmp_path), durable=False, boot_id=str(number)))

    async with planes(3, make, sheepdog_transport) as sheep:
        await begin(sheep)
        plane = elsewhere(sheep)
        found = []
        plane.shards.corrupt = found.append
        plane.store.engine.write(ShardKey(OID), b"rot", offset_bytes=BLOCK + 7, durable=False)
        read = partial(ask, plane, [(OID, 0, BLOCK), (OID, BLOCK, BLOCK), (OID, 2 * BLOCK, BLOCK)])

        assert b"".join([body for _, body in await read()]) == CONTENT[: 3 * BLOCK]
        assert sum(served) == 3 * HEADER_BYTES
        assert len(found) == 1


async def test_corrupt_elsewhere(make_store, served, tmp_path):
    """The primary is asked once, and then another replica node answers."""

    def make(number):
        return checksummed(make_store(number), ChecksumFiles(str(tmp_path), durable=False, boot_id=str(number)))

    async with planes(3, make, sheepdog_transport, copies=2) as sheep:
        await begin(sheep, copies=2)
        far = next(plane for plane in sheep if not plane.placer.placement(OID).local)
        primary = next(plane for plane in sheep if plane.placer.placement(OID).here)
        found = []
        primary.shards.corrupt = found.append
        primary.store.engine.write(ShardKey(OID), b"rot", offset_bytes=7, durable=False)

        assert (await ask(far, [(OID, 0, BLOCK)]))[0][1] == CONTENT[:BLOCK]
        assert sum(served) == HEADER_BYTES
        assert len(found) == 1


async def test_large_read_leaves_the_loop_free(make_store, monkeypatch):
    """A worker thread reads it."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        store, threads = sheep[0].shards.store.checked, []

        def read(*words, real=store.read_verified, **more):
            threads.append(threading.current_thread())
            return real(*words, **more)

        monkeypatch.setattr(store, "read_verified", read)
        answers = await ask(sheep[0], [(OID, 0, OBJECT), (OID, BLOCK, OBJECT)])

        assert [body for _, body in answers] == [CONTENT, CONTENT[BLOCK:] + bytes(BLOCK)]
        assert threads[0] is not threading.current_thread()


async def test_large_answer_that_waits_in_the_socket(make_store, monkeypatch, anyio_backend):
    """It left without a copy, and stays what it was while its memory serves other reads. Front ends get a bytearray."""
    spend, spent, half = huge_pages.spend, [], OBJECT // 2
    monkeypatch.setattr(huge_pages, "spend", lambda memory: spent.append(spend(memory)))
    monkeypatch.setattr(huge_pages._supply, "plenty", lambda: True)
    async with planes(1, make_store, sheepdog_transport) as (plane,):
        await begin([plane], copies=1)
        async with await anyio.connect_tcp("127.0.0.1", plane.node.id.port) as stream:
            await stream.send(Request(Op.READ_OBJ, oid=OID, data_length=half).pack())
            slow = BufferedByteReceiveStream(stream)
            await slow.receive_exactly(HEADER_BYTES)
            answers = await ask(plane, [(OID, half, half), (OID, 0, BLOCK), (OID, half, half)])

            assert [body for _, body in answers] == [CONTENT[half:], CONTENT[:BLOCK], CONTENT[half:]]
            assert await slow.receive_exactly(half) == CONTENT[:half]
        assert len(spent) == (3 if anyio_backend == "asyncio" else 0)
        assert type(await plane.objects.read(OID, 0, OBJECT)) is bytearray


async def test_head_start(make_store):
    """Of many reads that came together the first answers leave before the last are read; all leave once, in order."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        channel = Mock(remote="guest:1", local="sheep:7000", identity=None, congested=False)
        connection = sheep[0].server.accept(channel)
        asked = b"".join(Request(Op.READ_OBJ, oid=OID, offset=n * BLOCK, data_length=BLOCK).pack() for n in range(20))
        connection.get_buffer(0)[: len(asked)] = asked
        connection.buffer_updated(len(asked))

        sent = [b"".join(answer[HEADER_BYTES:] for answer in call.args[0]) for call in channel.write.call_args_list]
        assert sent == [CONTENT[: 8 * BLOCK], CONTENT[8 * BLOCK : 20 * BLOCK]]
