"""A classic client's write of an inode header applies to the present state, whatever others have done meanwhile."""

import pytest
from tests.support.simulation.virtual_time import VirtualClock

from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import HEADER_BYTES, TAG_OFFSET, VDI_SIZE_OFFSET
from sheepdog.wire.opcodes import Op
from sheepdog.wire.payloads import VdiStateRequest
from sheepdog.wire.results import Result

from ..control.test_orders import MiB, listed
from ..control.test_volumes import TEST, entries, fill, one_sheep
from ..control.world import machines

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "trio", {"clock": VirtualClock()}


async def write_header(sheep, vid, offset, data):
    """As a client's WRITE_OBJ; returns the result."""
    oid = inode_oid(vid)
    results = []

    async def write(changed):
        await sheep.world.space.write(oid, offset, changed)
        return 0

    assert sheep.control.header_writes.concerns(oid, offset)
    sheep.control.header_writes.submit(oid, offset, data, write, lambda: True, results.append)
    await sheep.world.until(lambda: results, "the answer")
    return results[0]


async def set_tag(sheep, vid, tag):
    """As dog does before it asks for a snapshot."""
    return await write_header(sheep, vid, TAG_OFFSET, tag.ljust(256, b"\0"))


def as_read(world, vid):
    """The header as a client has it in memory."""
    return bytearray(world.space.peek(inode_oid(vid), 0, HEADER_BYTES))


@pytest.mark.parametrize("late", ["request", "tag"])
async def test_two_snapshots_at_once(late):
    """Both get their tag, and what was written between them stays in the volume, wherever the slower client was."""
    async with machines() as world:
        one, two = await world.start_all(0, 1)
        await one.format()
        await one.new_vdi(b"test", size=16 * MiB)
        if late == "request":
            assert await set_tag(one, TEST, b"hourly") == 0
        assert await set_tag(two, TEST, b"daily") == 0
        assert await two.new_vdi(b"test", size=16 * MiB, base=TEST, snapid=1) == (0, TEST + 1)
        await fill(world, TEST + 1, 0)
        if late == "tag":
            assert await set_tag(one, TEST, b"hourly") == 0
        assert await one.new_vdi(b"test", size=16 * MiB, base=TEST, snapid=1) == (0, TEST + 2)

        assert listed(one, await one.control.volumes.list_vdis()) == [
            (TEST, "daily", True), (TEST + 1, "hourly", True), (TEST + 2, "", False)
        ]  # fmt: skip
        assert entries(world, TEST + 2, 1) == [TEST + 1]


async def test_going_back_to_a_snapshot():
    """A child of an older snapshot is based on it, even if that snapshot got its tag in an earlier rollback."""
    async with machines() as world:
        sheep = await one_sheep(world)
        await sheep.new_vdi(b"test", size=16 * MiB)
        await set_tag(sheep, TEST, b"one")
        await sheep.new_vdi(b"test", base=TEST, snapid=1)
        await set_tag(sheep, TEST + 1, b"two")
        for base, vid in ((TEST, TEST + 2), (TEST + 1, TEST + 3)):
            assert await sheep.new_vdi(b"test", base=base, snapid=1) == (0, vid)
            assert world.space.header(vid).parent_vdi_id == base

        assert [header.tag for _, header, *_ in await sheep.control.volumes.list_vdis()] == [b"one", b"two", b"", b""]


async def test_one_tag_twice():
    """Of two snapshots that are to have one tag, made at the same time, the second is refused."""
    async with machines() as world:
        sheep = await one_sheep(world)
        await sheep.new_vdi(b"test", size=16 * MiB)
        await set_tag(sheep, TEST, b"daily")
        await set_tag(sheep, TEST, b"daily")
        assert await sheep.new_vdi(b"test", base=TEST, snapid=1) == (0, TEST + 1)
        assert (await sheep.new_vdi(b"test", base=TEST, snapid=1))[0] == Result.VDI_EXIST

        assert listed(sheep, await sheep.control.volumes.list_vdis()) == [(TEST, "daily", True), (TEST + 1, "", False)]


async def test_resize_during_a_snapshot():
    """A header that was read before a snapshot makes the volume larger, and leaves the snapshot as it is."""
    async with machines() as world:
        sheep = await one_sheep(world)
        await sheep.new_vdi(b"test", size=16 * MiB)
        header = as_read(world, TEST)
        await sheep.snapshot(b"test", b"daily")
        header[VDI_SIZE_OFFSET : VDI_SIZE_OFFSET + 8] = (32 * MiB).to_bytes(8, "little")
        before = as_read(world, TEST)

        assert await write_header(sheep, TEST, 0, bytes(header)) == 0
        assert as_read(world, TEST) == before
        assert world.space.header(TEST + 1).vdi_size == 4 << 30, "it was larger already"
        header[VDI_SIZE_OFFSET : VDI_SIZE_OFFSET + 8] = (5 << 30).to_bytes(8, "little")
        assert await write_header(sheep, TEST, 0, bytes(header)) == 0
        assert (world.space.header(TEST).vdi_size, world.space.header(TEST + 1).vdi_size) == (16 * MiB, 5 << 30)


async def test_headers_out_of_date():
    """What a client writes back as it read it brings nothing back; what it cannot have any more is refused."""
    async with machines() as world:
        sheep = await one_sheep(world)
        await sheep.new_vdi(b"test", size=16 * MiB, copies=1)
        old = bytes(as_read(world, TEST))
        await set_tag(sheep, TEST, b"soon")
        await write_header(sheep, TEST, VDI_SIZE_OFFSET, (32 * MiB).to_bytes(8, "little"))
        await sheep.ask(Op.ALTER_VDI_COPY, VdiStateRequest(new_vid=TEST, copies=2))

        assert await write_header(sheep, TEST, 0, old) == 0
        header = world.space.header(TEST)
        assert (header.tag, header.vdi_size, header.nr_copies) == (b"soon", 32 * MiB, 2)
        await sheep.new_vdi(b"test", size=16 * MiB, base=TEST, snapid=1)
        assert world.space.header(TEST + 1).vdi_size == 32 * MiB, "nor does the child of a client that looked before"
        assert await write_header(sheep, TEST, 0, old) == Result.READONLY
        altered = await sheep.ask(Op.ALTER_VDI_COPY, VdiStateRequest(new_vid=TEST, copies=1))
        assert (altered.result, world.space.header(TEST).nr_copies) == (Result.READONLY, 2)
        await sheep.delete(b"test", b"soon")
        assert await write_header(sheep, TEST, 0, old) == Result.NO_VDI
