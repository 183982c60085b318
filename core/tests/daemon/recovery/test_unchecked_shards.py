"""A slow node has yet to mark stale a shard that has missed the writes of an epoch. No node may use that shard."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import Mock

import anyio
import pytest

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.repair.scrub.inspector import Inspector
from sheepdog.errors import SheepdogError
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.testing.kits.transport import until
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from ..data_plane import random_bytes
from ..recovery_world import world
from .test_returned_strips import TWO_ONE, make_store

pytestmark = pytest.mark.anyio
OLD, NEW = random_bytes(1, 512), random_bytes(2, 512)


@asynccontextmanager
async def unchecked(slow, *, coded=False):
    """An object has moved to other nodes, was written there, and is back. Afterwards it must have that write."""
    copies, policy = (3, TWO_ONE) if coded else (2, 0)
    everybody = range(2 * copies)
    async with world(2 * copies, make_store, copies=copies, factories=(sheepdog_redundancy(),), policy=policy) as w:
        oid = w.object_on(*range(copies), copies=copies, ordered=1)
        go, aside = anyio.Event(), w.sheep[slow].recovery._marker
        await w.sheep[0].objects.create(oid, 0, OLD)
        check = aside.check

        async def late(lifted):
            await go.wait()
            await check(lifted)

        aside.check = late
        await w.change(*everybody, storing=everybody[copies:])
        await w.sheep[copies].objects.write(oid, 0, NEW)
        await w.change(*everybody)
        await until(lambda: sum(bool(plane.shards.gate) for plane in w.sheep) == 1, "the others to check")
        yield w, oid
        go.set()
        await w.recovered()

        assert [bytes(await plane.objects.read(oid, 0, 512)) == NEW for plane in w.sheep] == [True] * len(w.sheep)


async def test_equal_stale_version():
    """A node does not make its stale replica live because it equals that one."""
    async with unchecked(1) as (w, oid):
        await w.sheep[0].recovery.fetched(oid, REPLICA)


@pytest.mark.parametrize("coded", [False, True])
async def test_resync(coded):
    """As the primary, the slow node neither copies its shard to the others nor computes theirs from it."""
    async with unchecked(0, coded=coded) as (w, oid):
        plane = w.sheep[0]
        await result_of(plane.batcher, partial(plane.primary.resync_here, oid))


async def test_scrub():
    """The shard does not take part in a comparison, in which it would be the only one that is not missing."""
    async with unchecked(0) as (w, oid):
        plane = w.sheep[0]
        inspector = Inspector(plane.state, plane.shards, plane.peers, plane.executor)

        with pytest.raises(SheepdogError):
            await inspector.inspect(ShardKey(oid))


@pytest.mark.parametrize(("change", "arguments"), [("write_map", (MAP_OFFSET, b"\1\0\0\0")), ("decref", (1, 0))])
async def test_read_before_a_write(monkeypatch, change, arguments):
    """A map or a ledger is not read for a change, which could write outdated bytes back after the check."""
    async with unchecked(0) as (w, oid):
        plane = w.sheep[0]
        start = partial(getattr(plane.gateway.changes.references, change), oid, *arguments, plane.placer.placement(oid))
        with monkeypatch.context() as patch:
            patch.setattr(plane.shards, "store", store := Mock(wraps=plane.shards.store))

            assert await result_of(plane.batcher, start) == Result.NETWORK_ERROR
            assert not (store.read_into.called or store.try_read_into.called)


async def test_replaced_recovery_waits_for_an_unchecked_shard():
    """It reads a block map of which this node has the only replica. So the check must not wait for that recovery."""
    async with world(2, make_store) as w:
        plane, lost, inode = w.sheep[0], w.object_on(1, 0), w.object_on(0, 1)
        reached, go = anyio.Event(), anyio.Event()

        async def again(*_):
            reached.set()
            await go.wait()
            return bytes(await plane.objects.read(inode, 0, 512)) == OLD

        plane.recovery._references.again = again
        w.put(1, lost, NEW)
        await w.change(0, 1)
        await reached.wait()
        await until(lambda: not w.sheep[1].recovery.status().in_recovery, "the other node to recover")
        w.put(0, inode, OLD)
        await w.change(0, 1, storing=[1])
        await w.change(0, 1)
        go.set()

        await w.recovered()

        assert w.holders(lost) == w.holders(inode) == [0, 1]
