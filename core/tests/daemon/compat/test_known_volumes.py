"""The file ``volumes.known`` keeps the names of volumes whose inodes are unavailable."""

import anyio
import pytest

from sheepdog.daemon.compat.release_1_2 import known_volumes
from sheepdog.model.vdi_state import VdiState
from sheepdog.testing.simulation.virtual_time import VirtualClock
from sheepdog.wire.results import Result

from ..control.test_presence import cluster, lose, restart
from ..control.world import machines

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "trio", {"clock": VirtualClock()}


async def test_joiner_tells():
    """A joiner announces a volume that no member knows."""
    async with machines() as world:
        sheep = await cluster(world)
        _, vid = await sheep[0].new_vdi(b"vm")
        await anyio.sleep(3)
        lose(world, vid)
        world.disks[sheep[0].node.id].known_volumes = b""
        await world.kill(*sheep)
        sheep = await world.start_all(0, 1)
        await world.until(lambda: all(one.state.vdis.get(vid) for one in sheep), "the news")

        assert (await sheep[0].new_vdi(b"vm"))[0] == Result.VDI_EXIST


async def test_another_cluster():
    """After a format nothing of the former cluster is known."""
    async with machines() as world:
        sheep = await cluster(world)
        await sheep[0].new_vdi(b"vm")
        await anyio.sleep(3)
        await sheep[0].format()
        world.space.pages.clear()
        sheep = await restart(world, *sheep)
        await world.agreed(*sheep)

        assert sheep[0].state.vdis.states() == []


def test_damaged_notes():
    """What a crash or a disk damaged counts up to the damage; notes of another cluster are none."""
    states = [VdiState(vid=vid, copies=2, name=b"v%d" % vid, snap_id=1) for vid in (1, 2, 3)]
    first, second = known_volumes.pack(5, states[:2]), known_volumes.pack(5, states[2:], [1])
    assert known_volumes.unpack(first + second, 5) == {2: states[1], 3: states[2]}
    for data in (first + second[:-1], first + second[:5], first + b"x" * 20, first):
        assert known_volumes.unpack(data, 5) == {1: states[0], 2: states[1]}
    assert known_volumes.unpack(first, 6) == {}
