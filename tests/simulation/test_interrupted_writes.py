"""An erasure-coded volume that has a write on only some of its shards."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.data.objects.resync_scheduler import ResyncScheduler
from sheepdog.daemon.data.objects.striped_undo import ShardUndo
from sheepdog.errors import StoreFull
from sheepdog.model.ids import data_oid
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from .guests import BLOCK, Guest, MiB, make_disk
from .outages import POLICY_2_1
from .test_bad_blocks import on_disk  # noqa: F401  a fixture
from .test_freed_objects import later
from .test_local_store import machines  # noqa: F401  a fixture

OLD, NEW = b"o" * BLOCK, b"n" * BLOCK


@pytest.mark.parametrize("fails_after_s", [0, 1], ids=["before the snapshot", "during it"])
def test_the_snapshot_never_changes(monkeypatch, fails_after_s):
    """The write misses the parity, and its guest gives up. The background resync comes only after the first read."""
    write = ShardUndo.write

    async def scenario(simulation):
        dog, vid = await make_disk(simulation, 4, 1, policy=POLICY_2_1)
        placement = simulation.nodes[0].sheep.gateway.placer.placement(data_oid(vid, 0))
        outsider = next(node for node in simulation.nodes if node.node.id not in placement.replica_nodes)
        guest = await Guest.open(outsider)
        await guest.write(0, OLD)

        def miss_the_parity(undo, key, *arguments, **options):
            if key.index < 2:
                write(undo, key, *arguments, **options)
            else:
                later(guest.sheep, fails_after_s, lambda: arguments[-1](Result.NETWORK_ERROR, None))

        async def content():
            return bytes(await guest.sheep.objects.read(data_oid(vid, 0), 0, BLOCK))

        with monkeypatch.context() as faulty:
            faulty.setattr(ShardUndo, "write", miss_the_parity)
            faulty.setattr(ResyncScheduler, "tick", lambda *_: None)
            with guest.sheep.batcher:
                guest.volume.write(0, NEW, lambda *_: None)
            await trio.sleep(0.1)
            guest.volume.stop_waiting()
            await trio.sleep(0.3)
            await dog.snapshot("disk", vid, MiB)
            first = await content()
        await trio.sleep(5)

        assert first == await content() == OLD

    simulate(1, scenario, redundancies=[sheepdog_redundancy()])


def test_a_rollback_frees_the_space_of_its_write(on_disk, monkeypatch):  # noqa: F811
    """What was a hole is one again, and not a stored block of zeros."""
    write = ShardUndo.write

    def miss_the_parity(undo, key, *arguments, **options):
        if key.index < 2:
            write(undo, key, *arguments, **options)
        else:
            arguments[-1](Result.NO_SPACE, None)

    async def scenario(_, disk):
        before = [bytes(disk.shard(host).layout.layers) for host in disk.hosts]

        monkeypatch.setattr(ShardUndo, "write", miss_the_parity)
        with pytest.raises(StoreFull):
            await disk.write(8 * BLOCK, b"n" * 64 * BLOCK)
        await trio.sleep(5)

        assert [bytes(disk.shard(host).layout.layers) for host in disk.hosts] == before and not await disk.lost()

    on_disk(scenario, 3, "2:1")
