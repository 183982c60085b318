"""A host that starts from an old, empty or foreign directory never serves it as current."""

from __future__ import annotations

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import slow_except
from .outages import POLICY_2_1, Scene, survive_ends


@pytest.fixture(autouse=True)
def refusals(monkeypatch):
    return survive_ends(monkeypatch)


@pytest.mark.parametrize(
    "order", slow_except([(2, 0, 1), (0, 1, 2)], (2, 0, 1)), ids=["old copy first", "old copy last"]
)
@pytest.mark.parametrize("policy", slow_except([0, POLICY_2_1], 0), ids=["copies", "2:1"])
@pytest.mark.parametrize("end", slow_except(["shutdown", "crash"], "crash"))
def test_old_copy_is_rebuilt(end, policy, order):
    """After all hosts have stopped, an old copy from the same epoch is replaced by what the others have."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3, policy)
        old = scene.copy_directory(2)
        await scene.write(b"2")
        if end == "shutdown":
            await scene.shut_down()
        else:
            await trio.sleep(0.5)
            await scene.crash()
        scene.put_back(2, old)
        await scene.start(*order)
        await simulation.settled()

        assert scene.stored(2) == await scene.read() == {b"2"}

    simulate(1, scenario, redundancies=[sheepdog_redundancy()])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_crash_makes_no_directory_old(seed):
    """Whenever the hosts crash, each has the generation that the others remember, or a later one."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 1)
        for _ in range(3):
            await scene.write(b"2")
            await trio.sleep(simulation.random.uniform(0, 0.08))
            await scene.crash()
            await scene.start(0, 1, 2)
            await simulation.settled()

        assert await scene.read() == {b"2"}

    simulate(seed, scenario, nosync=False)


async def refused(scene):
    """What health learns from the first two hosts. Only the oldest member knows whom it has refused."""
    one, other = [(await scene.sheep(number).directories.facts())["refused"] for number in (0, 1)]
    return one | other


@pytest.mark.parametrize("running", [True, False], ids=["others run", "all were down"])
def test_only_copy_is_refused(refusals, running):
    """An old copy that the others cannot replace is refused and named; the current directory then brings all back."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3, volume_copies=1)
        old = scene.copy_directory(2)
        await scene.write(b"2")
        await trio.sleep(2)
        await (simulation.kill(2) if running else scene.crash())
        current = scene.copy_directory(2)
        scene.put_back(2, old)
        await scene.start(*(() if running else (0, 1)))
        await trio.sleep(10)
        epoch = scene.sheep(0).state.epoch
        await scene.start(2)

        assert "is an old copy" in refusals[0] and "sheepdog-accept" in refusals[0]
        assert await refused(scene) == {scene.nodes[2].address: refusals[0]}
        assert (scene.sheep(0).state.epoch, scene.waits(0)) == (epoch, not running)
        await simulation.kill(2)
        scene.put_back(2, current)
        await scene.start(2)
        await simulation.settled()
        assert await scene.read() == {b"2"}
        assert not await refused(scene)

    simulate(1, scenario)


def test_founder_checks_itself(refusals):
    """An old copy that joins before the hosts that know better does not serve either, and keeps its objects."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 1)
        old = scene.copy_directory(2)
        await scene.write(b"2")
        await scene.shut_down()
        scene.put_back(2, old)
        await scene.start(2, 0, 1)

        assert "is an old copy" in refusals[0]
        assert scene.nodes[2].address in (await scene.sheep(0).directories.facts())["refused"]
        assert scene.stored(2) == {b"1"}

    simulate(1, scenario)


@pytest.mark.parametrize(("copies", "expected"), [(3, {b"2"}), (1, {b"1", b"2"})])
def test_accepted_old_copy(copies, expected):
    """The objects of an old copy that the operator has accepted are used only where no node has newer ones."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 1, volume_copies=copies)
        old = scene.copy_directory(2)
        await scene.write(b"2")
        await scene.shut_down()
        scene.put_back(2, old)
        scene.nodes[2].identity.accepted = True
        await scene.start(0, 1, 2)
        await simulation.settled()

        assert await scene.read() == expected
        assert scene.stored(2) == {min(expected)}

    simulate(1, scenario)


def test_exchanged_directories(refusals):
    """Two hosts that start on each other's directories are refused, and lose nothing by it."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 2)
        await scene.shut_down()
        first, second = scene.copy_directory(1), scene.copy_directory(2)
        scene.put_back(1, second)
        scene.put_back(2, first)
        await scene.start(0, 1, 2)

        assert ["is the directory of" in reason for reason in refusals] == [True, True]
        assert scene.waits(0) and scene.stored(1) == scene.stored(2) == {b"1"}

    simulate(1, scenario)


@pytest.mark.parametrize("mounted", [True, False], ids=["new disk", "not mounted"])
def test_empty_directory(refusals, mounted):
    """An empty directory is rebuilt if it is on the usual mount, and refused if that mount is missing."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        scene.nodes[2].identity.mount = "/mnt/data"
        await scene.write(b"2")
        await scene.shut_down()
        scene.put_back(2, scene.empty_directory())
        scene.nodes[2].identity.mount = "/mnt/data" if mounted else "/"
        await scene.start(0, 1, 2)

        if mounted:
            await simulation.settled()
            assert scene.stored(2) == {b"2"}
        else:
            assert "/mnt/data is not mounted" in refusals[0]
            assert scene.waits(0) and not scene.stored(2)

    simulate(1, scenario)


def test_idle_cluster_stores_nothing():
    """Generations do not advance while nothing changes, whatever is read."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        before = [node.identity.record for node in scene.nodes]
        await scene.read()
        await trio.sleep(60)

        assert all(node.identity.record is record for node, record in zip(scene.nodes, before, strict=True))

    simulate(1, scenario)
