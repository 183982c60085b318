"""After a power loss on all hosts, the last record of a primary is damaged, and looks like a torn one."""

import os

import pytest
from tests.support.simulation.cluster import SimulatedSheep, simulate

from sheepdog.daemon.data.storage.log_ends import LogEnds
from sheepdog.model.ids import data_oid
from sheepdog.model.journal_entry import JournalKind, scan
from sheepdog.model.ring import Ring
from sheepdog_redundancy_ec import sheepdog_redundancy
from sheepdog_store_packs import log_format
from sheepdog_store_packs.log import WriteLog

from .outages import OBJECTS, POLICY_2_1, SIZE, Scene
from .test_lost_logs import BLOCK, PACKS_END, PACKS_LOG, machines  # noqa: F401  a fixture


async def lose_the_last_record(scene, machines, tmp_path, oid, victim):  # noqa: F811
    """Writes a block, cuts the power, and starts only the victim."""
    base = tmp_path / str(victim.number)
    end = (base / PACKS_END).read_bytes()
    await scene.simulation.client("guest").write(oid, SIZE, b"2" * BLOCK)  # a new one, so that no checksum differs
    await scene.crash()

    def damage():
        (base / PACKS_END).write_bytes(end)
        os.setxattr(base / "obj", log_format.END_ATTRIBUTE, end)
        with open(base / PACKS_LOG, "r+b") as log:
            os.pwrite(log.fileno(), b"rot", log_format.read_log(f"{base}/obj/packs").records[-1].at + 1000)

    machines.damage = damage
    await scene.start(victim.number)


async def read_everywhere(scene, oid, victim):
    """At once, and again after the recovery."""
    client = scene.simulation.client("reader")
    await scene.simulation.until(lambda: victim.sheep.state.serving, "the end of the outage")
    for _ in range(2):
        for client.gateway in sorted(range(len(scene.nodes)), key=lambda number: number != victim.number):
            assert await client.read(oid, SIZE, BLOCK) == b"2" * BLOCK
        await scene.simulation.settled()
    assert not victim.notes.progress.unproven


@pytest.mark.parametrize(("hosts", "crashes"), [(2, 1), (3, 1), (2, 2)])
def test_the_primary_does_not_undo_the_write(machines, tmp_path, hosts, crashes):  # noqa: F811
    """No read returns the old block, not even before the resync, or after another crash. Then the doubt ends."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(hosts, hosts)
        oid = data_oid(scene.vid, 0)
        primary = next(node for node in scene.nodes if node.sheep.placer.placement(oid).here)
        await lose_the_last_record(scene, machines, tmp_path, oid, primary)
        if crashes > 1:
            machines.stores[primary.number].upkeep()
            log = tmp_path / str(primary.number) / PACKS_LOG
            log.write_bytes(log.read_bytes()[:BLOCK].ljust(1 << 20, b"\0"))  # later records have replaced the trace
            await scene.crash()
            await scene.start(primary.number)
        for node in scene.nodes:
            if node is not primary:
                await simulation.restart(node.number)

        await read_everywhere(scene, oid, primary)

    simulate(1, scenario, setup="init")


@pytest.mark.parametrize("place", [0, 1])
def test_a_new_member_does_not_spread_the_loss(machines, tmp_path, place):  # noqa: F811
    """It joins during the outage, and comes before or right after the victim among the object's nodes."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        scene.nodes.append(new := SimulatedSheep(simulation, 3))
        ring = Ring(tuple(node.node for node in scene.nodes))
        oids = (data_oid(scene.vid, index) for index in range(OBJECTS))
        placer = scene.sheep(0).placer
        oid = next(oid for oid in oids if [*placer.placement(oid).replica_nodes_in(ring)][place] == new.node.id)
        victim = next(node for node in scene.nodes[:3] if node.sheep.placer.placement(oid).here)
        await lose_the_last_record(scene, machines, tmp_path, oid, victim)
        await scene.start(new.number)
        for node in scene.nodes[:3]:
            if node is not victim:
                await simulation.restart(node.number)

        await read_everywhere(scene, oid, victim)

    simulate(1, scenario, setup="init")


LARGE = 256 << 10  # its bytes are not in the undo log


def rot_in_the_last_record(base):
    with open(base / PACKS_LOG, "r+b") as log:
        os.pwrite(log.fileno(), b"rot", log_format.read_log(f"{base}/obj/packs").records[-1].at + 50)


def rot_in_the_written_block(base):
    for pack in (base / "obj/packs").glob("*.pack"):
        with pack.open("r+b") as file:
            if (at := file.read().find(b"3" * BLOCK)) >= 0:
                os.pwrite(file.fileno(), b"rot", at)


@pytest.mark.parametrize(
    ("earlier", "length", "rot"),
    [
        pytest.param(0, LARGE, rot_in_the_last_record, id="new blocks"),
        pytest.param(0, 1 << 20, rot_in_the_last_record, id="whole object"),
        pytest.param(LARGE, LARGE, rot_in_the_written_block, id="in place"),
    ],
)
def test_a_data_shard_does_not_undo_a_large_write(machines, monkeypatch, tmp_path, earlier, length, rot):  # noqa: F811
    """The node notices the damage, so the parity is not computed from its shard."""
    offset, write_end = 0 if length == 1 << 20 else LARGE, WriteLog._write_end
    # Only a flushed end file outlasts the power loss.
    monkeypatch.setattr(WriteLog, "_write_end", lambda log, durable: durable and write_end(log, durable=True))

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3, POLICY_2_1)
        oid, client = data_oid(scene.vid, 0), simulation.client("guest")
        victim = next(node for node in scene.nodes if node.sheep.placer.placement(oid).index == 0)
        base = tmp_path / str(victim.number)
        if earlier:
            await client.write(oid, offset, b"2" * earlier)
        await client.write(oid, offset, b"3" * length)
        await scene.crash()
        machines.damage = lambda: rot(base)
        await scene.start(victim.number)
        for node in scene.nodes:
            if node is not victim:
                await simulation.restart(node.number)
        await simulation.until(lambda: victim.sheep.state.serving, "the end of the outage")

        reader = simulation.client("reader")
        for _ in range(2):
            assert set(await reader.read(oid, offset, length)) == set(b"3")
            await simulation.settled()

    simulate(1, scenario, setup="init", redundancies=[sheepdog_redundancy()])


@pytest.mark.parametrize("place", [0, 2])
def test_one_damaged_entry_does_not_roll_back_a_small_write(machines, monkeypatch, tmp_path, place):  # noqa: F811
    """The node knows that its entry was complete, so its lack of the write is no evidence."""
    store = LogEnds._store
    # Only a flushed end file outlasts the power loss.
    monkeypatch.setattr(LogEnds, "_store", lambda ends, **flushes: any(flushes.values()) and store(ends, **flushes))

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3, POLICY_2_1)
        oid = data_oid(scene.vid, 0)
        victim = next(node for node in scene.nodes if node.sheep.placer.placement(oid).index == place)
        await simulation.client("guest").write(oid, 0, b"3" * SIZE)
        await scene.crash()

        def rot():
            with open(tmp_path / str(victim.number) / "strip_log0", "r+b") as log:
                last = [one for one in scan(log.read()) if one.entry.kind is JournalKind.UNDO][-1]
                os.pwrite(log.fileno(), b"rotten", last.at + 600)

        machines.damage = rot
        await scene.start(victim.number, *(node.number for node in scene.nodes if node is not victim))
        await simulation.settled()

        assert set(await simulation.client("reader").read(oid, 0, SIZE)) == set(b"3")

    simulate(1, scenario, setup="init", redundancies=[sheepdog_redundancy()])
