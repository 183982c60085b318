"""Hosts and disks are drained and removed while every object keeps its redundancy."""

from __future__ import annotations

import pytest
import trio

from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.errors import StoreDeviceError
from sheepdog.management.errors import JobFailed
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.health import Member, all_jobs
from sheepdog.model.node import VnodeMode
from sheepdog.wire.results import Result

from .cases import seeds, slow_except
from .guests import Guest
from .managing import api
from .operations import KINDS, OBJECTS, Refused, Site, run, vote
from .outages import POLICY_2_1, Scene, survive_ends
from .test_faults import judge

ALL = 3 * OBJECTS


async def drain(site, number):
    """Repeats the command until the host is drained, as dog does."""
    with trio.fail_after(300):
        while not (await site.command("drain", number)).drained:
            await trio.sleep(1)


def slow_down(site):
    for node in site.simulation.running():
        node.sheep.recovery.set_throttle(1, 3000, True)


@pytest.mark.parametrize("weights", slow_except(("automatic", "fixed", "by disk"), "automatic"))
@pytest.mark.parametrize("kind", slow_except(KINDS, "thin"))
def test_drain_and_remove(monkeypatch, kind, weights):
    """Only the data of the host moves, and only once. Its vote goes to another host, and health forgets it."""
    survive_ends(monkeypatch)
    voters = vote(monkeypatch, 0, 1, 2)
    policy, options = KINDS[kind]
    if weights == "fixed":
        fix_vnodes(monkeypatch)

    async def scenario(simulation):
        flags = ClusterFlag(0) if weights == "fixed" else ClusterFlag.AUTO_VNODES
        site = await Site(simulation).build(policy=policy, flags=flags)
        before = [site.stored(number) for number in range(5)]
        with pytest.raises(Refused, match=r"still has data; run 'dog node drain 10.0.0.1:7000'"):
            await site.command("remove", 0, via=1)
        await drain(site, 0)
        drained = [site.stored(number) for number in range(5)]
        assert (
            not drained[0] and site.replicas() == ALL and all(map(set.issubset, before[1:], drained[1:], strict=False))
        )
        assert await site.health() == {"10.0.0.1:7000 is drained, and stores nothing": 0}

        with pytest.raises(Refused, match="cannot remove itself"):
            await site.command("remove", 0, via=0)
        assert (await site.command("remove", 0, via=1)).removed
        await site.down(0)
        assert (await site.command("remove", 0)).removed
        assert [site.stored(number) for number in range(5)] == drained
        assert voters == ["10.0.0.2:7100", "10.0.0.3:7100", "10.0.0.4:7100"]
        assert await site.health() == {}
        assert (await site.nodes[1].sheep.control.overview.look()).absent == ()
        await site.check()

    run(scenario, mode=VnodeMode.DISK if weights == "by disk" else VnodeMode.NODE, **options)


def test_removed_host_that_stays(monkeypatch):
    """The command fails, because the operator must not switch the host off yet. It succeeds once the node has gone."""
    survive_ends(monkeypatch)
    vote(monkeypatch, 0, 1, 2)

    async def scenario(simulation):
        site = await Site(simulation).build()
        await drain(site, 0)
        monkeypatch.setattr(site.nodes[0].sheep, "stop", lambda *_: None)

        with pytest.raises(Refused, match="is still a member after 20 s"):
            await site.command("remove", 0, via=1)
        await simulation.kill(0)
        await simulation.settled()
        assert not (await site.command("remove", 0, via=1)).present

    run(scenario)


def test_outage_right_after_a_removal(monkeypatch):
    """The operator switches the host off as soon as the command returns. The others do not wait for it."""
    survive_ends(monkeypatch)
    vote(monkeypatch, 0, 1, 2)

    async def scenario(simulation):
        site = await Site(simulation).build()
        await drain(site, 0)
        leaving = site.nodes[0].sheep
        stop = leaving.stop

        async def stop_slowly(*why):
            await trio.sleep(1)
            stop(*why)

        monkeypatch.setattr(leaving, "stop", lambda *why: leaving.spawn(stop_slowly, *why))
        removed = await site.command("remove", 0, via=1)
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(simulation.kill, number)
        for number in range(1, 5):
            await simulation.restart(number)
        await simulation.until(lambda: all(node.sheep.state.serving for node in simulation.running()), "the start")
        assert removed.removed and not removed.present
        await site.check()

    run(scenario)


def fix_vnodes(monkeypatch):
    make = Membership.__init__
    monkeypatch.setattr(Membership, "__init__", lambda *parts, **more: make(*parts, **more | {"auto_vnodes": False}))


@pytest.mark.slow
@pytest.mark.parametrize("fixed", [False, True])
def test_restarts_and_cancellation(monkeypatch, fixed):
    """A drained host gets no data when it restarts, alone or with all others. A cancelled drain fills it again."""
    if fixed:
        fix_vnodes(monkeypatch)

    async def scenario(simulation):
        site = await Site(simulation).build(4, flags=ClusterFlag(0) if fixed else ClusterFlag.AUTO_VNODES)
        before = site.stored(3)
        await drain(site, 3)
        first = site.nodes[0].sheep.state.epoch
        await site.down(3)
        await site.up(3)
        await Scene(simulation).crash()
        await Scene(simulation).start(3, 2, 1, 0)
        await simulation.settled()
        sheep = site.nodes[0].sheep
        rings = [await sheep.control.membership.epoch_ring(epoch) for epoch in range(first, sheep.state.epoch + 1)]
        assert [len(ring.storage) for ring in rings] == [3, 3, 3]

        assert not (await site.command("drain", 3, cancel=True)).draining
        await site.members()
        assert site.stored(3) == before and site.replicas() == ALL
        await site.check()

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [4, 6])
@pytest.mark.parametrize("kind", KINDS)
def test_failures_during_a_drain_lose_nothing(kind, hosts):
    """The cluster survives as many lost hosts as without the drain, because the drained host keeps what it had."""
    policy, options = KINDS[kind]

    async def scenario(simulation):
        site = await Site(simulation).build(hosts, policy=policy)
        slow_down(site)
        await site.command("drain", 0)
        await trio.sleep(2)
        jobs = all_jobs([Member(node.address, await node.sheep.control.health.facts()) for node in site.nodes])
        assert 0 < jobs["drain-10.0.0.1:7000"].done < jobs["drain-10.0.0.1:7000"].total
        await site.write(7)

        await site.down(*((1,) if policy else (1, 2)))
        await simulation.settled()
        await site.check()
        assert bool(site.stored(0)) == (hosts == 4), "it stores again exactly if the others have too few zones"
        assert (await site.command("node-states", 0)).drained == (hosts == 6)

    run(scenario, **options)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("kind", KINDS)
def test_drain_under_load(kind, seed):
    """Guests see no error and no old data, while any one host is killed at any time of the drain."""
    policy, options = KINDS[kind]

    async def scenario(simulation):
        site = await Site(simulation).build(policy=policy, objects=6)
        workload, rng = await site.workload(), simulation.fork_random()
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            for number in rng.sample(range(5), 2):
                await site.command("drain", number)
                await trio.sleep(rng.choice((0, 0.01, 0.05, 0.3)))
                victim = rng.choice((number, rng.randrange(5)))
                await simulation.kill(victim, power=not simulation.nosync)
                await trio.sleep(rng.uniform(0, 3))
                await simulation.restart(victim)
                await simulation.settled()
                await drain(site, number)
                assert not list(site.nodes[number].open_store().keys())
            workload.finish()
        await judge(simulation, workload)
        await site.check()

    run(scenario, seed, **options)


def test_two_operators_cannot_take_too_many_zones():
    """Of two drains at the same moment, the second counts the first."""

    async def scenario(simulation):
        site, refusals = await Site(simulation).build(4, objects=1), []

        async def operate(number):
            try:
                while True:
                    try:
                        return await site.command("drain", number, via=number)
                    except Refused as refusal:
                        if refusal.result != Result.AGAIN:
                            raise
            except Refused as refusal:
                refusals.append(str(refusal))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(operate, 1)
            nursery.start_soon(operate, 2)

        (refusal,) = refusals
        assert "volumes need 3 zones" in refusal and "the cluster has 2; add a host first" in refusal

    run(scenario)


@pytest.mark.slow
def test_refusals():
    """For lack of room, for a host in maintenance or down, and for clients that would lose their gateway."""

    async def scenario(simulation):
        site = await Site(simulation).build(4)
        medium = site.nodes[1].medium
        size, medium.capacity_bytes = medium.capacity_bytes, int(site.nodes[1].open_store().usage().used_bytes * 1.3)
        with pytest.raises(Refused, match=r"the disks of 10.0.0.2:7000 would be \d+ % full"):
            await site.command("drain", 3)
        medium.capacity_bytes = size
        await site.command("maintenance", 3, seconds=60)
        with pytest.raises(Refused, match="is in maintenance"):
            await site.command("drain", 3)
        await site.down(3)
        with pytest.raises(Refused, match="is down; start it, or use 'dog node remove --lost'"):
            await site.command("drain", 3)
        await site.up(3)
        await site.command("maintenance", 3, seconds=0)
        await drain(site, 3)
        await Guest.open(site.nodes[3], "still")
        with pytest.raises(Refused, match=r"clients have 1 volume open through 10.0.0.4:7000"):
            await site.command("remove", 3, via=0)

    run(scenario)


@pytest.mark.slow
def test_remove_a_lost_host(monkeypatch):
    """The rebuild starts at once, and the vote is dropped. A host that comes back empty is a member again."""
    voters = vote(monkeypatch, 0, 1, 2, 3, 4)

    async def scenario(simulation):
        site = await Site(simulation).build()
        with pytest.raises(Refused, match="is a running member"):
            await site.command("remove", 4, via=0, lost=True)
        await site.down(4)
        with pytest.raises(Refused, match="was not drained; start it and drain it, or use --lost"):
            await site.command("remove", 4)
        assert site.replicas() < ALL

        assert (await site.command("remove", 4, lost=True)).removed
        await trio.sleep(5)
        assert site.replicas() == ALL and len(voters) == 4 and await site.health() == {}
        Scene(simulation).put_back(4, Scene(simulation).empty_directory())
        await site.up(4)
        assert not (await site.command("node-states", 4)).removed and site.stored(4)
        await site.check()

    run(scenario, recovery_delay_s=600)


@pytest.mark.slow
def test_a_host_that_was_lost_long_ago(monkeypatch):
    """The cluster knows it until it is removed, however many epochs have passed."""
    monkeypatch.setattr("sheepdog.daemon.control.admin.hosts.survey.EPOCHS_MAX", 2)

    async def scenario(simulation):
        site = await Site(simulation).build(4, 2, objects=2)
        await site.down(3)
        for change in (site.down, site.up) * 2:
            await simulation.settled()
            await change(2)
        await simulation.settled()
        assert not (await site.command("node-states", 3)).present

        assert (await site.command("remove", 3, lost=True)).removed
        with pytest.raises(Refused, match="has no host"):
            await site.command("node-states", 3)

    run(scenario)


def test_a_lost_host_with_the_only_copies():
    """Its removal is refused also when the others have long finished their recovery."""

    async def scenario(simulation):
        site = await Site(simulation).build(3, 1, objects=4)
        await site.down(2)
        await simulation.settled()
        with pytest.raises(Refused, match=r"volumes with 1 copy need data that 10.0.0.3:7000 stored .* --force"):
            await site.command("remove", 2, lost=True)

        assert (await site.command("remove", 2, lost=True, force=True)).removed

    run(scenario)


def test_removal_keeps_the_quorum(monkeypatch):
    """Without an heir the vote is dropped, unless the other voters would have no majority."""
    survive_ends(monkeypatch)
    voters = vote(monkeypatch, 0, 1, 2)

    async def scenario(simulation):
        site = await Site(simulation).build(3, 1, objects=1)
        await drain(site, 2)
        voters.append("10.0.0.8:7100")
        voters.append("10.0.0.9:7100")
        with pytest.raises(Refused, match="only 2 of 4 raft voters would be available"):
            await site.command("remove", 2, via=0)
        del voters[3:]

        await site.command("remove", 2, via=0)
        assert voters == ["10.0.0.1:7100", "10.0.0.2:7100"]

    run(scenario)


@pytest.mark.parametrize("seed", slow_except(seeds(), 1))
@pytest.mark.parametrize("copies", slow_except((1, 3), 1))
def test_drain_a_disk(copies, seed):
    """Even the only copies survive, and the drain resumes after a loss of power."""

    async def scenario(simulation):
        site = await Site(simulation).build(3, copies)
        node, before = site.nodes[1], site.stored(1)
        slow_down(site)
        assert (await site.command("drain", 1, via=0, disk="/a/")).draining_disk == "/a"
        with pytest.raises(Refused, match="one disk at a time"):
            await site.command("drain", 1, disk="/b")
        await trio.sleep(simulation.random.uniform(1, 4))
        assert await site.health() | {"10.0.0.2:7000: disk /a is being drained": 0} == await site.health()
        await site.write(min(before))
        await simulation.kill(1, power=True)
        await site.up(1)
        await simulation.until(lambda: "/a" not in node.sheep.backend.store.weights(), "the disk to be unplugged")
        node.paths.remove("/a")
        await simulation.settled()

        assert site.stored(1) == before and not (await site.command("node-states", 1)).draining_disk
        await site.check()
        with pytest.raises(Refused, match="/b is the only disk"):
            await site.command("drain", 1, disk="/b")
        with pytest.raises(Refused, match="no running sheep there has the disk /a; the disks in use are /b of"):
            await site.command("drain", 1, disk="/a")

    run(scenario, seed, disks=("/a", "/b"))


def test_a_drained_disk_is_no_loss():
    """A host is away when the drain ends. The node's lack of a shard still proves that the object has not changed."""

    async def scenario(simulation):
        site = await Site(simulation).build(3, policy=POLICY_2_1)
        backend = site.nodes[1].sheep.backend
        await backend.drain_disk("/a")
        await simulation.until(lambda: not backend.store.uses_disk("/a"), "an empty disk")
        await simulation.settled()
        await simulation.kill(2)
        await simulation.until(lambda: len(site.nodes[1].sheep.state.members) == 2, "the next epoch")

        await backend.unplug("/a")

        await trio.sleep(5)
        await site.check()

    run(scenario, disks=("/a", "/b"), recovery_delay_s=600)


def test_a_disk_that_fails_is_not_drained():
    """Its shards have not moved, so the job fails."""

    async def scenario(simulation):
        site = await Site(simulation).build(1, 1, objects=12)
        sheep = site.nodes[0].sheep
        slow_down(site)
        await site.command("drain", 0, disk="/a")
        await trio.sleep(1)
        assert sheep.backend.store.uses_disk("/a")
        sheep.backend.device_failed(StoreDeviceError("input/output error", path="/a"))
        with pytest.raises(JobFailed, match="the disk failed before it was empty"):
            await api(simulation, 0).wait("disk-drain-10.0.0.1:7000")

    run(scenario, disks=("/a", "/b"))


@pytest.mark.slow
def test_a_disk_drain_is_refused_without_room_and_can_be_cancelled():
    """After a cancellation the disk stays in use."""

    async def scenario(simulation):
        site = await Site(simulation).build(3)
        node = site.nodes[1]
        size, node.medium.capacity_bytes = node.medium.capacity_bytes, node.open_store().usage().used_bytes
        with pytest.raises(Refused, match=r"the other disks of 10.0.0.2:7000 would be 100 % full"):
            await site.command("drain", 1, disk="/a")
        node.medium.capacity_bytes = size
        slow_down(site)
        await site.command("drain", 1, disk="/a")
        await trio.sleep(2)

        assert not (await site.command("drain", 1, disk="/a", cancel=True)).draining_disk
        await simulation.settled()
        assert list(node.sheep.backend.store.weights()) == ["/a", "/b"] and node.open_store().uses_disk("/a")

    run(scenario, disks=("/a", "/b"))
