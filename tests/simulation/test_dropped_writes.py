"""In a power loss on all hosts, the disk of one drops its last acknowledged writes, and keeps no trace of them."""

import shutil

import pytest
from tests.support.simulation.cluster import simulate

from sheepdog.model.ids import data_oid

from .outages import SIZE, Scene
from .test_lost_logs import BLOCK, machines  # noqa: F401  a fixture


class Disk:
    """The disk of a node, as it is now."""

    def __init__(self, tmp_path, node):
        self.node, self._path = node, tmp_path / str(node.number) / "obj"
        self._copy = shutil.copytree(
            self._path, tmp_path / f"old{node.number}", ignore=shutil.ignore_patterns("reserve")
        )

    def put_back(self):
        shutil.rmtree(self._path)
        self._copy.rename(self._path)


def node_at(scene, oid, place):
    wanted = scene.sheep(0).placer.placement(oid).replica_nodes[place]
    return next(node for node in scene.nodes if node.node.id == wanted)


async def outage(scene, machines, *disks):  # noqa: F811
    await scene.crash()
    for disk in disks:
        machines.damage = disk.put_back
        await scene.start(disk.node.number)
    others = [node for node in scene.nodes if all(node is not disk.node for disk in disks)]
    for node in others:
        await scene.simulation.restart(node.number)
    await scene.simulation.until(lambda: scene.sheep(0).state.serving, "the end of the outage")


async def assert_reads(scene, oid, expected):
    """Through every node, at once and after the recovery."""
    client = scene.simulation.client("reader")
    for _ in range(2):
        for client.gateway in range(len(scene.nodes)):
            assert bytes(await client.read(oid, 0, len(expected) * BLOCK))[::BLOCK] == expected
        await scene.simulation.settled()
    assert all(not node.sheep.recovery.shared.disputed.is_on for node in scene.nodes)


@pytest.mark.parametrize(("hosts", "place"), [(2, 0), (2, 1), (3, 0)])
@pytest.mark.parametrize("checkpoint", [False, True])
def test_no_write_is_undone(machines, tmp_path, hosts, place, checkpoint):  # noqa: F811
    """That holds for an overwrite, a return to an earlier content, a new block and a large write."""

    async def scenario(simulation):
        scene, client = await Scene(simulation).build(hosts, hosts), simulation.client("guest")
        oid = data_oid(scene.vid, 0)
        await client.write(oid, BLOCK, b"2" * BLOCK)
        await client.write(oid, 3 * BLOCK, b"4" * 32 * BLOCK)
        disk = Disk(tmp_path, node_at(scene, oid, place))
        await client.write(oid, 0, b"3" * BLOCK + b"1" * BLOCK + b"n" * BLOCK)
        await client.write(oid, 3 * BLOCK, b"5" * 32 * BLOCK)
        for store in machines.stores.values() if checkpoint else ():
            store.upkeep()

        await outage(scene, machines, disk)

        await assert_reads(scene, oid, b"31n" + b"5" * 32)

    simulate(1, scenario, setup="init")


def test_each_replica_lacks_another_write(machines, tmp_path):  # noqa: F811
    """The primary has lost an acknowledged write, and it alone has an earlier one that was still in flight."""

    async def scenario(simulation):
        scene, client = await Scene(simulation).build(2, 2), simulation.client("guest")
        primary = node_at(scene, oid := data_oid(scene.vid, 0), 0)
        key = primary.sheep.placer.placement(oid).replica
        machines.stores[primary.number].write(key, b"f" * BLOCK, offset_bytes=0, durable=True)
        disk = Disk(tmp_path, primary)
        await client.write(oid, SIZE, b"2" * BLOCK)

        await outage(scene, machines, disk)

        await assert_reads(scene, oid, b"f12")

    simulate(1, scenario, setup="init")


def test_a_discard_is_not_undone(machines, tmp_path):  # noqa: F811
    """The log of the other node has it, like a write of zeros."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(2, 2)
        primary = node_at(scene, oid := data_oid(scene.vid, 0), 0)
        key, disk = primary.sheep.placer.placement(oid).replica, Disk(tmp_path, primary)
        for store in machines.stores.values():
            store.discard(key, offset_bytes=0, length_bytes=BLOCK, durable=True)

        await outage(scene, machines, disk)

        await assert_reads(scene, oid, b"\0" + b"1")

    simulate(1, scenario, setup="init")
