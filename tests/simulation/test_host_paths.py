"""When a host's path has been activated, no write of its former path is applied any more, whatever held it back."""

from uuid import UUID

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog_redundancy_ec import sheepdog_redundancy

from .guests import Guest, make_disk
from .outages import POLICY_2_1
from .test_attachments import (
    FAULTS,
    NEW,
    OBJECTS,
    command,
    content,
    cut_from_one,
    flood,
    isolated,
    lagging,
    succeed,
)

HOST = "nqn.2014-08.org.example:host"


def path_through(node, volume, news):
    return node.sheep.host_paths.path(
        volume, HOST, user="test", superseded=lambda: news.append("superseded"), ended=news.append
    )


async def attached(dog):
    await succeed(dog, "attach", host=HOST)
    identity = (await command(dog, "describe"))["settings"]["identity"]
    return UUID((await command(dog, "nvme-target", identity=identity))["uuid"])


def fail_over_during(fault, seed, *, policy=0):
    async def scenario(simulation):
        dog, _ = await make_disk(simulation, 4, OBJECTS, policy=policy)
        old, new, volume = simulation.nodes[-1], simulation.nodes[1], await attached(dog)
        news, refused = [], []
        lost, standby = path_through(old, volume, news), path_through(new, volume, [])
        zombie = Guest(old.sheep, await lost.activate(if_vacant=True))
        assert await standby.activate(if_vacant=True) is None
        async with trio.open_nursery() as nursery:
            flood(nursery, zombie, refused)
            await trio.sleep(simulation.random.uniform(0.02, 0.3))  # before or after it has the write leases
            fault(simulation, old)
            await trio.sleep(0.05)
            successor = Guest(new.sheep, await standby.activate())
            if fault is cut_from_one:
                simulation.heal()  # what the network held arrives now
            fenced = await content(successor)
            assert any(map(any, fenced)), "the host wrote nothing"
            simulation.heal()
            if fault is lagging:
                simulation.cluster.delay(old.node.id, 0)
        await simulation.settled()

        assert len(refused) == OBJECTS and news
        for node in simulation.nodes:
            assert await content(await Guest.open(node)) == fenced
        await successor.write(0, NEW)
        await simulation.idle()

    simulate(seed, scenario, redundancies=[sheepdog_redundancy()])


@pytest.mark.slow
@pytest.mark.parametrize("fault", [isolated, lagging])
def test_failover(fault):
    """The volume stays as it was when the activation returned, and the former path learns that it has lost."""
    fail_over_during(fault, 1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 4))
@pytest.mark.parametrize("policy", [0, POLICY_2_1], ids=["copies", "ec"])
@pytest.mark.parametrize("fault", FAULTS)
def test_failover_with_more_seeds(fault, policy, seed):
    """The same holds with all faults, and for erasure codes."""
    fail_over_during(fault, seed, policy=policy)


def test_one_active_path():
    """Of simultaneous activations one stands. A new member knows it, and it ends with its path or its node."""

    async def scenario(simulation):
        dog, _ = await make_disk(simulation, 4, OBJECTS)
        volume = await attached(dog)
        paths = [path_through(node, volume, []) for node in simulation.nodes[1:]]
        async with trio.open_nursery() as nursery:
            for path in paths:
                nursery.start_soon(path.activate)
        (active,) = [path for path in paths if path.writer is not None]

        await simulation.start(1)
        await simulation.settled()
        late = path_through(simulation.nodes[-1], volume, [])
        assert await late.activate(if_vacant=True) is None
        active.close()
        await trio.sleep(1)
        assert await late.activate(if_vacant=True) is not None
        await simulation.kill(simulation.nodes[-1].number)
        await simulation.settled()
        assert await path_through(simulation.nodes[0], volume, []).activate(if_vacant=True) is not None

    simulate(1, scenario)
