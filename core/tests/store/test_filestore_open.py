"""Files that stay open: nobody can tell them from files that are opened for each request."""

import os
import resource
import shutil
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from sheepdog.errors import ObjectNotFound, StoreDeviceError, StoreError
from sheepdog.testing.store_tools import KEY, get, put
from sheepdog.toolkit import filestore_open, filestore_written
from sheepdog.toolkit.filestore_open import native

from .helpers import KEYS, place


@pytest.fixture(autouse=True)
def _possible(make, tmp_path):
    if not filestore_open.IN_C:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("core was installed without a C compiler")
    store = make(tmp_path / "trial")
    put(store, KEY, b"old")
    if read(store) is None:
        pytest.skip("this file system has no RWF_NOWAIT")
    store.close()


@pytest.fixture
def disk(tmp_path):
    return tmp_path / "above" / "disk"


@pytest.fixture
def store(make, disk):
    """``KEY`` has b"old", and is open for reading and for writing."""
    disk.parent.mkdir()
    store = make(disk)
    use(store, KEY)
    return store


def use(store, key):
    put(store, key, b"---")
    write(store, b"old", key)
    assert read(store, key) == b"old"


def read(store, key=KEY):
    buffer = bytearray(3)
    count = store.try_read_into(key, memoryview(buffer), offset_bytes=0)
    return None if count is None else buffer[:count]


def write(store, data, key=KEY):
    store.write(key, data, offset_bytes=0, durable=False)


def open_below(directory):
    names = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            names.append(str(link.readlink()))
    return [name for name in names if name.startswith(f"{directory}/")]


def test_nothing_is_opened_again(store, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", None)
        write(store, b"new")
        assert read(store) == b"new"
    assert get(store, KEY) == b"new"


def test_without_extension(make, tmp_path, monkeypatch):
    monkeypatch.setattr(filestore_open, "IN_C", False)
    store = make(tmp_path / "disk")
    use(store, KEY)
    store.sync([KEY])
    assert not open_below(tmp_path)


def test_file_replaced_by_somebody_else(store, disk):
    path = Path(place(disk, KEY))
    former = path.rename(disk / "former")
    path.write_bytes(b"two")

    assert read(store) == b"two"
    write(store, b"new")
    assert (path.read_bytes(), former.read_bytes()) == (b"new", b"old")


def test_file_cut_off(store, disk):
    os.truncate(place(disk, KEY), 2)
    assert read(store) == b"ol"


@pytest.mark.parametrize(
    ("accident", "expected"),
    [
        (lambda disk: os.unlink(place(disk, KEY)), ObjectNotFound),
        (shutil.rmtree, StoreDeviceError),
        (lambda disk: disk.rename(disk.with_name("away")), StoreDeviceError),
        (lambda disk: disk.parent.rename(disk.parent.with_name("away")), StoreDeviceError),
    ],
    ids=["file removed", "disk removed", "disk moved", "what is above moved"],
)
def test_loss_shows_at_the_next_call(store, disk, accident, expected):
    accident(disk)
    with pytest.raises(expected):
        read(store)
    with pytest.raises(expected):
        write(store, b"new")


def test_write_that_ends_half_way(store):
    """The rest is tried, and its error told."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    far = 1 << 36  # beyond every other file of this process
    resource.setrlimit(resource.RLIMIT_FSIZE, (far, limits[1]))
    try:
        for offset in (far - 1, far):
            with pytest.raises(StoreError, match="too large"):
                store.try_write(KEY, b"new", offset_bytes=offset)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.parametrize("meanwhile", [False, True])
def test_write_after_a_flush_is_watched(store, monkeypatch, meanwhile):
    """It is flushed in time though nobody asks, also when the flush before came in the middle of the call."""
    if meanwhile:
        real = native.write_cached
        monkeypatch.setattr(native, "write_cached", lambda *words: store.sync([KEY]) or real(*words))
    else:
        store.sync([KEY])
    write(store, b"new")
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
        lambda store, _: put(store, KEY, b"new", durable=True),
        lambda store, _: store.wipe(),
        lambda store, disk: store.remove_disk(str(disk)),
        lambda store, _: (store.sync([KEY]), store.upkeep()),
        lambda store, _: store.close(),
    ],
    ids=["remove", "retire", "create", "wipe", "remove_disk", "upkeep", "close"],
)
def test_space_and_disk_are_let_go(store, disk, end):
    assert open_below(disk)
    end(store, disk)
    assert not open_below(disk)


def test_no_more_than_so_many(make, tmp_path, monkeypatch):
    monkeypatch.setattr(filestore_written, "FILES_MAX", 8)
    store = make(tmp_path / "disk")
    for key in KEYS:
        use(store, key)
    store.sync(KEYS)
    assert len(open_below(tmp_path)) == 4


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
            key, data = KEYS[number % 4], b"%03d" % number
            write(store, data, key)
            assert get(store, key) == data
            assert read(store, key) in (data, None)
    finally:
        over.set()
        closer.join()
