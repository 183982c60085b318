"""Files that stay open behave exactly like files that are opened for each request."""

import os
import resource
import shutil
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.fakes.local_stores import checksummed

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.errors import ObjectNotFound, ShardCorrupt, StoreDeviceError, StoreError
from sheepdog.testing.kits.store_tools import get, put
from sheepdog.toolkit.filestore import open_files as filestore_open
from sheepdog.toolkit.filestore import store as filestore
from sheepdog.toolkit.filestore import written as filestore_written
from sheepdog.toolkit.filestore.disk import file_name
from sheepdog.toolkit.filestore.open_files import native, new_path_cache

from .checksummed import BLOCK, KEY, Flat, flip

KEYS = [ShardKey(KEY.oid + number) for number in range(32)]
OLD, NEW = b"o" * BLOCK, b"n" * BLOCK


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "above").mkdir()
    return tmp_path / "above" / "disk"


@pytest.fixture
def make(tmp_path, disk):
    """``make()``: a store in which ``KEY`` has ``OLD``, and is open for reading and for writing."""

    def make(kind=filestore.FileStore):
        files = ChecksumFiles(str(tmp_path), durable=False, boot_id="b", started_ns=0)
        store = checksummed(kind(StoreOptions((str(disk),)), Flat()), files)
        use(store, KEY)
        return store

    return make


@pytest.fixture
def store(make):
    return make()


def use(store, key):
    put(store, key, bytes(BLOCK))
    write(store, OLD, key)
    if read(store, key) is None:
        pytest.skip("this file system has no RWF_NOWAIT")


def read(store, key=KEY):
    buffer = bytearray(BLOCK)
    count = store.try_read_into(key, memoryview(buffer), offset_bytes=0)
    return None if count is None else buffer[:count]


def write(store, data, key=KEY):
    if not store.try_write(key, data, offset_bytes=0):
        store.write(key, data, offset_bytes=0, durable=False)


def open_below(directory):
    names = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            names.append(str(link.readlink()))
    return [name for name in names if name.startswith(f"{directory}/")]


def test_nothing_is_opened_again(store, monkeypatch):
    """What was written and read once is written and read through the open file."""
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", None)
        write(store, NEW)
        assert read(store) == NEW
    assert get(store, KEY) == NEW


def test_derived_store_sees_every_write(make):
    """A plugin that builds on the file store is not passed by."""
    seen = []

    class Derived(filestore.FileStore):
        def try_write(self, key, data, *, offset_bytes):
            seen.append(data)
            return super().try_write(key, data, offset_bytes=offset_bytes)

    write(make(Derived), NEW)
    assert seen == [OLD, NEW]


def test_several_blocks_have_their_sums(store):
    """Each in its place, up to the last one."""
    put(store, KEY, bytes(6 * BLOCK))
    write(store, OLD)
    data = os.urandom(4 * BLOCK)
    assert store.checked.write_blocks(KEY, data, BLOCK)
    assert get(store, KEY) == OLD + data + bytes(BLOCK)
    flip(store, KEY, 5 * BLOCK - 1)
    with pytest.raises(ShardCorrupt):
        get(store, KEY)


def test_file_replaced_by_somebody_else(store, disk):
    """What has the name counts, not what is open."""
    path = disk / file_name(KEY)
    former = path.rename(disk / "former")
    path.write_bytes(bytes(BLOCK))

    with pytest.raises(ShardCorrupt):
        read(store)
    write(store, NEW)
    assert (read(store), path.read_bytes(), former.read_bytes()) == (NEW, NEW, OLD)


def test_file_cut_off(store, disk):
    """A short read is noticed."""
    os.truncate(disk / file_name(KEY), 2)
    with pytest.raises(ShardCorrupt):
        read(store)


def test_nothing_is_written_where_a_file_is_to_leave(store, tmp_path):
    """After a change of disks a write moves its file first: a reader could move it away under the writer."""
    for key in KEYS:
        use(store, key)
    (tmp_path / "other").mkdir()
    store.add_disk(str(tmp_path / "other"))
    assert list(store.misplaced())
    for key in KEYS:
        write(store, NEW, key)
    assert not list(store.misplaced())
    assert {get(store, key) for key in KEYS} == {NEW}


@pytest.mark.parametrize(
    ("accident", "expected"),
    [
        (lambda disk: (disk / file_name(KEY)).unlink(), ObjectNotFound),
        (shutil.rmtree, StoreDeviceError),
        (lambda disk: disk.rename(disk.with_name("away")), StoreDeviceError),
        (lambda disk: disk.parent.rename(disk.parent.with_name("away")), StoreDeviceError),
    ],
    ids=["file removed", "disk removed", "disk moved", "what is above moved"],
)
def test_loss_shows_at_the_next_call(store, disk, accident, expected):
    """Though the open file could still be read and written."""
    accident(disk)
    with pytest.raises(expected):
        read(store)
    with pytest.raises(expected):
        write(store, NEW)


def test_writes_that_share_a_look(tmp_path):
    """In a directory that has long been at rest one look serves them all; what happens to a name shows at the next."""
    accidents = {
        "removed": lambda path: path.unlink(),
        "replaced": lambda path: path.with_name("other").rename(path),
        "moved": lambda path: path.parent.rename(path.parent.with_name("away")),
        "another disk": lambda path: (
            path.parent.rename(tmp_path / "former"),
            (tmp_path / "spare").rename(path.parent),
        ),
    }
    files = filestore_open.OpenFiles()
    paths = {name: tmp_path / name / "object" for name in (*accidents, "spare", "link")}
    for path in paths.values():
        path.parent.mkdir()
        path.with_name("other").touch()
        path.symlink_to(tmp_path / "target") if path is paths["link"] else path.touch()
        path.write_bytes(NEW)
        files.keep(str(path), os.open(path, os.O_WRONLY | os.O_CREAT))
    time.sleep(3.1)  # until the times of the directories can be trusted

    def written(path, look=None):
        return native.write_cached(files.handle(str(path)).ticket, NEW, 0, look or new_path_cache())

    written(paths["link"])
    (tmp_path / "target").unlink()
    assert not written(paths["link"]), "where a link leads changes outside of its directory"
    for name, accident in accidents.items():
        path, look, elsewhere = paths[name], new_path_cache(), new_path_cache()
        assert written(path, look) and written(paths["spare"], elsewhere)
        accident(path)

        assert not written(path), name
        assert not written(path, elsewhere), f"{name}: the look at another directory counts"
        assert written(path, look) or not os.major(tmp_path.stat().st_dev), f"{name}: the look is not shared"


def test_directory_that_has_just_changed(store, disk):
    """Its time may not show the next change, so each write looks for itself."""
    store.abilities.follow_passes(lambda end: None)  # one pass that does not end
    assert store.checked.write_blocks(KEY, NEW, 0) and store.checked.write_blocks(KEY, NEW, 0)
    (disk / file_name(KEY)).unlink()

    with pytest.raises(ObjectNotFound):
        store.checked.write_blocks(KEY, NEW, 0)


def test_write_that_ends_half_way(store):
    """The rest is tried, and its error told."""
    far = 1 << 30  # beyond every other file of this process
    store.create(KEY, b"", offset_bytes=0, size_bytes=far + BLOCK, sparse=True, durable=False)
    write(store, OLD)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (far, limits[1]))
    try:
        with pytest.raises(StoreError, match="too large"):
            store.try_write(KEY, NEW * 2, offset_bytes=far - BLOCK)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert get(store, KEY, 2 * BLOCK, far - BLOCK) == NEW + bytes(BLOCK), "what got there is not corrupt"


@pytest.mark.parametrize("meanwhile", [False, True])
def test_write_after_a_flush_is_watched(store, monkeypatch, meanwhile):
    """The write is flushed in time without a request, even if the previous flush came in the middle of the call."""
    if meanwhile:
        real = native.write_cached
        monkeypatch.setattr(native, "write_cached", lambda *words: store.sync([KEY]) or real(*words))
    else:
        store.sync([KEY])
    write(store, NEW)
    flushed = []
    monkeypatch.setattr(os, "fdatasync", flushed.append)
    store.upkeep()
    store.upkeep()
    assert len(flushed) == 1


@pytest.mark.parametrize(
    "end",
    [
        lambda store, _: store.remove(KEY),
        lambda store, _: store.retire(KEY, 1),
        lambda store, _: put(store, KEY, NEW, durable=True),
        lambda store, _: store.wipe(),
        lambda store, disk: store.remove_disk(str(disk)),
        lambda store, _: (store.sync([KEY]), store.upkeep()),
        lambda store, _: store.close(),
    ],
    ids=["remove", "retire", "create", "wipe", "remove_disk", "upkeep", "close"],
)
def test_space_and_disk_are_let_go(store, disk, end):
    """Handles that are still kept hold no file open."""
    assert open_below(disk)
    end(store, disk)
    assert not open_below(disk)


def test_no_more_than_so_many(make, disk, monkeypatch):
    """Descriptors are left for connections."""
    monkeypatch.setattr(filestore_written, "FILES_MAX", 8)
    store = make()
    for key in KEYS:
        use(store, key)
    store.sync(KEYS)
    assert len(open_below(disk)) == 4


def test_closing_beside_transfers(store):
    """No transfer meets a descriptor that was closed, or that another file has got since."""
    over = threading.Event()

    def close():
        while not over.is_set():
            store.upkeep()

    for key in KEYS[:4]:
        use(store, key)
    closer = threading.Thread(target=close)
    closer.start()
    try:
        for number in range(500):
            key, data = KEYS[number % 4], b"%04d" % number * (BLOCK // 4)
            write(store, data, key)
            assert get(store, key) == data
            assert read(store, key) in (data, None)
    finally:
        over.set()
        closer.join()
