"""Reads a node's shards from the simulated disks, as they would be after a power cut that loses all it may.

It shares the decoding of records and rows with the product, but not the replay.
"""

import sqlite3
import struct
from array import array
from collections import defaultdict
from contextlib import closing, suppress
from functools import cache

from xxhash import xxh3_64_intdigest

from sheepdog.api import ShardKey
from sheepdog.daemon.data.storage.undo_memory import CodedChange
from sheepdog.errors import ProtocolError
from sheepdog.model.journal_entry import UNIT_BYTES, JournalEntry, JournalKind, entry_bytes
from sheepdog_store_packs import log_format, records, salvage
from sheepdog_store_packs.changes import Kind
from sheepdog_store_packs.checksums import UNKNOWN, checksums_of, position_of
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, layer_runs, spare_name

from ..system.storage import PAGE, ZEROS, Directory

_ENTRY = struct.Struct("<24xQ24xI")  # of the small-write log: the length of its data, and the use of the file
_WAL_HEADER, _WAL_FRAME = struct.Struct(">8xI4x8s8x"), struct.Struct(">II8s8x")  # https://sqlite.org/fileformat.html


def durable_file(host, path):
    """The inode that the path leads to if all unflushed changes of names are lost, or None."""
    inode = host.root
    for name in path[1:].split("/"):
        if not isinstance(directory := inode, Directory):
            return None
        inode = directory.entries.get(name)
        for _, changed, its_name, former in directory.system.journal:
            if changed is directory and its_name == name:
                inode = former
                break
    return inode


def durable_pages(file, first, end):
    if file is None:
        return [ZEROS] * (end - first)
    pages, history, size = file.pages, file.history, file.durable_size
    found = [(history[at][0][2] if at in history else pages.get(at)) or ZEROS for at in range(first, end)]
    return (
        found if end * PAGE <= size else [page if at * PAGE < size else ZEROS for at, page in enumerate(found, first)]
    )


def durable_bytes(file, offset, length):
    pages = durable_pages(file, offset // PAGE, -(-(offset + length) // PAGE))
    return b"".join(pages)[offset % PAGE :][:length]


def durable_content(file):
    """Up to and including the first 16 KiB of zeros, of which a Raft server allocates many more."""
    parts = []
    while not parts or parts[-1] != 4 * ZEROS:
        parts.append(durable_bytes(file, 4 * PAGE * len(parts), 4 * PAGE))
    return b"".join(parts)


def edition(file):
    """Changes with the durable content."""
    return file and (file, file.flushes)


def read_layout(layout, offset, length, blocks):
    """:param blocks: returns the bytes of a slot from one block up to another."""
    first = offset // PAGE
    layers = layout.layers[first : -(-(offset + length) // PAGE)]
    parts = [
        bytes((end - begin) * PAGE) if layer == HOLE else blocks(layout.slots[layer], first + begin, first + end)
        for begin, end, layer in (layer_runs(layers) if layers else ())
    ]
    return b"".join(parts)[offset % PAGE :][:length].ljust(length, b"\0")


class StoredDisk:
    """One directory ``packs``. ``refresh`` comes before each use."""

    def __init__(self, host, directory):
        self.host, self.directory = host, directory
        self.header, self.records = None, []  # each has its number, whether the marks were flushed, and its batch
        self.places = {}  # by number, the beginning and the end of each record in the file
        self.indexed, self.layouts = {}, {}  # by name: those of the index, and those after the log
        self.versions = {}  # by oid, the names
        self.logged = {}  # by slot, the changes of its blocks
        self._index = self._log = None
        self._parsed, self._of_row, self._users = {}, {}, None

    def file(self, name):
        return durable_file(self.host, f"{self.directory}/{name}")

    def refresh(self):
        database, wal, log = map(self.file, ("index.db", "index.db-wal", "log"))
        index_edition, log_edition = (edition(database), edition(wal)), edition(log)
        if (index_edition, log_edition) != (self._index, self._log):
            if index_edition != self._index:
                self.indexed = {name: self.layout_of(row) for name, row in _rows(database, wal)}
            if log_edition != self._log:
                self._read_log(log)
            self._index, self._log = index_edition, log_edition
            self._replay()
        return self

    def without(self, first):
        """The same disk if the log began with that record."""
        other = StoredDisk(self.host, self.directory)
        other.header, other.indexed, other._of_row = self.header, self.indexed, self._of_row
        other.records = [record for record in self.records if record[0] >= first]
        other._replay()
        return other

    def layout_of(self, row):
        """Equal rows have the same one."""
        return self._of_row.get(row) or self._of_row.setdefault(row, Layout.of(row))

    def _read_log(self, log):
        """A log that is flushed begins each record on a page."""
        pages = durable_pages(log, 0, max(log.pages, default=0) + 1) if log else [ZEROS]
        self.header, parsed, self.places = log_format.Header.unpack(pages[0]), {}, {}
        numbers = range(self.header.first, self.header.first + len(pages)) if self.header else ()
        for at, page in enumerate(pages):
            check, number, end, length, marked = log_format.RECORD.unpack_from(page)
            if number in numbers:
                own, known = pages[at : at + -(-length // PAGE)], self._parsed.get(number)
                if known is not None and known[0] == own:
                    parsed[number] = known
                elif check == xxh3_64_intdigest((raw := b"".join(own)[:length])[8:], self.header.salt):
                    batch = log_format._unpack_batch(raw[log_format.RECORD.size :], number, end)
                    parsed[number] = own, (number, bool(marked), batch)
                else:
                    continue
                self.places[number] = at * PAGE, at * PAGE + length
        self._parsed, self.records = parsed, [parsed[number][1] for number in sorted(parsed)]

    def _replay(self):
        layouts, self.logged, self._flushed = dict(self.indexed), defaultdict(list), set()
        for _, _, batch in self.records:
            for name, row in batch.shards.items():
                layouts[name] = row and self.layout_of(row)
            for change in batch.blocks:
                if change.kind is Kind.FLUSHED:
                    self._flushed.add((change.number, change.slot, change.first))
                elif change.kind is not Kind.HOLES:
                    self.logged[change.slot].append(change)
        self.layouts = {name: layout for name, layout in layouts.items() if layout}
        self.versions, self._users = defaultdict(list), None
        for name in self.layouts:
            self.versions[name.oid].append(name)

    @property
    def users(self):
        """By slot, the name, layout and layer of each version that has it."""
        if self._users is None:
            self._users = defaultdict(list)
            for name, layout in self.layouts.items():
                for layer, slot in enumerate(layout.slots[1:], 1):
                    self._users[slot].append((name, layout, layer))
        return self._users

    def blocks(self, slot, first, end):
        """The content of these blocks after a replay, and the checksums that they must have then."""
        start = (slot & 0xFFFFFFFF) // PAGE
        stored = durable_pages(self.file(f"{slot >> 32:08x}.pack"), start + first, start + end)
        side = durable_bytes(self.file(f"{slot >> 32:08x}.sums"), position_of(slot + first * PAGE), 4 * (end - first))
        pages, sums = list(stored), array("I", side)
        for change in self.logged.get(slot, ()):
            kind, begin = change.kind, change.first
            is_interrupted = kind is Kind.INTENT and (change.number, slot, begin) not in self._flushed
            for block in range(max(first, begin), min(end, begin + -(-change.length // PAGE))):
                at, own = block - first, block - begin
                if kind is Kind.PUNCH:
                    pages[at] = ZEROS
                elif not is_interrupted or checksums_of(memoryview(stored[at]))[0] == change.sums[own]:
                    sums[at] = change.sums[own]
                    if kind is Kind.DATA:
                        pages[at] = change.data[own * PAGE : (own + 1) * PAGE].ljust(PAGE, b"\0")
                    elif kind is not Kind.SUMS:
                        pages[at] = stored[at]
                elif pages[at] is stored[at] and checksums_of(memoryview(stored[at]))[0] != sums[at]:
                    sums[at] = UNKNOWN  # it is torn
        return b"".join(pages), sums

    def read(self, layout, offset, length):
        return read_layout(layout, offset, length, lambda *run: self.blocks(*run)[0])

    def bad_block(self, layout, first, end):
        """The first of these blocks that would lack its checksum or differ from it, or None."""
        layers = layout.layers[first : min(end, layout.size // PAGE)]
        for begin, stop, layer in layer_runs(layers) if layers else ():
            if layer != HOLE:
                data, sums = self.blocks(layout.slots[layer], first + begin, first + stop)
                if (found := checksums_of(memoryview(data))) != sums:
                    for block, (one, known) in enumerate(zip(found, sums, strict=True), first + begin):
                        if known not in (one, UNKNOWN):
                            return block
        return None


_wal_sums = cache(salvage._log_sums)


def _rows(database, wal):
    image = bytearray(database.read_durable() if database else b"")
    frames, committed = wal.read_durable() if wal else b"", {}
    if len(frames) > _WAL_HEADER.size:
        (size, salt), pending = _WAL_HEADER.unpack_from(frames), {}
        order, sums = ">" if frames[3] & 1 else "<", struct.unpack_from(">II", frames, 24)
        for at in range(_WAL_HEADER.size, len(frames) - _WAL_FRAME.size - size + 1, _WAL_FRAME.size + size):
            page, commits, its_salt = _WAL_FRAME.unpack_from(frames, at)
            if its_salt != salt or not page:
                break
            sums = _wal_sums(order, frames[at : at + 8] + frames[at + 24 : at + 24 + size], sums)
            if sums != struct.unpack_from(">II", frames, at + 16):  # a power cut has torn it
                break
            pending[page] = at + _WAL_FRAME.size
            if commits:
                committed |= pending
        image += bytes(max(0, max(committed, default=0) * size - len(image)))
        for page, at in committed.items():
            image[(page - 1) * size : page * size] = frames[at : at + size]
    if not any(image[:16]):
        return []
    image[18:20] = b"\1\1"  # it has no log any more
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.deserialize(image)
        if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'shards'").fetchall():
            return []
        found = connection.execute(f"SELECT {records.NAME}, {records.ROW}, checksum FROM shards").fetchall()
    return list(map(records.read_shard, found))


class Version:
    """A stored version of a shard, with the ``pieces`` that the replay of the small-write log would write to it."""

    def __init__(self, disk, name, layout, pieces=()):
        self.disk, self.name, self.layout, self._pieces = disk, name, layout, pieces

    def read(self, offset, length):
        data = self.disk.read(self.layout, offset, length)
        if self._pieces:
            data = bytearray(data)
            for at, piece in self._pieces:
                if (begin := max(at, offset)) < (end := min(at + len(piece), offset + length)):
                    data[begin - offset : end - offset] = piece[begin - at : end - at]
        return data


class StoredNode:
    """All disks that a node has ever had, and its small-write log."""

    def __init__(self, host, base):
        self.host, self.base, self.disks = host, base, {}
        self._strips = {}  # by path: its edition, its first bytes, the end of its entries, and those

    def disk(self, directory):
        return self.disks.get(directory) or self.disks.setdefault(directory, StoredDisk(self.host, directory))

    def file(self, name):
        return durable_file(self.host, f"{self.base}/{name}")

    def versions(self, oid):
        """The live version first."""
        found = []
        for disk in self.disks.values():
            for name in disk.refresh().versions.get(oid, ()):
                layout, pieces = disk.layouts[name], ()
                if name.shard >= 0 and name.epoch == LIVE:
                    new, pieces = self._redone(name.key)
                    layout = disk.layouts.get(spare_name(name.key, new), layout) if new else layout
                found.append(Version(disk, name, layout, pieces))
        return sorted(found, key=lambda version: version.name.epoch != LIVE)

    def has_undo(self, record):
        entries = (one for name in ("strip_log0", "strip_log1") for one in self._entries(name))
        return any(key == record.key and change and change.record.number == record.number for _, key, change in entries)

    def _redone(self, key):
        """The staged content that a replay would put in place, or 0, and what it would write then."""
        new, pieces = 0, []
        for entries in sorted(
            filter(None, map(self._entries, ("strip_log0", "strip_log1"))), key=lambda one: one[0][0]
        ):
            for _, its_key, change in entries:
                if its_key != key:
                    continue
                if change is None or change.staged is not None:
                    new, pieces = change.staged.new if change else 0, []
                else:
                    pieces += change.pieces
        return new, pieces

    def _entries(self, name):
        """The number of each entry, the key of its shard if it counts for a replay, and its change or None."""
        file = self.file(name)
        former, known, end, entries = self._strips.get(name, (None, b"", 0, []))
        if edition(file) != former:
            if (head := durable_bytes(file, 0, UNIT_BYTES)) != known:  # it has been emptied
                end, entries = 0, []
            while (entry := _entry_at(file, end)) is not None and entry.use == _ENTRY.unpack_from(head)[1]:
                end, key = end + len(entry), ShardKey(entry.oid, entry.index)
                change = CodedChange.unpack(key, entry.data) if entry.kind is JournalKind.UNDO else None
                entries.append((entry.number, key if change or entry.kind is JournalKind.FORGET else None, change))
            self._strips[name] = edition(file), head, end, entries
        return entries


def _entry_at(file, offset):
    length, _ = _ENTRY.unpack(durable_bytes(file, offset, _ENTRY.size))
    with suppress(ProtocolError):
        return JournalEntry.unpack(durable_bytes(file, offset, entry_bytes(length % (1 << 24))))
    return None
