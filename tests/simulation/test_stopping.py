"""While a stopping node serves nothing and is still a member, the guests of all hosts wait for it."""

import itertools
from contextlib import suppress

import pytest
import trio

from sheepdog.errors import SheepdogError, StoreDeviceError
from sheepdog.model.clusterinfo import ClusterStatus

from .guests import Guest, MiB, make_disk
from .operations import run
from .outages import POLICY_2_1, survive_ends
from .test_attachments import OBJECTS, command, flood

LEFT_S = 0.5  # virtual


async def attachments(dog, simulation):
    for do in itertools.cycle(("attach", "detach")):
        await command(dog, do, name=b"other", host=simulation.nodes[1].host)


async def volumes(dog, simulation):
    for number in itertools.count():
        await dog.create_volume(f"new{number}", MiB)


def terminated(sheep, monkeypatch):
    sheep.state.install(status=ClusterStatus.KILLED)
    sheep.stop(0, "stopping on SIGTERM")


def last_disk_fails(sheep, monkeypatch):
    def failing(*_, **__):
        raise StoreDeviceError("the disk has failed")

    for name in ("create", "write", "try_write", "sync"):
        monkeypatch.setattr(sheep.backend.store.engine, name, failing)
    sheep.backend.device_failed(StoreDeviceError("the disk has failed"))


@pytest.mark.parametrize(
    ("stop", "work", "policy"),
    [(terminated, attachments, POLICY_2_1), (terminated, volumes, 0), (last_disk_fails, volumes, 0)],
)
def test_node_leaves_in_spite_of_its_commands(monkeypatch, stop, work, policy):
    """A command that needs the node's own objects cannot end any more, and must not delay the node."""
    survive_ends(monkeypatch)

    async def operate(dog, simulation):
        with suppress(SheepdogError):
            await work(dog, simulation)

    async def scenario(simulation):
        dog, _ = await make_disk(simulation, 3, OBJECTS, policy=policy)
        await dog.create_volume("other", MiB)
        stopping, other = simulation.nodes[0].sheep, simulation.nodes[1].sheep
        async with trio.open_nursery() as nursery:
            for node in simulation.nodes:
                flood(nursery, await Guest.open(node), [])
            nursery.start_soon(operate, dog, simulation)
            await trio.sleep(simulation.random.uniform(0.1, 0.3))
            stop(stopping, monkeypatch)
            await simulation.until(lambda: len(other.state.members) == 2, "the node to leave", LEFT_S)
            nursery.cancel_scope.cancel()

    run(scenario, 3, setup="init")
