"""After a crash of all nodes, one of them has lost any group of the files of a write log. No write is undone."""

import os
import shutil
from functools import partial

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep, simulate

from sheepdog.daemon.edges import opening
from sheepdog.errors import ConfigError
from sheepdog.model.ids import data_oid
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import seeds
from .outages import OBJECTS, POLICY_2_1, SIZE, Scene
from .test_local_store import Machines

BLOCK, BLOCKS = 4096, 16


def zero(path):
    size = path.stat().st_size
    os.truncate(path, 0)
    os.truncate(path, size)


DAMAGES = (os.unlink, lambda path: os.truncate(path, 0), zero)
PACKS_LOG, PACKS_END = "obj/packs/log", "obj/packs/log.end"
LOSSES = {
    "packs": ([PACKS_LOG], [PACKS_LOG, PACKS_END]),
    "packs_end": ([PACKS_END],),
    "strips": [
        ["strip_log.end", *logs] for logs in (["strip_log0", "strip_log1"],) * 3 + (["strip_log0"], ["strip_log1"], [])
    ],
}


class DamagedMachines(Machines):
    """``damage()`` runs once, between the end of a store and the next start."""

    damage = None

    def abandon(self, store):
        had_log = Machines.abandon(store)
        if self.damage is not None:
            self.damage()
            self.damage = None
        return had_log


@pytest.fixture
def machines(monkeypatch, tmp_path):
    made = DamagedMachines(tmp_path)
    monkeypatch.setattr(opening, "SmallWriteLog", partial(opening.SmallWriteLog, size_bytes=4 << 20))
    monkeypatch.setattr(SimulatedSheep, "open_local_store", lambda node: made.start(node))
    monkeypatch.setattr(SimulatedSheep, "open_store", lambda node: made.stores[node.number])
    yield made
    for store in made.stores.values():
        Machines.abandon(store)
    shutil.rmtree(tmp_path)  # each store has reserved space


@pytest.mark.parametrize("seed", seeds("1-2"))
@pytest.mark.parametrize(
    ("policy", "loss"),
    [
        pytest.param(0, "packs", id="replicas-packs"),
        pytest.param(0, "packs_end", id="replicas-packs_end", marks=pytest.mark.slow),
        pytest.param(POLICY_2_1, "packs", id="2:1-packs", marks=pytest.mark.slow),
        pytest.param(POLICY_2_1, "strips", id="2:1-strips"),
    ],
)
def test_one_node_loses_its_log(machines, tmp_path, policy, loss, seed):
    """Every gateway reads what was acknowledged, and the node's own shards are right again without another host."""

    async def scenario(simulation):
        chance = simulation.random
        scene = await Scene(simulation).build(3, 3, policy)
        model = {index: bytearray((b"1" * SIZE).ljust(BLOCKS * BLOCK, b"\0")) for index in range(OBJECTS)}
        client = simulation.client("guest")
        for _ in range(chance.randrange(12, 30)):
            index, at = chance.randrange(OBJECTS), chance.randrange(BLOCKS) * BLOCK
            model[index][at : at + BLOCK] = data = chance.randbytes(BLOCK)
            await client.write(data_oid(scene.vid, index), at, data)
            await trio.sleep(chance.choice((0, 0, 0, 1)))
        await scene.crash()
        victim, *others = chance.sample(range(3), 3)
        base = tmp_path / str(victim)

        def damage():
            for name in chance.choice(LOSSES[loss]):
                chance.choice(DAMAGES)(base / name)

        async def check():
            for client.gateway in [node.number for node in simulation.running()]:
                for index, content in model.items():
                    same = await client.read(data_oid(scene.vid, index), 0, len(content)) == content
                    assert same, f"object {index} is wrong through node {client.gateway}; the victim was {victim}"

        machines.damage = damage
        await scene.start(victim)
        assert machines.stores[victim].checked.integrity.is_outdated
        await scene.start(*others)
        await simulation.settled()
        await check()

        await simulation.until(
            lambda: not machines.stores[victim].checked.integrity.is_outdated, "the end of the doubt"
        )
        await simulation.kill(others[0])
        await simulation.settled()
        await check()

    simulate(seed, scenario, setup="init", redundancies=[sheepdog_redundancy()])


@pytest.mark.parametrize("intact", range(3))
def test_two_nodes_lose_their_logs(machines, tmp_path, intact):
    """Neither of them takes the other's outdated replica, while the third node has a current one."""

    async def scenario(simulation):
        scene, client = await Scene(simulation).build(3, 3), simulation.client("guest")
        for store in machines.stores.values():
            store.upkeep()
        oids = [data_oid(scene.vid, index) for index in range(OBJECTS)]
        for oid in oids:
            await client.write(oid, SIZE, b"2" * BLOCK)  # a new block, so the old replica fits its checksums
        await scene.crash()
        for number in range(3):
            machines.damage = None if number == intact else (tmp_path / str(number) / PACKS_LOG).unlink
            await scene.start(number)
        await simulation.settled()

        for client.gateway in range(3):
            assert [await client.read(oid, SIZE, 1) for oid in oids] == [b"2"] * OBJECTS

    simulate(1, scenario, setup="init")


def test_a_node_loses_its_log_while_it_is_a_dead_member(machines, tmp_path):
    """No write can have succeeded in the epoch that it has missed, so the shards from before and after that fit."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3, POLICY_2_1)
        survivor, epoch = scene.sheep(0).state, scene.sheep(0).state.epoch
        for number in (1, 2):
            await simulation.kill(number, power=True)
        await simulation.until(lambda: survivor.epoch > epoch, "the first departure")
        (victim,) = (node.number for node in scene.nodes[1:] if node.node.id in survivor.ring.present)
        await scene.crash()
        await trio.sleep(20)

        machines.damage = (tmp_path / str(victim) / PACKS_LOG).unlink
        await scene.start(victim, 0, 3 - victim)
        await simulation.settled()

        assert await scene.read() == {b"1"}
        assert scene.sheep(0).recovery.whole()

    simulate(1, scenario, setup="init", redundancies=[sheepdog_redundancy()])


def test_a_single_replica_loses_its_log(machines, tmp_path):
    """No other node can repair that volume, so the node names it and starts only once the operator accepts the loss."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 1)
        await scene.crash()
        machines.damage = (tmp_path / "0" / PACKS_LOG).unlink

        with pytest.raises(ConfigError, match=r"no other host has a replica of '\w+'.*sheepdog-accept"):
            await scene.start(0)
        scene.nodes[0].identity.accepted = True
        await scene.start(0, 1, 2)
        await simulation.settled()

    simulate(1, scenario, setup="init")


def test_the_only_node_loses_its_log(machines, tmp_path):
    """It starts only once the operator accepts the loss. Then it serves what it has, also after another crash."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(1, 1)
        machines.stores[0].upkeep()  # the volume no longer depends on the log
        await simulation.client("guest").write(data_oid(scene.vid, 0), SIZE, b"2" * BLOCK)
        await scene.crash()
        machines.damage = (tmp_path / "0" / PACKS_LOG).unlink

        for _ in range(2):
            with pytest.raises(ConfigError, match=r"a write log is damaged.*sheepdog-accept"):
                await scene.start(0)
        scene.nodes[0].identity.accepted = True
        await scene.start(0)
        await simulation.settled()
        assert await scene.read() == {b"1"}

        await scene.write(b"3")
        await simulation.until(lambda: not machines.stores[0].checked.integrity.is_outdated, "the end of the doubt")
        await scene.crash()
        assert not scene.nodes[0].identity.accepted
        await scene.start(0)
        await simulation.settled()
        assert await scene.read() == {b"3"}

    simulate(1, scenario, setup="init")
