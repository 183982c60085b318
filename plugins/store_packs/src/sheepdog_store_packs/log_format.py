"""Encodes and reads the write log of a disk (docs/reference/on-disk.md#packs).

The file ``log`` has a header, and then a ring of numbered records. Each record has one ``Batch`` and one checksum, so
it takes effect as a whole or not at all. The header names the first record that is still needed. The checksums depend
on a random salt, so neither a guest's data nor an earlier log can pass for a record.

A log that has lost its last records would look like one that ends earlier. The file ``log.end`` therefore has the
number of the last durable record. It is not flushed, so after a power loss it may not vouch for the last records. If
the one behind the last intact record has left a trace, the log is *torn*: that record was interrupted, or it was
acknowledged and is damaged. If an unreadable block may hide that record, the log counts as damaged.

An older copy of both files would agree with itself. So an attribute of the disk's directory repeats ``log.end``.
"""

from __future__ import annotations

import os
import secrets
import struct
from array import array
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import count, takewhile
from struct import Struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepdog.api import Buffer, file_io, may_exist
from sheepdog_store_packs.changes import Batch, BlockChange, Kind
from sheepdog_store_packs.constants import BLOCK_BYTES, BUSY, block_count
from sheepdog_store_packs.layout import Name, Row
from sheepdog_store_packs.records import Slot

FILE, END_FILE = "log", "log.end"
END_ATTRIBUTE = "user.sheepdog.log.end"
HEADER_BYTES = 4096
ALIGNMENT = 512  # of every record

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
    """The checksums that are saved elsewhere are not all imported yet."""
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
            elif kind not in (Kind.PUNCH, Kind.HOLES):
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
    is_torn: bool = False
    """A further record is not intact. It was probably never acknowledged, but nothing on this disk proves that."""
    is_outdated: bool = False
    """The damage is that the log and its end file are older copies. So may be the index, whatever its format."""
    earlier: tuple[Record, ...] = ()
    """The obsolete records that directly precede ``records``, as far as the ring still has them."""


def read_log(directory: str, *, with_earlier: bool = False) -> LogContent:
    """Reads the log without changing it. It may be in use.

    :param with_earlier: gives ``LogContent.earlier`` even if there is nothing to replay.
    :raises OSError: the host is short of memory or descriptors.
    """
    path, end_path = f"{directory}/{FILE}", f"{directory}/{END_FILE}"
    end, repeated = _read_end(end_path), _read_attribute(directory)  # first, or a running node could leave them ahead
    try:
        content = file_io.read_content(path)
    except OSError as error:
        if error.errno in BUSY:
            raise
        state = f"cannot be read: {error.strerror}" if may_exist(path) else "is missing"
        return LogContent(damage=f"{path} {state}")
    unreadable = f"{path} has blocks that cannot be read" if content.unreadable else ""
    if (header := Header.unpack(bytes(content.data[:HEADER_BYTES]))) is None:
        return LogContent(damage=unreadable or f"{path} has lost its header")
    records = tuple(sorted(_records(content.data, header), key=lambda record: record.number))
    needed = int.from_bytes(end[: CHECK.size], "little")
    if end != pack_end(header.salt, needed):
        state = "damaged or unreadable" if may_exist(end_path) else "missing"
        return LogContent(header, records, f"{end_path} is {state}, so the log may lack writes")
    last = max(needed, records[-1].number if records else header.first - 1)
    if len(records) < last - header.first + 1:
        return LogContent(header, records, unreadable or f"{path} lacks acknowledged writes")
    reached = int.from_bytes(repeated[: CHECK.size], "little")
    if repeated and (reached > last or repeated != pack_end(header.salt, reached)):
        return LogContent(header, records, unreadable or f"{path} is an older copy", is_outdated=True)
    traces = list(_traces(content.data, header.salt, last + 1))
    hidden = any(content.lacks(*place) for place in (*traces, *_next_places(records, len(content.data))))
    earlier = _earlier(content.data, header) if with_earlier or records else ()
    return LogContent(header, records, unreadable if hidden else "", bool(traces), earlier=earlier)


def _earlier(log: memoryview, header: Header) -> tuple[Record, ...]:
    places = len(log) // ALIGNMENT
    found = {record.number: record for record in _records(log, header._replace(first=header.first - places))}
    return tuple(map(found.__getitem__, reversed([*takewhile(found.__contains__, range(header.first - 1, 0, -1))])))


def _read_end(path: str) -> bytes:
    """Empty if the file cannot be opened."""
    try:
        return bytes(file_io.read_content(path).data[: 2 * CHECK.size])
    except OSError as error:
        if error.errno in BUSY:
            raise
        return b""


def _read_attribute(directory: str) -> bytes:
    """Empty if the disk has none."""
    with suppress(OSError):
        return os.getxattr(os.path.dirname(directory), END_ATTRIBUTE)
    return b""


def _numbers(log: memoryview) -> Iterator[tuple[int, int]]:
    """Each place where a record can begin, with the number that it would have."""
    words = log[: len(log) & -ALIGNMENT].cast("Q")
    return zip(count(0, ALIGNMENT), words[1 :: ALIGNMENT // 8])


def _records(log: memoryview, header: Header) -> Iterator[Record]:
    """Searches the whole file, so that a damaged record does not hide those after it."""
    wanted, found = range(header.first, header.first + len(log) // ALIGNMENT), set[int]()
    for at, number in _numbers(log):
        if not number or number not in wanted or number in found:
            continue
        check, _, end, length, marked = RECORD.unpack_from(log, at)
        raw = log[at : at + length]
        if RECORD.size <= length == len(raw) and check == xxh3_64_intdigest(raw[CHECK.size :], header.salt):
            with suppress(struct.error, ValueError):
                yield Record(number, at, length, bool(marked), _unpack_batch(bytes(raw[RECORD.size :]), number, end))
                found.add(number)


def _traces(log: memoryview, salt: int, wanted: int) -> Iterator[tuple[int, int]]:
    """The ranges (begin, end) of the heads with that number, and of a record in which only that number is wrong."""
    for at, number in _numbers(log):
        wrong = number ^ wanted
        if number and at >= HEADER_BYTES and wrong <= (wrong & -wrong) * 255:  # in at most 8 neighbouring bits
            check, _, _, length, marked = RECORD.unpack_from(log, at)
            rest = log[at + 2 * CHECK.size : at + length]
            if number == wanted:
                is_trace = RECORD.size < length <= len(log) or marked <= 1 <= check >> 32
            else:
                is_trace = marked <= 1 and check == xxh3_64_intdigest(CHECK.pack(wanted) + rest, salt)
            if is_trace:
                yield at, at + max(length, RECORD.size)


def _next_places(records: Sequence[Record], size: int) -> list[tuple[int, int]]:
    """The ranges (begin, end) in which the record after these would begin."""
    if not records:
        return [(0, size)]
    end = records[-1].at + records[-1].length
    starts = (HEADER_BYTES, end + -end % ALIGNMENT, end + -end % BLOCK_BYTES)
    return [(at, at + RECORD.size) for at in starts]
