"""A slow or flapping host steps aside if the cluster can do without it, and returns when it has recovered."""

import pytest
import trio

from sheepdog.daemon.control.cluster.sick_nodes import FLAPS, HOLD_S_FIRST
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.settings import ASIDE, DEGRADED_WRITES, OFF, SERVE, SICK_HOSTS

from .managing import api
from .outages import survive_ends
from .test_local_store import machines  # noqa: F401  a fixture
from .test_vacancies import on_disk  # noqa: F401  a fixture

# ruff: noqa: F811
SLOW_S, FAST_S = 0.8, 0.001


def set_disk_time(node, seconds):
    async def flush():
        await trio.sleep(seconds)
        return "/disk"

    node._executor._delay_s = (seconds, seconds)
    node.sheep.sick_nodes._trials._probes._flush = flush


async def findings(simulation):
    return {one.about: one.text for one in (await api(simulation, 0).health()).problems}


async def until_sick(simulation, disk, wanted=True):
    """Returns the seconds that it has taken."""
    began_s = trio.current_time()
    await simulation.until(lambda: bool(disk.state.ring.vacancies.sick) == wanted, "the change of health", 120)
    return trio.current_time() - began_s


@pytest.mark.slow
def test_a_slow_disk(on_disk):
    """Writes are fast again within 30 s. After a relapse, the host must be healthy for twice as long."""

    async def scenario(simulation, disk):
        node = simulation.nodes[2]
        simulation.nursery.start_soon(disk.keep_writing, 1)
        for hold_s in (HOLD_S_FIRST, 2 * HOLD_S_FIRST):
            set_disk_time(node, SLOW_S)
            assert await until_sick(simulation, disk) < 30
            await trio.sleep(5)
            with trio.fail_after(SLOW_S):
                await disk.write(0, 0)
            text = (await findings(simulation))["sick"]
            assert text.startswith(f"{node.node.id.text} has stepped aside") and "flushes of /disk" in text

            set_disk_time(node, FAST_S)
            assert hold_s - 4 < await until_sick(simulation, disk, False) < hold_s + 10
            await disk.has_kept_ring(False)
            await simulation.settled()
        await disk.check()

    on_disk(scenario, hosts=3)


@pytest.mark.parametrize("copies", [3, "2:2"])
def test_no_write_waits_for_a_host_that_has_stepped_aside(on_disk, copies):
    """On a lossy link, TCP backs off, and a request that is already under way can take half a minute."""

    async def scenario(simulation, disk):
        node = simulation.nodes[2]
        for channel in simulation.network.channels:
            if channel.host == node.host:
                channel.pause_reading()
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(disk.write_all)
                await trio.sleep(1)
                assert nursery.child_tasks
                await disk.set(SICK_HOSTS, node.node.id.text.encode(), ASIDE)

        simulation.network.break_connections(node.host)
        await disk.set(SICK_HOSTS, node.node.id.text.encode(), None)
        await disk.check()

    on_disk(scenario, 4, copies)


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["all are slow", "two zones", "overridden", "switched off", "no degraded writes"])
def test_it_serves_on(on_disk, reason):
    """Health names a single slow host anyway."""

    async def scenario(simulation, disk):
        name = simulation.nodes[1].node.id.text
        settings = {
            "overridden": (SICK_HOSTS, name.encode(), SERVE),
            "switched off": (SICK_HOSTS, b"", OFF),
            "no degraded writes": (DEGRADED_WRITES, b"", None),
        }
        if reason in settings:
            await disk.set(*settings[reason])
        epoch = disk.state.epoch
        for node in simulation.nodes if reason == "all are slow" else simulation.nodes[1:2]:
            set_disk_time(node, SLOW_S)
        simulation.nursery.start_soon(disk.keep_writing, 1)

        await trio.sleep(45)

        assert disk.state.epoch == epoch
        slow = (await findings(simulation)).get("slow", "")
        assert slow.partition(" is slow: flushes")[0] == ("" if reason == "all are slow" else name)

    on_disk(scenario, *((2, 2) if reason == "two zones" else (3, 3)))


@pytest.mark.slow
def test_a_flapping_host(on_disk):
    """It steps aside although it is fast, and returns when it has stayed."""

    async def scenario(simulation, disk):
        for _ in range(FLAPS):
            assert not disk.state.ring.vacancies.sick
            await simulation.kill(2)
            await simulation.until(lambda: len(disk.state.members) == 2, "the next epoch")
            await disk.write_all()
            await simulation.restart(2)
            await trio.sleep(5)

        assert await until_sick(simulation, disk) < 10
        assert f"it has left {FLAPS} times" in (await findings(simulation))["sick"]
        await disk.write_all()
        await until_sick(simulation, disk, False)
        await disk.check()

    on_disk(scenario, hosts=3)


@pytest.mark.slow
def test_clean_restarts_are_no_flapping(on_disk, monkeypatch):
    """An operator who tries settings restarts a node again and again."""
    survive_ends(monkeypatch)

    async def scenario(simulation, disk):
        for _ in range(FLAPS + 1):
            simulation.nodes[2].sheep.state.install(status=ClusterStatus.KILLED)
            simulation.nodes[2].sheep.stop(0, "stopped")
            await simulation.until(lambda: len(disk.state.members) == 2, "the next epoch")
            await trio.sleep(3)
            await simulation.kill(2)
            await simulation.restart(2)
            await trio.sleep(10)
            assert len(disk.state.members) == 3 and not disk.state.ring.vacancies.sick

    on_disk(scenario, hosts=3)


@pytest.mark.slow
def test_only_present_volumes_keep_a_host_in_service(on_disk):
    """Health says why the host serves on, and it steps aside once the erasure-coded volume is deleted."""

    async def scenario(simulation, disk):
        await api(simulation, 0).create_volume("trial", 1 << 20, redundancy="2:1")
        await disk.set(SICK_HOSTS, simulation.nodes[2].node.id.text.encode(), ASIDE)
        await trio.sleep(10)
        assert not disk.state.ring.vacancies.sick
        assert "serves on: volumes need 3 other zones" in (await findings(simulation))["slow"]

        await api(simulation, 0).delete_volume("trial")

        await until_sick(simulation, disk)
        assert "slow" not in await findings(simulation)

    on_disk(scenario, hosts=3)
