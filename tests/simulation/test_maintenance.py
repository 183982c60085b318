"""The cluster does not rebuild the data of a host that is expected back, and loses nothing by that."""

from __future__ import annotations

import pytest
import trio

from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import data_oid
from sheepdog.wire.results import Result

from .cases import seeds, slow_except
from .operations import KINDS, OBJECT_BYTES, OBJECTS, Refused, Site, run, vote
from .outages import POLICY_2_1, Scene
from .test_faults import judge

ALL = 3 * OBJECTS
HOUR_S = 3600


@pytest.mark.parametrize("why", slow_except(("maintenance", "grace period"), "grace period"))
@pytest.mark.parametrize("kind", slow_except(("thin", "classic"), "thin"))
def test_only_what_is_written_moves(kind, why):
    """A written object has three replicas at once. Nothing else moves, neither during the absence nor after it."""

    async def scenario(simulation):
        site = await Site(simulation).build()
        if why == "maintenance":
            await site.command("maintenance", 4, seconds=HOUR_S)
        its, sent = site.stored(4), simulation.network.sent_bytes
        await site.down(4)
        await site.write(min(its))
        simulation.check_copies(data_oid(site.vid, min(its)), 3)
        await trio.sleep(10)

        assert site.replicas() == ALL - len(its) + 1
        ((text, severity),) = (await site.health()).items()
        assert severity == 1 and "10.0.0.5:7000 is down" in text and "before it rebuilds" in text
        assert ("for maintenance" in text) == (why == "maintenance")
        await site.up(4)
        await simulation.settled()
        assert site.stored(4) == its and site.replicas() == ALL
        assert simulation.network.sent_bytes - sent < (OBJECT_BYTES if simulation.thin else 1 << 20) + 100_000
        await site.check()

    run(scenario, recovery_delay_s=0 if why == "maintenance" else 600, **KINDS[kind][1])


@pytest.mark.slow
@pytest.mark.parametrize("skews", [(0, 0), (10**6, -(10**6)), (-(10**6), 10**6)])
def test_expiry(skews):
    """It lasts as long as was asked, whatever the clocks say, and also if the sheep that took the command is gone."""

    async def scenario(simulation):
        site = await Site(simulation).build()
        await simulation.start(1, gateways=True)
        site.nodes[5].clock.skew_s, site.nodes[0].clock.skew_s = skews
        began = trio.current_time()
        assert 55 < (await site.command("maintenance", 4, via=5, seconds=60)).maintenance_s <= 60
        await site.down(4, 5)
        await site.up(5)
        await trio.sleep_until(began + 55)
        assert site.replicas() < ALL and (await site.command("node-states", 4, via=0)).maintenance_s

        await trio.sleep(15)
        assert site.replicas() == ALL and not (await site.command("node-states", 4)).maintenance_s

    run(scenario)


@pytest.mark.slow
def test_the_grace_period_ends_and_is_not_renewed_by_crashes():
    """A host that comes back and dies again before the cluster is clean gets no second period."""

    async def scenario(simulation):
        site = await Site(simulation).build()
        await site.down(4)
        began = trio.current_time()
        await site.nodes[0].sheep.control.admin.disable_recover(None)  # so that its return leaves the cluster unclean
        await site.up(4)
        await trio.sleep_until(began + 25)
        await site.down(4)
        await site.nodes[0].sheep.control.admin.enable_recover(None)
        await trio.sleep(2)
        assert site.replicas() < ALL

        await trio.sleep_until(began + 60)
        assert site.replicas() == ALL

    run(scenario, recovery_delay_s=60)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["maintenance", "grace period"])
@pytest.mark.parametrize("end", ["off", "second failure", "lost disk"])
def test_the_wait_ends_early(end, why):
    """The operator can end it. A further failure ends it for all that is affected by both."""

    async def scenario(simulation):
        site = await Site(simulation).build()
        if why == "maintenance":
            await site.command("maintenance", 4, seconds=HOUR_S)
        await site.down(4)
        assert site.replicas() < ALL

        if end == "lost disk":
            await site.nodes[3].unplug("/b")
            await trio.sleep(5)
            assert not site.nodes[3].sheep.recovery.status().unfinished
        else:
            await (site.command("maintenance", 4, seconds=0) if end == "off" else site.down(3))
            await trio.sleep(5)
            assert site.replicas() == ALL
        await site.check()

    run(scenario, recovery_delay_s=600, disks=("/a", "/b"))


@pytest.mark.slow
def test_a_returned_host_catches_up_while_another_is_away():
    """In a rolling reboot, only the shards of the absent host wait."""

    async def scenario(simulation):
        site = await Site(simulation).build()
        before = site.stored(3)
        for number in (3, 4):
            await site.command("maintenance", number, seconds=HOUR_S)
        await site.down(3, 4)
        await site.up(3)

        assert site.stored(3) == before
        assert site.replicas() == ALL - len(site.stored(4))

    run(scenario)


@pytest.mark.parametrize(
    ("hosts", "copies", "policy", "flags", "allowed", "why"),
    [
        (3, 1, 0, 0, 0, "volumes with 1 copy need data that 10.0.0.1:7000 stored"),
        (4, 2, 0, 0, 1, "volumes with 2 copies need data that 10.0.0.1:7000, 10.0.0.2:7000 stored"),
        (4, 3, POLICY_2_1, 0, 1, "the erasure code 2:1 need data"),
        (4, 3, 0, 0, 2, "3 copies need data"),
        (3, 3, 0, ClusterFlag.STRICT, 0, "--strict"),
    ],
)
def test_refusal_for_data(hosts, copies, policy, flags, allowed, why):
    """Hosts in maintenance count as absent even while they run."""

    async def scenario(simulation):
        site = await Site(simulation).build(hosts, copies, policy, flags | ClusterFlag.AUTO_VNODES, objects=1)
        for number in range(allowed):
            await site.command("maintenance", number, seconds=HOUR_S)

        with pytest.raises(Refused, match=why) as refusal:
            await site.command("maintenance", allowed, seconds=HOUR_S)
        assert refusal.value.result == Result.HALT
        assert ("End the maintenance of 10.0.0.1:7000" in str(refusal.value)) == bool(allowed)
        assert not (await site.command("node-states", allowed)).maintenance_s

    run(scenario)


def test_refusal_while_data_is_degraded():
    """A host that is down counts until its data has been rebuilt. It can itself be put into maintenance."""

    async def scenario(simulation):
        site = await Site(simulation).build(4, 2)
        await site.down(3)
        with pytest.raises(Refused, match=r"10.0.0.1:7000, 10.0.0.4:7000 stored"):
            await site.command("maintenance", 0, seconds=HOUR_S)
        assert not (await site.command("maintenance", 3, seconds=HOUR_S)).present
        await site.command("maintenance", 3, seconds=0)
        await simulation.settled()

        assert (await site.command("maintenance", 0, seconds=HOUR_S)).maintenance_s

    run(scenario, recovery_delay_s=600)


@pytest.mark.parametrize("seed", slow_except(seeds(), 1))
def test_two_operators_cannot_take_the_quorum(monkeypatch, seed):
    """Of two commands at the same moment, exactly one succeeds."""
    vote(monkeypatch, 0, 1, 2)

    async def scenario(simulation):
        site, outcomes = await Site(simulation).build(4, objects=1), []

        async def operate(number):
            try:
                outcomes.append((await site.command("maintenance", number, via=number, seconds=HOUR_S)).name)
            except Refused as refusal:
                outcomes.append(str(refusal))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(operate, 1)
            nursery.start_soon(operate, 2)

        assert sum("only 1 of 3 raft voters would be left" in outcome for outcome in outcomes) == 1
        assert (await site.command("maintenance", 3, seconds=HOUR_S)).maintenance_s

    run(scenario, seed)


def test_bad_input():
    """An unknown host and too long a time are refused with the way out."""

    async def scenario(simulation):
        site = await Site(simulation).build(3, objects=0)
        for host in ("10.0.0.9", "10.0.0.1:7001", "1", "", "host"):
            with pytest.raises(Refused, match=r"has no host .* such as 10.0.0.1 or 10.0.0.1:7000"):
                await site.ask("maintenance", host=host, seconds=5)
        with pytest.raises(Refused, match="at most 24 h"):
            await site.command("maintenance", 0, seconds=25 * HOUR_S)

    run(scenario)


@pytest.mark.slow
def test_total_outage():
    """The maintenance outlasts a restart of all hosts, and still expires."""

    async def scenario(simulation):
        site = await Site(simulation).build()
        await trio.sleep(65)  # the crash would have recently written objects resynced, and so rebuilt
        began = trio.current_time()
        await site.command("maintenance", 4, seconds=100)
        await site.down(4)
        async with trio.open_nursery() as nursery:
            for node in simulation.running():
                nursery.start_soon(node.kill)
        await Scene(simulation).start(0, 1, 2, 3)
        await trio.sleep(5)
        assert (await site.command("node-states", 4)).maintenance_s < began + 102 - trio.current_time()
        assert site.replicas() < ALL
        await site.check()

        await trio.sleep_until(began + 110)
        assert site.replicas() == ALL

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("kind", KINDS)
def test_rolling_reboot_under_load(kind, seed):
    """Guests see no error and no old data. With three replicas, other hosts fail in the middle too."""
    policy, options = KINDS[kind]

    async def scenario(simulation):
        site = await Site(simulation).build(policy=policy, objects=6)
        workload, rng = await site.workload(), simulation.fork_random()
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            for number in rng.sample(range(5), 3):
                if planned := rng.random() < 0.5:
                    await site.command("maintenance", number, seconds=HOUR_S)
                await simulation.kill(number, power=not simulation.nosync)
                await trio.sleep(rng.uniform(0, 3))
                if not policy and rng.random() < 0.5:
                    other = rng.choice(simulation.running()).number
                    await simulation.kill(other)
                    await trio.sleep(rng.uniform(0, 3))
                    await simulation.restart(other)
                await simulation.restart(number)
                await simulation.settled()
                if planned:
                    await site.command("maintenance", number, seconds=0)
            workload.finish()
        await judge(simulation, workload)
        await site.check()

    run(scenario, seed, recovery_delay_s=600, **options)
