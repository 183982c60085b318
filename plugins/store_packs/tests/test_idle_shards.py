"""Small requests for idle shards need no query, share their flushes, and keep their order."""

import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from sheepdog.api import file_io
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.storage.shard_queues import ShardObservers
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.errors import StoreBusy, StoreError
from sheepdog.testing.kits.store import get
from sheepdog.wire.results import Result
from sheepdog_store_packs.log import WriteLog

from .helpers import BLOCK, corrupt, key, killed, packs, use_small_files
from .test_batches import block, counted, receive
from .test_new_replicas import SIZE, Node

KEYS = [key(1, index) for index in range(40)]
NEW = b"n" * BLOCK

small_files = pytest.fixture(use_small_files, autouse=True)


class Restarted(Node):
    """A node with idle shards, whose worker threads run when the test says so."""

    def __init__(self, root):
        with closing(Node(root)) as before:
            receive(before, KEYS)
        super().__init__(root)
        while self.packs.reclaim_wanted:  # fills the layout table
            self.packs.reclaim()
        self._batcher, self._work = Batcher(), []
        self.shards = Shards(
            self.store, self, self._batcher, SystemClock(), None, Notes(), ShardObservers(), durable=True
        )
        self.shards._commits._gathering._waits = False

    def submit(self, work, done):
        self._work.append((work, done))

    def ask(self, method, requests, meanwhile=lambda: None):
        """The result and the data of each request. They arrive together."""
        answers = [Mock() for _ in requests]
        with self._batcher:
            for request, done in zip(requests, answers, strict=True):
                method(*request, done)
        meanwhile()
        while self._work:
            work, done = self._work.pop()
            try:
                outcome = None, work()
            except StoreError as error:
                outcome = error, None
            done(*outcome)
        assert not self.shards.changing() and all(done.call_count == 1 for done in answers)
        return [done.call_args.args for done in answers]


@pytest.fixture
def node(tmp_path):
    with closing(Restarted(tmp_path / "node")) as made:
        yield made


def test_reads_need_no_query(node, monkeypatch):
    """The layouts are in the table, and the checksums at computed addresses."""
    calls = counted(monkeypatch)

    assert node.ask(node.shards.read, [(one, BLOCK, BLOCK) for one in KEYS]) == [(0, block(one)) for one in KEYS]
    assert not calls


def test_sources_of_copies_need_no_query(node, monkeypatch):
    """The first write after a snapshot needs the summary of its source."""
    calls = counted(monkeypatch)

    assert node.ask(node.shards.summary, [(one,) for one in KEYS]) == [(0, node.store.summary(one)) for one in KEYS]
    assert not calls


def test_writes_share_their_flush(node, monkeypatch, tmp_path):
    """They are one record of the log. A crash loses none of the writes."""
    calls = counted(monkeypatch)
    assert node.ask(node.shards.write, [(one, BLOCK, NEW) for one in KEYS]) == [(0, None)] * len(KEYS)
    assert calls == {"append": 1}
    image = killed(tmp_path / "node", tmp_path / "image")

    with closing(Node(image)) as again:
        assert all(get(again.store, one)[BLOCK : 2 * BLOCK] == NEW for one in KEYS)


def test_writes_to_one_shard_keep_their_order(node):
    """They overlap, and wait for the same flush."""
    node.ask(node.shards.write, [(KEYS[0], 0, bytes([number]) * (4 - number) * BLOCK) for number in (1, 2, 3)])

    assert get(node.store, KEYS[0])[: 3 * BLOCK : BLOCK] == b"\3\2\1"


def test_one_request_fails_alone(node):
    """A missing and a corrupt shard do not affect the others in their batch."""
    corrupt(node.packs, KEYS[1], BLOCK)

    reads = node.ask(node.shards.read, [(one, BLOCK, BLOCK) for one in (key(7), KEYS[1], KEYS[2])])
    assert reads == [(Result.NO_OBJ, None), (Result.EIO, None), (0, block(KEYS[2]))]
    assert node.ask(node.shards.write, [(key(7), 0, NEW), (KEYS[3], 0, NEW)]) == [(Result.NO_OBJ, None), (0, None)]


def test_no_write_without_the_flush(node, monkeypatch):
    """The pack must not change before the log has the new checksum, or intact data could look corrupt."""
    with monkeypatch.context() as patch:
        patch.setattr(WriteLog, "append", Mock(side_effect=StoreBusy("not now")))
        assert all(result for result, _ in node.ask(node.shards.write, [(one, BLOCK, NEW) for one in KEYS]))

    assert NEW not in packs(node.disk)[0].read_bytes()


def test_read_meets_a_new_epoch(node):
    """A shard that may have become outdated while the read waited is not served."""
    answers = node.ask(node.shards.read, [(KEYS[0], BLOCK, BLOCK)], lambda: setattr(node.shards, "gate", bool))

    assert answers == [(Result.NETWORK_ERROR, None)]


def test_packs_are_written_in_parallel(tmp_path, monkeypatch):
    """A flush of many packs starts their writeback before it waits for the first, and still waits for each."""
    monkeypatch.setattr("sheepdog_store_packs.files.PACK_BYTES", 10 * SIZE)
    with closing(Restarted(tmp_path)) as node, monkeypatch.context() as patch:
        for one in KEYS:
            node.packs.write(one, NEW, offset_bytes=BLOCK, durable=False)
        node.packs.sync(KEYS)
        calls = Mock()
        patch.setattr(os, "fdatasync", calls.wait)
        patch.setattr(file_io, "start_writeback", calls.start)
        (disk,) = node.packs._disks.open
        disk.files.flush(dirty := disk.files.dirty())

    assert len(dirty) > 4
    assert [name for name, *_ in calls.mock_calls] == ["start"] * (len(dirty) - 1) + ["wait"] * len(dirty)
