"""Names of the files of checksums, and those that sheep of 0.1.0 gave them."""

import json
from contextlib import suppress

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.edges.object_store.checksum_names import name_of
from sheepdog.errors import ShardCorrupt
from sheepdog.testing.kits.store import content, get, get_stale, put

from ...storage.checksummed import KEY, SIZE, STRIP, flip, open_store, rest

LETTERS = str.maketrans("ghijklmnopqrstuv", "0123456789abcdef")
EPOCH = 3


def as_released(base):
    """What lies there becomes what a sheep of 0.1.0 would have written."""
    sums = base / "sums"
    for path in [path for path in sums.rglob("*") if path.suffix == ".sums"]:
        directory = "stale" if path.parent.name == "set-aside" else path.parent.name.translate(LETTERS)
        (sums / directory).mkdir(exist_ok=True)
        path.rename(sums / directory / (path.stem.translate(LETTERS) + ".sums"))
    released_sheep_ran(base, generation="own")


def released_sheep_ran(base, generation="generation"):
    """Release 0.1.0 rewrites the state file when it starts, with only the fields that it knows."""
    path = base / "sums" / "state"
    state = json.loads(path.read_text())
    path.write_text(json.dumps({**{name: state[name] for name in ("durable", "boot", "config", "next")},
                                "generation": state[generation]}))  # fmt: skip


def names(base):
    return sorted(path.name for path in (base / "sums").rglob("*.sums"))


def known(store, key=KEY):
    return store.verify(key, offset_bytes=0, length_bytes=SIZE).complete


@pytest.fixture
def old(tmp_path):
    """A directory of release 0.1.0 with a replica, an erasure-coded shard and a stale version, all with checksums."""
    store = open_store(tmp_path)
    for key in (KEY, STRIP):
        put(store, key, content(1, SIZE))
    rest(store)
    store.retire(KEY, EPOCH)
    put(store, KEY, content(2, SIZE))
    store.close()
    as_released(tmp_path)
    return tmp_path


def test_names_have_no_digits_of_objects(tmp_path):
    """A search of the whole directory for any part of an object id finds no checksum file."""
    store = open_store(tmp_path)
    for key in (KEY, STRIP):
        put(store, key, content(1, SIZE))
        rest(store)
        store.retire(key, EPOCH)
        put(store, key, content(1, SIZE))
    store.close()

    assert len(names(tmp_path)) == 4
    assert not [name for name in names(tmp_path) if set(name) & set("0123456789abcdef")]


def test_names_differ():
    """No two shards or versions share a file."""
    keys = [ShardKey(oid, index) for oid in (0x1, 0x10, 0x80FD32FC00000000) for index in (-1, 0, 1, 10)]

    assert len({name_of(key, epoch) for key in keys for epoch in (None, 0, 1, 10)}) == 4 * len(keys)


def test_released_names_are_found(old):
    """The checksums that release 0.1.0 has saved are found, also those of stale versions."""
    store = open_store(old)

    assert known(store)
    assert known(store, STRIP)
    assert get_stale(store, KEY, EPOCH) == content(1, SIZE)
    flip(store, STRIP, 5)
    with pytest.raises(ShardCorrupt):
        get(store, STRIP)


@pytest.mark.parametrize("saved", range(4))
def test_released_names_are_replaced(old, monkeypatch, saved):
    """No file has such a name after the start, and none is lost if the first start ends after any of them."""
    save, left = ChecksumFiles.save, iter(range(saved))

    def dying(*arguments):
        if next(left, None) is None:
            raise KeyboardInterrupt
        return save(*arguments)

    with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
        patch.setattr(ChecksumFiles, "save", dying)
        open_store(old)
    store = open_store(old)

    assert len(names(old)) == 3 and not [name for name in names(old) if set(name) & set("0123456789abcdef")]
    assert known(store) and known(store, STRIP) and store.vouched(KEY, offset_bytes=0, length_bytes=SIZE, epoch=EPOCH)
