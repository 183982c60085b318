"""Rollbacks of erasure-coded writes beside other writes, reads, corrupt blocks and wrong clocks."""

from __future__ import annotations

import threading
from functools import partial
from unittest.mock import AsyncMock, Mock

import anyio
import pytest
from tests.support.fakes.local_stores import checksummed

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects import striped_undo
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.repair.recovery.transfer.resyncer import Resyncer
from sheepdog.errors import SheepdogError, StoreFull
from sheepdog.testing.kits.transport import until
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from ..data_plane import random_bytes
from ..recovery_world import world
from .test_returned_strips import TWO_ONE, make_store

pytestmark = pytest.mark.anyio
OLD, NEW, NEWER = (random_bytes(seed, 8192) for seed in range(3))


def two_one(count, make_store=make_store):
    return world(count, make_store, copies=3, factories=(sheepdog_redundancy(),), policy=TWO_ONE)


def begin(made, oid, content, primary=0):
    """Starts a write, and returns a function that delivers it to the nodes of some shards."""
    plane = made.sheep[primary]
    placement, undo = plane.placer.placement(oid), plane.gateway.striped.undo
    sequence = plane.divergent.begin(oid)
    strips = placement.scheme.split(content, offset_bytes=0)

    async def deliver(*indexes):
        results = []
        for index in indexes:
            holder = next(one for one in made.sheep if one.node.id == placement.replica_nodes[index])
            change = (ShardKey(oid, index), ((0, strips[index].data),), undo.number(sequence), undo.start, sequence)
            write = partial(holder.gateway.striped.undo.write, *change, placement.replica_nodes)
            results.append(await result_of(holder.batcher, write))
        return results

    return deliver


async def test_former_primary_decides_nothing():
    """A read that has waited in the queue of a former primary does not roll back a write of the present one."""
    async with two_one(4) as made:
        oid = made.object_on(3, 0, 1, copies=3)
        await made.change(0, 1, 2)
        await made.recovered()
        former, waiting = made.sheep[0], []
        await former.objects.create(oid, 0, OLD)
        former.primary.queues.enter(oid, waiting.append, lambda _: None)
        results = []
        former.gateway.striped.read_computed(
            oid, 0, 512, former.placer.placement(oid), lambda *end: results.append(end)
        )
        await made.change(0, 1, 2, 3)
        await made.recovered()
        await made.sheep[3].objects.write(oid, 0, OLD)
        deliver = begin(made, oid, NEW, primary=3)

        assert await deliver(0) == [0]
        with former.batcher:
            former.divergent.oids[oid] = None
            waiting[0](0)
            del former.divergent.oids[oid]
        await until(lambda: results, "the read to end")
        assert await deliver(1, 2) == [0, 0]

        assert bytes(await made.sheep[2].objects.read(oid, 0, len(NEW))) == NEW


async def test_clock_went_back():
    """The primary has restarted in the same epoch, with an earlier time. Its interrupted write is rolled back."""
    async with two_one(3) as made:
        oid = made.object_on(0, 1, 2, copies=3)
        primary, undo = made.sheep[0], made.sheep[0].gateway.striped.undo
        undo.start = 2000
        await primary.objects.create(oid, 0, OLD)
        await primary.objects.write(oid, 0, OLD)
        undo.start, undo._base = 1000, undo._base ^ 1 << 40
        assert await result_of(primary.batcher, partial(undo.introduce, [one.node.id for one in made.sheep])) == 0
        await begin(made, oid, NEW)(0, 2)

        await made.change(1, 2)
        await made.recovered()

        assert bytes(await made.sheep[1].objects.read(oid, 0, len(OLD))) == OLD


async def test_returning_node_repeats_a_rollback(monkeypatch):
    """The object could not be resynced without it, and the primary has stopped waiting for the write meanwhile."""
    async with two_one(3) as made:
        oid, primary = made.object_on(0, 1, 2, copies=3), made.sheep[0]
        await primary.objects.create(oid, 0, OLD)
        await primary.objects.write(oid, 0, OLD)
        await begin(made, oid, NEW)(0, 2)
        with monkeypatch.context() as hanging:
            hanging.setattr(primary.gateway.striped.undo, "resolved", AsyncMock(return_value=Result.NETWORK_ERROR))
            primary.divergent.end(primary.divergent.low_water, complete=False)
            await made.change(0, 2)
            await made.change(0, 1)
        await until(lambda: oid in primary.divergent.hopeless and not primary.divergent.in_flight, "the release")

        await made.change(0, 1, 2)
        await made.recovered()

        assert bytes(await made.sheep[1].objects.read(oid, 0, len(OLD))) == OLD


async def resolve_without_a_node(made, *reached):
    """A write reaches those shards, and is resolved without the first node. Nothing is rebuilt before that returns."""
    oid = made.object_on(0, 1, 2, copies=3)
    await made.sheep[0].objects.create(oid, 0, OLD)
    await made.sheep[0].objects.write(oid, 0, OLD)
    await begin(made, oid, NEW)(*reached)
    with pytest.MonkeyPatch.context() as hanging:
        hanging.setattr(Resyncer, "_restore_shards", AsyncMock(return_value=Result.NETWORK_ERROR))
        await made.change(1, 2)
        await until(lambda: oid in made.sheep[2].gateway.striped.undo.memory.missed, "the decision")
        await made.change(2)
    await made.change(0, 2)
    return oid


async def test_returning_node_lacks_a_kept_write():
    """Its shard and a new one would decode to garbage, so the object waits for the third node."""
    async with two_one(3) as made:
        oid = await resolve_without_a_node(made, 1, 2)

        with pytest.raises(SheepdogError):
            await made.sheep[2].objects.read(oid, 0, len(NEW))
        await made.change(0, 1, 2)
        await made.recovered()

        assert bytes(await made.sheep[0].objects.read(oid, 0, len(NEW))) == NEW
        assert not any(one.gateway.striped.undo.memory.missed for one in made.sheep)


@pytest.mark.parametrize(("reached", "content"), [((0, 1, 2), NEW), ((0, 1), OLD)], ids=["kept", "rolled back"])
async def test_returning_node_has_a_resolved_write(reached, content):
    """Its undo record shows that, so its shard is used, after a rollback if the others have made one."""
    async with two_one(3) as made:
        oid = await resolve_without_a_node(made, *reached)

        assert bytes(await made.sheep[2].objects.read(oid, 0, len(NEW))) == content


async def test_stale_shard_is_not_read_during_its_rollback(monkeypatch):
    """A node returns with an interrupted write, and its shard lacks a later one. The rollback makes that shard live."""
    async with two_one(3) as made:
        oid = made.object_on(0, 1, 2, copies=3)
        await made.sheep[0].objects.create(oid, 0, OLD)
        await made.sheep[0].objects.write(oid, 0, OLD)
        plane, key = made.sheep[1], ShardKey(oid, 1)
        outdated = made.content(1, oid, 1)
        await made.sheep[0].objects.write(oid, 8192, NEWER)
        await begin(made, oid, NEW)(1)
        made.put(1, oid, outdated, 1)
        plane.store.retire(key, 1)
        revived, go, retire = threading.Event(), threading.Event(), plane.store.retire
        monkeypatch.setattr(plane.store, "retire", lambda *what: (revived.set(), go.wait(5), retire(*what)))
        undo = plane.gateway.striped.undo
        with plane.batcher:
            undo.decide(oid, undo.memory.records[oid].number, False, lambda *_: None)
        await until(revived.is_set, "the rollback")

        try:
            found = [bytes(await one.objects.read(oid, 8192, len(NEWER))) for one in made.sheep]
        finally:
            go.set()

        assert found == [NEWER] * 3


async def test_shard_that_is_live_for_its_rollback_is_still_missing(monkeypatch):
    """The node lists its objects at that moment. Its recovery must not end without the shard."""
    async with two_one(3) as made:
        oid = made.object_on(0, 1, 2, copies=3)
        await made.sheep[0].objects.create(oid, 0, OLD)
        await begin(made, oid, NEW)(1)
        plane, key = made.sheep[1], ShardKey(oid, 1)
        plane.store.retire(key, 1)
        revived, go, retire = threading.Event(), threading.Event(), plane.store.retire
        monkeypatch.setattr(plane.store, "retire", lambda *what: (revived.set(), go.wait(5), retire(*what)))
        undo = plane.gateway.striped.undo
        with plane.batcher:
            undo.decide(oid, undo.memory.records[oid].number, False, lambda *_: None)
        await until(revived.is_set, "the rollback")

        try:
            plane.recovery.membership_changed(plane.state.ring, False)
            await until(lambda: plane.recovery.status().total or not plane.recovery.status().unfinished, "the list")
            with anyio.move_on_after(0.3):  # a recovery that does not wait for the rollback ends meanwhile
                await until(lambda: not plane.recovery.status().unfinished, "the end")
        finally:
            go.set()
        await until(lambda: not (plane.recovery.status().unfinished or undo.is_half_way(oid)), "the recovery")

        assert plane.store.exists(key)


async def test_rollback_that_waits_for_space(monkeypatch):
    """The primary's low-water mark passes the write meanwhile. The last shard is still rolled back like the others."""
    async with two_one(3) as made:
        oid, primary = made.object_on(0, 1, 2, copies=3), made.sheep[0]
        await primary.objects.create(oid, 0, OLD)
        await primary.objects.write(oid, 0, OLD)
        resolve = partial(result_of, primary.batcher, partial(primary.gateway.striped.undo.resolve, oid, 2))
        await begin(made, oid, NEW)(0, 1)
        with monkeypatch.context() as patch:
            patch.setattr(striped_undo, "put_back", Mock(side_effect=StoreFull("full")))
            assert await resolve() == Result.NO_SPACE
        primary.divergent.end(primary.divergent.low_water, True)

        assert await resolve() == Result.SUCCESS
        assert bytes(await made.sheep[2].objects.read(oid, 0, len(OLD))) == OLD


@pytest.fixture
def with_checksums(tmp_path):
    def make(number):
        (base := tmp_path / str(number)).mkdir()
        return checksummed(make_store(number), ChecksumFiles(str(base), durable=False, boot_id="b"))

    return make


def spoil(made, oid, *indexes):
    for index in indexes:
        made.sheep[index].store.engine.write(ShardKey(oid, index), b"rotten", offset_bytes=100, durable=False)


async def test_interrupted_write_to_a_corrupt_block(with_checksums):
    """Its old content is unknown, so it could not be rolled back. The shard is rebuilt before it takes a write."""
    async with two_one(3, with_checksums) as made:
        oid = made.object_on(0, 1, 2, copies=3)
        await made.sheep[0].objects.create(oid, 0, OLD)
        await made.sheep[0].objects.write(oid, 0, OLD)
        spoil(made, oid, 1)
        await begin(made, oid, NEW)(0, 1)

        made.sheep[0].divergent.oids[oid] = None
        assert await result_of(made.sheep[0].batcher, partial(made.sheep[0].primary.resync_here, oid)) == Result.SUCCESS

        assert bytes(await made.sheep[2].objects.read(oid, 0, len(OLD))) == OLD


@pytest.mark.parametrize("marked", [False, True])
async def test_write_to_blocks_beyond_repair(with_checksums, marked):
    """With too few intact shards for a rebuild, a write still replaces the corrupt blocks, also after a crash."""
    async with two_one(3, with_checksums) as made:
        oid = made.object_on(0, 1, 2, copies=3)
        await made.sheep[0].objects.create(oid, 0, OLD + NEWER)
        spoil(made, oid, 0, 1)
        if marked:
            made.sheep[0].divergent.oids[oid] = None

        with anyio.fail_after(10):
            await made.sheep[2].objects.write(oid, 0, NEW)

        assert bytes(await made.sheep[2].objects.read(oid, 0, 2 * len(NEW))) == NEW + NEWER
