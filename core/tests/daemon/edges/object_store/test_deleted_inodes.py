"""What is left of deleted volumes on disk: one small file each, which is still checked."""

import os

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.errors import ShardCorrupt
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import INODE_BYTES, InodeHeader
from sheepdog.testing.kits.store import get

from ...storage.checksummed import open_store, rest

VID = 0x1234
KEY = ShardKey(inode_oid(VID))
DELETED = InodeHeader(nr_copies=3, block_size_shift=22, vdi_id=VID).pack()
LIVING = InodeHeader(name=b"vm", vdi_size=1 << 30, nr_copies=3, block_size_shift=22, vdi_id=VID).pack()


def make(store, header):
    store.create(KEY, header, offset_bytes=0, size_bytes=INODE_BYTES, sparse=True, durable=True)


def files(base):
    return list((base / "sums").rglob("*.sums"))


def known(store):
    return store.known(KEY) and store.verify(KEY, offset_bytes=0, length_bytes=INODE_BYTES) == (INODE_BYTES, True)


@pytest.mark.parametrize("end", ["killed", "closed"])
def test_no_file_of_checksums(tmp_path, end):
    """A deleted volume's inode rests without a file of checksums, and is known to this process and the next; the file
    that it had while the volume lived is gone."""
    store = open_store(tmp_path)
    make(store, LIVING)
    rest(store)
    assert len(files(tmp_path)) == 1
    make(store, DELETED)
    rest(store)
    assert known(store)
    if end == "closed":
        store.close()

    store = open_store(tmp_path)

    assert known(store)
    assert store.vouched(KEY, offset_bytes=0, length_bytes=INODE_BYTES)
    assert files(tmp_path) == []
    assert (tmp_path / "disk" / f"{KEY.oid:016x}").stat().st_blocks * 512 <= 8192


def test_accepted(tmp_path):
    """A tombstone that was accepted after a comparison with other replicas needs no file either."""
    store = open_store(tmp_path)
    make(store, DELETED)

    assert store.accept(KEY, store.stored_digest(KEY))

    assert known(store)
    assert files(tmp_path) == []


def test_file_of_an_older_sheep(tmp_path):
    """A file of checksums that was written before goes when the inode is looked at."""
    store = open_store(tmp_path)
    make(store, LIVING)
    rest(store)
    store.close()
    (path,) = files(tmp_path)
    store = open_store(tmp_path)
    sums = store.checked._table.load(KEY).sums
    store.engine.create(KEY, DELETED, offset_bytes=0, size_bytes=INODE_BYTES, sparse=True, durable=True)
    sums[0] = open_sum(store)
    store.checked._files.save(KEY, store.checked._files.load(KEY)._replace(sums=sums, modified_ns=0))
    assert path.exists()

    store = open_store(tmp_path)

    assert known(store)
    assert files(tmp_path) == []


def open_sum(store):
    from sheepdog.daemon.data.storage.block_sums import sum_of

    return sum_of(get(store.engine, KEY, 4096))


@pytest.mark.parametrize("where", [0, 560, 5000])
def test_damage(tmp_path, where):
    """Where a running sheep has seen it, a changed byte is damage; the next process sees a deleted volume, or a shard
    that has to be compared with others."""
    store = open_store(tmp_path)
    make(store, DELETED)
    rest(store)
    assert known(store)
    with open(tmp_path / "disk" / f"{KEY.oid:016x}", "r+b") as file:
        os.pwrite(file.fileno(), b"\x01", where)

    with pytest.raises(ShardCorrupt):
        get(store, KEY, 8192)
    after = open_store(tmp_path)
    assert not after.known(KEY)


def test_living_volumes_keep_theirs(tmp_path):
    """A new volume, which has one block as well, is no deleted one; nor is an inode of zeros, as a crash leaves it."""
    store = open_store(tmp_path)
    make(store, LIVING)
    rest(store)
    assert len(files(tmp_path)) == 1
    make(store, b"")

    after = open_store(tmp_path)

    assert not after.known(KEY)
