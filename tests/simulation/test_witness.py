"""Two storage hosts and a witness: either host may fail, and one that has missed writes never serves old data."""

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep

from sheepdog.daemon.control.admin.admin import FORCE_RECOVER
from sheepdog.errors import RequestError, SheepdogError

from .guests import BLOCK, Guest, MiB
from .managing import api
from .operations import run, vote
from .outages import Scene

OLD, NEW = b"o" * BLOCK, b"n" * BLOCK
WITNESS = 2


async def cluster(simulation, monkeypatch):
    vote(monkeypatch, 0, 1, WITNESS)
    simulation.nodes += [SimulatedSheep(simulation, number, gateway=number == WITNESS) for number in range(3)]
    for node in simulation.nodes:
        node.witness, node.resume_after_s = node.gateway, 5
    await simulation.nodes[0].start()
    await trio.sleep(5)
    await simulation.format(copies=2, shift=20)
    await api(simulation, 0).create_volume("disk", MiB)
    guest = await Guest.open(simulation.nodes[0])
    await guest.write(0, OLD)
    await guest.volume.aclose()
    await trio.sleep(5)


async def read(simulation, number):
    """The first block, or ``None`` if the host refuses or keeps the guest waiting."""
    with trio.move_on_after(60):
        try:
            return await (await Guest.open(simulation.nodes[number])).read(0)
        except SheepdogError:
            return None


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("pause_s", [0, 30])
def test_the_outdated_host_returns_while_the_other_is_down(monkeypatch, first, pause_s):
    """It must not serve its old data."""

    async def scenario(simulation):
        await cluster(simulation, monkeypatch)
        last = 1 - first
        guest = await Guest.open(simulation.nodes[last])
        await simulation.kill(first, power=True)
        await guest.write(0, NEW)
        await simulation.kill(last, power=True)
        await trio.sleep(pause_s)
        await simulation.restart(first)
        await trio.sleep(60)

        assert await read(simulation, first) is None
        await simulation.restart(last)
        await simulation.settled()
        assert [await read(simulation, number) for number in (0, 1)] == [NEW, NEW]
        assert (await api(simulation, 0).health()).state == "healthy"

    run(scenario, setup="init")


@pytest.mark.slow
def test_power_cut_right_after_the_first_lone_write(monkeypatch):
    """The witness is slow to learn that a host has left. The voters know of the write's epoch anyway."""

    async def scenario(simulation):
        await cluster(simulation, monkeypatch)
        guest = await Guest.open(simulation.nodes[1])
        simulation.cluster.delay(simulation.nodes[WITNESS].node.id, 3)
        await simulation.kill(0, power=True)
        await guest.write(0, NEW)
        await Scene(simulation).crash()
        simulation.cluster.delay(simulation.nodes[WITNESS].node.id, 0)
        await Scene(simulation).start(0, WITNESS)
        await trio.sleep(60)

        assert await read(simulation, 0) is None

    run(scenario, setup="init")


def test_one_host_and_the_witness_continue_after_an_outage(monkeypatch):
    """They do not wait for the other storage host if they have all data."""

    async def scenario(simulation):
        await cluster(simulation, monkeypatch)
        await Scene(simulation).crash()
        await Scene(simulation).start(WITNESS, 1)
        await trio.sleep(30)

        assert await read(simulation, 1) == OLD

    run(scenario, setup="init")


@pytest.mark.slow
def test_epoch_that_the_witness_never_stored(monkeypatch):
    """The other host has continued under that number, so the log of the first one does not show that it has all."""

    async def scenario(simulation):
        await cluster(simulation, monkeypatch)
        scene = Scene(simulation)
        epoch = scene.sheep(1).state.epoch + 1
        scene.sheep(WITNESS).control.membership._handle = lambda _: trio.sleep_forever()
        scene.sheep(1).control.membership._record_epoch = lambda _: trio.sleep_forever()
        await simulation.kill(0, power=True)
        await simulation.until(lambda: epoch in simulation.nodes[1].storedir.epochs(), "the next epoch")
        await scene.crash()
        await scene.start(0, WITNESS)
        await simulation.settled()
        await (await Guest.open(simulation.nodes[0])).write(0, NEW)
        await trio.sleep(5)
        await scene.crash()
        await scene.start(1, WITNESS)
        await trio.sleep(20)

        assert scene.waits(1)
        await scene.start(0)
        await simulation.settled()
        assert [await read(simulation, number) for number in (0, 1)] == [NEW, NEW]

    run(scenario, setup="init")


def cut_data_path(simulation, one, other):
    simulation.network.partition([simulation.nodes[one].node.id.host], [simulation.nodes[other].node.id.host])


def test_broken_path_to_the_witness(monkeypatch):
    """Health reports it although no request needs it, and the host behind it continues when the other one fails."""

    async def scenario(simulation):
        await cluster(simulation, monkeypatch)
        guest = await Guest.open(simulation.nodes[1])
        cut_data_path(simulation, 1, WITNESS)
        await trio.sleep(35)
        problems = (await api(simulation, 0).health()).problems
        assert [one.about for one in problems if "witness" in one.text] == ["network"]

        await simulation.kill(0, power=True)
        with trio.fail_after(20):
            await guest.write(0, NEW)

    run(scenario, setup="init")


@pytest.mark.slow
def test_the_newer_host_is_given_up(monkeypatch):
    """The survivor's older data stays unreadable until the operator removes that host, and is told what that costs."""

    async def scenario(simulation):
        await cluster(simulation, monkeypatch)
        lost = simulation.nodes[1].address
        guest = await Guest.open(simulation.nodes[1])
        await simulation.kill(0, power=True)
        await guest.write(0, NEW)
        await trio.sleep(2)
        await simulation.kill(1, power=True)
        await Scene(simulation).start(0)
        await trio.sleep(20)
        await Scene(simulation).sheep(0).control.sequencer.submit(FORCE_RECOVER)
        await trio.sleep(10)
        assert await read(simulation, 0) is None

        with pytest.raises(RequestError, match="may be out of date or incomplete: disk"):
            await api(simulation, 0).remove_host(lost, lost=True)
        (removed,) = await api(simulation, 0).remove_host(lost, lost=True, force=True)
        await trio.sleep(5)

        assert removed.given_up.endswith("may be out of date or incomplete: disk")
        assert await read(simulation, 0) == OLD
        assert Scene(simulation).sheep(0).recovery.whole()

    run(scenario, setup="init")


@pytest.mark.slow
def test_forced_start_without_the_last_epoch(monkeypatch):
    """No present host has logged the epoch in which the lost one served alone. The removal names the volume anyway."""

    async def scenario(simulation):
        await cluster(simulation, monkeypatch)
        scene, guest = Scene(simulation), await Guest.open(simulation.nodes[1])
        scene.sheep(WITNESS).control.membership._handle = lambda _: trio.sleep_forever()
        await simulation.kill(0, power=True)
        with trio.fail_after(20):
            await guest.write(0, NEW)
        await scene.crash()
        await scene.start(0, WITNESS)
        await trio.sleep(15)
        assert scene.waits(0)
        await scene.sheep(0).control.sequencer.submit(FORCE_RECOVER)
        await trio.sleep(10)

        with pytest.raises(RequestError, match="may be out of date: disk"):
            await api(simulation, 0).remove_host(simulation.nodes[1].address, lost=True)

    run(scenario, setup="init")
