"""A plugin may keep core's checksums as records (``ChecksumRecords``). None of our stores does."""

from contextlib import closing

import pytest
from tests.support.fakes.local_stores import checksummed
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import StoreOptions
from sheepdog.contracts.store_interfaces import ChecksumRecords
from sheepdog.daemon.edges.object_store import saved_sums
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.errors import ShardCorrupt
from sheepdog.testing.kits.store import StoreKit
from sheepdog.testing.kits.store_tools import ASSORTED, KEY, get, put

OLD, NEW = b"o" * 4096, b"n" * 4096


class Medium(MemoryMedium):
    def __init__(self):
        super().__init__()
        self.records, self.flushed_records, self.has_room = {}, {}, True


class RecordStore(MemoryStore, ChecksumRecords):
    def __init__(self, options, medium):
        super().__init__(options, medium)
        self.medium, self.records = medium, medium.records

    def load_checksums(self, key, epoch):
        return self.records.get((key, epoch))

    def save_checksums(self, key, epoch, record):
        if saves := self.medium.has_room and (self.exists(key) if epoch is None else (key, epoch) in self.stale_keys()):
            self.records[key, epoch] = record
        return saves

    def drop_checksums(self, key, epoch):
        self.records.pop((key, epoch), None)

    def flush_checksums(self, *, saved=False):
        self.medium.flushed_records = dict(self.records)

    def _copy_record(self, key, source, target):
        self.drop_checksums(key, target)
        if (key, source) in self.records:
            self.records[key, target] = self.records[key, source]

    def create(self, key, data, **options):
        super().create(key, data, **options)
        self.drop_checksums(key, None)

    def remove(self, key):
        super().remove(key)
        self.drop_checksums(key, None)

    def retire(self, key, epoch):
        super().retire(key, epoch)
        self._copy_record(key, None, epoch)
        self.drop_checksums(key, None)

    def revive(self, key, epoch):
        if not self.exists(key):
            self._copy_record(key, epoch, None)
        super().revive(key, epoch)


class TestRecordStore(StoreKit):
    several_disks = True

    @pytest.fixture
    def store_factory(self):
        medium = Medium()
        return lambda options: RecordStore(options, medium)


@pytest.fixture
def medium():
    return Medium()


@pytest.fixture
def node(tmp_path, medium):
    """Starts the store below core's checksums."""
    engine = RecordStore(StoreOptions(("/d",)), medium)
    return lambda: closing(checksummed(engine, ChecksumFiles(str(tmp_path), durable=True, boot_id="b")))


def fill(node):
    with node() as store:
        for key in ASSORTED:
            put(store, key, OLD, durable=True)


def assert_verified(node, medium, keys=ASSORTED):
    with node() as store:
        for key in keys:
            assert get(store, key) == OLD
            medium.rot(key)
            with pytest.raises(ShardCorrupt):
                get(store, key)


def test_idle_shards_have_records_and_no_files(node, medium, tmp_path):
    """That also holds for a revived one."""
    fill(node)
    with node() as store:
        store.retire(KEY, 3)
        store.revive(KEY, 3)
        store.purge_stale()

    assert not list(tmp_path.rglob("*.sums"))
    assert_verified(node, medium)


def test_a_record_is_durably_dropped_before_a_write(node, medium):
    """Otherwise it could return after a power loss, and make the new data look corrupt."""
    fill(node)
    medium.flushed_records = dict(medium.records)
    with node() as store:
        assert (KEY, None) in medium.flushed_records
        store.write(KEY, NEW, offset_bytes=0, durable=False)
        assert (KEY, None) not in medium.flushed_records


def test_files_become_records_in_steps(node, medium, tmp_path, monkeypatch):
    """The store had no room for the records at first. A shard that is written meanwhile loses its old checksums."""
    medium.has_room = False
    fill(node)
    assert len(list(tmp_path.rglob("*.sums"))) == len(ASSORTED)
    medium.has_room = True
    monkeypatch.setattr(saved_sums, "MIGRATED_MAX", 8)

    with node() as store:
        store.write(KEY, NEW, offset_bytes=0, durable=True)
        for _ in range(4):
            store.upkeep()

    assert not list(tmp_path.rglob("*.sums"))
    assert_verified(node, medium, [key for key in ASSORTED if key != KEY])
    with node() as store:
        assert get(store, KEY) == NEW and store.known(KEY)
