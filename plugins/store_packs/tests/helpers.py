"""Thin stores on real directories, for the tests of this package."""

import os
from dataclasses import replace
from pathlib import Path

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.model.ids import data_oid
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.store import FileStore, Layout
from sheepdog_store_packs import sheepdog_object_store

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
