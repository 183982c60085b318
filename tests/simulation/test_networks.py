"""Sheep with a second network for their own traffic."""

import logging

import pytest
import trio
from tests.support.simulation.cluster import simulate
from tests.support.simulation.workload import Workload

from sheepdog.daemon.data.requests.peers import ANSWER_S, CONNECT_S

COPIES = 3


@pytest.mark.slow
def test_a_dead_second_network_is_done_without(caplog):
    """When one node's I/O interface loses every packet, writes continue over the main addresses.

    The log says so, no node leaves, and all replicas are equal.
    """
    caplog.set_level(logging.WARNING, "sheepdog.daemon.data.requests.peers")

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=COPIES, shift=20)
        epoch = simulation.nodes[0].sheep.state.epoch
        workload = Workload(simulation, rate=8, snapshots=0, discards=0)
        await workload.prepare(COPIES)
        async with trio.open_nursery() as nursery:
            await workload.run(nursery)
            await trio.sleep(1)
            used = [node for node in simulation.nodes if over_second_network(simulation, node)]
            lost = simulation.nodes[1]
            simulation.network.isolate(lost.io_host, [node.io_host for node in simulation.nodes])
            await trio.sleep(1)
            before = workload.requests
            await trio.sleep(ANSWER_S + CONNECT_S + 5)
            assert workload.requests > before + 100
            workload.finish()
        assert used == simulation.nodes
        assert f"fallback to main address of node={lost.address}" in caplog.text
        assert {node.sheep.state.epoch for node in simulation.nodes} == {epoch}
        await simulation.settled()
        workload.check_disks()
        await workload.check_reads()
        await simulation.idle()

    simulate(1, scenario, second_network=True)


def over_second_network(simulation, node):
    return any(channel.host == node.io_host for channel in simulation.network.channels)
