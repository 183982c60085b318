"""Nodes die during a write to an erasure-coded object, and return before the object is rebuilt."""

from __future__ import annotations

from functools import partial
from itertools import permutations

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.repair.recovery.transfer.resyncer import Resyncer
from sheepdog.testing.kits.transport import until
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from ..data_plane import random_bytes
from ..recovery_world import world

pytestmark = pytest.mark.anyio
TWO_ONE = 0x11
OLD = random_bytes(1, 512)
NEW = OLD[:200] + random_bytes(2, 100) + OLD[300:]


def make_store(number):
    return MemoryStore(StoreOptions((f"/d{number}",)), MemoryMedium())


async def content_after(monkeypatch, reached, *absences, resynced=None):
    """A write reaches some nodes. In each of the next epochs some nodes are absent, and then all are back.

    :param resynced: the numbers of the absences in which the write is resolved, if not all.
    """
    async with world(4, make_store, copies=3, factories=(sheepdog_redundancy(),), policy=TWO_ONE) as made:
        oid = made.object_on(0, 1, 2, copies=3)
        await made.sheep[0].objects.create(oid, 0, OLD)
        await made.sheep[0].objects.write(oid, 0, OLD)
        placement = made.sheep[0].placer.placement(oid)
        sequence = made.sheep[0].divergent.begin(oid)
        number = made.sheep[0].gateway.striped.undo.number(sequence)
        for index, _, strip in placement.scheme.split(NEW, offset_bytes=0):
            if index in reached:
                plane = made.sheep[index]
                change = (ShardKey(oid, index), ((0, strip),), number, 0, sequence, placement.replica_nodes)
                assert await result_of(plane.batcher, partial(plane.gateway.striped.undo.write, *change)) == 0

        async def too_slow(*_, **__):
            return Result.NETWORK_ERROR

        with monkeypatch.context() as patch:
            patch.setattr(Resyncer, "push_shard", too_slow)
            patch.setattr(Resyncer, "_push_patch", too_slow)
            for at, absent in enumerate(absences):
                await made.change(*(member for member in range(4) if member not in absent))
                plane = made.sheep[max({0, 3} - absent)]
                if resynced is None or at in resynced:
                    await result_of(plane.batcher, partial(plane.recovery.request_resync, oid))
            await made.change(0, 1, 2, 3)
        await made.recovered()
        return bytes(await made.sheep[3].objects.read(oid, 0, 512))


@pytest.mark.parametrize("absent", range(3))
async def test_one_missed_it(monkeypatch, absent):
    """The other nodes have decided that the write stays, so the old shard is not mixed with theirs."""
    assert await content_after(monkeypatch, {0, 1, 2} - {absent}, {absent}) == NEW


@pytest.mark.parametrize(("absent", "later"), list(permutations(range(3), 2)))
async def test_another_goes_later(monkeypatch, absent, later):
    """Of two that were away, the one counts that was there for the decision."""
    assert await content_after(monkeypatch, {0, 1, 2} - {absent}, {absent}, {absent, later}) == NEW


@pytest.mark.parametrize("present", range(3))
async def test_too_few_to_decide(monkeypatch, present):
    """The only node that has the write can still roll it back when the others return."""
    assert await content_after(monkeypatch, {present}, {0, 1, 2} - {present}) == OLD


@pytest.mark.parametrize("absent", range(3))
async def test_only_the_absent_one_has_it(monkeypatch, absent):
    """The change does not come true in part with its return."""
    assert await content_after(monkeypatch, {absent}, {absent}) == OLD


async def test_marked_and_removed():
    """A node drops its resync mark for an object that no longer exists."""
    async with world(3, make_store, copies=3, factories=(sheepdog_redundancy(),), policy=TWO_ONE) as made:
        divergent = made.sheep[1].divergent
        divergent.oids[made.object_on(0, 1, 2, copies=3)] = None
        await until(lambda: not made.sheep[1].resync_scheduler.busy, "the primary to answer")

        assert not divergent.oids


async def test_a_shard_that_became_stale_in_the_current_epoch():
    """That happens to a disk that the operator accepts after a shutdown of the cluster. The shard is made live."""
    async with world(3, make_store, copies=3, factories=(sheepdog_redundancy(),), policy=TWO_ONE) as made:
        oid = made.object_on(0, 1, 2, copies=3)
        await made.sheep[0].objects.create(oid, 0, OLD)
        plane = made.sheep[1]
        await plane.recovery.retire_all(plane.state.epoch)

        assert await result_of(plane.batcher, partial(plane.recovery.request_resync, oid)) == 0

        assert plane.shards.store.exists(ShardKey(oid, 1))


async def test_a_node_without_the_write_proves_that_no_other_followed(monkeypatch):
    """For one epoch, the node that has missed the write takes the place of another. It gets no shard then."""
    assert await content_after(monkeypatch, {0, 1}, {1, 3}, {2, 3}, {3}, resynced=(1,)) == NEW
