"""The faults of ``test_faults``, on nodes with the local store of a real sheep: write log, checksums and packs.

A killed node leaves what ``kill -9`` leaves, and its next start replays the log. The tests of the packs cover the
loss of unflushed blocks.
"""

import pytest

from sheepdog import plugins
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.storage import opening
from sheepdog.daemon.storage.recent_sums import RecentSums
from sheepdog.daemon.storage.storedir import StoreDirectory
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.testing.simulation import simulate
from sheepdog.testing.simulation.cluster import SimulatedSheep

from .cases import seeds
from .test_faults import broken_connections, isolated, killed, under_faults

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
        self.stores[node.number] = opening.LocalStores(
            config, StoreDirectory(str(base)), CONFIG, "packs", node.node.id, 0, plugins.make_object_store,
            node.notes.mark_durably,
        ).first  # fmt: skip
        return self.stores[node.number]

    @staticmethod
    def abandon(store):
        """Closes the files without a commit. Returns whether there was a log."""
        journal = store.log._log.made
        if journal is not None:
            journal.close(remove=False)
        store.engine._disks.close()
        store.engine.files.close()
        return journal is not None


@pytest.fixture
def machines(monkeypatch, tmp_path):
    made = Machines(tmp_path)
    monkeypatch.setattr(opening, "RecentSums", lambda base, *runs: RecentSums(base, *runs, root=base))
    monkeypatch.setattr(SimulatedSheep, "open_local_store", lambda node: made.start(node))
    monkeypatch.setattr(SimulatedSheep, "open_store", lambda node: made.stores[node.number])
    yield made
    for store in made.stores.values():
        made.abandon(store)


@pytest.mark.parametrize(
    ("faults", "seed"),
    [
        pytest.param(faults, seed, marks=[pytest.mark.slow] * ((faults, seed) != (killed, 1)))
        for faults in (killed, isolated, broken_connections)
        for seed in seeds()[:3]
    ],
)
def test_faults_on_the_local_store(machines, faults, seed):
    """Nothing that was acknowledged is lost, the replicas are equal, and no store takes a crash for damage."""

    async def scenario(simulation):
        await under_faults(simulation, faults, rounds=2, rate=4)

    simulate(seed, scenario, setup="init")

    assert not any(store.integrity.findings() for store in machines.stores.values())
    assert bool(machines.replays) == (faults is killed)
