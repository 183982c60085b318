"""Cleanup keeps a stale shard while the shard that replaces it is known to be damaged."""

from functools import partial
from pathlib import Path

import pytest
import trio

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.repair.recovery.run.purge import Purger
from sheepdog.errors import SheepdogError, StoreDamaged
from sheepdog.model.ids import data_oid, inode_oid, is_data
from sheepdog_store_packs.testing import packed_shards

from .managing import MiB, api, write
from .operations import run
from .test_deletion import check, family, outage_in
from .test_local_store import machines  # noqa: F401  a fixture

OBJECTS = 8


@pytest.fixture
def stores(machines):  # noqa: F811
    return machines.stores


@pytest.fixture
def purge(monkeypatch):
    """No node cleans up until this list has an entry."""
    allowed, original = [], Purger.purge

    async def later(*arguments):
        while not allowed:
            await trio.sleep(0.1)
        await original(*arguments)

    monkeypatch.setattr(Purger, "purge", later)
    return allowed


def stale(stores):
    return {key for store in stores.values() for key, _ in store.stale_keys() if is_data(key.oid)}


async def handed_over(simulation, stores, purge, redundancy):
    """A node joins. Returns a shard that it has taken over, of which another node has a stale version."""
    purge.append(True)
    await simulation.start(3)
    await simulation.format(copies=3, shift=20)
    await api(simulation, 0).create_volume("disk", OBJECTS * MiB, redundancy=redundancy)
    for index in range(OBJECTS):
        await write(simulation, "disk", index * MiB, b"x" * 8192)
    await trio.sleep(5)
    purge.clear()
    await simulation.start(1)
    await simulation.settled()
    return min(key for key in stale(stores) if stores[3].exists(key))


async def spoil(simulation, stores, *keys, stale_too=True):
    """The first block of the shards goes bad, and the scrub finds that."""
    for store in stores.values():
        (disk,) = store.engine._disks.open
        disk.seal()  # the pack has the blocks from now on
        for shard in packed_shards(Path(disk.disk.path)):
            if shard.name.key in keys and (shard.live or stale_too):
                shard.overwrite(b"rotten", 0)
    scrubbers = [node.sheep.scrubber for node in simulation.running()]
    for scrubber in scrubbers:
        scrubber.start()
    await simulation.until(lambda: all(one.status()["finished"] for one in scrubbers), "the scrub")
    await trio.sleep(5)


@pytest.mark.parametrize("redundancy", ["1", pytest.param("2:1", marks=pytest.mark.slow)])
def test_corrupt_beyond_repair(stores, purge, redundancy):
    """The other stale shards go, and that of the damaged object goes with its volume."""

    async def scenario(simulation):
        key = await handed_over(simulation, stores, purge, redundancy)
        await spoil(simulation, stores, *(ShardKey(key.oid, index) for index in (REPLICA, 0, 1, 2)))
        assert simulation.nodes[3].sheep.scrubber.status()["unrepairable"]
        assert len({one.oid for one in stale(stores)}) > 1

        purge.append(True)
        await trio.sleep(30)
        assert {one.oid for one in stale(stores)} == {key.oid}

        await api(simulation, 0).delete_volume("disk")
        await simulation.until(lambda: not stale(stores), "the cleanup", 700)

    run(scenario, setup="init")


def test_the_stale_shard_repairs_its_replacement(stores, purge):
    """The version that was handed over still has the block that has gone bad."""

    async def scenario(simulation):
        key = await handed_over(simulation, stores, purge, "1")

        await spoil(simulation, stores, key, stale_too=False)

        assert simulation.nodes[3].sheep.scrubber.status()["repaired"] == 1
        assert not stores[3].engine.bad_blocks(key)

    run(scenario, setup="init")


@pytest.mark.slow
def test_corrupt_on_the_same_node(stores, purge):
    """A stale version with a live one beside it is otherwise deleted without any question."""

    async def scenario(simulation):
        await handed_over(simulation, stores, purge, "1")
        vid = (await api(simulation, 0).get_volume("disk")).vid
        key = next(key for index in range(OBJECTS) if stores[0].exists(key := ShardKey(data_oid(vid, index))))
        content = bytearray(MiB)
        stores[0].read_into(key, memoryview(content), offset_bytes=0)
        simulation.nodes[0].sheep.recovery.stale.retire(key, 1)
        stores[0].create(key, content, offset_bytes=0, size_bytes=MiB, sparse=True, durable=True)
        await spoil(simulation, stores, key)

        purge.append(True)
        await trio.sleep(30)

        assert stale(stores) == {key}

    run(scenario, setup="init")


@pytest.mark.slow
def test_disk_that_awaits_its_repair(stores, purge, monkeypatch):
    """The store has met a lost pack, and does not know yet which shards were in it."""

    def postponed():
        raise StoreDamaged("the repair takes long")

    async def scenario(simulation):
        key = await handed_over(simulation, stores, purge, "1")
        with monkeypatch.context() as patch:
            patch.setattr(stores[3].engine.integrity, "repair", postponed)
            stores[3].engine._disks.open[0].alarm.ring("a pack is missing")
            purge.append(True)
            await trio.sleep(30)
            assert key in stale({number: stores[number] for number in range(3)})

        await simulation.until(lambda: not stores[3].engine.integrity.alarmed and not stale(stores), "the cleanup", 700)

    run(scenario, setup="init")


@pytest.mark.parametrize("nosync", [False, True])
def test_the_inode_of_an_unfinished_snapshot_is_corrupt(monkeypatch, stores, nosync):
    """It must not hide the volume that it was to continue. With ``-n``, nothing proves that it was never used."""

    async def scenario(simulation):
        one = await family(simulation, 2, "1")
        vid = (await one.get_volume("disk")).vid
        one = await outage_in(simulation, monkeypatch, partial(one.take_snapshot, "disk", "t"))

        key = ShardKey(inode_oid(vid + 1), REPLICA)
        await spoil(simulation, {host: store for host, store in stores.items() if store.exists(key)}, key)

        if nosync:
            with pytest.raises(SheepdogError, match="cannot be read"):
                await one.take_snapshot("disk", "u")
            assert any(store.exists(key) for store in stores.values())
            return
        await check(simulation, "disk", b"aa")
        assert (await one.take_snapshot("disk", "u")).vid == vid
        await check(simulation, "disk", b"aa")

    run(scenario, setup="init", nosync=nosync)
