"""The tables of the index, and the checksums of their rows (docs/reference/on-disk.md#packs).

SQLite verifies nothing that it reads. Each row therefore has a checksum, which reveals a wrong row. Triggers keep the
sum of those checksums for each family and for the whole disk, which reveals a missing or an outdated row.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence
from typing import Any, NamedTuple

from xxhash import xxh3_64_intdigest

from sheepdog.api import INDEX_MASK
from sheepdog_store_packs.constants import INSIDE, block_count
from sheepdog_store_packs.layout import LAYERS_MAX, LIVE, Name, Row

FORMAT = 2
FORMAT_IN_USE = 3  # the same, while the write log may have records
FORMAT_WITHOUT_CHECKSUMS = 1
SHARD_BYTES_MAX = 1 << 32
NAME = "low, shard, high, epoch"
ROW = ", ".join(Row._fields)

_ADD = """
    INSERT INTO families VALUES (new.family, new.checksum)
        ON CONFLICT (family) DO UPDATE SET digest = digest + new.checksum;
    UPDATE state SET digest = digest + new.checksum;"""
_SUBTRACT = """
    UPDATE families SET digest = digest - old.checksum WHERE family = old.family;
    DELETE FROM families WHERE family = old.family AND digest = 0;
    UPDATE state SET digest = digest - old.checksum;"""
SCHEMA = f"""
CREATE TABLE shards (
    low INTEGER, shard INTEGER, high INTEGER, epoch INTEGER, family INTEGER, serial INTEGER, size INTEGER, used INTEGER,
    shared INTEGER, reserved INTEGER, slots BLOB, layers BLOB, checksum INTEGER
);
CREATE UNIQUE INDEX by_name ON shards ({NAME});
CREATE INDEX by_family ON shards (family);
CREATE INDEX not_live ON shards (epoch) WHERE epoch != {LIVE};
CREATE TABLE families (family INTEGER PRIMARY KEY, digest INTEGER);
CREATE TABLE slots (
    slot INTEGER PRIMARY KEY, family INTEGER, size INTEGER, reserved INTEGER, held INTEGER, checksum INTEGER
);
CREATE INDEX slots_by_family ON slots (family);
CREATE TABLE packs (pack INTEGER PRIMARY KEY, length INTEGER, stamp_at INTEGER, version INTEGER, checksum INTEGER);
CREATE TABLE due (family INTEGER PRIMARY KEY, lock INTEGER);
CREATE TABLE frozen (family INTEGER PRIMARY KEY);
CREATE TABLE state (end INTEGER, commits INTEGER, checksum INTEGER, digest INTEGER);
INSERT INTO state VALUES (0, 0, 0, 0);
CREATE TRIGGER added AFTER INSERT ON shards BEGIN {_ADD} END;
CREATE TRIGGER changed AFTER UPDATE ON shards BEGIN {_ADD} {_SUBTRACT} END;
CREATE TRIGGER removed AFTER DELETE ON shards BEGIN {_SUBTRACT} END;
PRAGMA user_version = {FORMAT};
"""

_NUMBERS = struct.Struct("<11q")


class Slot(NamedTuple):
    """What the index knows of a slot."""

    family: int
    size: int
    reserved: bool = False
    held: int = -1
    """How many blocks were referenced when the others were last freed; -1 if that is not known."""


class Pack(NamedTuple):
    """What the index knows of a pack."""

    length: int
    """The end of its last slot."""
    stamp_at: int = 0
    version: int = 0
    """The lowest version that its stamp may have; 0 if it need not have a stamp."""


class State(NamedTuple):
    """What the index knows of itself."""

    end: int
    """No committed slot lies at or above this address."""
    commits: int


def columns(name: Name) -> tuple[int, int, int, int]:
    return name.oid & INDEX_MASK, name.shard, name.oid >> 32, name.epoch


def name_of(low: int, shard: int, high: int, epoch: int) -> Name:
    return Name(high << 32 | low, shard, epoch)


def shard_record(name: Name, row: Row) -> tuple[object, ...]:
    """A row of the table ``shards``."""
    fields = (*columns(name), *row)
    return (*fields, _shard_checksum(fields))


def _shard_checksum(fields: Sequence[Any]) -> int:  # Any: as SQLite returns them
    head = _NUMBERS.pack(*fields[:10], len(fields[10]))
    return xxh3_64_intdigest(head + fields[10] + fields[11], FORMAT) & 0xFFFFFFFF or 1


def read_shard(record: Sequence[Any]) -> tuple[Name, Row] | None:  # Any: as above
    """The reverse of ``shard_record``; ``None`` if the row is damaged."""
    try:
        if _shard_checksum(record) != record[12]:
            return None
    except struct.error, TypeError:
        return None
    return name_of(*record[:4]), Row._make(record[4:12])


def read_unchecked_shard(record: Sequence[Any]) -> tuple[Name, Row] | None:  # Any: as above
    """As ``read_shard``, for a row of format 1. It has no checksum, so only a contradiction reveals damage."""
    if [type(field) for field in record[:12]] != [int] * 10 + [bytes] * 2:
        return None
    low, shard, high, _ = record[:4]
    row = Row._make(record[4:12])
    count = len(row.slots) // 8
    if not (0 <= low <= INDEX_MASK and 0 <= high <= INDEX_MASK and -1 <= shard < 256):
        return None
    if len(row.slots) % 8 or count > LAYERS_MAX or not 0 <= row.size < SHARD_BYTES_MAX:
        return None
    if any(slot & INSIDE > 1 or slot >> 63 for slot in array("Q", row.slots)):
        return None
    if len(row.layers) > block_count(row.size) or row.layers.translate(None, bytes(range(count + 1))):
        return None
    return (name_of(*record[:4]), row) if row.used == len(row.layers) - row.layers.count(0) else None


def numbers_record(*numbers: int) -> tuple[int, ...]:
    """A row of the table ``slots``, ``packs`` or ``state``: the numbers and their checksum."""
    return (*numbers, xxh3_64_intdigest(array("q", numbers), FORMAT) & 0xFFFFFFFF)


def is_intact(record: Sequence[Any]) -> bool:  # Any: as above
    """Whether ``numbers_record`` has made this row."""
    try:
        return numbers_record(*record[:-1])[-1] == int(record[-1])
    except TypeError, ValueError, OverflowError:
        return False
