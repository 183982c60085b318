"""The background pass merges the layers of a long chain of snapshots."""

import random

import pytest

from sheepdog.errors import StoreFull
from sheepdog.testing.kits.store import get
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.layout import Name
from sheepdog_store_packs.merging import LAYERS_MIN

from .helpers import BLOCK, OneLine, create, key, snapshot, stored_blocks, thin_store

SIZE = 64 * BLOCK


def chain(store, length):
    """Each generation after the first changes one block. Returns their contents."""
    chance = random.Random(1)
    content = bytearray(chance.randbytes(SIZE))
    create(store, key(1), content, SIZE)
    contents = {key(1): bytes(content)}
    for vid in range(2, length + 1):
        snapshot(store, key(vid - 1), key(vid))
        data = content[2 * vid * BLOCK : (2 * vid + 1) * BLOCK] = chance.randbytes(BLOCK)
        store.write(key(vid), data, offset_bytes=2 * vid * BLOCK, durable=False)
        contents[key(vid)] = bytes(content)
    return contents


def layers(store, one):
    return len(set(store._disks.find(Name(*one)).layout.layers))


def waiting(store):
    return store._disks.open[0].index.due(0)


def test_a_merge_changes_only_the_places(tmp_path, monkeypatch):
    """Contents, space and differences stay, and the newest shard can overwrite its own block on a full disk."""
    store, last = thin_store(tmp_path), LAYERS_MIN + 1
    contents = chain(store, last)
    before = stored_blocks(tmp_path), [store.unshared(key(last), one) for one in contents]

    store.upkeep()

    assert layers(store, key(last)) == 2
    assert all(get(store, one) == content for one, content in contents.items())
    assert (stored_blocks(tmp_path), [store.unshared(key(last), one) for one in contents]) == before
    monkeypatch.setattr(PackFiles, "has_room", lambda *_: False)
    store.write(key(last), b"own", offset_bytes=2 * last * BLOCK, durable=True)


@pytest.mark.parametrize("event", ["deletion", "recovery"])
def test_another_pass_does_not_cancel_the_merge(tmp_path, event):
    """A removal frees its blocks at once, and leaves the merge to the background pass."""
    store, last = thin_store(tmp_path), LAYERS_MIN + 1
    chain(store, last)
    if event == "deletion":
        store.remove(key(1))
    else:
        store.retire(key(1), 3)
        store.upkeep()
        store.purge_stale()
    assert layers(store, key(last)) == last

    store.upkeep()

    assert layers(store, key(last)) == 2 and not waiting(store)


@pytest.mark.parametrize("obstacle", ["short", "clones", "full", "fills up"])
def test_no_merge(tmp_path, monkeypatch, obstacle):
    """The chain stays as it is, and no space is lost."""
    lineage = OneLine()
    store, last = thin_store(tmp_path), LAYERS_MIN + (obstacle != "short")
    store.follow(lineage)
    contents, write = chain(store, last), PackFiles.write
    before = stored_blocks(tmp_path)

    def write_and_fail(*arguments):
        write(*arguments)
        raise StoreFull("no space")

    if obstacle == "clones":
        lineage.placement_oid = lambda oid: oid
    elif obstacle == "full":
        monkeypatch.setattr(PackFiles, "has_room", lambda *_: False)
    elif obstacle == "fills up":
        monkeypatch.setattr(PackFiles, "write", write_and_fail)
    store.upkeep()

    assert layers(store, key(last)) == last and stored_blocks(tmp_path) == before and not waiting(store)
    assert all(get(store, one) == content for one, content in contents.items())
