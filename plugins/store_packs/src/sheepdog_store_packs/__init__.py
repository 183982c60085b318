"""The store of thin clusters (``sheep --store packs``), in which a shard takes only the blocks that were written.

Each disk keeps its blocks in a few large sparse files, the *packs*. A shard gets a *slot* there: a range of its own
size, in which block ``n`` always lies at position ``n``. The file system allocates the space, so this package needs no
allocator. The shard's *layout* says for each block which slot has it, or that it is a hole. A snapshot's successor
starts with a copy of the layout, and writes to a slot of its own. The layouts are rows of an SQLite database, the
*index*. Shards that may share blocks form a *family*.

Each pack has a side file with the checksums of its blocks (``checksums``), and each disk has a write log, which makes
many small changes durable with one flush (``commits``). Four rules keep this safe across a power loss:

1. A layout becomes durable only with its data, which is in the same log record or flushed before it (``writing``).
2. A block is overwritten in place only if its slot is *private*, that is, no other shard refers to it.
3. The log has such a change before the pack or the side file does (``blocks``).
4. A block is freed, or its slot becomes private again, only after the last other reference is durably gone
   (``reclaim``).

docs/internals/thin-store.md has the design, and docs/reference/on-disk.md the format.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import chain

from sheepdog.api import (
    ObjectStore,
    StoppedDisk,
    StoreError,
    StoreOptions,
    hookimpl,
    is_directory,
)
from sheepdog_store_packs.constants import PACKS
from sheepdog_store_packs.databases import check_version
from sheepdog_store_packs.edges.object_files import object_files
from sheepdog_store_packs.restoring import forget_packs, has_packs
from sheepdog_store_packs.store import PackedStore

SHEEPDOG_API = (1, 6)


@hookimpl
def sheepdog_object_store(options: StoreOptions) -> ObjectStore:
    """Opens the store on ``options.disks``.

    :raises ConfigError: SQLite is too old, none of the disks is usable, or the former store has no object files to
        take over.
    """
    check_version()
    files = object_files(options)
    for disk in files.paths.disks if options.converting or options.replacing else ():
        with suppress(StoreError):  # the store reports that disk below
            if not has_packs(disk):
                forget_packs(disk.path)  # the disk may have been part of another cluster
    # During a conversion, a call that is still running in the former store may create a file.
    if options.converting or any(chain(files.keys(), files.stale_keys())):
        from sheepdog_store_packs.edges.converting import ConvertingStore

        return ConvertingStore(files, options)
    files.release()
    files.close()
    return PackedStore(files.disk_set, options)


@hookimpl
def sheepdog_stopped_disk(path: str) -> StoppedDisk | None:
    """The packs of a stopped node's disk, if it has any."""
    from sheepdog_store_packs.offline import PackedDisk

    directory = os.path.join(path, PACKS)
    if not is_directory(directory):
        return None
    check_version()
    return PackedDisk(directory)
