"""A command about one volume, and a page of a listing, cost the same however many other volumes there are."""

import sys

import pytest

from sheepdog.client.management import Scope
from sheepdog.management.api import Management
from sheepdog.model.vdi_state import VdiState

from .guests import MiB
from .managing import api
from .operations import run

FIRST_VID = 0x700000


def invent(simulation, count):
    """Every table gets so many volumes with four snapshots each. They have no inodes, and sort behind the real ones."""
    for node in simulation.nodes:
        table = node.sheep.state.vdis
        for number in range(5 * count):
            name, vid = b"z%d" % (number // 5), FIRST_VID + number
            table.put(VdiState(vid=vid, copies=3, name=name, snap_id=number % 5 + 1, snapshot=number % 5 < 4))
            table.use(vid)


async def everyday(simulation, name):
    one = api(simulation, 0)
    tenant = Management(simulation.nodes[0].sheep.control.channel, Scope(prefix="a", quota_bytes=1 << 40))
    await tenant.create_volume(name, MiB)
    await one.take_snapshot(name, "s")
    await one.attach(name, "10.0.0.2")
    await one.detach(name, None)
    await one.rename_volume(name, f"{name}2")
    assert len((await one.page_of_volumes(limit=1)).items) == len((await one.page_of_snapshots(limit=1)).items) == 1
    await one.delete_snapshot((f"{name}2", "s"))
    await one.wait(await one.delete_volume(f"{name}2"))


@pytest.mark.slow
def test_everyday_commands():
    """The nodes make at most a fifth more function calls with 25,000 other volumes and snapshots than with none."""

    async def calls(simulation, name):
        await everyday(simulation, f"{name}-warm")
        count = 0

        def counter(frame, event, argument):
            nonlocal count
            count += 1

        sys.setprofile(counter)
        try:
            await everyday(simulation, name)
        finally:
            sys.setprofile(None)
        return count

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        few = await calls(simulation, "a")
        invent(simulation, 5000)

        assert await calls(simulation, "aa") < 1.2 * few

    run(scenario, setup="init")
