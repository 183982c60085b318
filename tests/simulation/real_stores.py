"""Gives simulated nodes real thin stores in a directory, on disks that a test can fill."""

from contextlib import contextmanager
from itertools import count

from tests.support.simulation.cluster import SimulatedSheep

from sheepdog.contracts.store import DiskInfo, StoreOptions, Usage
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.toolkit.filestore.disk import Disk
from sheepdog_store_packs import sheepdog_object_store
from sheepdog_store_packs.files import PackFiles

DISK_BYTES = 1 << 30
ROOMY, CROWDED, FULL = 0.1, 0.97, 1.0


class RealStores:
    """``fill`` has the used part of each node's disk, by the node's number. What the node stores does not change it."""

    def __init__(self, base):
        self.base = base
        self.fill = {}
        self.durable = False
        self._open = {}

    def of(self, node):
        """The store that the node uses, or that it has left behind."""
        return self._open[node.number]

    def reopen(self, node):
        if node.number in self._open:
            self._open.pop(node.number).close()
        path = self.base / str(node.number)
        path.mkdir(parents=True, exist_ok=True)
        self._open[node.number] = sheepdog_object_store(StoreOptions((str(path),), durable=self.durable))
        return self._open[node.number]

    def used(self, path):
        number = str(path).removeprefix(f"{self.base}/").partition("/")[0]
        return int(DISK_BYTES * self.fill.get(int(number), ROOMY))

    def close(self):
        for store in self._open.values():
            store.close()


_numbers = count()


@contextmanager
def real_stores(monkeypatch, directory):
    """Within the block, the nodes of one simulation store in the directory."""
    stores = RealStores(directory / f"stores{next(_numbers)}")

    def info(disk):
        used = stores.used(disk.path)
        return DiskInfo(disk.path, Usage(used, DISK_BYTES - used, disk.weight_bytes))

    with monkeypatch.context() as patch:
        patch.setattr(SimulatedSheep, "open_store", lambda node: stores.reopen(node))
        patch.setattr(Disk, "info", info)
        patch.setattr(LocalStore, "cover_marks", lambda *_: False)  # these logs are neither flushed nor replayed
        patch.setattr(PackFiles, "has_room", lambda files, _: stores.used(files._directory) < DISK_BYTES)
        try:
            yield stores
        finally:
            stores.close()
