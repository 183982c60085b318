"""Another node verifies the data against its checksums only where that is as good as verifying it here."""

import pytest
from tests.support.fakes.local_stores import checksummed

from sheepdog.contracts.store import StoreOptions
from sheepdog.daemon.data.storage.block_sums import summary_of, sums_of
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.errors import ShardCorrupt
from sheepdog.testing.kits.store import content, get, put
from sheepdog.toolkit.filestore.store import FileStore

from ...storage.checksummed import BLOCK, KEY, Flat, flip, open_store

DATA = content(1, 8 * BLOCK)


@pytest.fixture
def store(tmp_path):
    store = open_store(tmp_path)
    put(store, KEY, DATA)
    yield store
    store.close()


def received(store, offset, length):
    """The bytes, and whether they fit what the store says of them."""
    found, summary = store.checked.unread(KEY, offset, length)
    data = found.take(length)
    return data, summary_of(sums_of(memoryview(data))) == summary


def test_right_bytes_fit(store, tmp_path):
    """A part, up to the end, and after a restart."""
    assert received(store, BLOCK, 2 * BLOCK) == (DATA[BLOCK : 3 * BLOCK], True)
    store.close()
    again = open_store(tmp_path)
    assert received(again, 6 * BLOCK, 100 * BLOCK) == (DATA[6 * BLOCK :], True)
    again.close()


def test_wrong_bytes_do_not(store):
    """Those beside them do."""
    flip(store, KEY, 3 * BLOCK + 5)
    assert not received(store, 0, len(DATA))[1]
    assert received(store, 0, 3 * BLOCK)[1]


def test_write_before_the_bytes_arrive(store):
    """A mixture of two versions fails the verification."""
    found, summary = store.checked.unread(KEY, 0, len(DATA))
    first = found.take(BLOCK)
    store.write(KEY, content(2, 2 * BLOCK), offset_bytes=0, durable=False)
    assert summary_of(sums_of(memoryview(first + found.take(len(DATA))))) != summary


@pytest.mark.parametrize(("offset", "length"), [(1, BLOCK), (0, BLOCK + 1), (8 * BLOCK, BLOCK), (0, 0)])
def test_whole_blocks_only(store, offset, length):
    """There is no checksum of anything else."""
    assert store.checked.unread(KEY, offset, length) is None


def test_not_without_checksums(store):
    """Of all blocks or of one."""
    store.checked._states[KEY].sums[2] = 0
    assert store.checked.unread(KEY, 0, len(DATA)) is None
    store.doubt(KEY)
    assert store.checked.unread(KEY, 0, BLOCK) is None


class Derived(FileStore):
    """May store other bytes than it is given."""


@pytest.mark.parametrize(("kind", "direct"), [(Derived, False), (FileStore, True)])
def test_plain_files_only(tmp_path, kind, direct):
    """And not past the wish to keep them out of the page cache."""
    (tmp_path / "disk").mkdir()
    inner = kind(StoreOptions((str(tmp_path / "disk"),), direct_io=direct), Flat())
    store = checksummed(inner, ChecksumFiles(str(tmp_path), durable=False, boot_id="b"))
    put(store, KEY, DATA)
    assert store.checked.unread(KEY, 0, BLOCK) is None
    store.close()


def test_sums_that_came_along_are_kept(store):
    """What happens to the bytes after they were compared is found by the next read."""
    data = bytearray(content(3, 8 * BLOCK))
    sums = sums_of(memoryview(data))
    data[5 * BLOCK] ^= 1
    incoming = store.receive(KEY, 9 * BLOCK, sparse=False)
    incoming.write_summed(data, sums)
    incoming.finish(durable=False)

    assert get(store, KEY, 5 * BLOCK) == data[: 5 * BLOCK]
    assert get(store, KEY, BLOCK, 8 * BLOCK) == bytes(BLOCK)
    with pytest.raises(ShardCorrupt):
        get(store, KEY, BLOCK, 5 * BLOCK)
