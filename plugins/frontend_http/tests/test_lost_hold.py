"""A sheep that briefly leaves the cluster loses its holds, and its requests continue afterwards."""

from __future__ import annotations

import pytest
import trio

from sheepdog.api import ClusterUnavailable
from sheepdog.testing.fakes.hypervolumes import MemoryHeldMap
from sheepdog_frontend_http.accounts import Account
from sheepdog_frontend_http.directory import Directory

from .world import BLOCK, Gateway, Volume, run, shrink


@pytest.fixture(autouse=True)
def losable(monkeypatch):
    """As in a real sheep, a map refuses its use after another sheep has held it."""

    def has(map_, block):
        if map_.turn != map_._table.turn:
            raise ClusterUnavailable("this sheep does not hold the volume any more")
        return block in map_._table.named

    monkeypatch.setattr(MemoryHeldMap, "has", has)
    shrink(monkeypatch)


def lose_holds_after(monkeypatch, world, owner, name, count, meanwhile):
    """When that call of the method has returned, all holds are lost, and ``meanwhile`` runs in another task."""
    method = getattr(owner, name)

    async def call(*words):
        nonlocal count
        result = await method(*words)
        count -= 1
        if not count:
            for table in world.storage._cluster.tables.values():
                table.holder, table.holds = None, 0
            async with trio.open_nursery() as nursery:
                nursery.start_soon(meanwhile)
        return result

    monkeypatch.setattr(owner, name, call)


@pytest.mark.parametrize("steps", [1, 2, 3], ids=["after the intent", "after the table", "after the map"])
def test_blocks_are_not_given_to_two_objects(monkeypatch, steps):
    """Another sheep has undone the allocation meanwhile, and has stored an object in the same blocks."""

    async def scenario(world):
        first, second = world.sheep
        left = steps

        def interrupted(method):
            async def call(owner, *words):
                nonlocal left
                await method(owner, *words)
                if owner._table.name.endswith("/allocator"):
                    left -= 1
                    if not left:
                        owner._table.holder, owner._table.holds = None, 0
                        assert (await world.put(second, "b", 3 * BLOCK)).status == 200

            return call

        monkeypatch.setattr(MemoryHeldMap, "add", interrupted(MemoryHeldMap.add))
        monkeypatch.setattr(Volume, "write", interrupted(Volume.write))
        await world.put(first, "a", 2 * BLOCK)
        assert left <= 0 and (await world.put(first, "c", 3 * BLOCK)).status == 200

        assert (await world.get(second, "b")).status == 200
        await world.check_end()

    run(0, scenario)


def test_a_deletion_that_another_sheep_has_repeated_counts_once(monkeypatch):
    """A count that is too low would let a bucket be deleted with its last object."""

    async def scenario(world):
        first, second = world.sheep
        for key in ("a", "b"):
            await world.put(first, key, BLOCK)

        async def meanwhile():
            assert (await world.delete(second, "a")).status == 204
            await world.tag(first, "b")

        lose_holds_after(monkeypatch, world, Directory, "place", 1, meanwhile)
        await world.delete(first, "a")

        assert (await first.ask("DELETE", "/box")).status == 409
        await world.check_end()

    run(0, scenario)


@pytest.mark.parametrize(
    ("method", "step", "count"),
    [("DELETE", "delete", 1), ("PUT", "create", 1), ("PUT", "create", 2)],
    ids=["half deleted", "half created", "not formatted"],
)
def test_a_bucket_that_another_sheep_has_created_stays(monkeypatch, method, step, count):
    """The volumes of a bucket are found by name, and the name belongs to the new bucket by now."""

    async def scenario(world):
        first, second = world.sheep
        if method == "PUT":
            await first.ask("DELETE", "/box")

        async def meanwhile():
            assert (await second.ask("PUT", "/box")).status == 200
            assert (await world.put(second, "a", BLOCK)).status == 200

        lose_holds_after(monkeypatch, world, Gateway, step, count, meanwhile)
        await first.ask(method, "/box")

        assert (await world.get(second, "a")).status == 200
        await world.check_end()

    run(0, scenario)


def test_an_account_that_has_got_a_bucket_stays(monkeypatch):
    """The account was empty when its deletion looked."""

    async def scenario(world):
        first, second = world.sheep
        await first.ask("DELETE", "/box")

        async def meanwhile():
            assert (await second.ask("PUT", "/box")).status == 200
            assert (await world.put(second, "a", BLOCK)).status == 200

        lose_holds_after(monkeypatch, world, Account, "pages", 1, meanwhile)
        await first.ask("DELETE", "/v1/s3")

        assert list(await world.list(second) or ()) == ["a"]

    run(0, scenario)
