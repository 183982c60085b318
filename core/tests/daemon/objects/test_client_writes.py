"""Small writes of classic clients: the batch decoder and the general one give the same responses."""

from __future__ import annotations

from unittest.mock import Mock

import anyio
import pytest
from anyio.streams.buffered import BufferedByteReceiveStream

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.daemon.data.requests import server
from sheepdog.daemon.data.requests.loads import Loads
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.toolkit import huge_pages
from sheepdog.wire.codec import WIDE_RECEIVE_BYTES
from sheepdog.wire.header import HEADER_BYTES, Request, unpack_response
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result

from ..data_plane import planes, random_bytes
from .test_client_reads import OBJECT, OID, VID, begin

pytestmark = pytest.mark.anyio


async def send(plane, opcode=Op.WRITE_OBJ, **fields):
    """The header of the answer to one request, and whether the batch decoder took it."""
    usual = {"oid": OID, "id": 77, "flags": Flag.WRITE, "data_length": 4, "body": b"data"}
    request = Request(opcode, **usual | fields)
    handle, seen = plane.dispatcher.handle, []

    def watched(connection, handled):
        seen.append(handled.opcode)
        handle(connection, handled)

    plane.dispatcher.handle = watched
    async with await anyio.connect_tcp("127.0.0.1", plane.node.id.port) as stream:
        await stream.send(request.pack() + request.body)
        header = await BufferedByteReceiveStream(stream).receive_exactly(HEADER_BYTES)
    del plane.dispatcher.handle
    return header, opcode not in seen


@pytest.mark.parametrize(
    ("fields", "short"),
    [
        ({"proto": 0}, True),
        ({"proto": 2, "flags": Flag.WRITE | Flag.DIRECT}, True),
        ({"flags": Flag.WRITE | Flag.CACHE}, True),
        ({"offset": OBJECT - 1}, True),
        ({"data_length": 0, "body": b""}, True),
        ({"oid": data_oid(0x77, 0), "copies": 2}, True),
        ({"proto": 3}, False),
        ({"flags": Flag.WRITE | Flag.TGT}, False),
        ({"flags": 0, "body": b""}, False),
        ({"oid": inode_oid(VID)}, False),
        ({"opcode": Op.READ_OBJ, "proto": 0, "flags": 0, "body": b""}, True),
        ({"opcode": Op.READ_OBJ, "proto": 3, "flags": 0, "body": b""}, False),
    ],
)
async def test_same_answers(make_store, fields, short):
    """To the last byte of the header; and where requests are held back, it takes none."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        header, was_short = await send(sheep[0], **fields)
        sheep[0].dispatcher.hold([Op.WRITE_OBJ, Op.READ_OBJ], lambda request, go_on: go_on())

        assert was_short == short
        assert await send(sheep[0], **fields) == (header, False)
        assert sheep[0].stats.gateway.active == 0


async def test_written_and_counted(make_store):
    """Every sheep reads it, and it counts once for the sheep and for the volume."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        stats = sheep[0].stats
        stats.loads = Loads(sheep[0].clock.monotonic, lambda vid: b"volume")
        _, short = await send(sheep[0], offset=5000)

        assert short
        assert [bytes(await plane.objects.read(OID, 5000, 4)) for plane in sheep] == [b"data"] * 3
        assert (stats.gateway.by_opcode[Op.WRITE_OBJ], stats.gateway.rx_bytes) == (1, 4)
        assert stats.loads.snapshot()[1][b"volume"]["write"].bytes == 4


async def test_large_writes_in_huge_pages(make_store, monkeypatch):
    """The gateway and the replica nodes use them, and reused memory shows nothing of the previous write."""
    taken = Mock(wraps=huge_pages.take)
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await begin(sheep)
        monkeypatch.setattr(huge_pages, "take", taken)
        content = bytearray(OBJECT)
        for length in (OBJECT, OBJECT - 5000):
            content[:length] = data = random_bytes(length, length)
            await send(sheep[0], data_length=length, body=data)

        assert taken.call_count >= 2 * 3
        assert [await plane.objects.read(OID, 0, OBJECT) == content for plane in sheep] == [True] * 3


async def test_wide_buffers_for_some(make_store, monkeypatch):
    """Who writes 64 KiB at a time gets room for many such writes, as long as only few have."""
    monkeypatch.setattr(server, "WIDE_MAX", 1)
    async with planes(1, make_store, sheepdog_transport) as (plane,):
        await begin([plane], copies=1)

        def after_a_cut_write(length):
            connection = plane.server.accept(Mock(remote="guest:1", local="sheep:7000", identity=None, congested=False))
            request = Request(Op.WRITE_OBJ, oid=OID, flags=Flag.WRITE, data_length=length)
            for piece in (
                request.pack() + bytes(length // 2),
                bytes(length // 2),
                Request(Op.READ_OBJ, oid=OID).pack(),
            ):
                connection.get_buffer()[: len(piece)] = piece
                connection.buffer_updated(len(piece))
            return connection

        connections = [after_a_cut_write(length) for length in (4096, 64 << 10, 64 << 10)]
        connections[1].closed(None)
        connections.append(after_a_cut_write(64 << 10))

        assert [len(one.get_buffer()) == WIDE_RECEIVE_BYTES for one in connections] == [False, True, False, True]


async def test_a_fault_of_ours(make_store):
    """It costs the request, and not the connection."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        sheep[0].gateway.placer.placement = None
        header, _ = await send(sheep[0])

        assert unpack_response(memoryview(header), 0).result == Result.SYSTEM_ERROR
