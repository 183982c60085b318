"""Imports the checksums of releases 1.2 and 1.3, which kept one record for each idle shard.

Release 1.3 has them in the database ``sums.db``, by the serial of the layout, and release 1.2 in files that core reads.
Before the store serves, it copies each record to those blocks whose checksums were never recorded. The header of the
log says that this is due, so the next start continues after a crash.

Releases 1.4 and 1.5 imported in the background. A record is still valid for such blocks if its shard has changed since,
because every change records checksums. That no longer holds once a side file is lost, which therefore ends the import.
"""

from __future__ import annotations

import logging
import os
from array import array
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from itertools import batched

from sheepdog.api import Buffer, ShardKey
from sheepdog_store_packs import reading
from sheepdog_store_packs.databases import open_database
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.edges.saved_checksums import FILE, record_of
from sheepdog_store_packs.inspection import ERRORS
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, layer_runs

logger = logging.getLogger(__name__)

IMPORTED_AT_ONCE = 1024  # shards that share a query
STEPS_PER_MESSAGE = 32

type SavedChecksums = Callable[[ShardKey, int | None, bytes | None], array[int] | None]


def import_all(disk: PackDisk, decode: SavedChecksums) -> None:
    """Imports the checksums of all shards of the disk. No other thread may be using it."""
    disk.commit()
    with ExitStack() as stack:
        database = None
        with suppress(*ERRORS):
            database = stack.enter_context(closing(open_database(os.path.join(disk.directory, FILE), "mode=rw")))
        for step, names in enumerate(batched(disk.index.names(), IMPORTED_AT_ONCE, strict=False)):
            if not step % STEPS_PER_MESSAGE:
                logger.info("%s: importing checksums, %d shards are done", disk.disk.path, step * IMPORTED_AT_ONCE)
            disk.preload(list(names))
            for name in names:
                if name.epoch >= LIVE and not disk.files.side.losses and (layout := disk.find(name)) is not None:
                    record = None if database is None else record_of(database, layout.serial)
                    saved = decode(name.key, None if name.epoch == LIVE else name.epoch, record)
                    if saved is not None and len(saved) == len(layout.layers):
                        _import(disk, layout, saved)
    disk.end_import()
    disk.checkpoint()


def _import(disk: PackDisk, layout: Layout, saved: array[int]) -> None:
    present, runs = reading.all_checksums(disk, layout), dict[int, Buffer]()
    for first, end, layer in layer_runs(layout.layers) if layout.layers else ():
        if layer == HOLE:
            continue
        address = layout.slots[layer]
        if present[first:end].tobytes() == bytes(4 * (end - first)):
            runs[address + (first << 12)] = saved[first:end].tobytes()
        else:
            runs |= {address + (at << 12): saved[at : at + 1].tobytes() for at in range(first, end) if not present[at]}
    disk.files.side.write(runs, disk.files.packs)
