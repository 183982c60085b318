"""The group commit of ``Shards``."""

import os

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.small_writes import COPY_BYTES_MAX, SmallWriteLog
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record
from sheepdog.daemon.edges.object_store.adapter import FLUSH_THREADS
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.model.ids import inode_oid
from sheepdog.testing.kits.store_tools import put
from sheepdog.wire.results import Result

from .checksummed import BLOCK, KEY, open_store
from .logs import with_small_writes

KEYS = [ShardKey(KEY.oid + number) for number in range(2 * FLUSH_THREADS)]


class Workers(list):
    """Work waits here until the test runs it."""

    def submit(self, work, finished):
        self.append(lambda: finished(None, work()))


@pytest.fixture
def workers():
    return Workers()


@pytest.fixture
def shards(tmp_path, workers, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    log = SmallWriteLog(str(tmp_path), synced=True, size_bytes=1 << 20)
    store = with_small_writes(open_store(tmp_path), log)
    for key in KEYS:
        put(store, key, bytes(2 * COPY_BYTES_MAX))
    store.sync(KEYS)
    assert log.get() is not None
    yield Shards(store, workers, Batcher(), SystemClock(), None, Notes(), ShardObservers(), durable=True)
    log.finish()


def test_commit_follows_try_write(shards, workers):
    """A write whose caller forgets the commit fails an assertion at the end of the next flush, which still answers."""
    results = []
    assert [shards.try_write(key, 0, bytes(BLOCK)) for key in KEYS[:3]] == [0, 0, 0]
    shards.commit(KEYS[0], lambda result, _: results.append(result))
    shards.keep(KEYS[1], 0, b"")

    with pytest.raises(AssertionError, match=rf"try_write of \[ShardKey\(oid={KEYS[2].oid}, index=-1\)\]"):
        workers.pop()()
    assert results == [0]


@pytest.mark.parametrize(("length", "pieces_of_work"), [(BLOCK, 1), (2 * COPY_BYTES_MAX, 1 + FLUSH_THREADS)])
def test_threads_of_a_flush(shards, workers, length, pieces_of_work):
    """Logged writes need one append; the files of writes that bypass the log are flushed by several threads."""
    results = []
    assert not any(shards.try_write(key, 0, bytes(length)) != 0 for key in KEYS)
    shards.commit_all(KEYS, lambda result, _: results.append(result))

    for work in workers:
        work()

    assert (len(workers), results) == (pieces_of_work, [0])


@pytest.mark.parametrize("change", ["write", "creation", "copy", "map write"])
def test_only_plain_writes_wait_for_others(shards, workers, change):
    """After a large group, a write waits for more. A creation or a map write would wait for its own dependants."""
    shards._commits._gathering._spawn = lambda _: None
    shards.commit_all(KEYS, lambda *_: None)
    shards._commits._gathering._started -= 1  # a slow flush
    workers.pop()()

    if change == "creation":
        shards.try_create(KEYS[0], 0, b"x", BLOCK, True)
    elif change == "copy":
        shards.store.replicas.try_share = lambda *_: True  # only packs share blocks
        shards.try_share(KEYS[0], KEYS[1], BLOCK, 0)
    shards.commit(ShardKey(inode_oid(1)) if change == "map write" else KEYS[0], lambda *_: None)

    assert len(workers) == (change != "write")


def test_batches_of_removals_wait_for_each_other(shards, workers):
    """Those that come during one share the next piece of work. A later change of a shard waits behind its removal."""
    results = []
    for some in (KEYS[:2], KEYS[2:4], KEYS[4:6]):
        shards.remove_many(some, lambda result, _: results.append(result))
    shards.run(KEYS[5], lambda: shards.store.exists(KEYS[5]), lambda _, exists: results.append(exists))

    for answers in (1, 3, 4):
        assert len(workers) == 1
        workers.pop()()
        assert len(results) == answers

    assert results == [0, 0, 0, False] and shards.store.existing(KEYS) == set(KEYS[6:])


def test_a_closed_gate_refuses_a_change_of_a_coded_shard(shards, workers):
    """The shard may have missed earlier changes, and would no longer look like it."""
    results, shards.gate = [], lambda _: True
    record = Record(1, 1, 1, ShardKey(KEY.oid, 0), (), ())

    shards.write_coded(CodedChange(record, 0, ((0, b"x"),)), lambda result, _: results.append(result))

    assert (results, workers) == ([Result.NETWORK_ERROR], [])


def test_only_replicas_are_created_on_the_loop(shards):
    """A new erasure-coded shard must first cancel the entries that the log has for the former one."""
    shards.store.replicas.try_create = lambda *_: True  # only packs can

    assert shards.try_create(KEYS[0], 0, b"x", BLOCK, True) == 0
    assert shards.try_create(ShardKey(KEY.oid, 0), 0, b"x", BLOCK, True) is None


def test_a_write_without_durability_needs_no_commit(shards, workers):
    """So a later flush does not miss one."""
    shards.durable = False
    assert shards.try_write(KEYS[0], 0, bytes(BLOCK)) == 0
    shards.commit(KEYS[1], lambda *_: None)

    workers.pop()()

    assert not shards._commits.expected
