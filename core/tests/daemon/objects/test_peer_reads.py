"""Small reads between sheep: a gateway without a replica gets the same bytes from either decoder."""

from __future__ import annotations

import anyio
import pytest
from tests.support.fakes.local_stores import checksummed

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.batch_decoder import BatchDecoder
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.model.ids import data_oid
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.header import HEADER_BYTES
from sheepdog.wire.results import Result

from ..data_plane import planes, random_bytes

pytestmark = pytest.mark.anyio
VID = 0x123456
OID = data_oid(VID, 3)
OBJECT = 4 << 20
BLOCK = 4096
CONTENT = random_bytes(1, OBJECT)


@pytest.fixture
def served(monkeypatch):
    """Requests that the batch decoder took, by the sheep that answered them."""
    serve = BatchDecoder._reads
    found = []

    def counted(reads, connection, view, start, end):
        stop = serve(reads, connection, view, start, end)
        found.extend([reads._state.me.id] * ((stop - start) // HEADER_BYTES))
        return stop

    monkeypatch.setattr(BatchDecoder, "_reads", counted)
    return found


async def read(plane, offset, length, oid=OID):
    """(result code, bytes)."""
    answers = []

    def done(result, data):
        answers.append((result, bytes(data or b"")))

    with anyio.fail_after(20):
        await result_of(
            plane.batcher,
            lambda told: plane.gateway.submit_read(
                oid, offset, length, lambda result, data: (done(result, data), told(result, None))
            ),
        )
    return answers[0]


async def begin(sheep):
    """Returns a sheep without a replica, the primary, and the other replica node."""
    for plane in sheep:
        plane.state.vdis.put(VdiState(VID, block_size_shift=22, copies=2))
    await sheep[0].objects.create(OID, 0, CONTENT)
    far = next(plane for plane in sheep if not plane.placer.placement(OID).local)
    primary = next(plane for plane in sheep if plane.placer.placement(OID).here)
    other = next(plane for plane in sheep if plane not in (far, primary))
    assert await read(far, 0, BLOCK) == (0, CONTENT[:BLOCK])  # makes the connection
    return far, primary, other


async def test_any_length_and_place(make_store, served):
    """Byte for byte, from the primary."""
    async with planes(3, make_store, sheepdog_transport, copies=2) as sheep:
        far, primary, _ = await begin(sheep)
        served.clear()
        places = [(0, 1), (4095, 2), (5000, 60_000), (OBJECT - 512, 512), (BLOCK, BLOCK)]
        for offset, length in places:
            assert await read(far, offset, length) == (0, CONTENT[offset : offset + length])

        assert served == [primary.node.id] * len(places)
        assert await read(far, 0, OBJECT) == (0, CONTENT)
        assert await read(far, OBJECT - 100, BLOCK) == (0, CONTENT[-100:].ljust(BLOCK, b"\0"))
        assert (await read(far, 0, BLOCK, data_oid(VID, 4)))[0] == Result.NO_OBJ
        assert len(served) == len(places)


async def test_of_a_snapshot(make_store, served):
    """Many volumes read what is their common snapshot's."""
    async with planes(3, make_store, sheepdog_transport, copies=2) as sheep:
        far, primary, _ = await begin(sheep)
        for plane in sheep:
            plane.state.vdis.put(VdiState(VID, block_size_shift=22, copies=2, snapshot=True))
        served.clear()

        assert await read(far, 0, BLOCK) == (0, CONTENT[:BLOCK])
        assert served == [primary.node.id]


def lose(primary):
    primary.store.remove(ShardKey(OID))


def close_gate(primary):
    primary.shards.gate = lambda key: True


def break_off(primary):
    for connection in tuple(primary.server.connections):
        connection.end()


@pytest.mark.parametrize("what", [lose, close_gate, break_off])
async def test_something_is_in_the_way(make_store, served, what):
    """Then another replica node answers, or the primary does later."""
    async with planes(3, make_store, sheepdog_transport, copies=2) as sheep:
        far, primary, _ = await begin(sheep)
        what(primary)

        assert await read(far, 0, BLOCK) == (0, CONTENT[:BLOCK])


async def test_another_epoch(make_store, served):
    """Who has not heard of the reader's epoch answers when it has."""
    async with planes(3, make_store, sheepdog_transport, copies=2) as sheep:
        far, primary, other = await begin(sheep)
        nodes = [one.node for one in sheep]
        for plane in (far, other):
            plane.join(nodes, 2, 2)
        served.clear()
        answers = []

        async def ask():
            answers.append(await read(far, 0, BLOCK))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(ask)
            await anyio.sleep(0.1)
            assert not answers
            assert not served
            primary.join(nodes, 2, 2)
        assert answers == [(0, CONTENT[:BLOCK])]


async def test_corrupt(make_store, served, tmp_path):
    """Bytes that are not what was stored never leave the sheep that has them."""

    def make(number):
        return checksummed(make_store(number), ChecksumFiles(str(tmp_path), durable=False, boot_id=str(number)))

    async with planes(3, make, sheepdog_transport, copies=2) as sheep:
        far, primary, _ = await begin(sheep)
        found = []
        primary.shards.corrupt = found.append
        primary.store.engine.write(ShardKey(OID), b"rot", offset_bytes=BLOCK + 7, durable=False)

        assert await read(far, BLOCK, BLOCK) == (0, CONTENT[BLOCK : 2 * BLOCK])
        assert len(found) == 1
