"""The side files with the checksums of the packs. Their loss makes blocks unverified, and never corrupt."""

import errno
import os
import shutil
from contextlib import closing, suppress

import pytest

from sheepdog.errors import ShardCorrupt, StoreFull
from sheepdog.testing.kits.store import get
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.log import WriteLog
from sheepdog_store_packs.restoring import HAD_PACKS, IN_USE

from .helpers import BLOCK, corrupt, create, key, killed, snapshot, thin_store, use_small_files

small_files = pytest.fixture(use_small_files, autouse=True)

KEYS = [key(1, index) for index in range(6)]
OLD, NEW = b"o" * 3 * BLOCK, b"n" * 3 * BLOCK


@pytest.fixture
def disk(tmp_path):
    with closing(thin_store(tmp_path / "disk")) as store:
        for one in KEYS:
            create(store, one, OLD)
    return tmp_path / "disk"


def test_no_file_for_each_object(disk):
    """A revived shard and a copy have the checksums of the blocks that they share."""
    with closing(thin_store(disk)) as store:
        store.retire(KEYS[1], 3)
        store.revive(KEYS[1], 3)
        store.purge_stale()
        snapshot(store, KEYS[0], key(2))
        corrupt(store, KEYS[0], BLOCK)

    assert len(list(disk.glob("packs/*.sums"))) == 1
    with closing(thin_store(disk)) as store:
        assert store.known(KEYS[1]) and [*store.bad_blocks(KEYS[0])] == [*store.bad_blocks(key(2))] == [1]


@pytest.mark.parametrize("shared", [False, True])
def test_a_partial_write_does_not_hide_a_bad_block(disk, shared):
    """Only a replay makes it. The block stays bad if it moves to another slot, and after a kill."""
    with closing(thin_store(disk)) as store:
        if shared:
            snapshot(store, KEYS[0], key(2))
        corrupt(store, KEYS[0], BLOCK)
        assert not store.try_write(KEYS[0], b"xy", offset_bytes=2 * BLOCK - 1)
        with pytest.raises(ShardCorrupt):
            store.write(KEYS[0], b"xy", offset_bytes=2 * BLOCK - 1, durable=True)
        former = store.bad_blocks(KEYS[0])
        with store.replaying():
            store.write(KEYS[0], b"xy", offset_bytes=2 * BLOCK - 1, durable=True)
        image = killed(disk, disk.with_name("image"))

    with closing(thin_store(image)) as store:
        assert [*store.bad_blocks(KEYS[0])] == [1] and get(store, KEYS[0], 2, 2 * BLOCK) == b"yo"
        assert store.bad_blocks(KEYS[0]) != former


DAMAGES = {
    "missing": os.unlink,
    "empty": lambda path: os.truncate(path, 0),
    "cut": lambda path: os.truncate(path, BLOCK),
    "garbage": lambda path: path.write_bytes(b"garbage" * 1000),
    "directory": lambda path: (path.unlink(), path.mkdir()),
}


@pytest.mark.parametrize("moment", ["stopped", "killed", "running"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_side_file(disk, damage, moment):
    """All data reads, the store lists the shards that lack checksums, and the scrub can give them new ones."""
    store = thin_store(disk)
    store.write(KEYS[0], NEW, offset_bytes=0, durable=True)
    if moment != "running":
        store.close() if moment == "stopped" else store._disks.close()
    DAMAGES[damage](*disk.glob("packs/*.sums"))
    if moment == "running":
        store.upkeep()
    else:
        store = thin_store(disk)

    assert [get(store, one) for one in KEYS] == [NEW, *[OLD] * 5] and not store.integrity.has_lost
    unknown = list(store.unknown_keys())
    assert set(KEYS[1:]) <= set(unknown) and all(store.accept(one, store.stored_digest(one)) for one in unknown)
    store.close()
    with closing(thin_store(disk)) as store:
        assert all(map(store.known, KEYS)) and not list(store.unknown_keys())


def test_a_wrong_bit_in_a_side_file_costs_one_block(disk):
    """The scrub can accept the shard once other hosts have confirmed its content."""
    with open(*disk.glob("packs/*.sums"), "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, BLOCK + 4)[0] ^ 1]), BLOCK + 4)

    with closing(thin_store(disk)) as store:
        assert [[*store.bad_blocks(one)] for one in KEYS] == [[1], *[[]] * 5]
        with pytest.raises(ShardCorrupt):
            get(store, KEYS[0])
        assert store.accept(KEYS[0], store.stored_digest(KEYS[0])) and get(store, KEYS[0]) == OLD


def test_a_power_loss_without_flushes_discards_the_checksums(disk, monkeypatch):
    """With ``-n``, the pack and its side file may each have lost any change."""
    with closing(thin_store(disk, durable=False)) as store:
        store.write(KEYS[0], NEW, offset_bytes=0, durable=False)
        image = killed(disk, disk.with_name("image"))
    shutil.copy(*disk.glob("packs/*.sums"), image / "packs")
    monkeypatch.setattr("sheepdog_store_packs.restoring.boot_id", lambda: "another")

    with closing(thin_store(image, durable=False)) as store:
        assert get(store, KEYS[1]) == OLD and list(store.unknown_keys()) == KEYS


@pytest.mark.parametrize(
    ("owner", "step", "content"), [(PackFiles, "write", OLD), (WriteLog, "append", NEW)], ids=["data", "log"]
)
def test_a_failed_replacement_leaves_the_checksums_of_the_content(disk, monkeypatch, owner, step, content):
    """With the other ones, an intact replica would count as corrupt, also after a restart."""

    def refuse(*_, **__):
        raise StoreFull("no space")

    with closing(thin_store(disk)) as store:
        with monkeypatch.context() as patch, pytest.raises(StoreFull):
            patch.setattr(owner, step, refuse)
            create(store, KEYS[0], NEW, durable=True)
        assert get(store, KEYS[0]) == content

    with closing(thin_store(disk)) as store:
        assert get(store, KEYS[0]) == content and store.known(KEYS[0])


@pytest.mark.parametrize("failing", ["setxattr", "set_format"])
def test_checksums_outlast_the_marks_of_a_start_and_a_stop(tmp_path, monkeypatch, failing):
    """There is no space for the attribute, or the start ends between the attribute and the format number."""

    def fail(path, name, *value, setxattr=os.setxattr):
        if failing == "set_format":
            raise KeyboardInterrupt
        if name == HAD_PACKS and value != (IN_USE,):
            raise OSError(errno.ENOSPC, "")
        setxattr(path, name, *value)

    with closing(thin_store(tmp_path)) as store:
        create(store, KEYS[0], OLD)
    with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
        patch.setattr(os if failing == "setxattr" else Index, failing, fail)
        with closing(thin_store(tmp_path)) as store:
            create(store, KEYS[1], OLD)

    with closing(thin_store(tmp_path)) as store:
        assert store.known(KEYS[0])
