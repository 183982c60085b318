"""After a total outage the cluster continues without absent hosts exactly when that cannot lose a write."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
from tests.support.fakes.cluster import MemoryDriver, MemorySession
from tests.support.simulation.cluster import SimulatedSheep, simulate
from tests.support.simulation.workload import Workload

from sheepdog.daemon.data.requests.probes import Probes
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.health import Facts, Member, judge
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import slow_except
from .managing import api
from .outages import POLICY_2_1, Scene, survive_ends
from .test_faults import judge as judge_workload
from .test_strips import StripedWorkload

GRACE_S = 30


@pytest.fixture(autouse=True)
def voters(monkeypatch):
    """Every sheep has the grace period, and the driver says that the sheep are its voters until this is cleared."""
    survive_ends(monkeypatch)
    words = {"voters": "the sheep"}
    make = SimulatedSheep.__init__

    def make_with_grace(node, *arguments, **options):
        make(node, *arguments, **options)
        node.resume_after_s = GRACE_S

    async def status(session):
        return words

    monkeypatch.setattr(SimulatedSheep, "__init__", make_with_grace)
    monkeypatch.setattr(MemorySession, "status", status)
    return words


@pytest.fixture
def short_grace(monkeypatch):
    """For the tests that wait for several grace periods."""
    monkeypatch.setitem(globals(), "GRACE_S", 10)


async def advice(scene, number=0):
    """What ``dog cluster health`` recommends."""
    return judge(Facts([Member("host", await scene.sheep(number).control.health.facts())]))[0].advice


async def obstacle(scene, number=0):
    """The cluster still waits long after the grace period; returns what health says about that."""
    await trio.sleep(5 * GRACE_S)
    assert scene.waits(number)
    return await advice(scene, number)


def run(scenario, seed=1, **options):
    simulate(seed, scenario, redundancies=[sheepdog_redundancy()], **options)


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "policy", "back"), [(3, 0, 2), (3, POLICY_2_1, 2), (5, 0, 3)])
def test_continues_after_the_grace_period(hosts, policy, back):
    """Hosts that have everything wait for the grace period and say so, then serve; the others catch up later."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(hosts, 3, policy)
        await scene.write(b"2")
        await scene.crash()
        await scene.start(*range(back))
        await trio.sleep(GRACE_S / 2)
        assert scene.waits(0)
        assert "resumes automatically in 1" in await advice(scene, 1) and "force" not in await advice(scene)
        await simulation.settled()
        assert await scene.read() == {b"2"}
        await scene.write(b"3")
        await scene.start(*range(back, hosts))
        await simulation.settled()

        assert await scene.read() == scene.stored(hosts - 1) == {b"3"}

    run(scenario, nosync=False)


@pytest.mark.parametrize("seed", slow_except([1, 2], 2))
@pytest.mark.parametrize("policy", slow_except([0, POLICY_2_1], 0), ids=["copies", "2:1"])
def test_outage_in_the_middle_of_writes(policy, seed):
    """Writes that were under way leave no difference, although one host and its crash notes come back only later."""

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3, shift=20, policy=policy)
        workload = (StripedWorkload if policy else Workload)(simulation, guests=3, rate=200, objects=2)
        await workload.prepare(3)
        await trio.sleep(5)  # until the epoch of the last join is clean, the cluster needs both earlier hosts
        scene = Scene(simulation)
        absent, *others = simulation.random.sample(range(3), 3)
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            await trio.sleep(simulation.random.uniform(0.2, 0.5))
            await scene.crash()
            workload.finish()
            await scene.start(*others)
        await simulation.settled()
        await workload.check_reads()
        await scene.start(absent)

        await judge_workload(simulation, workload)

    run(scenario, seed, nosync=False)


@pytest.mark.usefixtures("short_grace")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "policy", "volume_copies", "back", "words"),
    [
        (3, 0, 1, 2, "volumes with 1 copy"),
        (5, 0, 2, 3, "volumes with 2 copies"),
        (5, POLICY_2_1, 0, 3, "the erasure code 2:1"),
    ],
)
def test_waits_for_data(hosts, policy, volume_copies, back, words):
    """The volume with the least redundancy decides."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(hosts, 3, policy, volume_copies)
        await scene.crash()
        await scene.start(*range(back))

        assert words in await obstacle(scene)

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("zones", "continues"), [((0, 1, 2, 3, 3), True), ((0, 1, 2, 2, 3), False)])
def test_zones_count(monkeypatch, zones, continues):
    """Two absent hosts take one of two copies at most if they are in the same zone."""
    make = SimulatedSheep.__init__

    def make_in_zone(node, *arguments, **options):
        make(node, *arguments, **options)
        node.node = replace(node.node, zone=zones[node.number])

    monkeypatch.setattr(SimulatedSheep, "__init__", make_in_zone)

    async def scenario(simulation):
        scene = await Scene(simulation).build(5, 2)
        await scene.crash()
        await scene.start(0, 1, 2)
        await trio.sleep(2 * GRACE_S)

        assert scene.waits(0) is not continues

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("finished", [True, False])
def test_recovery_that_had_not_finished(finished):
    """A host that was lost earlier still counts as absent until its objects have been copied."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(5, 2)
        epoch = scene.sheep(0).state.epoch
        for number in range(5):
            scene.sheep(number).state.recovery_disabled = not finished
        await simulation.kill(4)
        await trio.sleep(20)
        await scene.crash()
        await scene.start(0, 1, 2)

        if finished:
            await simulation.settled()
            assert await scene.read() == {b"1"}
        else:
            assert f"stored in epoch {epoch}" in await obstacle(scene)

    run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("short_grace")
def test_host_that_was_being_rebuilt():
    """A host that had not got its objects back after the loss of its disk does not count as having them."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 2)
        scene.sheep(1).state.recovery_disabled = True
        scene.nodes[1].open_store().wipe()
        scene.sheep(1).recovery.lost_disk()
        await trio.sleep(3)
        await scene.crash()
        await scene.start(0, 1)

        assert scene.nodes[1].address in await obstacle(scene)

    run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("short_grace")
def test_hosts_that_rebuild_another_keep_their_own_data():
    """A recovery that has started again within its epoch, as after the removal of a host, is no loss of a disk."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(5, 3)
        for number in range(5):
            scene.sheep(number).state.recovery_disabled = True
        await simulation.kill(4)
        await trio.sleep(20)
        for number in range(4):
            scene.sheep(number).recovery.disks_changed()
        await scene.write(b"2")
        await trio.sleep(3)
        await scene.crash()
        await scene.start(0, 1, 2)

        await simulation.settled()
        assert await scene.read() == {b"2"}

    run(scenario)


@pytest.mark.slow
def test_later_epoch_of_the_absent_host():
    """Hosts that stopped one after the other wait for the last one, which may have acknowledged writes alone."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        for number in (0, 1):
            scene.sheep(number).state.install(status=ClusterStatus.KILLED)
            scene.sheep(number).stop(0, "stopped")
            await trio.sleep(10)
            await simulation.kill(number)
        await scene.write(b"2")
        await scene.crash()
        await scene.start(0, 1)
        assert f"after {scene.nodes[1].address} left" in await obstacle(scene)
        await scene.start(2)
        await simulation.settled()

        assert await scene.read() == {b"2"}

    run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("short_grace")
def test_old_copy_is_no_witness():
    """A host that has come back from an old copy may have forgotten a later epoch."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        old = scene.copy_directory(1)
        await scene.write(b"2")
        await trio.sleep(2)
        await scene.crash()
        scene.put_back(1, old)
        await scene.start(0, 1)

        assert "has lost the newest content" in await obstacle(scene)

    run(scenario)


@pytest.mark.usefixtures("short_grace")
@pytest.mark.slow
@pytest.mark.parametrize("end", ["shutdown", "crash"])
def test_external_coordination_service(voters, end):
    """If a host can continue alone, only a shutdown proves that it has not."""
    voters.clear()

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        await (scene.shut_down() if end == "shutdown" else scene.crash())
        await scene.start(0, 1)

        if end == "shutdown":
            await simulation.settled()
        else:
            assert "may have continued alone" in await obstacle(scene)

    run(scenario)


@pytest.mark.usefixtures("short_grace")
def test_classic_sheep_waits():
    """One sheep without the option keeps the cluster waiting, and gives the advice that it always gave."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        await scene.crash()
        scene.nodes[1].resume_after_s = 0
        await scene.start(0, 1)

        assert "runs without --resume-after" in await obstacle(scene)
        assert "recover force" in await advice(scene, 1)

    run(scenario)


@pytest.mark.parametrize("absent", [False, True])
def test_rename_before_the_outage(monkeypatch, absent):
    """The volume has its new name, also if the first host to start has missed the rename or had not saved it."""
    survive_ends(monkeypatch)

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        if absent:
            await simulation.kill(0)
            await trio.sleep(20)
        await api(simulation, 1).rename_volume("disk", "new")
        await scene.crash()
        await scene.start(0, 1, 2)
        await trio.sleep(5)
        for number in range(3):
            assert [volume.name for volume in await api(simulation, number).list_volumes()] == ["new"]

    simulate(1, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("order", [(2, 1, 0), (2, 0), (1, 2, 0)], ids=lambda order: "".join(map(str, order)))
def test_epoch_that_only_the_absent_host_logged(order):
    """The others continue under the same number. After the next outage their epoch counts, in any start order."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        epoch = scene.sheep(2).state.epoch + 1
        scene.sheep(1).control.membership.log.write = lambda *_: trio.sleep_forever()
        scene.sheep(2).control.membership._record_epoch = lambda _: trio.sleep_forever()
        await simulation.kill(0, power=True)
        await simulation.until(lambda: epoch in scene.nodes[2].storedir.epochs(), "the next epoch")
        await scene.crash()
        await scene.start(0, 1)
        await simulation.settled()
        await scene.write(b"2")
        await trio.sleep(3)
        await scene.crash()
        await scene.start(*order)
        await simulation.settled()

        assert await scene.read() == {b"2"}
        assert [scene.stored(number) for number in order] == [{b"2"}] * len(order)

    run(scenario, nosync=False)


@pytest.mark.slow
@pytest.mark.parametrize(("back", "continues"), [((0, 3, 4), False), ((0, 1, 4), True)])
def test_only_voters_make_the_majority(monkeypatch, voters, back, continues):
    """Two of three voters may have continued without all other hosts, however many these are."""
    voters["voters"] = "10.0.0.1:7100,10.0.0.2:7100,10.0.0.3:7100"

    async def servers(driver, me):
        return voters["voters"].split(","), f"{me.id.host}:7100"

    monkeypatch.setattr(MemoryDriver, "servers", servers)

    async def scenario(simulation):
        scene = await Scene(simulation).build(5, 3)
        await scene.crash()
        await scene.start(*back)
        await trio.sleep(GRACE_S + 5)

        assert scene.waits(0) is not continues
        assert continues or "no majority of the raft voters" in await advice(scene)

    run(scenario)


@pytest.mark.usefixtures("short_grace")
@pytest.mark.slow
@pytest.mark.parametrize("stopped", [True, False], ids=["stopped", "crashed"])
def test_return_that_the_outage_cuts_off(stopped):
    """A returning host has voted for the later epochs of the absent one, but has not logged any of them yet."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        await simulation.kill(0)
        await trio.sleep(10)
        if stopped:
            scene.sheep(1).state.install(status=ClusterStatus.KILLED)
            scene.sheep(1).stop(0, "stopped")
            await trio.sleep(10)
        await simulation.kill(1)
        await scene.write(b"2")
        await simulation.restart(1)
        scene.sheep(1).control.membership.log.write = lambda *_: trio.sleep_forever()
        await trio.sleep(10)
        await scene.crash()
        await scene.start(0, 1)

        assert f"after {scene.nodes[1].address} left" in await obstacle(scene)

    run(scenario)


@pytest.mark.usefixtures("short_grace")
@pytest.mark.slow
@pytest.mark.parametrize("case", ["member", "earlier member", "second crash", "no data path"])
def test_vote_before_the_join(monkeypatch, case):
    """A crashed voter starts. Its vote lets the last host continue alone, which is gone before the voter has joined."""
    joins, join = trio.Event(), MemoryDriver.join

    @asynccontextmanager
    async def join_later(*arguments):
        await joins.wait()
        async with join(*arguments) as session:
            yield session

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        await simulation.kill(1 if case == "earlier member" else 0)
        await trio.sleep(10)
        await simulation.kill(0 if case == "earlier member" else 1)
        if case == "no data path":
            monkeypatch.setattr(Probes, "_call_afresh", lambda *_: trio.sleep_forever())
        with monkeypatch.context() as patch:
            patch.setattr(MemoryDriver, "join", join_later)
            await simulation.restart(1)
            await trio.sleep(10)
        await scene.write(b"2", gateway=2)
        await trio.sleep(3)
        await simulation.kill(2, power=True)
        if case == "second crash":
            await simulation.kill(1, power=True)
            await scene.start(1)
        await trio.sleep(10)
        joins.set()
        await scene.start(0)
        await trio.sleep(2 * GRACE_S)

        assert scene.waits(0) or await scene.read() == {b"2"}
        assert f"{scene.nodes[2].address} has continued in epoch" in await obstacle(scene)
        await scene.start(2)
        await simulation.settled()
        assert await scene.read() == {b"2"}

    run(scenario)


@pytest.mark.slow
def test_absent_host_without_a_record():
    """The voters have lost their records, or the host runs an older release. That proves nothing."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        await scene.crash()
        simulation.cluster.epochs = {}
        await scene.start(0, 1)
        await trio.sleep(GRACE_S + 5)

        assert scene.waits(0)
        assert f"no record of the last epoch of {scene.nodes[2].address}" in await advice(scene)

    run(scenario)


@pytest.mark.slow
def test_vote_for_hosts_that_are_present():
    """A voter has restarted beside a running host. That host is back, so it can tell what has happened since."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        simulation.cluster.detection_s = 60  # as without a quorum
        await simulation.kill(0)
        await simulation.kill(1)
        await simulation.restart(1)
        await trio.sleep(0.5)
        await scene.crash()
        await trio.sleep(60)
        await scene.start(1, 2)

        await simulation.settled()

    run(scenario)
