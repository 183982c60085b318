"""The negotiation of dirty bitmaps, and the form of their replies. Real clusters test what the bitmaps say."""

from __future__ import annotations

import struct

import pytest

from sheepdog.api import ChangedBlocks, Comparison, VdiNotFound
from sheepdog_frontend_nbd.protocol import Errno, Option, Reply

pytestmark = pytest.mark.anyio

BLOCK_STATUS, REQ_ONE = 7, 8
STATUS, ERROR = 5, 1 << 15 | 1
BITMAP = b"qemu:dirty-bitmap:"


class Striped(Comparison):
    """Every second run of ``run_bytes`` is changed. It answers for 512 bytes at a time."""

    def __init__(self, run_bytes):
        self.run_bytes = run_bytes
        self.error = None
        self.closed = False

    async def extents(self, offset, length):
        if self.error:
            raise self.error
        return [(min(length, 512), bool(offset // self.run_bytes % 2))]

    async def aclose(self):
        self.closed = True


class Stripes(ChangedBlocks):
    def __init__(self):
        self.opened = []

    async def compare(self, snapshot, base, *, user=""):
        if base.tag == "gone":
            raise VdiNotFound("deleted")
        self.opened.append(Striped(1024 * base.snap_id))
        return self.opened[-1]


@pytest.fixture
def stripes(volumes):
    for tag in ("a", "gone", "7", "last"):
        volumes.snapshot("disk", tag)
    return Stripes()


def counted(text):
    return struct.pack(">I", len(text)) + text


async def ask(wire, option, data):
    """The (kind, data) of each reply."""
    wire.option(option, data)
    await wire.settle()
    rest, replies = wire.channel.taken(), []
    while rest:
        _, _, kind, length = struct.unpack_from(">QIII", rest)
        replies.append((kind, rest[20 : 20 + length]))
        rest = rest[20 + length :]
    return replies


async def contexts(wire, option, export, *queries):
    """The id of each context in the answer, by name."""
    data = counted(export) + struct.pack(">I", len(queries)) + b"".join(map(counted, queries))
    *found, (last, _) = await ask(wire, option, data)
    assert last == Reply.ACK
    return {reply[4:]: int.from_bytes(reply[:4], "big") for _, reply in found}


async def go(wire, export):
    return (await ask(wire, Option.GO, counted(export) + bytes(2)))[-1][0]


async def greeted(wire):
    wire.feed(struct.pack(">I", 3))
    await ask(wire, Option.STRUCTURED_REPLY, b"")
    return wire


async def status(wire, length, flags=0):
    """The (flags, type, payload) of each chunk of the reply."""
    rest, chunks = wire.request(BLOCK_STATUS, 0, length, flags=flags), []
    await wire.settle()
    rest += wire.channel.taken()
    while rest:
        _, chunk_flags, kind, _, size = struct.unpack_from(">IHHQI", rest)
        chunks.append((chunk_flags, kind, rest[20 : 20 + size]))
        rest = rest[20 + size :]
    return chunks


def words(*numbers):
    return struct.pack(f">{len(numbers)}I", *numbers)


async def test_listing(make_wire, stripes):
    """A snapshot lists the earlier ones, by id where the tag is a number. Only a listing knows wildcards."""
    wire = await greeted(make_wire(changed_blocks=stripes))
    earlier = [BITMAP + b"a", BITMAP + b"gone", BITMAP + b"3"]

    assert list(await contexts(wire, Option.LIST_META_CONTEXT, b"disk@last")) == [b"base:allocation", *earlier]
    for query in (b"qemu:", BITMAP):
        assert list(await contexts(wire, Option.LIST_META_CONTEXT, b"disk@last", query)) == earlier
        assert await contexts(wire, Option.SET_META_CONTEXT, b"disk@last", query) == {}
    assert await contexts(wire, Option.LIST_META_CONTEXT, b"disk", b"qemu:", BITMAP + b"a") == {}
    assert await contexts(wire, Option.LIST_META_CONTEXT, b"disk@last", BITMAP + b"nothing", BITMAP + b"\xff") == {}


async def test_a_node_that_cannot_compare(make_wire, stripes):
    """The attribute of the context is optional."""
    wire = await greeted(make_wire())

    assert await contexts(wire, Option.LIST_META_CONTEXT, b"disk@last", b"qemu:", BITMAP + b"a") == {}


async def test_several_contexts(make_wire, stripes):
    """Each context has one chunk with merged extents, and only the last chunk ends the reply."""
    wire = await greeted(make_wire(changed_blocks=stripes))
    names = (b"base:allocation", BITMAP + b"a", BITMAP + b"7")
    base, one, three = map((await contexts(wire, Option.SET_META_CONTEXT, b"disk@last", *names, names[1])).get, names)
    assert await go(wire, b"disk@last") == Reply.ACK

    assert await status(wire, 3500) == [
        (0, STATUS, words(base, 3500, 3)),
        (0, STATUS, words(one, 1024, 0, 1024, 1, 1024, 0, 428, 1)),
        (1, STATUS, words(three, 3072, 0, 428, 1)),
    ]
    assert [chunk[2] for chunk in await status(wire, 3500, REQ_ONE)][1:] == [words(one, 1024, 0), words(three, 3072, 0)]
    stripes.opened[1].error = VdiNotFound("deleted")
    ((flags, kind, payload),) = await status(wire, 3500)
    assert (flags, kind, payload[:4]) == (1, ERROR, words(Errno.EIO))


async def test_bitmaps_belong_to_their_export(make_wire, stripes):
    """A client that chooses another export than the one it selected the bitmap for gets no block status."""
    wire = await greeted(make_wire(changed_blocks=stripes))
    await contexts(wire, Option.SET_META_CONTEXT, b"disk@last", BITMAP + b"a")
    assert await go(wire, b"disk") == Reply.ACK

    assert [kind for _, kind, _ in await status(wire, 512)] == [ERROR]
    assert stripes.opened == []


async def test_a_base_that_disappears(make_wire, volumes, stripes):
    """The export is refused, and nothing stays open."""
    wire = await greeted(make_wire(changed_blocks=stripes))
    await contexts(wire, Option.SET_META_CONTEXT, b"disk@last", BITMAP + b"a", BITMAP + b"gone")

    assert await go(wire, b"disk@last") == Reply.ERR_UNKNOWN
    assert ([one.closed for one in stripes.opened], volumes.open_count) == ([True], 0)
