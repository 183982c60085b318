"""The background pass merges the layers that snapshots leave, whether or not those still exist."""

import random

import pytest

from sheepdog.errors import StoreFull
from sheepdog.model.overlays import LEVEL_SHIFT
from sheepdog.testing.kits.store import get
from sheepdog_store_packs import moving, reclaim
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.layout import Name
from sheepdog_store_packs.merging import LAYERS_MIN

from .helpers import BLOCK, OneLine, corrupt, create, key, snapshot, stored_blocks, thin_store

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


def nights(store, count, names=key, content=None):
    """Each night's snapshot is deleted again. The first generation exists if its content is given. Returns the last."""
    chance = random.Random(2)
    if content is None:
        create(store, names(1), content := chance.randbytes(SIZE), SIZE)
    content = bytearray(content)
    for vid in range(2, count + 2):
        snapshot(store, names(vid - 1), names(vid))
        data = content[2 * vid * BLOCK : (2 * vid + 1) * BLOCK] = chance.randbytes(BLOCK)
        store.write(names(vid), data, offset_bytes=2 * vid * BLOCK, durable=False)
        store.remove(names(vid - 1))
    return names(count + 1), bytes(content)


def test_the_layers_of_deleted_snapshots_are_merged(tmp_path, monkeypatch):
    """They are private, and stay so: the shard can overwrite all its blocks on a full disk."""
    store = thin_store(tmp_path)
    last, content = nights(store, LAYERS_MIN - 1)
    assert layers(store, last) == LAYERS_MIN

    store.upkeep()

    assert (layers(store, last), stored_blocks(tmp_path)) == (1, SIZE // BLOCK) and not waiting(store)
    assert get(store, last) == content
    monkeypatch.setattr(PackFiles, "has_room", lambda *_: False)
    store.write(last, bytes(SIZE), offset_bytes=0, durable=True)


@pytest.mark.parametrize("kept", [False, True])
def test_an_overlay_merges_its_own_layers(tmp_path, kept):
    """It still shares all other blocks with its template, which does not change."""
    store, lineage, template = thin_store(tmp_path), OneLine(), key(100)
    lineage.placement_oid = lambda oid: key(100 if oid >> 32 >= 100 else 1).oid
    store.follow(lineage)

    def overlay(vid):
        return key(1 << LEVEL_SHIFT | vid)

    create(store, template, content := random.Random(1).randbytes(SIZE))
    snapshot(store, template, overlay(1))
    last, changed = nights(store, LAYERS_MIN, overlay, content)
    if kept:
        snapshot(store, last, last := overlay(50))
    before = store._disks.find(Name(*template)).layout.slots, store.unshared(last, template), stored_blocks(tmp_path)

    store.upkeep()

    assert layers(store, last) == 2 and (get(store, last), get(store, template)) == (changed, content)
    assert before == (
        store._disks.find(Name(*template)).layout.slots,
        store.unshared(last, template),
        stored_blocks(tmp_path),
    )


def test_a_large_object_merges_its_small_layers(tmp_path, monkeypatch):
    """Writes to it wait for one move, which therefore leaves out what is too much."""
    monkeypatch.setattr(moving, "BLOCKS_MAX", LAYERS_MIN + 4)
    store = thin_store(tmp_path)
    last, content = nights(store, LAYERS_MIN)

    store.upkeep()

    assert layers(store, last) == 2 and get(store, last) == content


def test_a_corrupt_block_is_not_moved(tmp_path):
    """It may only have been read wrongly."""
    store = thin_store(tmp_path)
    last, content = nights(store, LAYERS_MIN)
    corrupt(store, last)

    store.upkeep()

    corrupt(store, last, data=content[:BLOCK])
    assert layers(store, last) > LAYERS_MIN and get(store, last) == content and stored_blocks(tmp_path) == SIZE // BLOCK


@pytest.mark.parametrize(("writes", "merged"), [(0, 8), (200, 2)])
def test_merges_yield_to_guests(tmp_path, monkeypatch, writes, merged):
    """A disk that has taken many writes since the last round merges a quarter as much."""
    monkeypatch.setattr(reclaim, "WORK_MAX", 8 * reclaim.BLOCK_WORK * reclaim.MOVE_BLOCKS_MIN)
    monkeypatch.setattr(reclaim, "BUSY_RECORDS", 199)
    store = thin_store(tmp_path, durable=False)
    shards = [nights(store, LAYERS_MIN, lambda vid, index=index: key(vid, index))[0] for index in range(9)]
    with monkeypatch.context() as patch:
        patch.setattr(Index, "due", lambda *_: [])
        store.upkeep()
    for _ in range(writes):
        store.write(shards[0], b"busy", offset_bytes=0, durable=True)

    store.upkeep()

    assert sum(layers(store, one) == 1 for one in shards) == merged
