"""The write cache of one node, with worker threads that run only when the test says so."""

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import REPLICA, ShardKey, StoreOptions
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.storage import write_cache
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.write_cache import DIRTY_S, IDLE_S, WriteCache
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.repair.recovery.records.notes import INTENTS_FILE, FileNotes, Notes
from sheepdog.errors import StoreBusy, StoreError

ONE, TWO = ShardKey(1, REPLICA), ShardKey(2, REPLICA)


class Node:
    """Also the executor of its store."""

    def __init__(self, base, *, durable=True):
        self.base, self.durable = base, durable
        self.medium = MemoryMedium()
        self.notes = None
        self.start()
        for key in (ONE, TWO):
            self.store.create(key, b"0", offset_bytes=0, size_bytes=4096, sparse=False, durable=True)

    def start(self):
        if self.notes is not None:
            self.notes.close()
        self.work, self.results = [], []
        self.notes = FileNotes(str(self.base))
        self.store = MemoryStore(StoreOptions(("/disk",)), self.medium)
        shards = Shards(
            adapted(self.store),
            self,
            Batcher(),
            SystemClock(),
            None,
            Notes(),
            ShardObservers(),
            durable=self.durable,
        )
        self.cache = WriteCache(shards, self.notes, 100, 0.0)

    def submit(self, work, done):
        self.work.append((work, done))

    def run(self):
        while self.work:
            work, done = self.work.pop(0)
            try:
                value = work()
            except StoreError as error:
                done(error, None)
            else:
                done(None, value)

    def told(self, result, _):
        self.results.append(result)

    def write(self, key, byte):
        if not self.cache.accepts(key.oid):
            self.run()
            assert self.cache.accepts(key.oid)
        self.cache.write(key, 0, byte, lambda result, _: None)

    def after_power_loss(self, key):
        self.medium.lose_power()
        self.start()
        found = bytearray(1)
        self.store.read_into(key, memoryview(found), offset_bytes=0)
        return bytes(found)


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path)
    yield made
    made.notes.close()


def test_intent_comes_first(node):
    """No write is cached before its object's intent is durable, and a crash then changes the verifier."""
    assert not (node.base / INTENTS_FILE).exists()
    assert [node.cache.accepts(1), node.cache.accepts(1)] == [False, False]
    node.run()
    node.write(ONE, b"a")

    assert node.after_power_loss(ONE) == b"0"
    assert (node.cache.crashed, node.cache.verifier) == ((1,), 101)


def test_flush_covers_writes_during_a_sync(node):
    """A sync that has begun does not answer for writes that came after it."""
    node.write(TWO, b"-")
    node.cache.flush(node.told)
    node.run()
    node.write(ONE, b"a")
    node.cache.flush(node.told)
    node.cache.flush(node.told)
    node.write(TWO, b"b")
    node.cache.flush(node.told)
    assert node.results == [0]

    node.run()

    assert node.results == [0] * 4
    assert (node.after_power_loss(ONE), node.after_power_loss(TWO)) == (b"a", b"b")


def test_failed_sync_is_repeated(node):
    """The writes of a failed sync stay dirty."""
    node.write(ONE, b"a")
    sync = node.store.sync

    def busy(keys):
        node.store.sync = sync
        raise StoreBusy("no descriptors")

    node.store.sync = busy
    for _ in range(2):
        node.cache.flush(node.told)
        node.run()

    assert [bool(result) for result in node.results] == [True, False]
    assert node.after_power_loss(ONE) == b"a"


@pytest.mark.parametrize("divergent", [False, True])
def test_idle_objects(node, divergent):
    """An object is flushed unasked, and loses its intent when it is idle, unless it awaits a resync."""
    node.write(ONE, b"a")
    for now in (DIRTY_S, IDLE_S):
        node.cache.tick(now, lambda oid: divergent)
        node.run()

    assert node.after_power_loss(ONE) == b"a"
    assert node.cache.crashed == ((1,) if divergent else ())


def test_clean_stop(node):
    """A clean stop loses nothing, and keeps the verifier, even if it interrupts a write."""
    node.write(ONE, b"a")
    node.cache.close(lambda oid: True, node.told)
    node.run()

    assert node.after_power_loss(ONE) == b"a"
    assert (node.cache.crashed, node.cache.verifier) == ((), 100)


def test_killed_process(node):
    """What a killed process left in the page cache is durable before the next one serves."""
    node.write(ONE, b"a")
    node.start()

    assert node.after_power_loss(ONE) == b"a"


def test_bounds(tmp_path, monkeypatch):
    """Writes beyond the limits of objects and of bytes are not cached."""
    monkeypatch.setattr(write_cache, "INTENTS_MAX", 1)
    monkeypatch.setattr(write_cache, "DIRTY_BYTES_MAX", 2 * write_cache.WRITE_BYTES_MIN)
    node = Node(tmp_path)
    node.write(ONE, b"a")
    node.cache.accepts(TWO.oid)
    node.run()
    assert not node.cache.accepts(TWO.oid)

    node.write(ONE, b"b")
    assert not node.cache.accepts(ONE.oid)
    node.cache.flush(node.told)
    node.run()
    assert node.cache.accepts(ONE.oid)
    node.notes.close()


def test_unwritable_intents(node):
    """Without a durable intent, writes stay durable."""
    (node.base / INTENTS_FILE).symlink_to("missing/intents")
    node.cache.accepts(1)
    node.run()

    assert not node.cache.accepts(1)


def test_a_clean_cache_flushes_nothing(node):
    """An idle node gives its workers no work."""
    node.cache.tick(10 * DIRTY_S, lambda _: False)

    assert not node.work


def test_a_failed_flush_is_repeated_after_a_pause(node, monkeypatch):
    """A full or busy disk is not asked at every tick."""

    def refuse(_):
        raise StoreBusy("not now")

    node.write(ONE, b"a")
    monkeypatch.setattr(node.store, "sync", refuse)
    node.cache.tick(DIRTY_S, lambda _: False)
    node.run()

    node.cache.tick(1.5 * DIRTY_S, lambda _: False)
    assert not node.work
    node.cache.tick(2 * DIRTY_S, lambda _: False)
    assert node.work


def test_intents_that_end_within_a_slot(node):
    """The whole slots of a file that was cut short still count."""
    notes = Notes()
    notes.write_intents(b"".join(word.to_bytes(8, "little") for word in (5, ONE.oid)) + b"\1")

    assert WriteCache(node.cache._shards, notes, 100, 0.0).crashed == (ONE.oid,)
