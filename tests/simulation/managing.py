"""Runs scenarios that use the management API of a simulated cluster."""

import pytest
from tests.support.simulation.cluster import simulate

from sheepdog.client.management import Management
from sheepdog.contracts.services import completed

MiB = 1 << 20


def on_cluster(scenario, seed=1, nodes=3):
    """Runs ``scenario(simulation, first, second)`` with the API of two different nodes."""

    async def start(simulation):
        await simulation.start(nodes)
        await simulation.format(copies=2, shift=20)
        await scenario(simulation, api(simulation, 0), api(simulation, 1))

    simulate(seed, start)


def api(simulation, number, scope=None):
    return Management(simulation.nodes[number].sheep.control.channel, scope)


async def with_token(simulation, name, number=2, **terms):
    """The API as the REST front end uses it for a new token."""
    operator = api(simulation, 0)
    secret = await operator.create_token(name, **terms)
    scope = (await operator.check_token(secret)).scope
    return Management(simulation.nodes[number].sheep.control.channel, scope, token=secret)


async def refused(error, *calls):
    for call in calls:
        with pytest.raises(error):
            await call


async def write(simulation, name, offset, data):
    sheep = simulation.nodes[0].sheep
    volume = await sheep.volumes.open(name)

    def start(done):
        with sheep.batcher:
            volume.write(offset, data, done)

    await completed(start)
    await volume.aclose()


async def read(simulation, name, offset, length, snapshot=None):
    sheep = simulation.running()[-1].sheep
    volume = await sheep.volumes.open(name, snapshot=snapshot, read_only=True)

    def start(done):
        with sheep.batcher:
            volume.read(offset, length, done)

    data = bytes(await completed(start))
    await volume.aclose()
    return data


def stored_keys(simulation):
    """The replicas and shards on all running nodes; a key appears once for each node that has it."""
    return [key for node in simulation.running() if not node.gateway for key in list(node.open_store().keys())]
