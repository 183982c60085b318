"""Replicas that are created on the event loop, and the marks for which their log entries stand in."""

import errno
import os
import random
import shutil
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.contracts.store_interfaces import NewShard
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.storage.journal import Journal
from sheepdog.daemon.data.storage.journal_files import JOURNAL, SMALL_WRITES, replay
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.small_writes import SmallWriteLog, UndoLog
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.edges.object_store.journaled import JournaledWrites
from sheepdog.daemon.edges.opening import LocalStores
from sheepdog.daemon.repair.recovery.records.notes import FileNotes, Notes
from sheepdog.errors import StoreDeviceError, StoreFull
from sheepdog.model.clusterinfo import DiskConfig
from sheepdog.model.node import NodeId
from sheepdog.testing.kits.store import get
from sheepdog.wire.results import Result
from sheepdog_store_packs import building, oid_filter, salvage
from sheepdog_store_packs.commits import UNMARKED_MAX
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.log import WriteLog
from sheepdog_store_packs.reclaim import SOON_MAX

from .helpers import BLOCK, create, key, killed, open_plugin, snapshot, stored_blocks, thin_store, use_small_files

SIZE = 16 * BLOCK
DATA = b"d" * BLOCK

small_files = pytest.fixture(use_small_files, autouse=True)


class Node:
    """The stores of a node, with a replica that has brought the packs and the log into use."""

    def __init__(self, root):
        self.base, self.disk = root / "base", root / "disk"
        self.base.mkdir(parents=True, exist_ok=True)
        fresh = not self.disk.exists()
        self.packs = thin_store(self.disk)
        if fresh:
            self.packs.wipe()  # as a format does
        self.log = SmallWriteLog(str(self.base), synced=True, size_bytes=2 << 20)
        self.store = adapted(self.packs).with_log(UndoLog(self.packs, self.log))
        create(self.store, key(999), DATA, SIZE, durable=True)

    def close(self):
        self.log.finish()
        self.store.close()


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path / "node")
    yield node
    node.close()


def test_only_new(node):
    """A creation with that condition replaces no replica, although the event loop could replace a small one."""
    workers, batcher, results = [], Batcher(), []
    executor = SimpleNamespace(submit=lambda work, done: workers.append(lambda: done(None, work())))
    shards = Shards(node.store, executor, batcher, SystemClock(), None, Notes(), ShardObservers(), durable=True)
    with batcher:
        for number in (999, 1):
            shards.create(key(number), 0, b"n" * BLOCK, SIZE, True, lambda got, _: results.append(got), only_new=True)
    workers.pop()()

    assert results == [0, Result.AGAIN]
    assert [get(node.store, key(number))[:BLOCK] for number in (999, 1)] == [DATA, b"n" * BLOCK]


def test_a_new_replica_needs_no_query_and_no_flush(node, monkeypatch):
    """Neither a creation nor a copy-on-write calls anything that waits for the disk."""
    with monkeypatch.context() as patch:
        for owner, name in ((Index, "_query"), (Index, "commit"), (PackFiles, "flush"), (WriteLog, "append")):
            patch.setattr(owner, name, lambda *_, name=name: pytest.fail(f"{name} was called"))
        assert node.packs.try_create(key(1), b"abc", BLOCK + 5, SIZE)
        assert node.packs.try_share(key(2), key(1), SIZE)

    assert get(node.store, key(1)) == get(node.store, key(2)) == (bytes(BLOCK + 5) + b"abc").ljust(SIZE, b"\0")


def test_the_event_loop_touches_no_file(node, monkeypatch, tmp_path):
    """A disk may hang. New blocks wait in memory, and what needs a larger pack is left to a worker thread."""
    node.packs.upkeep()  # closes the files
    with monkeypatch.context() as patch:
        for name in ("open", "pwrite", "ftruncate"):
            patch.setattr(os, name, lambda *_, name=name: pytest.fail(f"{name} was called"))
        patch.setattr(PackFiles, "write", lambda *_: pytest.fail("a pack was written"))
        assert node.packs.try_create(key(1), DATA, 0, SIZE) and node.packs.try_share(key(2), key(1), SIZE)
        assert node.packs.try_write(key(2), DATA, offset_bytes=BLOCK)
        assert node.packs.try_read_into(key(999), memoryview(bytearray(BLOCK)), offset_bytes=0) is None
        assert not all(node.packs.try_create(key(3, index), DATA, 0, SIZE) for index in range(20))

    assert get(node.store, key(2))[: 3 * BLOCK] == 2 * DATA + bytes(BLOCK)
    node.store.sync([key(2)])
    with closing(Node(killed(tmp_path / "node", tmp_path / "crashed"))) as again:
        assert get(again.store, key(2))[: 3 * BLOCK] == 2 * DATA + bytes(BLOCK)


def test_a_nearly_full_disk_takes_new_blocks_first(node, monkeypatch):
    """The write must fail before it is acknowledged, so it is left to a worker thread."""
    monkeypatch.setattr(PackFiles, "has_room", lambda _, length: length <= SIZE)

    assert not node.packs.try_create(key(1), DATA, 0, SIZE)
    assert not node.packs.try_write(key(999), DATA, offset_bytes=BLOCK)
    assert node.packs.try_write(key(999), DATA, offset_bytes=0)


def test_replacements_are_freed_in_batches(node, monkeypatch):
    """Small replicas are replaced inline, and ask for a reclaim. Without one, the inline way closes."""
    monkeypatch.setattr("sheepdog_store_packs.files.GROWTH_BYTES", 8 * SOON_MAX * SIZE)
    node.packs._disks.open[0].files.grow(1 << 20, nullcontext(), pytest.fail)
    assert all(node.packs.try_create(key(1), DATA, 0, SIZE) for _ in range(4 * SOON_MAX + 1))
    assert node.packs.reclaim_wanted and not node.packs.try_create(key(1), DATA, 0, SIZE)

    node.packs.reclaim()

    assert stored_blocks(node.disk) == 2 and not node.packs.reclaim_wanted


def test_logged_writes_stay_with_their_replica(node, tmp_path):
    """A replay does not apply them to its successor."""
    assert node.packs.try_create(key(1), DATA, 0, SIZE)
    node.store.write(key(1), b"x", offset_bytes=0, durable=True)
    assert node.packs.try_create(key(1), DATA, 0, SIZE)
    node.store.sync([key(1)])

    with closing(Node(killed(tmp_path / "node", tmp_path / "crashed"))) as again:
        assert get(again.store, key(1), BLOCK) == DATA


def test_what_exists_is_not_new_after_a_restart(tmp_path):
    """A larger replica that only the index knows is never replaced inline, before or after the filter is built."""
    first = Node(tmp_path)
    create(first.store, key(1), DATA * 8, SIZE, durable=True)
    first.close()
    shutil.rmtree(first.base)
    node = Node(tmp_path)

    assert not node.packs.try_create(key(1), b"x", 0, SIZE)
    node.store.upkeep()
    assert not node.packs.try_create(key(1), b"x", 0, SIZE)
    assert node.packs.try_create(key(2), b"x", 0, SIZE)
    node.close()


def test_a_failed_creation_leaves_nothing(node, monkeypatch):
    """When the pack refuses the data, there is no replica, and the slot is freed."""

    def refuse(*_):
        raise StoreFull("no space")

    with monkeypatch.context() as patch, pytest.raises(StoreFull):
        patch.setattr(PackFiles, "write", refuse)
        create(node.packs, key(1), DATA, SIZE)
    node.store.upkeep()

    assert not node.store.exists(key(1)) and stored_blocks(node.disk) == 1
    assert node.packs.try_create(key(1), DATA, 0, SIZE)


def test_a_crowded_filter_is_replaced(monkeypatch, tmp_path):
    """The filter grows with the disk, and forgets no object."""
    monkeypatch.setattr(oid_filter, "ORDER_MIN", 8)
    store = thin_store(tmp_path)
    store.wipe()
    for index in range(400):
        create(store, key(1, index), b"", SIZE)
    before = sum(store.lacks(key(2, index)) for index in range(400))
    store.upkeep()

    assert before < 200 and sum(store.lacks(key(2, index)) for index in range(400)) > 360
    assert not any(store.lacks(key(1, index)) for index in range(400))


@pytest.mark.slow
def test_every_durable_change_has_a_durable_mark(tmp_path):
    """After each commit, its objects' marks have been flushed, or a replay finds the objects at the end of the log."""
    node, chance = Node(tmp_path / "node"), random.Random(0)
    unflushed, flushes = set(), []
    node.store.cover_marks(lambda: (flushes.append(1), unflushed.clear()))
    for step in range(60):
        keys = [key(step + 1, index) for index in range(chance.choice([1, 2, 8, 8, 40]))]
        unflushed.update(one.oid for one in keys)
        for one in keys:
            create(node.store, one, DATA if chance.random() < 0.3 else b"x", SIZE)
        if step % 20 == 19:
            node.store.upkeep()
        node.store.sync(keys)

        assert unflushed <= tail_after_a_crash(node, tmp_path / f"replay{step}")
    node.close()
    assert len(flushes) < 30


def tail_after_a_crash(node, directory):
    with closing(thin_store(killed(node.disk, directory))) as store:
        return store.unmarked()


def test_the_start_marks_the_end_of_the_log(tmp_path):
    """A node whose newest marks were lost with the power has them again before the log is discarded."""
    node = Node(tmp_path)
    create(node.store, key(1), DATA, SIZE, durable=True)
    node.packs._disks.close()
    config, notes = SheepConfig(base=str(node.base), disks=(str(node.disk),)), FileNotes(str(node.base))

    stores = LocalStores(
        config, StoreDirectory(config.base, config.vnode_mode), DiskConfig(ctime=1), "flat", NodeId.of("127.0.0.1", 1),
        0, open_plugin, notes.mark_durably,
    )  # fmt: skip
    stores.finish(stores.first)

    assert FileNotes(str(node.base)).recall() == [key(1).oid, key(999).oid]


CHANGES = {
    "large write": lambda store, one: store.write(one, DATA * 32, offset_bytes=0, durable=True),
    "large creation": lambda store, one: create(store, one, DATA * 32, durable=True),
    "discard": lambda store, one: store.discard(one, offset_bytes=0, length_bytes=BLOCK, durable=True),
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_log_stands_in_for_a_mark_until_a_checkpoint(node, tmp_path, change):
    """That also holds for the changes whose data is not in the log."""
    create(node.store, key(1), DATA * 32)
    node.store.upkeep()
    flushes = []
    node.store.cover_marks(lambda: flushes.append(1))

    CHANGES[change](node.store, key(1))
    assert not flushes and tail_after_a_crash(node, tmp_path / "replay") == {key(1).oid}
    node.store.upkeep()
    assert flushes


def test_entries_wait_while_the_marks_cannot_be_flushed(node, tmp_path):
    """The commit fails, and a later one writes its entries."""

    def fail():
        raise StoreDeviceError("flushing the marks")

    keys = [key(1, index) for index in range(UNMARKED_MAX)]
    for one in keys:
        create(node.store, one, b"x", SIZE)
    node.store.cover_marks(fail)
    with pytest.raises(StoreDeviceError):
        node.store.sync(keys)
    node.store.cover_marks(lambda: None)
    node.store.sync(keys)

    with closing(thin_store(killed(node.disk, tmp_path / "replay"))) as again:
        assert again.existing(keys) == set(keys)


def revive(store, one):
    store.revive(one, 3)
    store.sync_stale()


UNLOGGED = {
    "create": lambda store, one: create(store, one, DATA * 16, durable=True),
    "batch": lambda store, one: store.create_many([NewShard(one, SIZE, [(0, DATA * 16)])], {one}),
    "revive": revive,
}


@pytest.fixture
def keeps_failed_shards():
    """The store keeps a new shard whose commit has failed. The packs remove it, but the log must not rely on that."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(building, "roll_back", lambda *_: None)
        yield


@pytest.mark.usefixtures("keeps_failed_shards")
@pytest.mark.parametrize("moment", ["during its commit", "after its commit has failed"])
@pytest.mark.parametrize("way", UNLOGGED)
def test_no_entry_depends_on_a_replica_that_is_not_committed(node, tmp_path, monkeypatch, way, moment):
    """If a crash undid a replica that recovery has made, its copies and writes would be lost too."""
    create(node.store, key(1), DATA * 16, durable=True)
    node.store.retire(key(1), 3)
    node.store.sync_stale()
    written = key(2) if moment == "during its commit" else key(1)

    def write_and_crash():
        node.store.write(written, b"new", offset_bytes=0, durable=True)
        shutil.copytree(tmp_path / "node", tmp_path / "crashed", ignore=shutil.ignore_patterns("reserve"))

    def commit(*_):
        monkeypatch.undo()
        if written == key(2):
            snapshot(node.store, key(1), key(2))
            write_and_crash()
        raise StoreFull("no space")

    monkeypatch.setattr(PackDisk, "sync", commit)
    with pytest.raises(StoreFull):
        UNLOGGED[way](node.store, key(1))
    if written == key(1):
        write_and_crash()

    with closing(Node(tmp_path / "crashed")) as again:
        assert get(again.store, written) == b"new" + (DATA * 16)[3:]


def receive(store, one):
    incoming = store.receive(one, SIZE, sparse=True)
    try:
        incoming.write(DATA * 16, offset_bytes=0)
        incoming.finish(durable=True)
    finally:
        incoming.discard()


@pytest.mark.usefixtures("keeps_failed_shards")
@pytest.mark.parametrize("make", [revive, receive])
@pytest.mark.parametrize("change", ["write with -j", "group commit with -j", "erasure-coded write"])
def test_a_failed_commit_is_repeated_before_an_entry_counts(tmp_path, monkeypatch, make, change):
    """The shard exists although its commit has failed. A replay would skip the write if a crash undid the shard."""

    def refuse(*_, **__):
        raise StoreFull("no space")

    root, coded = tmp_path / "node", change == "erasure-coded write"
    root.mkdir()
    one, packs = ShardKey(key(1).oid, 2) if coded else key(1), thin_store(root / "disk")
    log = SmallWriteLog(str(root), synced=True, size_bytes=2 << 20) if coded else Journal(str(root), 2 << 20)
    create(packs, one, DATA * 16, durable=True)
    packs.retire(one, 3)
    packs.sync_stale()
    store = adapted(packs).with_log((UndoLog if coded else JournaledWrites)(packs, log))
    with monkeypatch.context() as patch, pytest.raises(StoreFull):
        patch.setattr(WriteLog, "append", refuse)
        make(store, one)
    if coded:
        record = Record(1, 1, 1, one, ((0, DATA[:3]),), ())
        assert store.log.write_coded([CodedChange(record, 1, ((0, b"new"),))]) == [None]
    elif change == "write with -j":
        store.write(one, b"new", offset_bytes=0, durable=True)
    else:
        store.write(one, b"new", offset_bytes=0, durable=False)
        store.sync([one])
    crashed = shutil.copytree(root, tmp_path / "crashed", ignore=shutil.ignore_patterns("reserve"))
    log.finish()
    store.close()

    with closing(thin_store(crashed / "disk")) as again:
        replay(str(crashed), again, block_size_shift=22, name=SMALL_WRITES if coded else JOURNAL, sparse=True)
        assert get(again, one) == b"new" + (DATA * 16)[3:]


def test_the_first_shard_of_a_full_disk(tmp_path, monkeypatch):
    """Each attempt reports the lack of space, after which recovery tries again. The first one leaves an index."""

    def full(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with closing(thin_store(tmp_path / "disk")) as store:
        for owner, name in ((Index, "_open"), (salvage, "prepare")):
            with monkeypatch.context() as patch, pytest.raises(StoreFull):
                patch.setattr(owner, name, full)
                create(store, key(1), b"x" * BLOCK)

        create(store, key(1), b"x" * BLOCK)

        assert get(store, key(1), BLOCK) == b"x" * BLOCK
