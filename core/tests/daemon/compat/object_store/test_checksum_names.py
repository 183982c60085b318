"""Names of the files of checksums, and those that sheep of 0.1.0 gave them."""

import json

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.compat.object_store.checksum_names import name_of
from sheepdog.errors import ShardCorrupt
from sheepdog.testing.kits.store import content, get, get_stale, put

from ...storage.checksummed import BLOCK, KEY, SIZE, STRIP, flip, open_store, rest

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


def test_released_names_are_replaced(old):
    """A shard that changes has one file of checksums afterwards, with a new name; at the next start the directories
    that are empty go."""
    store = open_store(old)
    before = names(old)
    store.write(KEY, b"x", offset_bytes=0, durable=True)
    assert len(names(old)) == len(before) - 1
    store.write(STRIP, b"x", offset_bytes=0, durable=True)
    store.purge_stale()
    store.close()
    assert len(names(old)) == 2
    assert not set(names(old)) & set(before)

    store = open_store(old)
    assert known(store)
    assert known(store, STRIP)
    assert not [path for path in (old / "sums").iterdir() if path.name[0] in "0123456789abcdef"]


def test_set_aside_and_back(old):
    """Checksums with a released name follow their shard when it is marked stale, and when it is revived."""
    store = open_store(old)
    store.retire(STRIP, EPOCH)
    assert not store.exists(STRIP)
    store.revive(STRIP, EPOCH)
    store.remove(KEY)
    store.revive(KEY, EPOCH)

    assert known(store, STRIP)
    assert known(store)
    assert get(store, KEY) == content(1, SIZE)


def test_released_sheep_in_between(old):
    """Checksums that a sheep of 0.1.0 did not see are void after it has changed the shards; its own are believed."""
    store = open_store(old)
    store.write(KEY, b"x", offset_bytes=0, durable=True)
    store.close()
    released_sheep_ran(old)
    flip(store, KEY, BLOCK)  # a write by that sheep, which finds no file to remove

    store = open_store(old)

    assert not known(store)
    assert known(store, STRIP)
    assert get(store, KEY)[:1] == b"x"
