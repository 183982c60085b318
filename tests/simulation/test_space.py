"""The real and the exclusive bytes of volumes, in simulated thin clusters with real stores."""

import itertools

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.control.admin import space
from sheepdog.daemon.interfaces import RecoveryStatus
from sheepdog.errors import ObjectNotFound
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog_redundancy_ec import sheepdog_redundancy

from .guests import BLOCK, Guest, MiB

UPKEEP_S = 65  # two rounds of the store's upkeep
THIN = ClusterFlag.AUTO_VNODES | ClusterFlag.THIN
CONTENTS = itertools.count(1)


pytestmark = pytest.mark.usefixtures("stores")


async def write(node, name, *places):
    """One block with new content at each (object, block). Only even blocks are used, because 2:1 stores pairs."""
    guest = await Guest.open(node, name)
    for index, block in places:
        await guest.write(index * MiB + block * BLOCK, next(CONTENTS).to_bytes(4, "big") * (BLOCK // 4))
    await guest.volume.aclose()


async def figures(node, unit=BLOCK, wait_s=10):
    """(real, exclusive) in units, by (name, snapshot id)."""
    with trio.fail_after(wait_s + 2):
        found = await node.sheep.control.overview.space(wait_s=wait_s)
    return {
        (one.name, one.snap_id): tuple(size and round(size / unit, 2) for size in (one.real_bytes, one.exclusive_bytes))
        for one in found.values()
    }


async def history(simulation, copies, policy=0):
    """Three nodes, and a volume with three snapshots."""
    await simulation.start(3)
    await simulation.format(copies, THIN, shift=20, policy=policy)
    node = simulation.nodes[1]
    orders = node.sheep.control.front_end_orders
    await orders.create("disk", 64 * MiB)
    await write(node, "disk", (0, 0), (0, 8), (1, 0), (40, 200))
    await orders.snapshot("disk", "first")
    await write(node, "disk", (0, 0), (0, 20), (2, 0))
    await orders.snapshot("disk", "second")
    await write(node, "disk", (0, 20), (2, 0))
    await orders.snapshot("disk", "third")
    await write(node, "disk", (3, 0))
    await trio.sleep(UPKEEP_S)
    return node, orders


HISTORY = {("disk", 1): (4, 1), ("disk", 2): (6, 2), ("disk", 3): (6, 0), ("disk", 0): (7, 1)}


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "unit"), [(0, BLOCK), (0x11, 2 * BLOCK / 1.5)], ids=["3", "2:1"])
def test_snapshots_and_a_clone(policy, unit):
    """Every node reports the same figures, and deleting a snapshot frees its exclusive bytes.

    With 2:1, a write of one block takes a block in one data shard and in the parity. One copy is two thirds of that.
    """

    def stored(simulation):
        stores = [node.sheep.backend.store for node in simulation.nodes]
        return sum(one.exclusive_bytes for store in stores for one in store.allocations() if not one.key.oid >> 56)

    async def scenario(simulation):
        node, orders = await history(simulation, 3, policy)
        for asked in simulation.nodes:
            assert await figures(asked, unit) == HISTORY

        await orders.clone("disk", "first", "clone")
        await write(node, "clone", (9, 0), (9, 2))
        expected = HISTORY | {("disk", 1): (4, 0), ("clone", 0): (6, 2)}
        await trio.sleep(UPKEEP_S)
        assert await figures(node, unit) == expected

        before = stored(simulation)
        await orders.delete("disk", "second")
        del expected["disk", 2]
        assert await figures(node, unit, wait_s=0) == {key: (real, None) for key, (real, _) in expected.items()}
        await trio.sleep(UPKEEP_S)
        assert await figures(node, unit) == expected
        # Its two blocks are gone, and the one that only "third" still has is now exclusive.
        assert stored(simulation) - before == (2 if policy else 3) * (1 - 2) * BLOCK

        await orders.delete("clone")
        await trio.sleep(UPKEEP_S)
        assert await figures(node, unit) == {("disk", 1): (4, 1), ("disk", 3): (6, 0), ("disk", 0): (7, 1)}

    simulate(1, scenario, redundancies=(sheepdog_redundancy(),))


@pytest.mark.slow
def test_silent_and_dead_nodes():
    """Another replica stands in for a silent node. If there may be none, the figures are unknown."""

    async def scenario(simulation):
        node, orders = await history(simulation, 2)
        await orders.create("single", 64 * MiB, copies="1")
        await write(node, "single", *((index, 0) for index in range(9)))
        assert await figures(node) == HISTORY | {("single", 0): (9, 9)}

        async def hang(epoch):
            await trio.sleep(20)

        simulation.nodes[2].sheep.control.space._shards_here = hang
        await trio.sleep(UPKEEP_S)
        assert await figures(node) == HISTORY

        await orders.delete("single")
        await trio.sleep(UPKEEP_S)
        await simulation.kill(0)  # the node that measures
        assert await figures(node) in ({}, HISTORY)
        await simulation.until(lambda: len(node.sheep.state.members) == 2, "the death to be seen")
        del simulation.nodes[2].sheep.control.space._shards_here
        await simulation.settled()
        await trio.sleep(UPKEEP_S)
        assert await figures(node) == HISTORY

    simulate(2, scenario)


@pytest.mark.slow
def test_unreadable_inode_and_recovery(monkeypatch):
    """An unreadable map hides the exclusive bytes of its family only. Recovering nodes are not believed."""

    async def scenario(simulation):
        node, orders = await history(simulation, 2)
        await orders.create("other", MiB)
        await write(node, "other", (0, 0))
        second = await node.sheep.control.volumes.lookup(b"disk", b"second", 0)
        read = space.Space._read

        async def failing(self, vid, offset, length):
            if vid == second:
                raise ObjectNotFound("no node has it")
            return await read(self, vid, offset, length)

        monkeypatch.setattr(space.Space, "_read", failing)
        rest = {key: (real, None) for key, (real, _) in HISTORY.items() if key != ("disk", 2)}
        assert await figures(node) == rest | {("other", 0): (1, 1)}

        with monkeypatch.context() as patch:
            for other in simulation.nodes[1:]:
                patch.setattr(other.sheep.recovery, "status", lambda: RecoveryStatus(unfinished=True))
            await trio.sleep(UPKEEP_S)
            assert await figures(node) == {}

    simulate(5, scenario)


@pytest.mark.slow
def test_cost(monkeypatch):
    """Space is measured only on request, many requests share one measurement, and old maps are read once."""
    maps = []
    read = space.Space._read

    async def recorded(self, vid, offset, length):
        if offset:
            maps.append(vid)
        return await read(self, vid, offset, length)

    monkeypatch.setattr(space.Space, "_read", recorded)

    async def scenario(simulation):
        node, _ = await history(simulation, 2)
        assert not maps
        async with trio.open_nursery() as nursery:
            for asked in simulation.nodes * 3:
                nursery.start_soon(figures, asked)
        await figures(node)
        assert len(maps) == 4

        await write(node, "disk", (0, 8))
        await trio.sleep(UPKEEP_S)
        assert await figures(node) == HISTORY | {("disk", 0): (7, 2)}
        assert len(maps) == 5

    simulate(3, scenario)


def test_hypervolume():
    """A hypervolume has the bytes of all its objects."""

    async def scenario(simulation):
        await simulation.start(2)
        await simulation.format(2, THIN)
        node = simulation.nodes[1]
        await node.sheep.hypervolumes.create("bucket")
        bucket = await node.sheep.hypervolumes.open("bucket")
        for block in (0, 5, 1 << 24):
            await bucket.create(block, b"x" * 5000)
        await bucket.aclose()

        assert await figures(node) == {("bucket", 0): (6, 6)}

    simulate(4, scenario)
