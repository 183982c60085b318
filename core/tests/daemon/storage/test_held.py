"""What a shard holds besides zeros: how it is found, compared, and what that costs."""

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.errors import ObjectNotFound, ShardCorrupt
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import INODE_BYTES
from sheepdog.testing.kits.store import content, get
from sheepdog.toolkit.held import digest, held

from .checksummed import open_store, rest

KEY = ShardKey(inode_oid(0x1234))
BLOCK = 4096


@pytest.fixture
def store(tmp_path):
    store = open_store(tmp_path)
    yield store
    store.close()


def make(store, *pieces, sparse=True):
    store.create(KEY, b"", offset_bytes=0, size_bytes=INODE_BYTES, sparse=sparse, durable=False)
    for offset, data in pieces:
        store.write(KEY, data, offset_bytes=offset, durable=False)


def read_bytes(store, monkeypatch):
    """Counts what is read of live and of set-aside shards."""
    counts = []
    for name in ("read_into", "read_stale_into", "digest"):
        real = getattr(store.engine, name)

        def counted(key, *arguments, _real=real, **named):
            found = _real(key, *arguments, **named)
            counts.append(found if isinstance(found, int) else INODE_BYTES)
            return found

        monkeypatch.setattr(store.engine, name, counted)
    return counts


@pytest.mark.parametrize("epoch", [None, 3])
def test_only_what_is_there_is_read(store, monkeypatch, epoch):
    """The digest of an inode reads the blocks that hold something, not the 12.5 MB of the inode."""
    make(store, (0, content(1, 5000)), (5_000_000, b"references"))
    if epoch is not None:
        store.retire(KEY, epoch)
    counts = read_bytes(store, monkeypatch)

    digest(store, KEY, epoch=epoch, without_zeros=True)

    assert 0 < sum(counts) <= 4 * BLOCK


def test_runs(store):
    """All that is not zero is found, from any block on, also at the very end."""
    end = INODE_BYTES - 3
    make(store, (BLOCK, content(1, 3 * BLOCK)), (2_000_000, b"x"), (end, b"end"))

    for offset in (0, 2 * BLOCK, INODE_BYTES // BLOCK * BLOCK):
        rebuilt = bytearray(INODE_BYTES)
        for at, data in held(store, KEY, offset=offset):
            rebuilt[at : at + len(data)] = data
        assert rebuilt[offset:] == get(store, KEY)[offset:]
        assert not any(rebuilt[:offset])


def test_digests_tell_contents_apart(store):
    """Equal contents have one digest, wherever the file has holes; others have others, also where a block moved."""
    seen = []
    for sparse, pieces in (
        (True, [(BLOCK, b"x")]),
        (False, [(BLOCK, b"x"), (9 * BLOCK, bytes(5 * BLOCK))]),
        (True, [(2 * BLOCK, b"x")]),
        (True, [(BLOCK, b"x"), (2 * BLOCK, b"x")]),
        (True, []),
    ):
        make(store, *pieces, sparse=sparse)
        seen.append(digest(store, KEY, without_zeros=True))
    store.create(KEY, b"", offset_bytes=0, size_bytes=INODE_BYTES - 1, sparse=True, durable=False)
    seen.append(digest(store, KEY, without_zeros=True))

    assert seen[0] == seen[1]
    assert len(set(seen[1:])) == 5


@pytest.mark.parametrize("epoch", [None, 3])
def test_a_hole_where_something_was(store, epoch):
    """Where the disk lost a block, so that the file has a hole there, the copy is corrupt and not one with zeros."""
    make(store, (0, b"header"), (5_000_000, content(1, BLOCK)))
    rest(store)
    if epoch is not None:
        store.retire(KEY, epoch)
        store.engine.revive(KEY, epoch)  # the same file, without its checksums
    store.engine.discard(KEY, offset_bytes=4_900_000, length_bytes=200_000, durable=False)

    with pytest.raises(ShardCorrupt):
        digest(store, KEY, epoch=epoch, without_zeros=True)


def test_missing(store):
    """Of a shard that is not there nothing is said."""
    with pytest.raises(ObjectNotFound):
        list(held(store, KEY))
    with pytest.raises(ObjectNotFound):
        digest(store, KEY, epoch=2, without_zeros=True)
