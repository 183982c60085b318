"""Only one zone is left, and the only replica of an object belongs on another of its nodes now."""

from dataclasses import replace

import pytest
from tests.support.simulation.cluster import simulate

from .guests import BLOCK, ZEROS, Guest, MiB

OBJECTS = 16
OLD, NEW = b"o" * BLOCK, b"n" * BLOCK


@pytest.mark.parametrize("change", ["large write", "discard"])
def test_a_change_fetches_the_replica(change):
    """Recovery still waits for the absent host, so only the change can ask for the replica."""

    async def scenario(simulation):
        await simulation.start(5)
        for node in simulation.nodes[:4]:
            node.node = replace(node.node, zone=0)
        large = simulation.nodes[4]
        large.node = replace(large.node, space=8 * large.node.space)  # the others get more vnodes when it leaves
        await simulation.format(copies=2, shift=20)
        await simulation.client("dog").create_volume("disk", OBJECTS * MiB)
        guest = await Guest.open(simulation.nodes[0])
        for index in range(OBJECTS):
            await guest.write(index * MiB, OLD * 2)
        await simulation.kill(4)
        await simulation.until(lambda: len(guest.sheep.state.members) == 4, "the next epoch")

        for at in range(BLOCK, OBJECTS * MiB, MiB):
            await (guest.zero(at, BLOCK) if change == "discard" else guest.write(at, NEW * 64))
            assert (await guest.read(at - BLOCK), await guest.read(at)) == (OLD, ZEROS if change == "discard" else NEW)

    simulate(1, scenario, recovery_delay_s=600)
