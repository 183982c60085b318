"""The data path breaks while the cluster driver works: the fewest sheep leave, and return when it works again."""

from dataclasses import replace

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.control.cluster import connectivity
from sheepdog.daemon.control.cluster.transfer import FrozenStates

from .guests import BLOCK, Guest, MiB, make_disk

OBJECTS = 8
STALL_S = 10


def members(node):
    return sorted(member.zone for member in node.sheep.state.members)  # the zone is the number of the host


def cut(simulation, *pairs):
    for one, other in pairs:
        simulation.network.cut(simulation.nodes[one].host, simulation.nodes[other].host)


async def keep_writing(guest, seconds):
    async def write(offset):
        end = trio.current_time() + seconds
        while trio.current_time() < end:
            await guest.write(offset, b"x" * BLOCK)
            await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        for index in range(OBJECTS):
            nursery.start_soon(write, index * MiB)


async def health(node):
    return await node.sheep.control.overview.look()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "broken", "staying"),
    [
        pytest.param(3, [(0, 1), (0, 2)], [1, 2], id="the oldest host"),
        pytest.param(3, [(0, 2)], [0, 1], id="one pair"),
        pytest.param(5, [(a, b) for a in (0, 2) for b in (1, 3, 4)], [1, 3, 4], id="two against three"),
    ],
)
def test_fewest_sheep_leave(hosts, broken, staying):
    """A guest on a host that stays waits less than ten seconds, and no epoch follows while the fault lasts."""

    async def scenario(simulation):
        await make_disk(simulation, hosts, OBJECTS)
        here = simulation.nodes[1]
        guest = await Guest.open(here)
        await keep_writing(guest, 1)
        epoch = here.sheep.state.epoch

        cut(simulation, *broken)
        await keep_writing(guest, 40)

        assert members(here) == staying
        assert here.sheep.state.epoch == epoch + hosts - len(staying)
        assert guest.longest_s < STALL_S
        gone = next(node for node in simulation.nodes if node.number not in staying)
        assert "its data path was broken" in (await health(gone)).problems[0].text
        simulation.heal()
        await simulation.settled()
        assert (await health(gone)).health == "healthy"

    simulate(1, scenario)


@pytest.mark.parametrize("seconds", [1, 4])
def test_short_fault_drops_no_sheep(seconds):
    """Meanwhile health does not call the cluster healthy once probes have failed."""

    async def scenario(simulation):
        await make_disk(simulation, 3, OBJECTS)
        here = simulation.nodes[1]
        guest, epoch = await Guest.open(here), here.sheep.state.epoch
        await keep_writing(guest, 1)

        cut(simulation, (0, 2))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_writing, guest, 15)
            await trio.sleep(seconds)
            problems = {problem.about for problem in (await health(here)).problems}
            simulation.heal()

        assert problems == {"network"} if seconds > 3 else problems <= {"census"}
        assert here.sheep.state.epoch == epoch
        assert (await health(here)).health == "healthy"

    simulate(1, scenario)


def test_host_that_is_cut_off_altogether():
    """It cannot answer the roll call, so no healthy host is dropped in its place, however long the driver takes."""

    async def scenario(simulation):
        await make_disk(simulation, 2, OBJECTS)
        simulation.cluster.session_s = 30
        here = simulation.nodes[1]  # the younger one, which would lose a tie
        guest = await Guest.open(here)

        simulation.isolate(0)
        await keep_writing(guest, 1)

        assert members(here) == [1]

    simulate(1, scenario)


@pytest.mark.slow
def test_joiner_that_cannot_reach_the_members():
    """It leaves again before it has the state of the cluster, and waits outside."""

    async def scenario(simulation):
        await make_disk(simulation, 3, OBJECTS)
        here = simulation.nodes[1]
        guest = await Guest.open(here)
        await simulation.kill(2)
        await simulation.settled()
        epoch = here.sheep.state.epoch

        cut(simulation, (2, 0), (2, 1))
        await simulation.restart(2)
        await keep_writing(guest, 40)

        assert (members(here), here.sheep.state.epoch) == ([0, 1], epoch + 2)
        assert guest.longest_s < STALL_S
        simulation.heal()
        await simulation.settled()

    simulate(1, scenario)


def test_cut_off_zone_with_most_nodes():
    """It leaves, because zones count and not nodes."""

    async def scenario(simulation):
        await simulation.start(5)
        for node in simulation.nodes[1:3]:
            node.node = replace(node.node, zone=0)
        await simulation.format(copies=3, shift=20)
        await simulation.client("dog").create_volume("disk", OBJECTS * MiB)
        here = simulation.nodes[3]
        guest = await Guest.open(here)
        await keep_writing(guest, 1)

        cut(simulation, *[(a, b) for a in (0, 1, 2) for b in (3, 4)])
        await keep_writing(guest, 15)

        assert members(here) == [3, 4]

    simulate(1, scenario)


def test_joiner_that_cannot_reach_the_oldest_member(monkeypatch):
    """It gets the state of the cluster from another member, so the survey drops only the host that neither reaches."""
    answer, cuts = FrozenStates.answer, []
    monkeypatch.setattr(FrozenStates, "answer", lambda *arguments: (cuts.pop() if cuts else answer)(*arguments))

    async def scenario(simulation):
        await make_disk(simulation, 3, OBJECTS)
        here = simulation.nodes[1]
        guest = await Guest.open(here)
        await simulation.kill(2)
        await simulation.settled()
        epoch = here.sheep.state.epoch

        async def cut_and_answer(frozen, request):
            cut(simulation, (2, 0), (1, 0))
            return await answer(frozen, request)

        cuts.append(cut_and_answer)
        await simulation.restart(2)
        await simulation.until(lambda: members(here) == [0, 1, 2], "the join")
        await keep_writing(guest, 20)

        assert (members(here), here.sheep.state.epoch) == ([1, 2], epoch + 2)

    simulate(1, scenario)


@pytest.mark.slow
def test_flapping_path():
    """Each time a sheep has to leave again, the path has to work for longer before it returns."""

    async def scenario(simulation):
        await make_disk(simulation, 3, OBJECTS)
        here, flapping = simulation.nodes[1:]
        guest = await Guest.open(here)
        absences = []
        for _ in range(4):
            cut(simulation, (2, 0), (2, 1))
            await keep_writing(guest, 1)
            simulation.heal()
            healed = trio.current_time()
            await simulation.until(lambda: not flapping.sheep.state.excluded, "the end of the hold-down time")
            absences.append(trio.current_time() - healed)
            await simulation.settled()

        assert all(seconds >= connectivity.HOLD_DOWN_S_FIRST * 2**turn for turn, seconds in enumerate(absences))

    simulate(1, scenario)


def test_health_of_a_sheep_that_rejoins():
    """The cluster runs, so it is degraded, and waiting is all that is advised."""

    async def scenario(simulation):
        await make_disk(simulation, 3, OBJECTS)
        await simulation.kill(2)
        await simulation.settled()
        simulation.cluster.partition(simulation.nodes[2].node.id)
        await simulation.restart(2)
        await trio.sleep(5)

        found = await health(simulation.nodes[2])

        assert (found.health, [problem.about for problem in found.problems]) == ("degraded", ["outside"])
        assert "force" not in found.problems[0].advice

    simulate(1, scenario)
