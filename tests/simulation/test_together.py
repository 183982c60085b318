"""A database writes to one disk what it has begun, and to another what is done: no snapshot of both has an end without
its beginning.

SHEEPDOG_SEEDS chooses the seeds, as in ``test_faults``.
"""

import random

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.services import completed

from .cases import seeds, slow_except

DISKS = ("log", "data-a", "data-b")
SNAPSHOTS = 6


@pytest.mark.parametrize("seed", slow_except(seeds("7-10"), 7))
def test_dependent_writes(seed):
    """The disks are open through several sheep; each number is written to one after the other."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=2, shift=20)
        for name in DISKS:
            await simulation.client("dog").create_volume(name, 1 << 20)
        sheep = [node.sheep for node in simulation.nodes]
        disks = [await sheep[number].volumes.open(name) for number, name in enumerate(DISKS)]
        rng = random.Random(seed)
        ended = trio.Event()

        async def ask(number, volume, what, *arguments):
            def start(done):
                with sheep[number].batcher:
                    getattr(volume, what)(*arguments, done)

            return await completed(start)

        async def database():
            count = 0
            while not ended.is_set():
                count += 1
                for number, disk in enumerate(disks):
                    await ask(number, disk, "write", 0, count.to_bytes(8, "little"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(database)
            for number in range(SNAPSHOTS):
                await trio.sleep(rng.random() / 10)
                await sheep[rng.randrange(3)].control.front_end_orders.snapshot_together(DISKS, f"s{number}")
            ended.set()

        for number in range(SNAPSHOTS):
            counts = []
            for name in DISKS:
                volume = await sheep[0].volumes.open(name, snapshot=f"s{number}")
                counts.append(int.from_bytes(await ask(0, volume, "read", 0, 8), "little"))
            assert counts == sorted(counts, reverse=True), f"snapshot {number} has {counts}"
            assert counts[0] - counts[-1] <= 1
        assert counts[-1] > 0, "nothing was written between snapshots"

    simulate(seed, scenario)
