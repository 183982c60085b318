"""The shards of a batch share their queries, commits and flushes, and are as safe as single ones."""

import os
from collections import Counter
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from sheepdog.contracts.store_interfaces import NewShard
from sheepdog.daemon.recovery import batches
from sheepdog.daemon.recovery.peer_queries import ReplicasQuery
from sheepdog.errors import ShardCorrupt, StoreFull
from sheepdog.testing.kits.store import get
from sheepdog.wire.without_zeros import Held, pack
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.sums import SumRecords

from .helpers import BLOCK, create, key, stored_blocks, thin_store
from .test_checksums import killed
from .test_new_replicas import SIZE, Node

KEYS = [key(1, index) for index in range(4)]


def block(one):
    return (one.oid & 0xFFFF | 1 << 16).to_bytes(4, "little") * (BLOCK // 4)


def whole(one):
    return (bytes(BLOCK) + block(one)).ljust(SIZE, b"\0")


def receive(node, keys, vouched=None):
    shards = [NewShard(one, SIZE, [(BLOCK, block(one))]) for one in keys]
    node.store.create_many(shards, set(keys if vouched is None else vouched), durable=True)


def sent(node, keys, changing=()):
    return batches._read_some(node.store, ReplicasQuery(1, keys, 4 << 20, [b""] * len(keys)), set(changing))


def counted(monkeypatch):
    calls = Counter()
    for owner, name in ((Index, "commit"), (Index, "_query"), (SumRecords, "_use"), (os, "fdatasync"), (os, "fsync")):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, name=name, real=real, **k: calls.update([name]) or real(*a, **k))
    return calls


def test_a_batch_is_one_commit(tmp_path, monkeypatch):
    """It flushes the checksums and the pack once each. Reading it after a restart takes a few queries too."""
    keys = [key(1, index) for index in range(10, 210)]
    with closing(Node(tmp_path)) as node, monkeypatch.context() as patch:
        receive(node, KEYS)
        calls = counted(patch)
        receive(node, keys)
        assert calls == {"commit": 1, "fdatasync": 2, "_query": 2, "_use": 1}

    with closing(Node(tmp_path)) as node:
        calls = counted(monkeypatch)
        assert sent(node, keys) == [[pack(Held(SIZE, SIZE, [(BLOCK, block(one))])), True] for one in keys]
        node.store.prepare_retiring(keys, 3)
        for one in keys:
            node.store.retire(one, 3)
        assert calls.total() < 12


def test_busy_shards_are_marked_stale_together(tmp_path, monkeypatch):
    """Their logged writes cost one append in all, and are in the stale versions after a crash."""
    keys, stale = [key(1, index) for index in range(50)], bytearray(BLOCK)
    with closing(Node(tmp_path / "node")) as node:
        for one in keys:
            create(node.store, one, block(one), SIZE, durable=True)
        monkeypatch.setattr(node.log.made, "commit", commit := Mock(wraps=node.log.made.commit))
        node.store.prepare_retiring(keys, 3)
        for one in keys:
            node.store.retire(one, 3)
        assert commit.call_count == 1
        node.store.sync_stale()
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


@pytest.mark.parametrize("planted", [False, True], ids=["as it is", "planted: checksums are not flushed"])
def test_power_loss(tmp_path, monkeypatch, planted):
    """The disk has only what was flushed. Other commits come in between, and each shard is missing or verified."""
    root, images, flushed, fdatasync, put = tmp_path / "node", [], {}, os.fdatasync, PackDisk.put

    def flush(fd):
        fdatasync(fd)
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        flushed[path] = path.read_bytes()

    def lose_power():
        images.append(image := killed(root, tmp_path / str(len(images))))
        for path in (*root.rglob("*.pack"), root / "disk/packs/sums.db-wal"):  # SQLite flushes the index itself
            (image / path.relative_to(root)).write_bytes(flushed[path])

    def interrupted(disk, name, *rest):
        put(disk, name, *rest)
        if name.key == KEYS[1]:
            disk.commit()
            lose_power()

    monkeypatch.setattr(os, "fdatasync", flush)
    monkeypatch.setattr("sheepdog_store_packs.files.GROWTH_BYTES", 1 << 20)
    with closing(Node(root)) as node, monkeypatch.context() as patch:
        receive(node, [key(500)])
        patch.setattr(PackDisk, "put", interrupted)
        if planted:
            patch.setattr(SumRecords, "flush", lambda *_, **__: None)
        receive(node, KEYS)
        lose_power()

    for image, kept in zip(images, (KEYS[:2], KEYS), strict=True):
        with closing(Node(image)) as node:
            assert node.store.existing(KEYS) == set(kept)
            for one in kept:
                assert get(node.store, one) == whole(one)
                node.packs.write(one, b"x", offset_bytes=0, durable=False)
                with nullcontext() if planted else pytest.raises(ShardCorrupt):
                    get(node.store, one)


def test_a_batch_sends_only_what_is_current_and_intact(tmp_path):
    """Saved checksums vouch neither for a shard that has changed or gone, nor for a block that the disk has lost."""
    keys = written, stale, flipped, lost, busy, doubted, intact = [key(1, index) for index in range(7)]
    with closing(Node(tmp_path)) as node:
        receive(node, keys, vouched=set(keys) - {doubted})
        node.packs.write(flipped, b"x", offset_bytes=BLOCK, durable=True)
        node.packs.discard(lost, offset_bytes=BLOCK, length_bytes=BLOCK, durable=True)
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
            answers = iter([True] * 3)
            patch.setattr(PackFiles, "has_room", lambda *_: next(answers, False))
            with pytest.raises(StoreFull):
                receive(node, KEYS)
        assert node.store.existing(KEYS) == set(KEYS[:2])
        image = killed(tmp_path / "node", tmp_path / "image")

    with closing(Node(image)) as node:
        assert [get(node.store, one) for one in KEYS[:2]] == [whole(one) for one in KEYS[:2]]


def test_sharing_and_doubt(tmp_path):
    """Relatives share equal blocks, also within a batch. A shard gets no checksums that its source lacks."""
    keys = [key(1, 5), key(2, 5), key(3, 5)]
    with closing(Node(tmp_path)) as node:
        before = stored_blocks(node.disk)
        receive(node, keys[:1], vouched=[])
        receive(node, [*keys[1:], key(1, 6), key(2, 6)])

        assert stored_blocks(node.disk) == before + 2
        assert [node.store.known(one) for one in keys] == [False, True, True]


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
