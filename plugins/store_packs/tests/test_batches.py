"""The shards of a batch share their queries, commits and flushes, and are as safe as single ones."""

import os
import random
from collections import Counter
from contextlib import closing

import pytest

from sheepdog.contracts.store_interfaces import NewShard
from sheepdog.daemon.repair.recovery.peer_queries import ReplicasQuery
from sheepdog.daemon.repair.recovery.transfer import batches
from sheepdog.errors import StoreFull
from sheepdog.testing.kits.store import get
from sheepdog.wire.without_zeros import Held, pack
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.log import WriteLog

from .crashes import Medium
from .helpers import BLOCK, corrupt, create, key, killed, stored_blocks, thin_store, use_small_files
from .test_new_replicas import SIZE, Node

KEYS = [key(1, index) for index in range(4)]

small_files = pytest.fixture(use_small_files, autouse=True)


def block(one):
    return (one.oid & 0xFFFF | 1 << 16).to_bytes(4, "little") * (BLOCK // 4)


def whole(one):
    return (bytes(BLOCK) + block(one)).ljust(SIZE, b"\0")


def receive(node, keys, vouched=None):
    shards = [NewShard(one, SIZE, [(BLOCK, block(one))]) for one in keys]
    node.store.create_many(shards, set(keys if vouched is None else vouched))


def sent(node, keys, changing=()):
    return batches._read_some(node.store, ReplicasQuery(1, keys, 4 << 20, [b""] * len(keys)), set(changing))


def counted(monkeypatch):
    calls = Counter()
    for owner, name in ((Index, "commit"), (Index, "_query"), (WriteLog, "append"), (os, "fdatasync"), (os, "fsync")):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, name=name, real=real, **k: calls.update([name]) or real(*a, **k))
    return calls


def test_a_batch_is_one_record(tmp_path, monkeypatch):
    """It flushes the pack and the log once each. Reading it after a restart takes a few queries too."""
    keys = [key(1, index) for index in range(10, 210)]
    with closing(Node(tmp_path)) as node, monkeypatch.context() as patch:
        receive(node, KEYS)
        calls = counted(patch)
        receive(node, keys)
        assert calls == {"append": 1, "fdatasync": 1, "_query": 2}

    with closing(Node(tmp_path)) as node:
        calls = counted(monkeypatch)
        assert sent(node, keys) == [[pack(Held(SIZE, SIZE, [(BLOCK, block(one))])), True] for one in keys]
        node.store.prepare_retiring(keys, 3)
        for one in keys:
            node.store.retire(one, 3)
        assert calls.total() < 12


def test_busy_shards_are_marked_stale_together(tmp_path, monkeypatch):
    """That costs one append in all, and their logged writes are in the stale versions after a crash."""
    keys, stale = [key(1, index) for index in range(50)], bytearray(BLOCK)
    with closing(Node(tmp_path / "node")) as node:
        for one in keys:
            create(node.store, one, block(one), SIZE, durable=True)
        calls = counted(monkeypatch)
        node.store.prepare_retiring(keys, 3)
        for one in keys:
            node.store.retire(one, 3)
        node.store.sync_stale()
        assert calls["append"] == 1
        image = killed(tmp_path / "node", tmp_path / "image")

    with closing(Node(image)) as node:
        assert not node.store.existing(keys)
        for one in keys:
            node.store.read_stale_into(one, 3, memoryview(stale), offset_bytes=0)
            assert stale == block(one)


def test_store_that_was_opened_empty(tmp_path):
    """It does not look for object files, which would cost each new replica a worker thread until the next start."""
    with closing(thin_store(tmp_path)) as store:
        create(store, KEYS[0], block(KEYS[0]), SIZE, durable=True)

        assert store.lacks(KEYS[1]) and store.try_create(KEYS[1], block(KEYS[1]), 0, SIZE)


def test_power_loss(tmp_path, monkeypatch):
    """Other commits come in between, and each shard is missing or verified."""
    root, images, put = tmp_path / "node", [], PackDisk.put

    def lose_power():
        images.append(medium.image(root, tmp_path / str(len(images)), random.Random(0)))

    def interrupted(disk, name, *rest):
        put(disk, name, *rest)
        if name.key == KEYS[1]:
            disk.sync()
            lose_power()

    medium = Medium(monkeypatch, lambda: None)
    monkeypatch.setattr("sheepdog_store_packs.files.GROWTH_BYTES", 1 << 18)
    monkeypatch.setattr("sheepdog_store_packs.log.LOG_BYTES", 1 << 18)
    with closing(Node(root)) as node, monkeypatch.context() as patch:
        patch.setattr(PackDisk, "put", interrupted)
        receive(node, KEYS)
        lose_power()

    for image, kept in zip(images, (KEYS[:2], KEYS), strict=True):
        with closing(Node(image)) as node:
            assert node.store.existing(KEYS) == set(kept)
            assert all(get(node.store, one) == whole(one) and node.store.known(one) for one in kept)


def test_a_batch_sends_only_what_is_current_and_intact(tmp_path):
    """It leaves out a shard that is gone, changing or corrupt, and says which ones are verified."""
    keys = written, stale, flipped, lost, busy, doubted, intact = [key(1, index) for index in range(7)]
    with closing(Node(tmp_path)) as node:
        receive(node, keys, vouched=set(keys) - {doubted})
        corrupt(node.packs, flipped, BLOCK)
        corrupt(node.packs, lost, BLOCK, bytes(BLOCK))
        node.store.write(written, b"n" * BLOCK, offset_bytes=0, durable=False)
        node.store.retire(stale, 3)

        assert sent(node, keys, [busy]) == [
            [pack(Held(SIZE, SIZE, [(0, b"n" * BLOCK + block(written))])), True],
            batches.ABSENT,
            *[batches.ALONE] * 3,
            *([pack(Held(SIZE, SIZE, [(BLOCK, block(one))])), one == intact] for one in (doubted, intact)),
        ]


def test_full_disk(tmp_path, monkeypatch):
    """The shards that have found space are durable, because recovery takes a shard that exists for recovered."""
    with closing(Node(tmp_path / "node")) as node:
        with monkeypatch.context() as patch:
            answers = iter([True] * 2)
            patch.setattr(PackFiles, "has_room", lambda *_: next(answers, False))
            with pytest.raises(StoreFull):
                receive(node, KEYS)
        assert node.store.existing(KEYS) == set(KEYS[:2])
        image = killed(tmp_path / "node", tmp_path / "image")

    with closing(Node(image)) as node:
        assert [get(node.store, one) for one in KEYS[:2]] == [whole(one) for one in KEYS[:2]]


def test_sharing_and_doubt(tmp_path):
    """Relatives share equal blocks, also within a batch. A block is verified once any of its sources is."""
    keys = [key(1, 5), key(2, 5), key(3, 5)]
    with closing(Node(tmp_path)) as node:
        before = stored_blocks(node.disk)
        receive(node, keys[:1], vouched=[])
        assert not node.store.known(keys[0])
        receive(node, [*keys[1:], key(1, 6), key(2, 6)])

        assert stored_blocks(node.disk) == before + 2
        assert all(map(node.store.known, keys))


def test_the_log_does_not_undo_a_batch(tmp_path):
    """A replay skips what was logged of an earlier replica with that name."""
    with closing(Node(tmp_path / "node")) as node:
        create(node.store, KEYS[0], b"old", SIZE, durable=True)
        node.packs.remove(KEYS[0])
        receive(node, KEYS)
        assert get(node.store, KEYS[0]) == whole(KEYS[0])
        image = killed(tmp_path / "node", tmp_path / "image")

    with closing(Node(image)) as node:
        assert get(node.store, KEYS[0]) == whole(KEYS[0])


@pytest.mark.parametrize("committed", [False, True])
def test_changes_during_a_preload(tmp_path, monkeypatch, committed):
    """A removed shard does not return from the rows that were read before, and a new one is not taken for absent."""
    with closing(thin_store(tmp_path)) as store:
        create(store, KEYS[0], b"old", durable=True)
    with closing(thin_store(tmp_path)) as store:
        rows = Index.rows

        def overtaken(index, names):
            found = rows(index, names)
            store.retire(KEYS[0], 3)
            create(store, KEYS[1], b"new", durable=committed)
            return found

        monkeypatch.setattr(Index, "rows", overtaken)
        store.preload(KEYS)
        store.sync(KEYS)
        store._disks.open[0].cache.pop((*KEYS[1], -1))

        assert [store.exists(one) for one in KEYS[:2]] == [False, True]
