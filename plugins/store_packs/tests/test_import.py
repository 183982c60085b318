"""The checksums of releases 1.3 (a database) and 1.2 (files) are imported, and protect their shards meanwhile."""

import os
import random
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from sheepdog.contracts.store import StoreOptions
from sheepdog.daemon.compat.object_store.checksum_files import ChecksumFiles, Saved, pack_saved
from sheepdog.errors import ShardCorrupt
from sheepdog.testing.kits.store import get, get_stale
from sheepdog_store_packs import importing, verifying
from sheepdog_store_packs.checksums import checksums_of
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
    monkeypatch.setattr(verifying, "IMPORTED_AT_ONCE", 2)
    return Upgraded(tmp_path, request.param)


def finish(store):
    while store.reclaim_wanted:
        store.reclaim()
    assert not store.imports_checksums


def use(store):
    store.write(WRITTEN, b"new", offset_bytes=5, durable=True)
    snapshot(store, COPIED, COPY, durable=True)
    store.write(COPIED, b"new", offset_bytes=5, durable=True)


def assert_verified(store):
    for one in (INTACT, WRITTEN, COPIED, *store.existing([COPY])):
        assert get(store, one) in (CONTENT, CHANGED) and store.known(one), one
    assert [*store.bad_blocks(ROTTEN)] == [1] and get_stale(store, STALE, 3) == get(store, BUSY) == CONTENT
    assert store.vouched(STALE, offset_bytes=0, length_bytes=SIZE, epoch=3) and list(store.unknown_keys()) == [BUSY]


def test_requests_before_the_background_pass(upgraded):
    """Each imports its shard first. The event loop declines until then."""
    with upgraded.open() as store:
        assert store.imports_checksums and store.exists(ROTTEN) and store.exists(WRITTEN)
        assert store.try_read_into(ROTTEN, memoryview(bytearray(BLOCK)), offset_bytes=BLOCK) is None
        assert not store.try_write(WRITTEN, b"new", offset_bytes=5)
        with pytest.raises(ShardCorrupt):
            get(store, ROTTEN)

        use(store)

        assert [get(store, one) for one in (WRITTEN, COPIED, COPY)] == [CHANGED, CHANGED, CONTENT]
        assert_verified(store)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_background_pass(upgraded, restarts):
    """It continues after a clean stop, and then nothing needs the saved checksums."""
    if restarts:
        with upgraded.open() as store:
            store.reclaim()
            use(store)
    with upgraded.open() as store:
        finish(store)

    assert not list(upgraded.disk.glob("packs/sums.*"))
    with closing(thin_store(upgraded.disk)) as store:
        assert not store.imports_checksums
        assert_verified(store)


@pytest.mark.slow
@pytest.mark.parametrize("power_loss", [False, True])
def test_a_crash_at_every_step(upgraded, tmp_path, monkeypatch, power_loss):
    """No checksum is lost, from the first start to the stop, with requests between the steps."""
    images, chance, armed = [], random.Random(0) if power_loss else None, [True]

    def moment():
        if armed:
            images.append(medium.image(upgraded.disk, tmp_path / f"image{len(images)}", chance))

    medium = Medium(monkeypatch, moment)
    medium.assume_durable(upgraded.disk)
    with upgraded.open() as store:
        store.reclaim()
        use(store)
        finish(store)
    armed.clear()

    assert len(images) > 30
    for image in images:
        with upgraded.open(image) as store:
            finish(store)
            assert_verified(store)
        medium.drop(image)


def test_side_files_are_discarded_after_a_downgrade(upgraded):
    """Release 1.3 has changed a block without its checksum, which would now make it look corrupt."""
    with upgraded.open() as store:
        finish(store)
    upgraded.files.renew()
    upgraded.run_former_release(INTACT, b"new")

    with upgraded.open() as store:
        assert get(store, INTACT, 3, BLOCK) == b"new" and INTACT in store.unknown_keys()


def test_a_downgrade_during_the_import(tmp_path):
    """A write has not dropped its record, so both releases must take the database for outdated."""
    upgraded = Upgraded(tmp_path, "1.3")
    with upgraded.open() as store:
        use(store)
    with closing(sqlite3.connect(upgraded.disk / "packs/sums.db")) as database:
        assert not importing.is_current(database, str(upgraded.disk / "packs"))
    upgraded.run_former_release(BUSY, b"new")

    with upgraded.open() as store:
        assert get(store, WRITTEN) == CHANGED


@pytest.mark.parametrize("damage", ["garbage", "older copy"])
def test_a_damaged_database_is_not_believed(tmp_path, damage):
    """An older copy could have the record of a shard that has changed since, as ``ROTTEN`` has."""
    upgraded = Upgraded(tmp_path, "1.3")
    if damage == "garbage":
        (upgraded.disk / "packs/sums.db").write_bytes(b"garbage" * 1000)
    else:
        (upgraded.disk / "packs/sums.end").write_bytes(importing._END.pack(*numbers_record(8)))

    with upgraded.open() as store:
        finish(store)
        assert get(store, ROTTEN, 3, BLOCK) == b"rot" and len(list(store.unknown_keys())) == len(KEYS) - 1


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 0)], ids=["missing", "empty"])
def test_a_lost_side_file_ends_the_import(upgraded, damage):
    """It had the checksum of a write, in whose place the saved one would be imported again."""
    with upgraded.open() as store:
        use(store)
    damage(min(upgraded.disk.glob("packs/*.sums")))

    with upgraded.open() as store:
        assert get(store, WRITTEN) == CHANGED
