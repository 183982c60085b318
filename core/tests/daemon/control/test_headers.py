"""Headers of many volumes in one answer."""

import pytest

from sheepdog.client.headers import volume_headers
from sheepdog.errors import ProtocolError
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.model.limits import VID_MAX
from sheepdog.wire.extensions import VID_RANGE, VOLUME_HEADER, VOLUME_HEADERS, VOLUME_HEADERS_HERE
from sheepdog.wire.results import Result

from .world import GiB, machines

pytestmark = pytest.mark.anyio
ROOM = 1000


async def headers(sheep, first=1, last=VID_MAX, *, room=ROOM):
    """As a client gets them."""
    response = await sheep.ask(VOLUME_HEADERS, VID_RANGE.pack(first, last), data_length=room * VOLUME_HEADER.size)
    return volume_headers(lambda opcode, **fields: response, first, last, room=room)


async def three(world, volumes):
    sheep = await world.start_all(0, 1, 2)
    await sheep[0].format(copies=3)
    return sheep, [(await sheep[0].new_vdi(b"v%d" % number, size=size))[1] for number, size in enumerate(volumes)]


async def test_all_volumes():
    """Every volume is there once, as its inode says, with how many objects it has and shares; deleted ones are not.
    Asking for many takes one request to each other sheep, and no object is read through the cluster."""
    async with machines() as world:
        sheep, vids = await three(world, [4 * GiB] * 20 + [100 * GiB, 4096 * GiB])
        world.space.poke(inode_oid(vids[0]), MAP_OFFSET + 4, vids[0].to_bytes(4, "little") + (5).to_bytes(4, "little"))
        for vid, last in zip(vids[-2:], (25_599, (1 << 20) - 1), strict=True):
            world.space.poke(inode_oid(vid), MAP_OFFSET + 4 * last, vid.to_bytes(4, "little"))
        await sheep[0].delete(b"v7")
        world.space.log.clear()
        asked = []
        call = sheep[1].call

        async def counting(node, request):
            asked.append(request.opcode)
            return await call(node, request)

        sheep[1].call = counting
        found = await headers(sheep[1])

        assert found.keys() == set(vids) - {vids[7]}
        for vid, told in found.items():
            assert told.header == world.space.header(vid)
            assert told.counts == {vids[0]: (1, 1), vids[-2]: (1, 0), vids[-1]: (1, 0)}.get(vid, (0, 0))
        assert [vid for vid, *_ in await sheep[1].control.volumes.list_vdis()] == sorted(found)  # what front ends list
        assert asked == [VOLUME_HEADERS_HERE] * 4
        assert not world.space.log


async def test_a_range():
    """Only what is asked for is told, and it must fit."""
    async with machines() as world:
        sheep, vids = await three(world, [GiB] * 9)
        vids.sort()

        assert sorted(await headers(sheep[0], vids[2], vids[4])) == vids[2:5]
        assert await headers(sheep[0], room=8) is None
        assert (await sheep[0].ask(VOLUME_HEADERS, b"")).result == Result.INVALID_PARMS
        assert (await sheep[0].ask(VOLUME_HEADERS_HERE, body=b"123")).result == Result.INVALID_PARMS


async def test_what_is_not_told():
    """Volumes are left out if their primary is silent, has not checked its inodes yet, or lacks the inode.

    The client then reads them itself. The objects of a hypervolume are not counted.
    """
    async with machines() as world:
        sheep, _ = await three(world, [GiB] * 20)
        _, hyper = await sheep[0].new_vdi(b"hyper", size=GiB, store_policy=1)
        assert (await headers(sheep[0]))[hyper].counts is None
        everything = set(await headers(sheep[0]))
        sheep[1].control.headers._backend.recovery.running = True
        some = set(await headers(sheep[0]))
        assert some < everything
        world.cut.add(sheep[2].node.id)
        fewer = set(await headers(sheep[0]))
        assert fewer < some
        lost = min(fewer)
        del world.space.pages[inode_oid(lost)]

        assert set(await headers(sheep[0])) == fewer - {lost}


def test_malformed():
    """An answer of another length is refused."""

    class Answer:
        result = 0
        body = b"123"

    with pytest.raises(ProtocolError):
        volume_headers(lambda opcode, **fields: Answer, 1, 2, room=1)
