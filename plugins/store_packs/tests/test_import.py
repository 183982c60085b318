"""The checksums of releases 1.3 (a database) and 1.2 (files) are imported before the store serves."""

import os
import random
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from sheepdog.contracts.store import StoreOptions
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles, Saved, pack_saved
from sheepdog.errors import ShardCorrupt
from sheepdog.testing.kits.store import get, get_stale
from sheepdog_store_packs.checksums import checksums_of
from sheepdog_store_packs.edges import importing, saved_checksums
from sheepdog_store_packs.records import numbers_record
from sheepdog_store_packs.restoring import HAD_PACKS
from sheepdog_store_packs.testing import packed_shards

from .crashes import Medium
from .helpers import BLOCK, create, key, snapshot, thin_store, use_small_files

small_files = pytest.fixture(use_small_files, autouse=True)

KEYS = INTACT, ROTTEN, WRITTEN, COPIED, STALE, BUSY = [key(1, index) for index in range(6)]
COPY = key(2, 3)
SIZE = 3 * BLOCK + 100
CONTENT = random.Random(0).randbytes(SIZE)
CHANGED = CONTENT[:5] + b"new" + CONTENT[8:]
SCHEMA = "CREATE TABLE sums (serial INTEGER PRIMARY KEY, record BLOB); CREATE TABLE state (drops INTEGER);"


class Upgraded:
    """A disk as an earlier release has left it. ``BUSY`` has no checksums, and block 1 of ``ROTTEN`` is corrupt."""

    def __init__(self, root, release):
        self.disk = root / "disk"
        self.files = ChecksumFiles(str(root), durable=True, boot_id="b")
        with closing(thin_store(self.disk)) as store:
            for one in KEYS:
                create(store, one, CONTENT)
            serials = {one: store.serial(one) for one in KEYS[:-1]}
            store.retire(STALE, 3)
        for path in (*self.disk.glob("packs/*.sums"), *self.disk.glob("packs/log*")):
            path.unlink()
        self.run_former_release(ROTTEN, b"rot")
        saved = Saved(SIZE, checksums_of(memoryview(CONTENT)))
        if release == "1.2":
            assert all(self.files.save(one, saved, 3 if one == STALE else None) for one in serials)
            return
        with closing(sqlite3.connect(self.disk / "packs/sums.db")) as database, database:
            database.executescript(f"PRAGMA journal_mode = WAL; {SCHEMA} INSERT INTO state VALUES (7)")
            rows = [(serial, pack_saved(saved, one, self.files.generation)) for one, serial in serials.items()]
            database.executemany("INSERT INTO sums VALUES (?, ?)", rows)

    def run_former_release(self, one, data):
        """It writes to block 1 of that shard, and knows nothing of the side files."""
        (shard,) = (shard for shard in packed_shards(self.disk) if shard.name.key == one)
        shard.overwrite(data, BLOCK)
        os.setxattr(self.disk, HAD_PACKS, b"")

    def open(self, disk=None):
        options = StoreOptions((str(disk or self.disk),))
        return closing(thin_store(replace(options, saved_checksums=self.files.decode)))


@pytest.fixture(params=["1.3", "1.2"])
def upgraded(request, tmp_path, monkeypatch):
    monkeypatch.setattr(importing, "IMPORTED_AT_ONCE", 2)
    return Upgraded(tmp_path, request.param)


def use(store):
    store.write(WRITTEN, b"new", offset_bytes=5, durable=True)
    snapshot(store, COPIED, COPY, durable=True)
    store.write(COPIED, b"new", offset_bytes=5, durable=True)


def assert_verified(store):
    for one in (INTACT, WRITTEN, COPIED, *store.existing([COPY])):
        assert get(store, one) in (CONTENT, CHANGED) and store.known(one), one
    assert [*store.bad_blocks(ROTTEN)] == [1] and get_stale(store, STALE, 3) == get(store, BUSY) == CONTENT
    assert store.vouched(STALE, offset_bytes=0, length_bytes=SIZE, epoch=3) and list(store.unknown_keys()) == [BUSY]


def test_the_first_start(upgraded, caplog):
    """It shows its progress, and afterwards nothing needs the saved checksums."""
    with caplog.at_level("INFO"), upgraded.open() as store:
        assert not list(upgraded.disk.glob("packs/sums.*")) and not store.imports_checksums
        with pytest.raises(ShardCorrupt):
            get(store, ROTTEN)
        use(store)

    assert "importing checksums, 0 shards are done" in caplog.text
    with closing(thin_store(upgraded.disk)) as store:
        assert [get(store, one) for one in (WRITTEN, COPIED, COPY)] == [CHANGED, CHANGED, CONTENT]
        assert_verified(store)


def test_an_unfinished_import(upgraded):
    """Release 1.5 may have stopped in the middle of it, after a write. So has a store without ``saved_checksums``."""
    with closing(thin_store(upgraded.disk)) as store:
        store.write(WRITTEN, CHANGED[:BLOCK], offset_bytes=0, durable=True)

    with upgraded.open() as store:
        assert get(store, WRITTEN) == CHANGED
        assert_verified(store)


@pytest.mark.slow
@pytest.mark.parametrize("power_loss", [False, True])
def test_a_crash_at_every_step(upgraded, tmp_path, monkeypatch, power_loss):
    """No checksum is lost, from the first start to the stop."""
    images, chance, armed = [], random.Random(0) if power_loss else None, [True]

    def moment():
        if armed:
            images.append(medium.image(upgraded.disk, tmp_path / f"image{len(images)}", chance))

    medium = Medium(monkeypatch, moment)
    medium.assume_durable(upgraded.disk)
    with upgraded.open() as store:
        use(store)
    armed.clear()

    assert len(images) > 30
    for image in images:
        with upgraded.open(image) as store:
            assert_verified(store)
        medium.drop(image)


def test_side_files_are_discarded_after_another_program(upgraded):
    """It has changed a block without its checksum, which would now make it look corrupt."""
    with upgraded.open():
        pass
    upgraded.files.renew()
    upgraded.run_former_release(INTACT, b"new")

    with upgraded.open() as store:
        assert get(store, INTACT, 3, BLOCK) == b"new" and INTACT in store.unknown_keys()


@pytest.mark.parametrize("damage", ["garbage", "older copy"])
def test_a_damaged_database_is_not_believed(tmp_path, damage):
    """An older copy could have the record of a shard that has changed since, as ``ROTTEN`` has."""
    upgraded = Upgraded(tmp_path, "1.3")
    if damage == "garbage":
        (upgraded.disk / "packs/sums.db").write_bytes(b"garbage" * 1000)
    else:
        (upgraded.disk / "packs/sums.end").write_bytes(saved_checksums._END.pack(*numbers_record(8)))

    with upgraded.open() as store:
        assert get(store, ROTTEN, 3, BLOCK) == b"rot" and len(list(store.unknown_keys())) == len(KEYS) - 1


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 0)], ids=["missing", "empty"])
def test_a_lost_side_file_ends_the_import(upgraded, damage):
    """It had the checksum of a write, in whose place the saved one would be imported again."""
    with closing(thin_store(upgraded.disk)) as store:
        use(store)
    damage(min(upgraded.disk.glob("packs/*.sums")))

    with upgraded.open() as store:
        assert get(store, WRITTEN) == CHANGED
