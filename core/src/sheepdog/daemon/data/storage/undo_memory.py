"""The undo state that a node keeps for its erasure-coded shards, and its encoding in a journal.

Each object has one undo *record*, with the shard's bytes from before the last change. The low-water marks of the
primaries and the recorded decisions distinguish a complete change from an interrupted one (see ``striped_undo``). The
node has two instances of this state. The event loop answers other nodes from one. The journal has the other, and writes
a ``snapshot`` of it at the start of each file, so that it can empty the previous file.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from struct import Struct
from typing import NamedTuple

from sheepdog.contracts.store import Buffer, ShardKey, Staged
from sheepdog.model.journal_entry import JournalEntry, JournalKind
from sheepdog.model.node import NodeId

RECORDS_MAX = 1 << 16
RECORD_BYTES_MAX = 64 << 20  # of all old bytes; above this, the records of complete changes are dropped
KEPT_MAX = 1 << 14
MARKS_MAX = 1 << 10  # one for each start of each primary
NODE_PACKED_BYTES = 40
COUNT_MASK = 0xFFFFFFFF

# number, epoch, start of the primary, its low-water mark, count of pieces, count of nodes, flags
_RECORD = Struct("<QIIIHBB")
# The flags: the entry also has the new data; the shard has the whole change; the change exchanged the whole content,
# and the numbers of both contents follow; its rollback has begun.
_REDO, _WHOLE, _EXCHANGE, _UNDOING = 1, 2, 4, 8
_PIECE = Struct("<QI")
_PAIR = Struct("<QQ")
_COUNTS = Struct("<II")
_COUNT = Struct("<I")
_MISSED = Struct("<QQI")  # an oid, and its ``Missed``

_NAMES = Struct("<QQ")
Pieces = tuple[tuple[int, Buffer], ...]  # (offset, bytes) within one shard


def _size_of(pieces: Pieces) -> int:
    size = 0
    for _, data in pieces:  # called ten times for each change, mostly for one piece, so a generator would be slower
        size += len(data)
    return size


class Record(NamedTuple):
    """The undo record of one change of an erasure-coded shard."""

    number: int
    epoch: int
    start: int  # of the process that made the change: seconds since 1970, or any other count that grows
    key: ShardKey
    pieces: Pieces
    nodes: tuple[NodeId, ...]  # all nodes that the change was sent to
    whole: bool = True  # the shard has the whole change; otherwise it may have a part
    exchange: Staged | None = None  # in place of pieces: the store keeps the shard's whole old content
    undoing: bool = False  # a rollback has begun. Other nodes may have finished theirs, so the change can never stay

    @property
    def age(self) -> tuple[int, int, int]:
        """A value by which the changes of one object sort from the oldest to the newest."""
        return self.epoch, self.start, self.number & COUNT_MASK

    @property
    def size_bytes(self) -> int:
        """The number of old bytes that are kept."""
        return _size_of(self.pieces)

    def pack(self, low_water: int, new: Pieces = (), *, redo: bool = False) -> bytes:
        """Encodes the record as the data of a journal entry.

        :param new: the pieces after the change, if a replay is to apply it as well.
        :param redo: a replay is to make the exchange.
        """
        head = (self.number, self.epoch, self.start, low_water & COUNT_MASK)
        flags = (_REDO if new or redo else 0) | (_WHOLE if self.whole else 0) | (_EXCHANGE if self.exchange else 0)
        flags |= _UNDOING if self.undoing else 0
        parts: list[Buffer] = [_RECORD.pack(*head, len(self.pieces), len(self.nodes), flags)]
        for offset, old in self.pieces:
            parts.append(_PIECE.pack(offset, len(old)))
        parts += map(NodeId.pack, self.nodes)
        if self.exchange is not None:
            parts.append(_NAMES.pack(self.exchange.new, self.exchange.old))
        for _, data in self.pieces + new:
            parts.append(data)
        return b"".join(parts)


def unpack_nodes(data: Buffer, at: int, count: int) -> tuple[NodeId, ...]:
    """``count`` nodes, packed one after the other from ``at`` on."""
    return tuple(
        NodeId.unpack(bytes(data[place : place + NODE_PACKED_BYTES]))
        for place in range(at, at + count * NODE_PACKED_BYTES, NODE_PACKED_BYTES)
    )


class Missed(NamedTuple):
    """A decision on an interrupted change, made while one of its nodes was absent.

    If the change stays, that node may lack it. If it was rolled back, that node may have it, and only the marks of the
    others show that it must roll back too. So the journal outlasts a clean stop while it has such a decision.
    """

    number: int  # of the change that stays; 0 after a rollback
    epoch: int  # of the decision


class CodedChange(NamedTuple):
    """A change of one erasure-coded shard: its undo record, the primary's low-water mark, and the new bytes."""

    record: Record
    low_water: int
    pieces: Pieces
    staged: Staged | None = None  # in place of pieces: the new content of the whole shard
    discards: bool = False  # the pieces are zeros that need no space

    @property
    def size_bytes(self) -> int:
        return _size_of(self.pieces)

    @classmethod
    def unpack(cls, key: ShardKey, data: Buffer) -> CodedChange:
        """Decodes the data of a verified journal entry. The result has new bytes only if the entry has."""
        number, epoch, start, low_water, piece_count, node_count, flags = _RECORD.unpack_from(data)
        at = _RECORD.size
        places = [_PIECE.unpack_from(data, at + index * _PIECE.size) for index in range(piece_count)]
        at += piece_count * _PIECE.size
        nodes = unpack_nodes(data, at, node_count)
        at += node_count * NODE_PACKED_BYTES
        exchange = None
        if flags & _EXCHANGE:
            exchange = Staged(key, *_NAMES.unpack_from(data, at))
            at += _NAMES.size
        pieces: list[tuple[int, Buffer]] = []
        for offset, length in places * (2 if flags & _REDO else 1):
            pieces.append((offset, bytes(data[at : at + length])))
            at += length
        old, new = tuple(pieces[:piece_count]), tuple(pieces[piece_count:])
        whole, undoing = bool(flags & (_REDO | _WHOLE)), bool(flags & _UNDOING)
        record = Record(number, epoch, start, key, old, nodes, whole, exchange, undoing)
        return cls(record, low_water, new, exchange if flags & _REDO else None)


class UndoMemory:
    """The undo records, and the marks that say which changes are complete. Not thread-safe."""

    def __init__(self) -> None:
        self.records: dict[int, Record] = {}  # by oid, in the order in which they were added
        self.marks: dict[int, int] = {}  # upper half of a number -> every smaller count is complete
        self.kept: dict[int, int] = {}  # oid -> the last change that was decided to stay
        self.missed: dict[int, Missed] = {}  # by oid, until an epoch is clean
        self.freed: list[tuple[ShardKey, int]] | None = None
        """If a caller sets a list, it gets the old contents of dropped records, which the store may release."""
        self._exchanges: dict[int, None] = {}  # objects whose records are of whole contents
        self._bytes = 0

    def note(self, record: Record, low_water: int) -> None:
        """Records a change that begins. It replaces the object's previous one, which is complete or decided."""
        self.mark(record.number >> 32, low_water)
        before = self.records.get(record.key.oid)
        if before is not None and before.number == record.number:
            # A replay finds it in the older file, and in the snapshot of the newer one.
            self._bytes -= before.size_bytes
        elif before is not None:
            # A node that has only the previous change may ask about it after this one is rolled back.
            self.keep(record.key.oid, before.number)
        self.records[record.key.oid] = record
        if record.exchange is not None:
            self._exchanges[record.key.oid] = None
        self._bytes += record.size_bytes
        if self._bytes <= RECORD_BYTES_MAX and len(self.records) <= RECORDS_MAX:
            return
        for other in list(self.records.values()):
            if self._bytes <= RECORD_BYTES_MAX // 2 and len(self.records) <= RECORDS_MAX // 2:
                break
            if other.whole and self.complete(other.key.oid, other.number):
                self.drop(other.key.oid)

    def mark(self, primary: int, low_water: int) -> None:
        """Records that every change of that primary with a smaller count is complete."""
        before = self.marks.pop(primary, None)  # moves the primary to the end of the eviction order
        if before is not None and (before - low_water) & COUNT_MASK < 0x80000000:
            low_water = before  # a delayed change must not lower the mark
        self.marks[primary] = low_water
        if len(self.marks) > MARKS_MAX:
            del self.marks[next(iter(self.marks))]

    def finish(self, key: ShardKey, number: int) -> None:
        """Records that the shard has the whole change."""
        record = self.records.get(key.oid)
        if record is not None and record.key == key and record.number == number:
            self.records[key.oid] = record._replace(whole=True)

    def doubt(self, key: ShardKey, number: int) -> None:
        """Records that a rollback has begun, so the shard may have only a part of the change."""
        record = self.records.get(key.oid)
        if record is not None and record.key == key and record.number == number:
            self.records[key.oid] = record._replace(whole=False, undoing=True)

    def drop(self, oid: int) -> None:
        """Drops the object's record, so that its last change cannot be rolled back."""
        record = self.records.pop(oid, None)
        if record is not None:
            self._bytes -= record.size_bytes
            if record.exchange is not None:
                del self._exchanges[oid]
                if self.freed is not None:
                    self.freed.append((record.key, record.exchange.old))

    def drop_complete_exchanges(self) -> None:
        """Drops the records of the exchanges that are known to be complete."""
        for oid in list(self._exchanges):
            if self.is_obsolete(self.records[oid]):
                self.drop(oid)

    def keep(self, oid: int, number: int, missed_in: int = 0) -> None:
        """Records the decision that the change stays, and drops the object's undo record.

        :param missed_in: the epoch of the decision if it is ``Missed``, and otherwise 0.
        """
        self.drop(oid)
        self._remember(oid, number)
        if missed_in:
            self.missed[oid] = Missed(number, missed_in)

    def rolled_back(self, oid: int, missed_in: int) -> Missed:
        """Records a rollback that a node has missed, and returns the object's decision. A kept change has priority."""
        if not (oid in self.missed and self.missed[oid].number):
            self.missed[oid] = Missed(0, missed_in)
        return self.missed[oid]

    def forget_missed(self, clean_epoch: int) -> None:
        """Drops the decisions up to a clean epoch, because no rebuild uses the shards from before it."""
        self.missed = {oid: missed for oid, missed in self.missed.items() if missed.epoch > clean_epoch}

    def _remember(self, oid: int, number: int) -> None:
        self.kept.pop(oid, None)
        if len(self.kept) >= KEPT_MAX:
            del self.kept[next(iter(self.kept))]
        self.kept[oid] = number

    def complete(self, oid: int, number: int) -> bool:
        """Whether the change is known to be complete, or was decided to stay."""
        if self.kept.get(oid) == number or (oid in self.missed and self.missed[oid].number == number):
            return True
        mark = self.marks.get(number >> 32)
        return mark is not None and 0 < ((mark - number) & COUNT_MASK) < 0x80000000

    def is_obsolete(self, record: Record) -> bool:
        """Whether the record may be dropped.

        It stays during a rollback, because the change seems complete once its sender stops waiting for a failed one.
        """
        return not record.undoing and self.complete(record.key.oid, record.number)

    # ---- in a journal

    def take(self, entry: JournalEntry) -> None:
        """Applies a journal entry. The caller passes the entries in their order."""
        if entry.kind is JournalKind.UNDO:
            change = CodedChange.unpack(ShardKey(entry.oid, entry.index), entry.data)
            self.note(change.record, change.low_water)
        elif entry.kind is JournalKind.DONE:
            noted = self.doubt if entry.create else self.finish
            noted(ShardKey(entry.oid, entry.index), entry.offset)
        elif entry.kind is JournalKind.DROPPED:
            self.drop(entry.oid)
        elif entry.kind is JournalKind.COMPLETE:
            marks, kept = _COUNTS.unpack_from(entry.data)
            end = _COUNTS.size + (marks + kept) * _PAIR.size
            pairs = list(_PAIR.iter_unpack(entry.data[_COUNTS.size : end]))
            for primary, low_water in pairs[:marks]:
                self.mark(primary, low_water)
            # Only a snapshot has both kinds. Its decisions may be older than the records that the previous file has,
            # and a crash may have cut off the entries that repeat those.
            for oid, number in pairs[marks:]:
                (self._remember if marks else self.keep)(oid, number)
            if len(entry.data) > end:
                (count,), end = _COUNT.unpack_from(entry.data, end), end + _COUNT.size
                for oid, number, epoch in _MISSED.iter_unpack(entry.data[end : end + count * _MISSED.size]):
                    self.missed[oid] = Missed(number, epoch)

    def snapshot(self, without: Container[int] = ()) -> Iterator[tuple[JournalKind, ShardKey, bytes]]:
        """Yields entries that restore this state. Drops the records of complete changes first.

        :param without: the objects whose records are left out.
        """
        for record in list(self.records.values()):
            if self.is_obsolete(record):
                self.drop(record.key.oid)
        if self.marks or self.kept or self.missed:
            yield JournalKind.COMPLETE, ShardKey(0), pack_known(self.marks, self.kept, self.missed)
        for record in self.records.values():
            if record.key.oid not in without:
                yield JournalKind.UNDO, record.key, record.pack(self.marks.get(record.number >> 32, 0))

    def copy(self) -> UndoMemory:
        """An independent copy of this state."""
        made = UndoMemory()
        made.records, made.marks, made.kept = dict(self.records), dict(self.marks), dict(self.kept)
        made.missed, made._bytes, made._exchanges = dict(self.missed), self._bytes, dict(self._exchanges)
        return made


def pack_known(marks: dict[int, int], kept: dict[int, int], missed: Mapping[int, Missed] | None = None) -> bytes:
    """The data of an entry with low-water marks and decisions."""
    parts = [_COUNTS.pack(len(marks), len(kept))]
    parts += (_PAIR.pack(*pair) for pairs in (marks, kept) for pair in pairs.items())
    if missed:
        parts += _COUNT.pack(len(missed)), *(_MISSED.pack(oid, *one) for oid, one in missed.items())
    return b"".join(parts)
