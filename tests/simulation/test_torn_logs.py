"""After a power loss on all hosts, the last record of a primary is damaged, and looks like a torn one."""

import os

import pytest

from sheepdog.model.ids import data_oid
from sheepdog.testing.simulation import simulate
from sheepdog_store_packs import log_format

from .outages import SIZE, Scene
from .test_lost_logs import BLOCK, PACKS_END, PACKS_LOG, machines  # noqa: F401  a fixture


@pytest.mark.parametrize(("hosts", "crashes"), [(2, 1), (3, 1), (2, 2)])
def test_the_primary_does_not_undo_the_write(machines, tmp_path, hosts, crashes):  # noqa: F811
    """No read returns the old block, not even before the resync, or after another crash. Then the doubt ends."""

    async def scenario(simulation):
        scene, client = await Scene(simulation).build(hosts, hosts), simulation.client("guest")
        oid = data_oid(scene.vid, 0)
        primary = next(node for node in scene.nodes if node.sheep.placer.placement(oid).here)
        base = tmp_path / str(primary.number)
        end = (base / PACKS_END).read_bytes()
        await client.write(oid, SIZE, b"2" * BLOCK)  # a new block, so the old replica fits its checksums
        await scene.crash()

        def damage():
            (base / PACKS_END).write_bytes(end)
            with open(base / PACKS_LOG, "r+b") as log:
                os.pwrite(log.fileno(), b"rot", log_format.read_log(f"{base}/obj/packs").records[-1].at + 1000)

        machines.damage = damage
        await scene.start(primary.number)
        if crashes > 1:
            machines.stores[primary.number].upkeep()
            (base / PACKS_LOG).write_bytes((base / PACKS_LOG).read_bytes()[:BLOCK].ljust(1 << 20, b"\0"))
            await scene.crash()
            await scene.start(primary.number)
        for node in scene.nodes:
            if node is not primary:
                await simulation.restart(node.number)
        await simulation.until(lambda: primary.sheep.state.serving, "the end of the outage")

        for _ in range(2):
            for client.gateway in sorted(range(hosts), key=lambda number: number != primary.number):
                assert await client.read(oid, SIZE, BLOCK) == b"2" * BLOCK
            await simulation.settled()
        assert not primary.notes.progress.unproven

    simulate(1, scenario, setup="init")
