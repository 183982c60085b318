"""Changes of an erasure-coded object are made in the order in which they came."""

from __future__ import annotations

import anyio
import pytest

from sheepdog.model.ids import data_oid
from sheepdog.testing.kits.transport import until

from ..recovery_world import VID
from .test_striped import PART, TWO_ONE, striped_world

pytestmark = pytest.mark.anyio


async def test_later_writes_do_not_overtake():
    """A write that comes after a creation was asked for is done after it, though an earlier round still waits."""
    async with striped_world(3, TWO_ONE) as made:
        oid = made.object_on(0, copies=3)
        plane = made.sheep[0]
        await plane.objects.create(oid, 0, b"first")
        release = []
        plane.primary.queues.enter(oid, release.append, lambda result: None)
        results = {}

        async def do(name, change, *arguments):
            await change(oid, *arguments)
            results[name] = True

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(do, "early", plane.objects.write, 0, b"early")
            await anyio.sleep(0.05)
            tasks.start_soon(do, "anew", plane.objects.create, 0, b"anew ")
            await anyio.sleep(0.05)
            tasks.start_soon(do, "late", plane.objects.write, 512, b"late")
            await anyio.sleep(0.05)
            assert results == {}
            with plane.batcher:
                release[0](0)

        assert bytes(await plane.objects.read(oid, 0, 5)) == b"anew "
        assert bytes(await plane.objects.read(oid, 512, 4)) == b"late"


async def test_writes_are_not_overtaken():
    """A write that waits for the next round is made before a discard that came after it."""
    async with striped_world(3, TWO_ONE) as made:
        oid = made.object_on(0, copies=3)
        plane = made.sheep[0]
        await plane.objects.create(oid, 0, b"1" * PART)
        results = []
        with plane.batcher:
            for content in (b"2", b"3"):
                plane.gateway.submit_write(oid, 0, content * 4096, lambda result, _: results.append(result))
            plane.gateway.submit_discard(oid, 0, 4096, lambda result, _: results.append(result))
        await until(lambda: len(results) == 3, "all changes")

        assert results == [0, 0, 0]
        assert bytes(await plane.objects.read(oid, 0, 4096)) == bytes(4096)


async def test_many_that_are_refused():
    """Thousands of changes wait in one queue, and each ends as soon as it begins: all are answered, in order."""
    async with striped_world(3, TWO_ONE) as made:
        primary, oid = made.sheep[0].primary, data_oid(VID, 0)
        release, results = [], []
        primary.queues.enter(oid, release.append, lambda result: None)
        for number in range(4000):
            primary.queues.enter(oid, lambda finish, number=number: finish(number), results.append)
        release[0](0)

        assert results == list(range(4000))
        assert oid not in primary.queues
