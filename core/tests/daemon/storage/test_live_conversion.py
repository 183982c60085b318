"""A running node changes from object files to packs. Its writes then go through two logs, and a crash undoes none."""

import os
import random
from functools import partial

import pytest

from sheepdog import plugins
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.config import JournalConfig, SheepConfig
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.edges import opening
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.model.ids import data_oid
from sheepdog.testing.kits.cluster import kit_node
from sheepdog.testing.kits.store import get

pytest.importorskip("sheepdog_store_packs")
pytest.importorskip("sheepdog_store_plain")

LOG_BYTES, BLOCK, SIZE = 4 << 20, 4096, 256 << 10
KEYS = [ShardKey(data_oid(vid, index)) for vid in (1, 2) for index in range(3)]


class Node:
    """Makes random durable changes, and keeps a model of them."""

    def __init__(self, base, journal, seed):
        self.random, self.model = random.Random(seed), {}
        self.storedir = StoreDirectory(str(base))
        self.storedir.prepare()
        self.config = SheepConfig(str(base), (f"{base}/obj",), journal=JournalConfig(LOG_BYTES) if journal else None)

    def start(self, flags):
        config = DiskConfig(ctime=7 << 32, copies=3, flags=flags)
        self.stores = opening.LocalStores(
            self.config, self.storedir, config, "plain", kit_node(0).id, 0, plugins.make_object_store
        )
        self.store = self.stores.first
        self.storedir.write_config(config)

    def crash(self):
        if (journal := self.store.log._given.made) is not None:
            journal.close(remove=False)
        self.store.engine._disks.close()

    def change(self):
        chance, store, model = self.random, self.store, self.model
        key = chance.choice(KEYS)
        action = chance.choice(("write",) * 5 + ("discard", "move", "copy", "remove")) if key in model else "create"
        length = chance.choice((512, BLOCK, BLOCK, 32 << 10, 128 << 10))
        at, data = chance.randrange(0, SIZE - length, min(length, BLOCK)), chance.randbytes(length)
        if action == "create":
            store.create(key, data, offset_bytes=at, size_bytes=SIZE, sparse=True, durable=False)
            model[key] = bytearray(SIZE)
        elif action == "write":
            if not store.try_write(key, data, offset_bytes=at):
                store.write(key, data, offset_bytes=at, durable=False)
        elif action == "discard":
            store.discard(key, offset_bytes=at, length_bytes=length, durable=False)
            data = bytes(length)
        elif action == "move":
            store.relocate(key)
        elif action == "remove":
            store.remove(key)
            del model[key]
        elif (source := ShardKey(key.oid ^ data_oid(3, 0))) in model:
            incoming = store.receive(key, SIZE, sparse=True)
            if not incoming.take(source):
                incoming.write(model[source], offset_bytes=0)
            incoming.finish(durable=False)
            model[key] = model[source].copy()
        if action in ("create", "write", "discard"):
            model[key][at : at + length] = data
        store.sync([key])

    def run(self, changes):
        for _ in range(changes):
            self.change()
        self.check()

    def check(self):
        assert set(self.store.keys()) == set(self.model)
        assert [key for key, content in self.model.items() if get(self.store, key) != content] == []


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("journal", [False, True], ids=["small_writes", "journal"])
def test_crashes_during_a_conversion(tmp_path, monkeypatch, journal, seed):
    """The node crashes in the run that has begun the conversion, and again in the next one, which has only one log."""
    monkeypatch.setattr(os, "fsync", lambda _: None)  # no power is lost
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    monkeypatch.setattr("sheepdog.daemon.config.JOURNAL_BYTES_MIN", LOG_BYTES)
    monkeypatch.setattr(opening, "SmallWriteLog", partial(opening.SmallWriteLog, size_bytes=LOG_BYTES))
    node = Node(tmp_path, journal, seed)
    node.start(ClusterFlag(0))
    node.run(30)

    node.store.convert(node.stores.open_packs(node.store.engine))
    for _ in range(2):
        node.run(30)
        node.crash()
        node.start(ClusterFlag.THIN)
        node.check()
        assert not node.stores.is_outdated and not node.stores.has_lost

    node.stores.finish(node.store)
