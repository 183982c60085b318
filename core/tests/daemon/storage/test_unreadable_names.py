"""A name that the disk cannot look up is not a missing one."""

import errno
import os

import pytest

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.data.storage.disk_checks import drop_cache
from sheepdog.daemon.data.storage.disk_labels import is_empty, some_files
from sheepdog.daemon.data.storage.manifest import present_files
from sheepdog.daemon.data.storage.storedir import is_base
from sheepdog.errors import StoreDeviceError
from sheepdog.testing.kits.store import get_stale, put
from sheepdog.toolkit.filestore.disk import file_name, has_packs
from sheepdog.toolkit.filestore.store import FileStore

from .checksummed import Flat

KEY = ShardKey(0x0012345600000001)


@pytest.fixture
def unreadable(monkeypatch):
    """The paths whose inodes cannot be read."""
    paths = set()

    def failing(call):
        def look_up(path, **options):
            if str(path) in map(str, paths):
                raise OSError(errno.EIO, os.strerror(errno.EIO), path)
            return call(path, **options)

        return look_up

    for name in ("stat", "lstat", "scandir", "listdir"):
        monkeypatch.setattr(os, name, failing(getattr(os, name)))
    yield paths
    paths.clear()


def test_a_disk_with_unreadable_packs_is_not_empty(tmp_path, unreadable):
    """The node would take it for a new disk."""
    (tmp_path / "packs").mkdir()
    unreadable.add(tmp_path / "packs")

    assert not is_empty(str(tmp_path)) and has_packs(str(tmp_path))
    for look in (some_files, drop_cache):
        with pytest.raises(OSError, match="Input/output"):
            look(str(tmp_path / "packs"))


def test_unreadable_files_of_a_base_directory_count(tmp_path, unreadable):
    """It is not erased as a new disk, and its files stay on record."""
    for name in ("config", "epoch", "copies", "manifest"):
        (tmp_path / name).touch()
        unreadable.add(tmp_path / name)

    assert is_base(str(tmp_path)) and present_files(str(tmp_path)) == "manifest"


def test_an_unreadable_version_is_not_a_missing_one(tmp_path, unreadable):
    """Recovery would take an older version in its place."""
    store = FileStore(StoreOptions((str(tmp_path),)), Flat())
    put(store, KEY, b"data")
    store.retire(KEY, 3)
    unreadable.add(f"{tmp_path}/.stale/{file_name(KEY)}.3")

    with pytest.raises(StoreDeviceError):
        get_stale(store, KEY, 3)
    store.close()
