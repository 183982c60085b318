"""Copy-on-write: every node builds its own shard, with little memory, and all get the same content."""

from __future__ import annotations

import tracemalloc
from collections import Counter
from functools import partial

import anyio
import pytest
from tests.support.fakes.local_stores import checksummed

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.data.objects.copying import AHEAD, PIECE_BYTES
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.errors import ObjectNotFound, ShardCorrupt
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import data_oid
from sheepdog.wire.extensions import COPY_SHARD
from sheepdog.wire.opcodes import Op
from sheepdog_redundancy_ec import sheepdog_redundancy
from sheepdog_store_plain import sheepdog_object_store

from ..data_plane import planes, random_bytes
from .test_data_path_faults import answer_lost, intercept, wait_for

pytestmark = pytest.mark.anyio
MiB = 1 << 20
SNAPSHOT, CHILD = 0x10, 0x11
NEW = b"new!" * 1024
OLD = random_bytes(5, 3 * MiB)


@pytest.fixture
def make_summed(tmp_path):
    """``make_summed(number)``: a store with checksums."""

    def make(number):
        base = tmp_path / f"sheep{number}"
        (base / "obj").mkdir(parents=True)
        inner = sheepdog_object_store(StoreOptions((str(base / "obj"),)))
        made.append(checksummed(inner, ChecksumFiles(str(base), durable=False, boot_id="b")))
        return made[-1]

    made = []
    yield make
    for store in made:
        store.close()


def be_snapshot(sheep, *, shift=22):
    """Objects of SNAPSHOT do not change any more, and all have this size."""
    for plane in sheep:
        plane.state.block_size_shift = shift
        plane.placer._cache.clear()
        plane.state.vdis.snapshots.add(SNAPSHOT)


async def store_source(sheep, index, *, shift=22):
    """The object of the snapshot: something at both ends. Returns its bytes there."""
    for plane in sheep:
        plane.state.vdis.snapshots.discard(SNAPSHOT)
        plane.state.block_size_shift = shift
        plane.placer._cache.clear()
    oid = data_oid(SNAPSHOT, index)
    await sheep[0].objects.create(oid, 0, OLD)
    await sheep[0].objects.write(oid, (1 << shift) - MiB, OLD[:MiB])
    be_snapshot(sheep, shift=shift)
    return oid


def served(sheep, opcode):
    return sum(plane.stats.peer.by_opcode[opcode] for plane in sheep)


def copies_of(sheep, oid, offset=0, length=4 * MiB):
    """The distinct contents of the range on the replica nodes."""
    found = set()
    for plane in sheep:
        if plane.store.exists(ShardKey(oid)):
            data = bytearray(length)
            plane.store.read_into(ShardKey(oid), memoryview(data), offset_bytes=offset)
            found.add(bytes(data))
    return found


def expected(offset=8192):
    whole = bytearray(OLD + OLD[:MiB])
    whole[offset : offset + len(NEW)] = NEW
    return bytes(whole)


async def test_everybody_takes_its_own(make_summed):
    """With a local source, no object crosses the network, and no node has its 64 MiB in memory."""
    async with planes(3, make_summed, sheepdog_transport) as sheep:
        source = await store_source(sheep, 0, shift=26)
        target = data_oid(CHILD, 0)
        before = Counter({opcode: served(sheep, opcode) for opcode in (Op.READ_PEER, Op.CREATE_AND_WRITE_PEER)})

        tracemalloc.start()
        await sheep[1].objects.create(target, 8192, NEW, cow_oid=source)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()

        assert peak < 4 * MiB
        assert served(sheep, COPY_SHARD) == 2
        assert all(served(sheep, opcode) == count for opcode, count in before.items())
        assert copies_of(sheep, target, length=3 * MiB) == {expected()[: 3 * MiB]}
        assert copies_of(sheep, target, offset=63 * MiB, length=MiB) == {OLD[:MiB]}
        assert all(plane.store.summary(ShardKey(target)) for plane in sheep)


@pytest.mark.parametrize("count", [3, 6])
async def test_in_pieces(make_store, count):
    """Who has no source that is known to be right gets it in pieces, so little memory is enough for 64 MiB as well."""
    async with planes(count, make_store, sheepdog_transport, copies=3) as sheep:
        source = await store_source(sheep, 1, shift=26)
        target = data_oid(CHILD, 1)

        tracemalloc.start()
        await sheep[1].objects.create(target, 8192, NEW, cow_oid=source)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()

        assert peak < 32 * MiB  # of three replica nodes and their sources, in one process
        assert served(sheep, Op.READ_PEER) >= 2 * 64
        assert copies_of(sheep, target, length=3 * MiB) == {expected()[: 3 * MiB]}
        assert copies_of(sheep, target, offset=63 * MiB, length=MiB) == {OLD[:MiB]}


async def test_sources_that_differ(make_summed):
    """A write that died half-way may have left different copies of the source. Those of the new object are the same."""
    for index in range(4):
        async with planes(3, lambda number, index=index: make_summed(10 * index + number), sheepdog_transport) as sheep:
            source = await store_source(sheep, index)
            sheep[index % 3].store.write(ShardKey(source), b"half", offset_bytes=MiB, durable=False)
            target = data_oid(CHILD, index)

            await sheep[1].objects.create(target, 8192, NEW, cow_oid=source)

            (found,) = copies_of(sheep, target)
            with_half = expected()[:MiB] + b"half" + expected()[MiB + 4 :]
            assert found in (expected(), with_half)


async def test_a_source_that_may_be_outdated(make_summed):
    """No copy is made of a replica that its node has yet to check against an epoch."""
    async with planes(1, make_summed, sheepdog_transport, copies=1) as (sheep,):
        source, oid = await store_source([sheep], 0), data_oid(CHILD, 0)
        asked = []
        sheep.primary.shards.gate = lambda key: key.oid == source and not asked.append(key)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(partial(sheep.objects.create, oid, 8192, NEW, cow_oid=source))
            await wait_for(lambda: len(asked) > 2 or sheep.store.exists(ShardKey(oid)))
            assert not sheep.store.exists(ShardKey(oid))
            sheep.primary.shards.gate = None

        assert copies_of([sheep], oid) == {expected()}


async def test_a_corrupt_source(make_summed):
    """Bytes that a disk has changed are copied with the original checksums, so no client sees them."""
    async with planes(3, make_summed, sheepdog_transport) as sheep:
        source = await store_source(sheep, 0)
        target = data_oid(CHILD, 0)
        primary = next(plane for plane in sheep if plane.placer.placement(target).here)
        primary.store.engine.write(ShardKey(source), b"rot", offset_bytes=MiB, durable=False)

        await sheep[1].objects.create(target, 8192, NEW, cow_oid=source)

        with pytest.raises(ShardCorrupt):
            primary.store.read_into(ShardKey(target), memoryview(bytearray(4 * MiB)), offset_bytes=0)
        for plane in sheep:
            assert bytes(await plane.objects.read(target, 0, 4 * MiB)) == expected()


async def test_a_corrupt_source_without_another_way(make_summed):
    """A node that would read a corrupt replica gets an error, and the object comes from the intact ones."""
    async with planes(3, make_summed, sheepdog_transport) as sheep:
        source = await store_source(sheep, 0)
        target = data_oid(CHILD, 0)
        primary, other = sorted(sheep, key=lambda plane: not plane.placer.placement(target).here)[:2]
        primary.store.engine.write(ShardKey(source), b"rot", offset_bytes=MiB, durable=False)
        other.store.remove(ShardKey(source))

        await sheep[1].objects.create(target, 8192, NEW, cow_oid=source)

        assert copies_of(sheep, target) == {expected()}


@pytest.mark.parametrize("opcode", [COPY_SHARD, Op.READ_PEER])
async def test_lost_answers(make_store, opcode):
    """A connection breaks while shards are made: it is done again, and the first try does not undo later writes."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        source = await store_source(sheep, 0)
        target = data_oid(CHILD, 0)
        for plane in sheep:
            intercept(plane, opcode, answer_lost)

        with anyio.fail_after(30):
            await sheep[1].objects.create(target, 8192, NEW, cow_oid=source)
            await sheep[1].objects.write(target, 8192, NEW[::-1])

        assert copies_of(sheep, target) == {expected().replace(NEW, NEW[::-1])}


async def test_slow_copies_are_waited_for(make_store):
    """A large object may take longer than any other answer: the connection is not given up for that."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        source = await store_source(sheep, 0)
        target = data_oid(CHILD, 0)
        primary = next(plane for plane in sheep if plane.placer.placement(target).here)
        links = [primary.peers.link(plane.node.id) for plane in sheep if plane is not primary]
        late = []
        for plane in sheep:
            intercept(plane, COPY_SHARD, lambda *arguments: late.append(arguments))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: primary.objects.create(target, 8192, NEW, cow_oid=source))
            with anyio.fail_after(10):
                while len(late) < 2 or any(len(link._pending) != 1 for link in links):
                    await anyio.sleep(0.005)
            for link in links:
                link.check(primary.clock.monotonic() + 3600)
            await anyio.sleep(0.05)
            for original, connection, request in late:
                assert connection.open
                with connection._batcher:
                    original(connection, request)

        assert served(sheep, COPY_SHARD) == 2
        assert copies_of(sheep, target) == {expected()}


async def test_no_source(make_summed):
    """A copy of what does not exist says so, and leaves nothing."""
    async with planes(3, make_summed, sheepdog_transport) as sheep:
        be_snapshot(sheep)

        with pytest.raises(ObjectNotFound):
            await sheep[0].objects.create(data_oid(CHILD, 2), 0, b"x", cow_oid=data_oid(SNAPSHOT, 2))

        assert not any(plane.store.exists(ShardKey(data_oid(CHILD, 2))) for plane in sheep)


@pytest.mark.parametrize("shift", [22, 25])
async def test_strips(make_summed, shift):
    """Each shard is copied from its counterpart, parity too, so any two of three give the new object."""
    async with planes(3, make_summed, sheepdog_transport, factories=(sheepdog_redundancy(),)) as sheep:
        for plane in sheep:
            plane.state.copy_policy = 0x11
        source = await store_source(sheep, 0, shift=shift)
        target = data_oid(CHILD, 0)

        tracemalloc.start()
        await sheep[1].objects.create(target, 8192, NEW, cow_oid=source)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()

        assert peak < 3 * 2 * AHEAD * PIECE_BYTES + MiB  # each node's pieces in flight, at both ends, and the rest
        assert served(sheep, COPY_SHARD) == 2
        holders = sheep[0].placer.placement(target).replica_nodes
        for index in range(3):
            plane = next(plane for plane in sheep if plane.node.id == holders[index])
            strip = ShardKey(target, index)
            plane.store.remove(strip)
            data = bytes(await sheep[2].objects.read(target, 0, 3 * MiB))
            assert data == expected()[: 3 * MiB]
            await repaired(sheep, target)


async def repaired(sheep, oid):
    """Resyncs the object, which restores all its shards."""
    primary = next(plane for plane in sheep if plane.placer.placement(oid).here)
    results = []
    with primary.batcher:
        primary.primary.resync_here(oid, results.append)
    with anyio.fail_after(10):
        while not results:
            await anyio.sleep(0.005)
    assert results == [0]


@pytest.mark.parametrize("nodes", [3, 5], ids=["own source", "fetched source"])
@pytest.mark.parametrize(
    ("thin", "length", "writes"), [(True, 4096, 0), (True, 100, 0), (True, MiB, 2), (False, 4096, 2)]
)
async def test_a_small_write_travels_with_the_copy(make_summed, nodes, thin, length, writes):
    """In a thin cluster it needs no round trip of its own. A classic cluster may have nodes that would ignore it."""
    async with planes(nodes, make_summed, sheepdog_transport, copies=3, durable=True) as sheep:
        for plane in sheep:
            plane.state.flags |= ClusterFlag.THIN if thin else 0
        source, target, data = await store_source(sheep, 0), data_oid(CHILD, 0), random_bytes(6, length)
        before = served(sheep, Op.WRITE_PEER)

        await sheep[1].objects.create(target, 8200, data, cow_oid=source)

        whole = OLD + OLD[:MiB]
        assert served(sheep, Op.WRITE_PEER) - before == writes
        assert copies_of(sheep, target) == {whole[:8200] + data + whole[8200 + length :]}
