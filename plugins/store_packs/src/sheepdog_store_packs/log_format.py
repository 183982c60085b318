"""Encodes and reads the write log of a disk (docs/reference/on-disk.md#packs).

The file ``log`` has a header, and then a ring of numbered records. Each record has one ``Batch`` and one checksum, so
it takes effect as a whole or not at all. The header names the first record that is still needed. The checksums depend
on a random salt, so neither a guest's data nor an earlier log can pass for a record.

A log that has lost its last records would look like one that ends earlier. The file ``log.end`` therefore has the
number of the last durable record. It needs no flush, because a lower number only weakens the check.
"""

from __future__ import annotations

import os
import secrets
import struct
from array import array
from collections.abc import Iterator
from contextlib import suppress
from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepdog.api import Buffer
from sheepdog_store_packs.changes import Batch, BlockChange, Kind
from sheepdog_store_packs.constants import BUSY, block_count
from sheepdog_store_packs.layout import Name, Row
from sheepdog_store_packs.records import Slot

FILE, END_FILE = "log", "log.end"
HEADER_BYTES = 4096
ALIGNMENT = 512  # of every record
READ_BYTES = 1 << 20

RECORD = Struct("<QQQII")  # checksum of the rest, number, ``Batch.end``, length, whether the marks were flushed before
CHECK = Struct("<Q")
_MAGIC = b"SDPLOG1\n"
_HEADER = Struct("<8sQQQ??40s")
_COPIES_AT = (0, 2048)  # one wrong bit must not cost the whole log

# Each entry begins with its kind. Those of block changes are in ``Kind``.
_LAYOUT, _NO_LAYOUT, _SLOT, _NO_SLOT, _DUE, _NOT_DUE, _PACK = range(16, 23)
_BLOCKS = Struct("<BQQII")  # kind, oid (FLUSHED: the record of the intent), slot, first block, bytes
_NAME = Struct("<BQhq")
_ROW = Struct("<5q?HI")  # the numbers of a ``Row``, and the lengths of its slots and layers
_SLOT_ROW = Struct("<Bqqq?q")
_PAIR = Struct("<Bqq")
_ZEROS = bytes(READ_BYTES)


class Header(NamedTuple):
    """The beginning of the log."""

    salt: int
    first: int
    """The number of the first record that is needed."""
    commits: int
    """The index has had at least this many commits."""
    unknown: bool
    """Some blocks may have no checksum."""
    importing: bool
    """The checksums of an earlier release are not all imported yet."""
    boot: bytes
    """If the log is not flushed, it is valid only during the boot with this id. Otherwise this is empty."""

    @classmethod
    def new(cls) -> Header:
        """For a disk without a log."""
        return cls(secrets.randbits(64), 1, 0, unknown=False, importing=False, boot=b"")

    def pack(self) -> bytes:
        fields = _HEADER.pack(_MAGIC, *self)
        return (fields + CHECK.pack(xxh3_64_intdigest(fields))).ljust(_COPIES_AT[1], b"\0") * 2

    @classmethod
    def unpack(cls, block: bytes) -> Header | None:
        """The newer one of the intact copies, if there is one."""
        found = []
        for at in _COPIES_AT:
            fields, check = block[at : at + _HEADER.size], block[at + _HEADER.size :][: CHECK.size]
            if fields.startswith(_MAGIC) and check == CHECK.pack(xxh3_64_intdigest(fields)):
                header = cls(*_HEADER.unpack(fields)[1:])
                found.append(header._replace(boot=header.boot.rstrip(b"\0")))
        return max(found, key=lambda header: header.first, default=None)


def pack_end(salt: int, number: int) -> bytes:
    """The content of ``log.end``."""
    raw = CHECK.pack(number)
    return raw + CHECK.pack(xxh3_64_intdigest(raw, salt))


def pack_batch(batch: Batch) -> list[Buffer]:
    """The entries of a record."""
    parts: list[Buffer] = []
    for change in batch.blocks:
        kind = change.kind
        head = _BLOCKS.pack(kind, change.oid or change.number, change.slot, change.first, change.length)
        parts.append(head + change.sums.tobytes())
        if kind is Kind.DATA:
            parts.append(change.data)
    for name, row in batch.shards.items():
        if row is None:
            parts.append(_NAME.pack(_NO_LAYOUT, *name))
        else:
            numbers = _ROW.pack(*row[:6], len(row.slots), len(row.layers))
            parts += (_NAME.pack(_LAYOUT, *name), numbers, row.slots, row.layers)
    for at, slot in batch.slots.items():
        parts.append(_PAIR.pack(_NO_SLOT, at, 0) if slot is None else _SLOT_ROW.pack(_SLOT, at, *slot))
    for family, lock in batch.due.items():
        parts.append(_PAIR.pack(_NOT_DUE if lock is None else _DUE, family, lock or 0))
    for pack, length in batch.packs.items():
        parts.append(_PAIR.pack(_PACK, pack, length))
    return parts


def _unpack_batch(body: bytes, number: int, end: int) -> Batch:
    """:raises struct.error, ValueError: it is malformed."""
    batch, at = Batch(end=end), 0

    def take(length: int) -> bytes:
        nonlocal at
        at += length
        if at > len(body):
            raise ValueError("an entry is cut short")
        return body[at - length : at]

    while at < len(body):
        kind = body[at]
        if kind < _LAYOUT:
            _, oid, slot, first, length = _BLOCKS.unpack(take(_BLOCKS.size))
            change = BlockChange(Kind(kind), oid, slot, first, length, number=number)
            if kind == Kind.FLUSHED:
                change.oid, change.number = 0, oid
            elif kind != Kind.PUNCH:
                change.sums = array("I", take(4 * block_count(length)))
            if kind == Kind.DATA:
                change.data = take(length)
            batch.blocks.append(change)
        elif kind in (_LAYOUT, _NO_LAYOUT):
            name = Name(*_NAME.unpack(take(_NAME.size))[1:])
            batch.shards[name] = None
            if kind == _LAYOUT:
                *numbers, slots, layers = _ROW.unpack(take(_ROW.size))
                batch.shards[name] = Row._make((*numbers, take(slots), take(layers)))
        elif kind == _SLOT:
            _, address, *fields = _SLOT_ROW.unpack(take(_SLOT_ROW.size))
            batch.slots[address] = Slot(*fields)
        else:
            _, key, value = _PAIR.unpack(take(_PAIR.size))
            if kind == _NO_SLOT:
                batch.slots[key] = None
            elif kind == _PACK:
                batch.packs[key] = value
            else:
                batch.due[key] = value if kind == _DUE else None
    return batch


class Record(NamedTuple):
    """An intact record, and its place in the file."""

    number: int
    at: int
    length: int
    marked: bool
    batch: Batch


class LogContent(NamedTuple):
    """What an earlier process has left."""

    header: Header | None = None
    records: tuple[Record, ...] = ()
    """Those that are needed and intact, in order."""
    damage: str = ""
    """Why acknowledged changes may be missing; empty if none are."""


def read_log(directory: str) -> LogContent:
    """Reads the log without changing it. It may be in use.

    :raises OSError: the host is short of memory or descriptors.
    """
    path, end_path, end = f"{directory}/{FILE}", f"{directory}/{END_FILE}", b""
    try:
        end = _read_start(end_path, 2 * CHECK.size)  # first, so that it is not ahead of a running node's log
        if (header := Header.unpack(_read_start(path, HEADER_BYTES))) is None:
            return LogContent(damage=f"{path} {'has lost its header' if os.path.lexists(path) else 'is missing'}")
        with open(path, "rb", buffering=0) as file:
            records = tuple(sorted(_records(file.fileno(), header), key=lambda record: record.number))
    except OSError as error:
        if error.errno in BUSY:
            raise
        return LogContent(damage=f"{path} cannot be read: {error.strerror}")
    needed = int.from_bytes(end[: CHECK.size], "little")
    if end != pack_end(header.salt, needed):
        state = "damaged" if os.path.lexists(end_path) else "missing"
        return LogContent(header, records, f"{end_path} is {state}, so the log may lack writes")
    last = max(needed, records[-1].number if records else 0)
    whole = len(records) >= last - header.first + 1
    return LogContent(header, records, "" if whole else f"{path} lacks acknowledged writes")


def _read_start(path: str, length: int) -> bytes:
    """Empty if the file cannot be read."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.pread(fd, length, 0)
        finally:
            os.close(fd)
    except OSError as error:
        if error.errno in BUSY:
            raise
        return b""


def _records(fd: int, header: Header) -> Iterator[Record]:
    """Searches the whole file, so that a damaged record does not hide those after it."""
    size = os.fstat(fd).st_size
    wanted, found = range(header.first, header.first + size // ALIGNMENT), set[int]()
    for start in range(0, size, READ_BYTES):
        part = os.pread(fd, READ_BYTES, start)
        if _ZEROS.startswith(part):
            continue
        words = memoryview(part)[: len(part) & -ALIGNMENT].cast("Q")
        for index, number in enumerate(words[1 :: ALIGNMENT // 8]):
            if number not in wanted or number in found:
                continue
            check, _, end, length, marked = RECORD.unpack_from(part, index * ALIGNMENT)
            at = start + index * ALIGNMENT
            raw = os.pread(fd, length, at) if RECORD.size <= length <= size - at else b""
            if raw and check == xxh3_64_intdigest(memoryview(raw)[CHECK.size :], header.salt):
                with suppress(struct.error, ValueError):
                    yield Record(number, at, length, bool(marked), _unpack_batch(raw[RECORD.size :], number, end))
                    found.add(number)
