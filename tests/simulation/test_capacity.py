"""The cluster says how much it can store, and fills hosts of unequal size evenly."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep

from sheepdog.model.capacity import Capacity
from sheepdog.model.ids import data_oid

from .operations import KINDS, OBJECTS, Refused, Site, run
from .outages import POLICY_2_1
from .test_faults import judge

GiB = 1 << 30


@pytest.fixture
def sizes(monkeypatch):
    """The size of each host's disk in GiB; the test fills the list."""
    found = []
    make = SimulatedSheep.__init__

    def make_with_size(node, *arguments, **options):
        make(node, *arguments, **options)
        node.medium.capacity_bytes = found[node.number] * GiB
        node.node = replace(node.node, space=node.medium.capacity_bytes)

    monkeypatch.setattr(SimulatedSheep, "__init__", make_with_size)
    return found


async def capacity(site):
    return Capacity.unpack(await site.ask("capacity"))


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "usable"), [(0, 2), (POLICY_2_1, 4)])
def test_the_smallest_of_three_hosts_sets_the_limit(sizes, policy, usable):
    """With as many zones as shards, every host stores a part of every object. A snapshot provisions nothing."""
    sizes += [4, 2, 8]

    async def scenario(simulation):
        site = await Site(simulation).build(3, policy=policy, objects=4)
        await simulation.client("dog").snapshot("still", site.vid, OBJECTS << 20)
        found = await capacity(site)

        assert found.raw_bytes == 14 * GiB and found.usable_bytes == pytest.approx(usable * GiB)
        assert found.used_bytes == sum(node.open_store().usage().used_bytes for node in site.nodes)
        assert 0 < found.usable_bytes - found.available_bytes < found.used_bytes
        assert found.provisioned_bytes == OBJECTS << 20
        assert found.fullest_disk[:2] == ("10.0.0.2:7000", "/simulated/obj")
        assert found.largest_zone == ("10.0.0.3:7000",)
        assert found.rebuild_obstacle == "volumes need 3 zones, and 2 would be left"
        assert not (await site.ask("balance"))["changed"], "no weights can help"

    run(scenario)


def test_room_for_a_rebuild(sizes):
    """The forecast is what really happens, and a cluster that is too full says so."""
    sizes += [1, 1, 1, 2]

    async def scenario(simulation):
        site = await Site(simulation).build(4)
        forecast = await capacity(site)
        for node in site.nodes[:3]:
            node.medium.capacity_bytes = int(forecast.rebuild_fill * GiB)
        site.nodes[3].medium.capacity_bytes = 3 * site.nodes[0].medium.capacity_bytes
        assert "would be 100 % full" in (await capacity(site)).rebuild_obstacle
        for node in site.nodes[:3]:
            node.medium.capacity_bytes = GiB
        await site.down(3)
        await simulation.settled()

        assert not forecast.rebuild_obstacle
        assert (await capacity(site)).fullest_disk[2] == pytest.approx(forecast.rebuild_fill, rel=0.15)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["thin", "2:1"])
def test_balance(sizes, kind):
    """Under load, and for two operators at once. Afterwards the fullest host is within a few percent of the mean."""
    sizes += [1, 1, 2, 2, 3, 4]

    async def scenario(simulation):
        site = await Site(simulation).build(6, policy=KINDS[kind][0], objects=10)
        epoch, plan = site.nodes[0].sheep.state.epoch, await site.ask("balance", dry_run=True)
        assert plan["before"] > 0.2 > 0.03 > plan["after"] and site.nodes[0].sheep.state.epoch == epoch
        workload, changed = await site.workload(), []

        async def operate():
            try:
                changed.append((await site.ask("balance"))["changed"])
            except Refused:
                changed.append(False)

        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            nursery.start_soon(operate)
            await operate()
            await simulation.settled()
            workload.finish()
        await judge(simulation, workload)
        await site.check()

        ring, counts = site.nodes[0].sheep.state.ring, dict.fromkeys(range(6), 0)
        for index in range(20_000):
            for node in ring.holders(data_oid(7, index), 3):
                counts[node.zone] += 1
        assert any(changed) and max(counts[host] / sizes[host] for host in counts) < 1.06 * 60_000 / sum(sizes)
        assert (await capacity(site)).imbalance == pytest.approx(plan["after"])
        assert not (await site.ask("balance"))["changed"]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("setup", "why"), [("classic", "classic cluster keeps"), ("init", "waits for a node")])
def test_refusals(setup, why):
    """A classic cluster keeps its placement, and weights are not computed without a host that is awaited."""

    async def scenario(simulation):
        site = await Site(simulation).build(4, objects=4)
        await site.down(3)
        with pytest.raises(Refused, match=why):
            await site.ask("balance")

    run(scenario, setup=setup, recovery_delay_s=600)
