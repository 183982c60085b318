"""The faults of ``test_faults``, on nodes with the local store of a real sheep: write log, checksums and packs.

A killed node leaves what ``kill -9`` leaves, and its next start replays the log. The tests of the packs cover the
loss of unflushed blocks.
"""

from functools import partial

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep, simulate

from sheepdog import plugins
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.edges import opening
from sheepdog.daemon.repair.disks.lost_writes import losses_of, note_torn_log
from sheepdog.daemon.repair.recovery.records.change_record import ChangeRecord
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import seeds
from .directories import abandon
from .test_faults import broken_connections, isolated, killed, under_faults
from .test_summaries import Disk, away, back

CONFIG = DiskConfig(ctime=7 << 32, copies=3, flags=ClusterFlag.THIN)


class Machines:
    """Opens the store of each node as ``sheep`` does, in a directory that outlives it."""

    def __init__(self, root):
        self._root = root
        self.stores = {}
        self.replays = 0

    def start(self, node):
        base = self._root / str(node.number)
        if node.number in self.stores:
            self.replays += self.abandon(self.stores.pop(node.number))
        else:
            (base / "obj").mkdir(parents=True)
            StoreDirectory(str(base)).write_config(CONFIG)
        config = SheepConfig(str(base), (f"{base}/obj",))
        stores = opening.LocalStores(
            config, StoreDirectory(str(base)), CONFIG, "packs", node.node.id, 0, plugins.make_object_store,
            node.notes.mark_durably, log_torn=partial(note_torn_log, node.notes),
        )  # fmt: skip
        self.stores[node.number] = stores.first
        node.identity.found |= losses_of(stores, node.storedir, accepted=node.identity.accepted)
        return stores.first

    abandon = staticmethod(abandon)


@pytest.fixture
def machines(monkeypatch, tmp_path):
    made = Machines(tmp_path)
    monkeypatch.setattr(SimulatedSheep, "open_local_store", lambda node: made.start(node))
    monkeypatch.setattr(SimulatedSheep, "open_store", lambda node: made.stores[node.number])
    yield made
    for store in made.stores.values():
        made.abandon(store)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds()[:3])
@pytest.mark.parametrize("faults", [killed, isolated, broken_connections], ids=lambda faults: faults.__name__)
def test_faults_on_the_local_store(machines, faults, seed):
    """Nothing that was acknowledged is lost, the replicas are equal, and no store takes a crash for damage."""

    async def evict(simulation):
        """As on a large node, many requests find their layouts in the index and their checksums in the side files."""
        while True:
            await trio.sleep(2)
            for node in simulation.running():
                for disk in machines.stores[node.number].engine._disks.open:
                    disk.checkpoint()
                    disk.table.clear()

    async def scenario(simulation):
        simulation.nursery.start_soon(evict, simulation)
        await under_faults(simulation, faults, rounds=2, rate=4)

    simulate(seed, scenario, setup="init")

    assert not any(store.checked.integrity.findings() for store in machines.stores.values())
    assert bool(machines.replays) == (faults is killed)


@pytest.mark.slow
def test_scrub_finds_an_outdated_replica(machines, monkeypatch):
    """A wrong record of changes leaves a replica live that matches its own checksums. The scrub repairs it."""
    monkeypatch.setattr(ChangeRecord, "_changed_after", lambda *_: {})
    monkeypatch.setattr(Notes, "recall", lambda _: [])  # the end of the write log would name these few objects

    async def scenario(simulation):
        disk = await Disk().make(simulation, objects=3)
        await away(simulation, 2)
        await disk.write(disk.oids, b"y")
        await back(simulation, 2)
        assert [simulation.copies_of(oid, 3)[2][:1] for oid in disk.oids] == [b"x"] * 3

        scrubbers = [node.sheep.scrubber for node in simulation.nodes]
        for scrubber in scrubbers:
            scrubber.start()
        await simulation.until(lambda: all(one.status()["finished"] for one in scrubbers), "the scrub")

        await disk.check()
        assert sum(one.status()["repaired"] for one in scrubbers) == 3

    simulate(1, scenario, setup="init")


def test_scrub_reports_shards_that_do_not_fit(machines):
    """A shard that has missed a change matches its own checksums. The scrub names its object, and no other."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, objects=3, policy=0x11)
        store = next(one for one in machines.stores.values() if one.exists(ShardKey(disk.oids[1], 1)))
        store.write(ShardKey(disk.oids[1], 1), b"outdated", offset_bytes=8192, durable=False)

        scrubbers = [node.sheep.scrubber for node in simulation.nodes]
        for scrubber in scrubbers:
            scrubber.start()
        await simulation.until(lambda: all(one.status()["finished"] for one in scrubbers), "the scrub")

        assert [entry[0] for one in scrubbers for entry in one._notes.state.unrepairable] == [disk.oids[1]]

    simulate(1, scenario, setup="init", redundancies=[sheepdog_redundancy()])
