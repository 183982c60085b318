"""What happened to a cluster earlier, or happens slowly, does not confuse recovery."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.contracts.store import ShardKey
from sheepdog.errors import ObjectNotFound
from sheepdog.model.ids import data_oid

from .guests import BLOCK, Guest, make_disk


@pytest.mark.parametrize("replaced", [False, True])
def test_first_host_is_gone(replaced):
    """The only member of epoch 1 had handed over everything, so an object that no member has does not exist. Hosts that
    join later, and hosts that restart, know that too."""

    async def scenario(simulation):
        await simulation.start(1)
        await simulation.format(copies=3, shift=20)
        await simulation.start(2)
        await simulation.settled()
        for gone in (0, 1, 2) if replaced else (0,):
            await simulation.kill(gone)
            await simulation.settled()
            if replaced:
                await simulation.start(1)
                await simulation.settled()
        await simulation.kill(-1)
        await simulation.restart(-1)
        await simulation.settled()

        for index in range(8):
            with pytest.raises(ObjectNotFound):
                await simulation.nodes[-1].sheep.objects.write(data_oid(7, index), 0, b"x")

    simulate(1, scenario)


def test_slow_start_after_a_power_cut():
    """The notes of changes that were under way survive however long the cluster takes to come together."""

    async def scenario(simulation):
        _, vid = await make_disk(simulation, 3, 1)
        await (await Guest.open(simulation.nodes[0])).write(0, b"x" * BLOCK)
        for node in simulation.nodes:
            await node.kill(power=True)
        oid = data_oid(vid, 0)
        # a further write had reached one replica
        simulation.nodes[1].open_store().write(ShardKey(oid), b"y" * BLOCK, offset_bytes=0, durable=True)

        simulation.cluster.outage(True)
        for node in simulation.nodes:
            await node.start()
        await trio.sleep(20)
        simulation.cluster.outage(False)
        await simulation.settled()

        assert simulation.check_copies(oid, 3)[:1] in (b"x", b"y")

    simulate(1, scenario, nosync=False)
