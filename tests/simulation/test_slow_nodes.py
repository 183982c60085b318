"""A node that is much slower than the others is named, and reads go around it without ever being outdated."""

from __future__ import annotations

import pytest
import trio
from tests.support.fakes.store import MemoryStore

from sheepdog.daemon.data.requests import latencies
from sheepdog.model.ids import data_oid

from .cases import seeds
from .operations import Site, run
from .test_faults import judge, mixed

SLOW_S = 0.1


@pytest.fixture(autouse=True)
def uncached(monkeypatch):
    """Every read waits for the disk, and few samples are enough."""
    monkeypatch.setattr(MemoryStore, "try_read_into", lambda *_, **__: None)
    monkeypatch.setattr(latencies, "SAMPLES_MIN", 8)


def set_disk_time(node, seconds):
    node._executor._delay_s = (seconds, seconds)


async def with_gateway(simulation):
    site = await Site(simulation).build(4, objects=12)
    await simulation.start(1, gateways=True)
    await simulation.settled()
    client = simulation.client("guest")
    client.gateway = 4
    return site, client


async def read_for(site, client, seconds):
    """Returns the longest time that a read took in the last round."""
    end_s = trio.current_time() + seconds
    while True:
        longest_s = 0.0
        for index, content in site.content.items():
            began_s = trio.current_time()
            assert await client.read(data_oid(site.vid, index), 0, 512) == content[:512]
            longest_s = max(longest_s, trio.current_time() - began_s)
            await trio.sleep(0.1)
        if trio.current_time() > end_s:
            return longest_s


@pytest.mark.slow
def test_reads_go_around_it():
    """Health and the metrics name the node. A cluster that is slow as a whole has none."""

    async def scenario(simulation):
        site, client = await with_gateway(simulation)
        set_disk_time(site.nodes[1], SLOW_S)
        assert await read_for(site, client, 0) > SLOW_S

        assert await read_for(site, client, 20) < SLOW_S / 2
        ((text, severity),) = (await site.health()).items()
        assert text.startswith("10.0.0.2:7000 is slow: reads take 10") and not severity
        assert list((await site.nodes[4].sheep.measuring.measure()).slow) == ["10.0.0.2:7000"]

        for node in site.nodes[:4]:
            set_disk_time(node, SLOW_S)
        await read_for(site, client, 45)
        assert await site.health() == {}

    run(scenario)


def test_a_replica_that_may_differ_is_not_read():
    """Its node refuses, and the slow primary answers after all."""

    async def scenario(simulation):
        site, client = await with_gateway(simulation)
        set_disk_time(site.nodes[1], SLOW_S)
        assert await read_for(site, client, 20) < SLOW_S / 2
        for number in (0, 2, 3):
            site.nodes[number].sheep.divergent.be_cautious(())

        assert await read_for(site, client, 0) > SLOW_S

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
def test_under_faults(seed):
    """Writes show the slow node too, and guests read nothing old while gateways avoid it."""

    async def scenario(simulation):
        site, _ = await with_gateway(simulation)
        workload, rng = await site.workload(), simulation.fork_random()
        set_disk_time(site.nodes[1], SLOW_S)
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            await trio.sleep(15)
            found = {slowness.kind for node in site.nodes for slowness in node.sheep.peers.latencies.slow.values()}
            assert latencies.WRITE in found
            for _ in range(3):
                await mixed(simulation, rng)
            workload.finish()
        await judge(simulation, workload)

    run(scenario, seed)
