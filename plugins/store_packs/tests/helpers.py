"""Thin stores on real directories, for the tests of this package."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.model.ids import data_oid
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.store import FileStore, Layout
from sheepdog_store_packs import commits, files, log, sheepdog_object_store
from sheepdog_store_packs.layout import LIVE, Name
from sheepdog_store_packs.testing import PackedShard

BLOCK = 4096


class Flat(Layout):
    def directory(self, oid):
        return ""

    def directories(self):
        return ("",)


class OneLine:
    """A cluster in which each vid is the snapshot before the next one."""

    def placement_oid(self, oid):
        return oid if oid >> 56 else oid & 0xFFFFFFFF

    def relatives(self, vid):
        return {other: abs(other - vid) for other in range(max(1, vid - 300), vid + 300)}


def thin_store(options, *, durable=True, former=None):
    if not isinstance(options, StoreOptions):
        options = StoreOptions(tuple(map(str, options if isinstance(options, list) else [options])))
    store = sheepdog_object_store(replace(options, durable=durable, former=former))
    store.follow(OneLine())
    return store


def open_plugin(name, options):
    """In place of the plugin host, with a flat file store under any other name."""
    return sheepdog_object_store(options) if name == "packs" else FileStore(options, Flat())


def key(vid, index=0):
    return ShardKey(data_oid(vid, index))


def create(store, name, data, size=None, *, offset=0, sparse=True, durable=False):
    store.create(name, data, offset_bytes=offset, size_bytes=size or len(data), sparse=sparse, durable=durable)


def snapshot(store, source, successor, *, durable=False):
    incoming = store.receive(successor, store.size(source), sparse=True)
    assert incoming.take(source)
    incoming.finish(durable=durable)


def packs(*disks):
    return sorted(path for disk in disks for path in Path(disk).glob("packs/*.pack"))


def stored_blocks(*disks):
    """How many blocks the packs have besides their stamps, by the file system."""
    found = packs(*disks)
    return sum(length for path in found for _, length in io.extents(str(path))) // BLOCK - len(found)


def allocated_bytes(disk):
    """As ``stored_blocks``, including space that is only reserved."""
    return sum(os.stat(path).st_blocks * 512 for path in packs(disk))


def killed(root, target):
    """A copy of the files, as ``kill -9`` would leave them now."""
    return shutil.copytree(root, target, symlinks=True, ignore=shutil.ignore_patterns("reserve"))


def corrupt(store, name, offset=0, data=b"rot", epoch=LIVE):
    """Changes stored bytes without the store's knowledge."""
    disk, layout = store._disks.find(version := Name(*name, epoch))
    disk.sync()
    PackedShard(Path(disk.directory), version, layout).overwrite(data, offset)


def use_small_files(monkeypatch):
    """The log and the packs are quick to copy."""
    monkeypatch.setattr(log, "LOG_BYTES", 2 << 20)
    monkeypatch.setattr(commits, "UNLOGGED_SHARE", 1)
    monkeypatch.setattr(files, "GROWTH_BYTES", 1 << 20)
