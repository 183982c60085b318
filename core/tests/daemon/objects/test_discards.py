"""Parts of objects are discarded through several gateways: space comes back, and no write is lost over it."""

from __future__ import annotations

import random
from contextlib import nullcontext

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.services import completed
from sheepdog.errors import ObjectNotFound
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import REFS_OFFSET, InodeHeader, map_offset
from sheepdog.wire.results import Result, error_for
from sheepdog_redundancy_ec import sheepdog_redundancy

from ..data_plane import planes, random_bytes

pytestmark = pytest.mark.anyio
VID, INDEX = 0x123456, 5
OID, INODE = data_oid(VID, INDEX), inode_oid(VID)
OBJECT = 4 << 20
FOUR_TWO = 0x22


async def discard(plane, offset, length, oid=OID):
    """:raises ObjectNotFound: there is no such object, perhaps because this was the last of it."""

    def start(done):
        with plane.batcher:
            plane.gateway.submit_discard(
                oid, offset, length, lambda result, _: done(error_for(result) if result else None, None)
            )

    await completed(start)


async def make_object(sheep, data, *, owner=VID, reference=(0, 0), store_policy=0):
    """The volume exists with this one object."""
    header = InodeHeader(name=b"v", vdi_size=1 << 30, vdi_id=VID, block_size_shift=22, store_policy=store_policy)
    await sheep[0].objects.create(INODE, 0, header.pack())
    await sheep[0].objects.create(OID, 0, data)
    await sheep[0].objects.write(INODE, map_offset(INDEX), owner.to_bytes(4, "little"))
    pair = b"".join(number.to_bytes(4, "little") for number in reference)
    await sheep[0].objects.write(INODE, REFS_OFFSET + 8 * INDEX, pair)


async def entry(plane):
    return int.from_bytes(await plane.objects.read(INODE, map_offset(INDEX), 4), "little")


def holders(sheep):
    return [plane for plane in sheep if any(key.oid == OID for key in plane.store.keys())]  # noqa: SIM118


async def test_pieces_free_an_object(make_store):
    """Pieces in any order, through any gateway: each becomes zeros, and with the last one the volume has a hole."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        content = bytearray(random_bytes(1, OBJECT))
        await make_object(sheep, bytes(content))
        pieces = list(range(0, OBJECT, 256 << 10))
        random.Random(2).shuffle(pieces)

        for number, at in enumerate(pieces[:-1]):
            await discard(sheep[number % 3], at, 256 << 10)
            content[at : at + (256 << 10)] = bytes(256 << 10)
        assert bytes(await sheep[0].objects.read(OID, 0, OBJECT)) == content
        assert await entry(sheep[1]) == VID
        with pytest.raises(ObjectNotFound):
            await discard(sheep[1], pieces[-1], 256 << 10)

        assert await entry(sheep[2]) == 0
        assert not holders(sheep)


async def test_strips(make_store):
    """Whole stripes of zeros are zeros in every shard, so all nodes free the space, parity included."""
    factories = (sheepdog_redundancy(),)
    async with planes(6, make_store, sheepdog_transport, copies=6, factories=factories) as sheep:
        for plane in sheep:
            plane.state.copy_policy = FOUR_TWO
        content = random_bytes(1, OBJECT)
        await make_object(sheep, content)
        before = [plane.store.usage().used_bytes for plane in sheep]

        await discard(sheep[3], 1000, 2 << 20)

        expected = content[:1000] + bytes(2 << 20) + content[1000 + (2 << 20) :]
        assert bytes(await sheep[1].objects.read(OID, 0, OBJECT)) == expected
        for plane, used in zip(sheep, before, strict=True):
            assert used - plane.store.usage().used_bytes >= 500 << 10
        await discard(sheep[0], 0, 1000)
        with pytest.raises(ObjectNotFound):
            await discard(sheep[2], 2 << 20, 2 << 20)
        assert await entry(sheep[2]) == 0
        assert not holders(sheep)


@pytest.mark.parametrize("kind", ["shared", "hypervolume", "foreign"])
async def test_objects_that_stay(make_store, kind):
    """An object that a child counts on stays, and the entry of a volume that names another owner is not touched."""
    async with planes(2, make_store, sheepdog_transport) as sheep:
        options = {"shared": {"reference": (0, 1)}, "hypervolume": {"store_policy": 1}, "foreign": {"owner": 7}}[kind]
        await make_object(sheep, b"x" * 4096, **options)

        if kind == "hypervolume":
            await discard(sheep[0], 0, 4096)
        else:
            with pytest.raises(ObjectNotFound):
                await discard(sheep[0], 0, 4096)

        assert await entry(sheep[0]) == {"shared": 0, "hypervolume": VID, "foreign": 7}[kind]
        assert len(holders(sheep)) == 2


async def test_removed_meanwhile(make_store):
    """The volume frees the whole object while parts of it are being discarded, and no request waits for ever."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        for seed in range(10):
            await make_object(sheep, random_bytes(seed, OBJECT))

            async def piece(plane, at):
                with pytest.raises(ObjectNotFound):
                    for _ in range(100):
                        await discard(plane, at, 1 << 20)

            with anyio.fail_after(20):
                async with anyio.create_task_group() as tasks:
                    for number in range(4):
                        tasks.start_soon(piece, sheep[number % 3], number << 20)
                    await anyio.sleep(0.001 * seed)
                    await sheep[1].objects.write(INODE, map_offset(INDEX), bytes(4))

            assert await entry(sheep[0]) == 0
            assert not holders(sheep)


async def test_removal_waits_for_a_discard(make_store):
    """A removal is not answered while a discard of a part has the object, and its other data can still be read."""
    async with planes(1, make_store, sheepdog_transport) as (plane,):
        await make_object([plane], b"x" * 8192)
        held, answers = [], []
        with plane.batcher:
            plane.primary.queues.enter(OID, held.append, lambda _: None)
            plane.gateway.submit_discard(OID, 4096, 4096, lambda *_: None)
            plane.gateway.submit_remove(OID, lambda result: answers.append((result, holders([plane]))))
            held[0](0)
        with anyio.fail_after(20):
            while not answers:
                await anyio.sleep(0.01)

        assert answers == [(0, [])]


@pytest.mark.parametrize("seed", range(3))
async def test_writes_meanwhile(make_store, seed):
    """Whatever was written and answered is there in the end, though discards free the object again and again."""
    rng = random.Random(seed)
    size = 64 << 10
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await make_object(sheep, b"")
        making = anyio.Lock()

        async def write(plane, at, data):
            """As a gateway does it: where there is no object any more, one is made, then named in the map."""
            while True:
                try:
                    await plane.objects.write(OID, at, data)
                    return
                except ObjectNotFound:
                    pass
                async with making:
                    if not await entry(plane):
                        await plane.objects.create(OID, at, data)
                        await plane.objects.write(INODE, map_offset(INDEX), VID.to_bytes(4, "little"))
                        return

        async def use(number):
            """A slice of the object: written, read, discarded."""
            at = number * size
            plane = sheep[number % 3]
            for turn in range(15):
                data = bytes([turn + 1]) * size
                await write(plane, at, data)
                await anyio.sleep(rng.random() / 500)
                assert bytes(await plane.objects.read(OID, at, size)) == data, f"seed {seed} slice {number}"
                try:
                    await discard(plane, at, size)
                except ObjectNotFound:
                    assert await entry(plane) in (0, VID)

        with anyio.fail_after(60):
            async with anyio.create_task_group() as tasks:
                for number in range(4):
                    tasks.start_soon(use, number)

        assert await entry(sheep[0]) == 0
        assert not holders(sheep)


@pytest.mark.parametrize("refusing", [0, 1], ids=["primary", "replica"])
async def test_failed_clearing_of_the_entry(make_store, monkeypatch, refusing):
    """A map write that one node refuses may stand. The gateway hears of that hole, or its next writes would be lost."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await make_object(sheep, b"x" * 4096)
        placement = sheep[0].placer.placement(INODE)
        plane = next(plane for plane in sheep if plane.node.id == placement.replica_nodes[refusing])
        plane.placer.placement(INODE).writes_well = False
        monkeypatch.setattr(plane.gateway.shards, "try_write", lambda *_: Result.NO_SPACE)

        with pytest.raises(ObjectNotFound) if refusing else nullcontext():
            await discard(sheep[0], 0, 4096)

        assert await entry(sheep[0]) == (0 if refusing else VID)
