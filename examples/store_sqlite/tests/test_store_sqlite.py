"""The SQLite store passes the conformance kit, and turns away what it cannot do."""

import sqlite3
from contextlib import closing

import pytest

from sheepdog.api import ConfigError, ShardKey, StoreOptions
from sheepdog.testing.kits.store import StoreKit, get, get_stale
from sheepdog_store_sqlite import sheepdog_object_store


class TestSqliteStore(StoreKit):
    @pytest.fixture
    def store_factory(self):
        return sheepdog_object_store


def test_one_disk_only(tmp_path):
    """Several disks are refused when the store is made, not later."""
    with pytest.raises(ConfigError, match="one disk"):
        sheepdog_object_store(StoreOptions((str(tmp_path / "a"), str(tmp_path / "b"))))


def test_database_of_the_first_version(tmp_path):
    """Its live and stale shards are there after each start."""
    with closing(sqlite3.connect(tmp_path / "shards.sqlite")) as db, db:
        db.execute("CREATE TABLE shard (oid BLOB, strip INTEGER, epoch INTEGER, data BLOB)")
        rows = [((7).to_bytes(8, "big"), -1, epoch, data) for epoch, data in ((-1, b"live" * 2000), (3, b"stale"))]
        db.executemany("INSERT INTO shard VALUES (?, ?, ?, ?)", rows)

    for _ in range(2):
        with closing(sheepdog_object_store(StoreOptions((str(tmp_path),)))) as store:
            assert (get(store, ShardKey(7)), get_stale(store, ShardKey(7), 3)) == (b"live" * 2000, b"stale")
