"""A disk that returns gets the writes and the rollbacks that only the base directory had for it. The store is real."""

import shutil
from pathlib import Path

import pytest

from sheepdog import plugins
from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.config import JournalConfig, SheepConfig
from sheepdog.daemon.data.storage.identity_files import DiskRecord
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record
from sheepdog.daemon.edges.object_store.adapter import adapted
from sheepdog.daemon.edges.opening import LocalStores
from sheepdog.daemon.repair.recovery.disk_return import DiskReturn
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.model.ids import data_oid
from sheepdog.model.node import NodeId

from ...simulation.directories import abandon

CONFIG = DiskConfig(ctime=7 << 32, copies=3, flags=ClusterFlag.THIN)
ME, KEY, EPOCH, SHARD = NodeId.of("127.0.0.1", 7000), ShardKey(data_oid(7, 0), 1), 4, 128 << 10
OLD, NEW = b"o" * SHARD, b"n" * SHARD
PIECE = 4096


class Node:
    """Its disk ``away`` has one erasure-coded shard."""

    def __init__(self, root, journal=None):
        self.base, self.away, self.other = (root / name for name in ("base", "away", "other"))
        for path in (self.base, self.away, self.other):
            path.mkdir()
        StoreDirectory(str(self.base)).write_config(CONFIG)
        self.journal, self.disk = journal, DiskRecord("d" * 32, valid_until=EPOCH, lacks_log=True)
        self.steps = DiskReturn(self.config(self.away), self.open_alone)
        self.store = self.open(self.away)
        self.store.create(KEY, OLD, offset_bytes=0, size_bytes=SHARD, sparse=True, durable=True)
        abandon(self.store)
        self.store = self.open(self.away)  # no log has the creation any more

    def config(self, disk):
        return SheepConfig(str(self.base), (str(disk),), journal=self.journal)

    def open(self, disk):
        storedir = StoreDirectory(str(self.base))
        return LocalStores(self.config(disk), storedir, CONFIG, "packs", ME, 0, plugins.make_object_store).first

    @staticmethod
    def open_alone(path, _):
        return adapted(plugins.make_object_store("packs", StoreOptions((path,))))

    def change(self, *, whole):
        """Returns the undo record, and the shard's content after the change."""
        staged = self.store.stage(KEY, NEW, durable=True) if whole else None
        record = Record(1 << 63 | 5, EPOCH, 1, KEY, () if whole else ((0, OLD[:PIECE]),), (ME,), exchange=staged)
        change = CodedChange(record, 0, () if whole else ((0, NEW[:PIECE]),), staged)
        assert self.store.log.write_coded([change]) == [None]
        return record, NEW if whole else NEW[:PIECE] + OLD[PIECE:]

    def continue_without_the_disk(self):
        abandon(self.store)
        assert self.steps.keep_logged_writes(self.disk, is_sound=True)
        self.store = self.open(self.other)

    def take_it_back(self):
        """Returns the stale version, and whether that has all writes."""
        path = str(self.away)
        keys, has_all_writes = self.steps.replay(path, self.disk)
        self.steps.mark_stale(path, self.disk, dict.fromkeys(keys, EPOCH))
        self.steps.roll_back(path, self.disk)
        engine, content = self.open_alone(path, self.disk), bytearray(SHARD)
        assert not list(engine.keys())
        engine.read_stale_into(KEY, EPOCH, memoryview(content), offset_bytes=0)
        engine.close()
        return bytes(content), has_all_writes


@pytest.fixture(params=[None, JournalConfig(size_bytes=64 << 20)], ids=["small-write log", "journal"])
def node(request, tmp_path):
    made = Node(tmp_path, request.param)
    yield made
    abandon(made.store)


def lose_the_last_change(node):
    """The disk is as it was before the change, which only the base directory has durably."""
    before = shutil.copytree(node.away, node.away.with_name("before"))
    _, content = node.change(whole=False)
    node.continue_without_the_disk()
    shutil.rmtree(node.away)
    Path(before).rename(node.away)
    return content


def test_logged_writes_reach_the_disk(node):
    """The replay without the disk has dropped them from the log. A second attempt gives the same result."""
    content = lose_the_last_change(node)

    assert [node.take_it_back(), node.take_it_back()] == [(content, True)] * 2


def test_damage_to_the_kept_writes_is_noticed(node):
    """The disk is still used, but not taken for complete."""
    lose_the_last_change(node)
    kept = node.base / "absent" / node.disk.id / "log"
    kept.write_bytes(kept.read_bytes()[:-512])

    assert not node.take_it_back()[1]


@pytest.mark.parametrize("whole", [False, True], ids=["piece", "whole shard"])
def test_a_rollback_waits_for_the_disk(node, whole):
    """The other nodes have undone the change, so the shard would decode to garbage with it."""
    record, _ = node.change(whole=whole)
    node.continue_without_the_disk()

    assert node.steps.defer_rollback(node.store, record, {node.disk.id: EPOCH})
    assert [node.take_it_back(), node.take_it_back()] == [(OLD, True)] * 2


def test_a_rollback_of_a_present_shard_does_not_wait(node):
    """Another disk is absent."""
    record, _ = node.change(whole=False)

    assert not node.steps.defer_rollback(node.store, record, {"another disk": EPOCH})


def test_a_later_rollback_does_not_wait(node):
    """The change is later than the disk's absence."""
    record, content = node.change(whole=False)
    node.continue_without_the_disk()

    assert not node.steps.defer_rollback(node.store, record, {node.disk.id: EPOCH - 1})
    assert node.take_it_back() == (content, True)


def test_files_of_other_disks_go(node):
    """A disk that is back or was given up leaves nothing in the base directory."""
    node.change(whole=False)
    node.continue_without_the_disk()

    node.steps.logs.keep_only([node.disk.id])
    assert node.steps.logs.entries(node.disk.id)
    node.steps.logs.keep_only([])
    assert not list((node.base / "absent").iterdir())
