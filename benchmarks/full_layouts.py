"""Makes a volume's objects look full to the thin store, without the time and the space for writing them.

Each object has been created through the real programs, with a write to its first block. That has given it a slot of its
whole size in a sparse pack. This module changes only its row in ``index.db``, so that all blocks of the slot are in
use. They read as zeros, and take no space. It is the only benchmark code that changes a stored format.

It touches no checksum. The first block keeps its real one. Each other block has what the store keeps for a block that
was never written. So a load must stay on the first blocks, and the scrub must be off. If a node moves such an object,
the store must take that value for "unknown" or for the checksum of zeros.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from sheepdog_store_packs import records
from sheepdog_store_packs.constants import PACKS, block_count
from sheepdog_store_packs.databases import open_database
from sheepdog_store_packs.index import FILE
from sheepdog_store_packs.layout import LIVE

from .product import Sheepdog
from .programs import BenchmarkError
from .rows import OBJECT_BYTES

SLOT_BYTES = 8  # of each layer in the column ``slots``


def fill_layouts(cluster: Sheepdog, volume: str, replicas: int) -> None:
    """Shuts the cluster down, and gives each replica of the volume a full layout. The caller starts the cluster again.

    :param replicas: how many the volume has on all hosts together.
    """
    vid = int(cluster.dog("vdi", "list", "-r", volume).split()[7], 16)
    cluster.stop()
    indexes = [index for host in cluster.members for index in cluster.disk(host).rglob(f"{PACKS}/{FILE}")]
    if (filled := sum(_fill_index(index, vid) for index in indexes)) != replicas:
        raise BenchmarkError(f"the indexes below {cluster.directory} have {filled} of the {replicas} replicas")


def _fill_index(path: Path, vid: int) -> int:
    """Returns the number of the volume's rows."""

    def checksum(*fields: object) -> object:
        name, row = records.name_of(*fields[:4]), records.Row._make(fields[4:])
        return records.shard_record(name, row)[-1]

    fields = f"{records.NAME}, family, serial, size, :used, shared, reserved, slots, :layers"
    update = f"""UPDATE shards SET used = :used, layers = :layers, checksum = row_checksum({fields})
        WHERE high = {vid} AND epoch = {LIVE} AND size = {OBJECT_BYTES} AND length(slots) = {SLOT_BYTES}"""
    blocks = block_count(OBJECT_BYTES)
    try:
        with closing(open_database(str(path), "mode=rw")) as index:
            if (found := index.execute("PRAGMA user_version").fetchone()[0]) != records.FORMAT:
                raise BenchmarkError(f"{path} has format {found}; leave out the wide rows for this release")
            index.create_function("row_checksum", -1, checksum)
            return index.execute(update, {"used": blocks, "layers": b"\1" * blocks}).rowcount
    except sqlite3.Error as error:
        raise BenchmarkError(f"{path}: {error}") from None
