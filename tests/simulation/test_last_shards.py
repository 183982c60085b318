"""Without any admission check, recovery still keeps the shards that a referenced object needs."""

import pytest
import trio

from sheepdog.daemon.repair.recovery.run.lister import Lister
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.model.ids import is_data
from sheepdog.model.settings import DRAINING, Change
from sheepdog.wire.results import Result

from .managing import MiB, api, read, write
from .operations import run

OBJECTS = 12


async def volume(simulation, redundancy):
    await simulation.start(5)
    await simulation.format(copies=3, shift=20)
    await api(simulation, 0).create_volume("disk", OBJECTS * MiB, redundancy=redundancy)
    content = [simulation.random.randbytes(4096) for _ in range(OBJECTS)]
    for index, data in enumerate(content):
        await write(simulation, "disk", index * MiB, data)
    return content


async def drain_recklessly(simulation, numbers, zones):
    """Sets what the command sets after its checks; ``None`` cancels."""
    sheep = simulation.nodes[0].sheep
    await sheep.control.settings.change(
        [Change(DRAINING, simulation.nodes[n].address.encode(), zones) for n in numbers]
    )
    await trio.sleep(60)


def stale(simulation):
    return [key for node in simulation.nodes for key, _ in node.open_store().stale_keys()]


async def check(simulation, content):
    assert [await read(simulation, "disk", index * MiB, 4096) for index in range(OBJECTS)] == content


@pytest.mark.slow
@pytest.mark.parametrize("announces", [False, True])
def test_too_few_zones(monkeypatch, announces):
    """A drain to three zones gets stuck on a 4:1 volume, and a cancellation brings everything back.

    Even if the epoch did become clean, the nodes would keep their shards.
    """

    async def nothing(*_):
        return []

    if announces:
        monkeypatch.setattr(Lister, "cramped", nothing)

    async def scenario(simulation):
        content, first = await volume(simulation, "4:1"), api(simulation, 0)
        await drain_recklessly(simulation, (3, 4), "3")
        assert [(await first.node_states(simulation.nodes[n].host))[0].drained for n in (3, 4)] == [announces] * 2
        assert announces or (await first.health()).state != "healthy"

        await drain_recklessly(simulation, (3, 4), None)
        await check(simulation, content)
        assert (await first.health()).state == "healthy" and not stale(simulation)

    run(scenario)


def test_recovery_that_overlooks_objects(monkeypatch):
    """The only replica stays if recovery wrongly takes its object for removed, until the volume is deleted."""
    fetch = Missing._fetch

    async def overlooking(missing, key):
        return Result.NO_OBJ if is_data(key.oid) else await fetch(missing, key)

    async def scenario(simulation):
        await volume(simulation, "1")
        before = {key for node in simulation.nodes[3:] for key in list(node.open_store().keys()) if is_data(key.oid)}
        monkeypatch.setattr(Missing, "_fetch", overlooking)
        await drain_recklessly(simulation, (3, 4), "3")
        assert before and before <= set(stale(simulation))

        await api(simulation, 0).delete_volume("disk")
        await simulation.until(lambda: not stale(simulation), "the purge", 700)

    run(scenario)
