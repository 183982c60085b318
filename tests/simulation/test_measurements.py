"""What a sheep tells front ends of itself is what happens in its cluster."""

from __future__ import annotations

import pytest
import trio
from tests.support.simulation.cluster import Simulation, simulate

from sheepdog.contracts.measurements import Measurements
from sheepdog.contracts.services import Volume, completed
from sheepdog.daemon.control.catalog.commands import How, Which
from sheepdog.daemon.sheep import Sheep

MiB = 1 << 20
BLOCK = 4096


async def write(sheep: Sheep, volume: Volume, data: bytes, offset: int = 0) -> None:
    def start(done: object) -> None:
        with sheep.batcher:
            volume.write(offset, data, done)  # type: ignore[arg-type]  # a callback of ``completed``

    await completed(start)


def test_measurements() -> None:
    """From an unformatted cluster, by way of some load, to one that lacks members: the sheep says so at any time."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(3)
        sheep = simulation.nodes[0].sheep
        assert sheep is not None

        async def measure() -> Measurements:
            assert sheep is not None
            with trio.fail_after(2):
                return await sheep.measuring.measure()

        blank = await measure()
        assert (blank.status, blank.formatted, blank.serving, blank.epoch, blank.members) == (
            "WAIT",
            False,
            False,
            0,
            3,
        )
        assert (blank.node, blank.loads["read"].durations.count, blank.volumes) == (sheep.state.me.id.text, 0, {})

        await simulation.format(copies=3, shift=20)
        client = simulation.client("client")
        client.gateway = 0
        await client.create_volume("disk", 4 * MiB)
        guest = await sheep.volumes.open("disk")
        for _ in range(5):
            await write(sheep, guest, b"g" * BLOCK)
        busy = await measure()
        assert (busy.serving, busy.epoch, busy.zones, busy.short_volumes, busy.awaited) == (True, 1, 3, 0, [])
        assert busy.volumes["disk"]["write"].bytes == 5 * BLOCK
        assert busy.volumes["disk"]["write"].durations.count == busy.loads["write"].durations.count == 5
        assert busy.protocol["sheep"].writes == sheep.stats.peer.writes
        assert [disk.path for disk in busy.disks] == list(simulation.nodes[0].paths)
        assert busy.disks[0].size_bytes >= busy.disks[0].free_bytes > 0

        await simulation.kill(2)
        await simulation.until(lambda: sheep.state.epoch == 2, "the death to be seen")
        await simulation.settled()
        short = await measure()
        assert (short.members, short.zones, short.short_volumes, short.recovery.unfinished) == (2, 2, 1, False)
        assert short.loop_delay.count > 3

        async def never() -> dict[str, object]:
            await trio.sleep_forever()
            return {}

        sheep.control.membership.driver_words = never  # type: ignore[method-assign]  # a driver that hangs
        hanging = [await measure(), await measure()]
        assert [(one.stale, one.disks) for one in hanging] == [(True, short.disks)] * 2
        await guest.aclose()
        await simulation.idle()

    simulate(1, scenario, setup="classic")  # it measures three sheep before their format


def test_health_while_reads_stall() -> None:
    """One host is down, and a second one dies unnoticed. Health does not wait for the volumes that it cannot read."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(4)
        await simulation.format(copies=1, shift=20)
        sheep = simulation.nodes[0].sheep
        assert sheep is not None
        await simulation.kill(3)
        await simulation.until(lambda: len(sheep.state.members) == 3, "the first death to be seen")
        for number in range(8):
            await sheep.control.front_end_orders.create(f"disk{number}", MiB)
        simulation.cluster.partition(simulation.nodes[0].node.id)
        await simulation.kill(1)

        with trio.fail_after(30):
            state = await sheep.control.overview.look()

        assert state.health != "healthy" and not state.census.counted
        assert f"{simulation.nodes[1].address} does not answer" in [problem.text for problem in state.problems]

    simulate(1, scenario)


@pytest.mark.slow
def test_load_and_freed_space_of_all() -> None:
    """Through any sheep one sees what clients do at the others, and how far the space of deleted volumes is free."""

    async def scenario(simulation: Simulation) -> None:
        await simulation.start(2)
        await simulation.format(copies=2, shift=20)
        here, there = (simulation.nodes[number].sheep for number in (0, 1))
        assert here is not None and there is not None
        orders, overview = there.control.front_end_orders, here.control.overview
        await orders.create("disk", 300 * MiB)
        first = await overview.look()
        guest = await there.volumes.open("disk")
        for index in range(200):
            await write(there, guest, b"g" * BLOCK, index * MiB)
        await guest.aclose()
        await trio.sleep(1)
        busy = await overview.look()
        await there.control.commands.delete(Which(b"disk"), How(batch=20, pause_ms=1000))
        progress = []
        while not progress or progress[-1].freeing:
            await trio.sleep(1)
            progress.append(await overview.look())

        name = there.state.me.id.text
        writes = [next(one.loads["write"] for one in state.members if one.name == name) for state in (first, busy)]
        assert [load.durations.count for load in writes] == [0, 200]
        assert writes[1].bytes == 200 * BLOCK
        assert (progress[0].freeing, progress[0].freed[1]) == (1, 200)
        freed = [state.freed[0] for state in progress if state.freed[1]]  # the last step has no objects to count
        assert freed[-1] > 100 and freed == sorted(freed)
        assert progress[-1].freed == (0, 0)

    simulate(2, scenario)
