"""What the store needs of SQLite: no mapped file, a full disk that counts as full, and a recent version."""

import errno
import os
import resource
import shutil
import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from sheepdog.errors import ConfigError, StoreDeviceError, StoreFull
from sheepdog.testing.kits.store import get
from sheepdog_store_packs import inspection, sheepdog_stopped_disk
from sheepdog_store_packs.index import signature_of
from sheepdog_store_packs.testing import packed_shards

from .helpers import BLOCK, create, key, thin_store

DATA = b"x" * BLOCK


@pytest.fixture
def store(tmp_path):
    """Has one shard, which is still in the write-ahead log of the index."""
    with closing(thin_store(tmp_path / "disk")) as store:
        create(store, key(1, 0), DATA, durable=True)
        store._disks.open[0].commit()
        yield store


def mapped_files(directory):
    return [line for line in Path("/proc/self/maps").read_text().splitlines() if str(directory) in line]


def test_open_store_maps_no_file(store, tmp_path):
    """On a full file system that copies on write, a change of a mapped page would kill the node."""
    assert mapped_files(tmp_path) == []


def test_inspection_maps_no_file_and_keeps_the_log(store, tmp_path):
    """A start after a crash reads the log in this way, also on a full disk."""
    packs = shutil.copytree(tmp_path / "disk/packs", tmp_path / "crashed", ignore=shutil.ignore_patterns("reserve"))
    before = {path: path.read_bytes() for path in packs.glob("index.db*")}

    with closing(inspection.connect(str(packs / "index.db"))) as connection:
        assert len(list(inspection.Inspection(connection).shards())) == 1
        assert mapped_files(packs) == []

    assert {path: path.read_bytes() for path in packs.glob("index.db*")} == before


def test_readers_of_an_open_store(store, tmp_path):
    """The offline tools and the tests see the last commit, although the store has locked its databases."""
    assert [shard.read_bytes() for shard in packed_shards(tmp_path / "disk")] == [DATA]
    assert [found for found, _ in sheepdog_stopped_disk(str(tmp_path / "disk")).versions()] == [key(1, 0)]


@contextmanager
def writes_refused():
    """SQLite reports this as it reports EDQUOT: as an I/O error of a write."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.parametrize(("code", "expected"), [(errno.EDQUOT, StoreFull), (errno.EIO, StoreDeviceError)])
def test_write_that_sqlite_cannot_explain(store, monkeypatch, code, expected):
    """The file system tells whether the disk is full or has failed."""

    def allocate(*_):
        raise OSError(code, os.strerror(code))

    index = store._disks.open[0].index
    index._writer.execute("INSERT INTO frozen VALUES (1)")
    index._signature = signature_of(index._path)
    monkeypatch.setattr(os, "posix_fallocate", allocate)

    with pytest.raises(expected), writes_refused():
        index.thaw()

    assert get(store, key(1, 0)) == DATA


def test_old_sqlite(tmp_path, monkeypatch):
    """The store refuses to start before it has made an index, and says what to do."""
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 31, 1))

    with pytest.raises(ConfigError, match=r"needs SQLite 3\.32\.0 or later.*has 3\.31\.1; upgrade"):
        thin_store(tmp_path / "disk")

    assert not (tmp_path / "disk/packs").exists()
