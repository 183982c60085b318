"""A sheep that leaves the cluster for a moment loses its hold of the allocator, and its requests go on afterwards."""

from __future__ import annotations

import pytest

from sheepdog.api import ClusterUnavailable
from sheepdog.testing.fakes.hypervolumes import MemoryHeldMap

from .world import BLOCK, Volume, run, shrink


@pytest.mark.parametrize("steps", [1, 2, 3], ids=["after the intent", "after the table", "after the map"])
def test_blocks_are_not_given_to_two_objects(monkeypatch, steps):
    """Another sheep has undone the allocation meanwhile, and has stored an object in the same blocks."""
    shrink(monkeypatch)

    def has(map_, block):
        if map_.turn != map_._table.turn:
            raise ClusterUnavailable("this sheep does not hold the volume any more")
        return block in map_._table.named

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

        monkeypatch.setattr(MemoryHeldMap, "has", has)
        monkeypatch.setattr(MemoryHeldMap, "add", interrupted(MemoryHeldMap.add))
        monkeypatch.setattr(Volume, "write", interrupted(Volume.write))
        await world.put(first, "a", 2 * BLOCK)
        assert left <= 0 and (await world.put(first, "c", 3 * BLOCK)).status == 200

        assert (await world.get(second, "b")).status == 200
        await world.check_end()

    run(0, scenario)
