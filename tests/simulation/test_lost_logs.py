"""After a crash of all nodes, one of them has lost any group of the files of its write log. No write is undone."""

import os
import shutil
from functools import partial

import pytest
import trio

from sheepdog.daemon.storage import crash_sums, opening
from sheepdog.daemon.storage.recent_sums import RecentSums
from sheepdog.model.ids import data_oid
from sheepdog.testing.simulation import simulate
from sheepdog.testing.simulation.cluster import SimulatedSheep
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import seeds
from .outages import OBJECTS, POLICY_2_1, SIZE, Scene
from .reaching import reaching
from .test_local_store import Machines

BLOCK, BLOCKS = 4096, 16


def zero(path):
    size = path.stat().st_size
    os.truncate(path, 0)
    os.truncate(path, size)


DAMAGES = (os.unlink, lambda path: os.truncate(path, 0), zero)


class DamagedMachines(Machines):
    """``damage()`` runs once, between the end of a store and the next start."""

    damage = None

    def abandon(self, store):
        had_log = Machines.abandon(store)
        if self.damage is not None:
            self.damage()
            self.damage = None
        return had_log

    def start(self, node):
        store = super().start(node)
        node.identity.disk_lost = node.identity.disks_moved = store.integrity.has_lost  # as ``process`` does
        return store


@pytest.fixture
def machines(monkeypatch, tmp_path):
    made = DamagedMachines(tmp_path)
    monkeypatch.setattr(opening, "SmallWriteLog", partial(opening.SmallWriteLog, size_bytes=4 << 20))
    monkeypatch.setattr(opening, "RecentSums", lambda base, *runs: RecentSums(base, *runs, root=base))
    monkeypatch.setattr(SimulatedSheep, "open_local_store", lambda node: made.start(node))
    monkeypatch.setattr(SimulatedSheep, "open_store", lambda node: made.stores[node.number])
    yield made
    for store in made.stores.values():
        Machines.abandon(store)
    shutil.rmtree(tmp_path)  # each store has reserved space


@pytest.mark.parametrize("seed", seeds("1-2"))
def test_one_node_loses_its_log(machines, tmp_path, seed):
    """Every gateway reads what was acknowledged, with replicas (odd seeds) and with 2:1."""

    async def scenario(simulation):
        chance = simulation.random
        scene = await Scene(simulation).build(3, 3, 0 if seed % 2 else POLICY_2_1)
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
            logs = chance.choice((["strip_log0", "strip_log1"],) * 3 + (["strip_log0"], ["strip_log1"], []))
            for name in ("strip_log.end", *logs):
                chance.choice(DAMAGES)(base / name)
            if chance.random() < 0.5:  # the host has rebooted
                for directory in base.glob("sheepdog-sums-*"):
                    shutil.rmtree(directory)

        machines.damage = damage
        await scene.start(victim, *others)
        await simulation.settled()

        for client.gateway in range(3):
            for index, content in model.items():
                same = await client.read(data_oid(scene.vid, index), 0, len(content)) == content
                assert same, f"object {index} is wrong through node {client.gateway}; the victim was {victim}"

    with reaching(crash_sums, "distrust"):
        simulate(seed, scenario, setup="init", redundancies=[sheepdog_redundancy()])
