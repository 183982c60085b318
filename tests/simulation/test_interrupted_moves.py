"""Moves that meet a shutdown, an absent host or a deletion leave the cluster consistent."""

import pytest
import trio

from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import InodeHeader

from .auditor import Audit
from .managing import MiB, api, write
from .operations import run
from .outages import Scene, survive_ends

OBJECTS = 6


async def cluster(simulation, hosts=3):
    await simulation.start(hosts)
    await simulation.format(copies=3, shift=20)
    volume = await api(simulation, 0).create_volume("disk", OBJECTS * MiB)
    for index in range(OBJECTS):
        await write(simulation, "disk", index * MiB, b"x" * 4096)
    return volume


@pytest.mark.slow
@pytest.mark.parametrize("recovering", [False, True])
def test_move_after_a_shutdown(monkeypatch, recovering):
    """The epoch is clean again, which a move waits for, also if only some nodes had finished their recovery."""
    survive_ends(monkeypatch)

    async def scenario(simulation):
        volume = await cluster(simulation)
        if recovering:
            simulation.nodes.append(type(simulation.nodes[0])(simulation, 3))
            await simulation.nodes[3].start()
            simulation.nodes[3].sheep.recovery.set_throttle(1, 60_000, True)
            await trio.sleep(10)
        await Scene(simulation).shut_down()
        await Scene(simulation).start(*range(len(simulation.nodes)))
        manager = api(simulation, 0)
        with trio.fail_after(120):
            await manager.wait(await manager.move_volume(volume, redundancy="2:1"))
        assert (await manager.volume_details(volume)).redundancies == {"2:1": OBJECTS + 1}

    run(scenario)


@pytest.mark.slow
def test_absent_host_has_the_inode_of_a_deleted_vid(stores):
    """A move changes that inode, so the host must not keep its replica when it returns."""

    async def scenario(simulation):
        volume, manager = await cluster(simulation, 4), api(simulation, 0)
        await manager.wait(await manager.delete_snapshot(await manager.take_snapshot(volume, "gone")))
        state = simulation.nodes[0].sheep.state
        absent = max(node.zone for node in state.vdis.placing.nodes_of(state.ring, inode_oid(volume.vid), 2))
        await simulation.kill(absent)
        await trio.sleep(20)
        await manager.wait(await manager.move_volume(volume, redundancy="2"))
        await simulation.restart(absent)
        await trio.sleep(10)
        await simulation.settled()
        audit = Audit({node.number: stores.of(node) for node in simulation.nodes}, OBJECTS)
        assert not list(audit.faults_at_rest([volume.vid]))

    run(scenario)


def test_deletion_right_after_the_switch():
    """The snapshot's inode gets the new redundancy although the move has ended with its volume."""

    async def scenario(simulation):
        volume, manager = await cluster(simulation), api(simulation, 0)
        await manager.take_snapshot(volume, "kept")
        await manager.move_volume(volume, redundancy="2")
        switch = simulation.nodes[0].sheep.control.modules.loaded["moves"]._placement.recode.__self__
        record, table = switch._record, simulation.nodes[0].sheep.state.vdis

        async def delete_first(vids):
            if table.get(volume.vid).revision:
                del switch._record
                await manager.delete_volume(volume)
            else:
                await record(vids)

        switch._record = delete_first
        await trio.sleep(30)
        assert InodeHeader.unpack(simulation.check_copies(inode_oid(volume.vid), 2)).nr_copies == 2

    run(scenario)
