"""Encodes and decodes the stored form of accounts, containers and objects, without I/O.

It is that of the original's HTTP service, field by field, so that either serves what the other wrote. Three kinds of
hypervolumes hold everything:

* ``ACCOUNT``: one *bnode* for each container;
* ``ACCOUNT/CONTAINER``: one *onode* for each object, with the data of a small one;
* ``ACCOUNT/CONTAINER/allocator``: the data of large objects; its block 0 says which blocks are free.

Bnodes and onodes are stored in the block given by the hash of the name, or in the next free one (``slot_of``).

The original leaves parts of these blocks unused, and our additional data is stored there. Its formats reveal whether
the original has changed the rest of the block since, and the data is then ignored.

* A bnode is followed by a *journal page* (``Page``): which onodes are being changed, and which were changed last.
* An onode's header ends with an *addition*: MD5, content type and other metadata, and the number of the change that
  made it.
* A *private record* has a name that begins with a NUL, so the original takes its block for a deleted entry. The stored
  index and the settings of a bucket are such records.
"""

from __future__ import annotations

import json
import zlib
from dataclasses import dataclass, field
from struct import Struct, pack, unpack_from
from typing import Any, Final

from sheepdog.api import Buffer, sd_hash

BLOCK_BYTES: Final = 4 * 1024 * 1024
PAGE_BYTES: Final = 4096
ONODE_BYTES: Final = 4096
INLINE_BYTES_MAX: Final = BLOCK_BYTES - ONODE_BYTES
CONTAINER_NAME_BYTES_MAX: Final = 255
OBJECT_NAME_BYTES_MAX: Final = 1024  # fills the field; the SHA-1 after it is never set, and ends the name
EXTENTS_MAX: Final = INLINE_BYTES_MAX // 24
SLOTS: Final = 1 << 32

HIDDEN: Final = b"\xff"
"""The first byte of internal names. Clients' names are UTF-8, which never contains this byte."""

PRIVATE: Final = b"\0sdx/"
"""First bytes of the names of private records."""

INCOMPLETE: Final = 1
COMPLETE: Final = 2


class Damaged(Exception):
    """The bytes are not a valid record of the expected kind."""


def slot_of(name: bytes) -> int:
    """The block where the search for a name begins."""
    return sd_hash(name) % SLOTS


# ---- onodes

_ONODE = Struct("<1024s24sQQQIIQBB")
_EXTENT = Struct("<QQQ")
_ADDITION = Struct("<4sIQQQQ16sI")  # magic, length of the text, change, size, mtime, nanoseconds, MD5, parts
_ADDITION_AT = 1096
_ADDITION_MAGIC = b"sdx1"
METADATA_BYTES_MAX: Final = ONODE_BYTES - _ADDITION_AT - _ADDITION.size


@dataclass(frozen=True, slots=True)
class Extent:
    """Consecutive blocks of the allocator's volume, of which the first ``length`` bytes are used."""

    start: int
    count: int
    length: int


@dataclass(frozen=True, slots=True)
class Onode:
    """An object, without the data of a small one.

    :param created: seconds since 1970.
    :param modified: nanoseconds since 1970; the original knows whole seconds.
    :param allocator: vid of the volume that the extents lie in.
    :param extents: empty for an inline object.
    :param change: number of the change that made this version; 0 where the original did.
    :param md5: of the data, or of the parts' MD5s where ``parts`` is not 0; empty if unknown.
    :param metadata: text by key; what the keys mean is up to the protocols.
    """

    name: bytes
    size: int = 0
    created: int = 0
    modified: int = 0
    allocator: int = 0
    extents: tuple[Extent, ...] = ()
    inline: bool = True
    complete: bool = True
    change: int = 0
    md5: bytes = b""
    parts: int = 0
    metadata: dict[str, Any] = field(default_factory=dict)  # Any: what JSON carries

    @property
    def hidden(self) -> bool:
        """Whether the onode is internal, and invisible to clients."""
        return self.name.startswith(HIDDEN)

    @property
    def etag(self) -> str:
        """What changes with the content. Without a dash it is the MD5 of the data."""
        if self.md5:
            return self.md5.hex() + (f"-{self.parts}" if self.parts else "")
        return f"{self.modified // 10**9:x}-{self.size:x}"

    def pack(self, oid: int) -> bytes:
        """The header, and the extents if there are any; inline data follows.

        :param oid: the id of the onode's own block.
        :raises ValueError: the metadata takes more than ``METADATA_BYTES_MAX`` bytes.
        """
        seconds, nanoseconds = divmod(self.modified, 10**9)
        text = pack_metadata(self.metadata)
        if len(text) > METADATA_BYTES_MAX:
            raise ValueError(f"{len(text)} bytes of metadata exceed the limit of {METADATA_BYTES_MAX}")
        header = _ONODE.pack(
            self.name, b"", self.size, self.created, seconds, self.allocator, len(self.extents), oid, self.inline,
            COMPLETE if self.complete else INCOMPLETE,
        )  # fmt: skip
        addition = _ADDITION.pack(
            _ADDITION_MAGIC, len(text), self.change, self.size, seconds, nanoseconds, self.md5, self.parts
        )
        packed = (header.ljust(_ADDITION_AT, b"\0") + addition + text).ljust(ONODE_BYTES, b"\0")
        return packed + b"".join(_EXTENT.pack(one.start, one.count, one.length) for one in self.extents)


def pack_metadata(metadata: dict[str, Any]) -> bytes:  # Any: what JSON carries
    """The stored form of the metadata."""
    if not metadata:
        return b""
    return json.dumps(metadata, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "surrogatepass")


def extents_bytes(header: Buffer) -> int:
    """How many bytes of extents follow an onode's header."""
    count: int = _ONODE.unpack_from(header)[6]
    return 0 if header[1088] else count * _EXTENT.size


def unpack_onode(block: Buffer) -> Onode | None:
    """The onode at the beginning of a block; ``None`` for one that was deleted.

    :param block: the header, and the extents if there are any.
    :raises Damaged: there is no onode, or some extents are missing.
    """
    if not block[0]:
        return None
    raw, _, size, created, seconds, allocator, count, _, inline, state = _ONODE.unpack_from(block)
    name = raw.split(b"\0", 1)[0]
    if inline > 1 or state not in (INCOMPLETE, COMPLETE) or (inline and size > INLINE_BYTES_MAX):
        raise Damaged(f"no object: inline {inline}, state {state}, {size} bytes")
    extents: tuple[Extent, ...] = ()
    if not inline and count:
        end = ONODE_BYTES + count * _EXTENT.size
        if count > EXTENTS_MAX or len(block) < end:
            raise Damaged(f"an object of {count} extents in {len(block)} bytes")
        extents = tuple(Extent(*one) for one in _EXTENT.iter_unpack(block[ONODE_BYTES:end]))
        if sum(one.length for one in extents) != size or any(one.length > one.count * BLOCK_BYTES for one in extents):
            raise Damaged(f"{size} bytes in extents that hold another number")
    magic, length, change, same_size, same_seconds, nanoseconds, md5, parts = _ADDITION.unpack_from(block, _ADDITION_AT)
    known = magic == _ADDITION_MAGIC and (same_size, same_seconds) == (size, seconds) and length <= METADATA_BYTES_MAX
    if not known:
        return Onode(name, size, created, seconds * 10**9, allocator, extents, bool(inline), state == COMPLETE)
    at = _ADDITION_AT + _ADDITION.size
    metadata = {}
    if length:
        try:
            metadata = json.loads(bytes(block[at : at + length]).decode("utf-8", "surrogatepass"))
        except ValueError as error:
            raise Damaged(f"metadata of an object: {error}") from None
    return Onode(
        name, size, created, seconds * 10**9 + nanoseconds, allocator, extents, bool(inline), state == COMPLETE,
        change, md5 if any(md5) else b"", parts, metadata,
    )  # fmt: skip


# ---- containers

_BNODE = Struct("<256sQQQ")
_PAGE = Struct("<8sQQQQIHH")  # magic, count, bytes, generation, created, hidden, pending, log
_PAGE_AT = 512
_PAGE_MAGIC = b"sdhttp01"
_PENDING = Struct("<IIIIQQ")
_PENDING_AT = _PAGE_AT + _PAGE.size
PENDING_MAX: Final = 32
_LOG_AT = _PENDING_AT + PENDING_MAX * _PENDING.size
_SUM_AT = PAGE_BYTES - 4
LOG_MAX: Final = (_SUM_AT - _LOG_AT) // 4
LOG_MEMORY_MAX: Final = 16 * 1024  # more than the 10,000 parts that one change can remove
NO_SLOT: Final = -1
_LAST = SLOTS - 1  # stands for NO_SLOT too, unless a flag says that the last slot is meant
_EXISTED, _REMOVES, _HIDDEN, _GARBAGE_LAST, _SOURCE_LAST = 1, 2, 4, 8, 16


@dataclass(frozen=True, slots=True)
class Pending:
    """A change of one onode that has begun. If it is interrupted, the next hold of the directory resolves it.

    :param slot: of the onode.
    :param garbage: slot of the hidden onode that gets the blocks which the old version does not need any more.
    :param source: slot of the hidden onode whose blocks the new version takes over.
    :param change: the number of the change, which the new version also stores.
    :param size: bytes of the old version, ``None`` when there was none that clients see.
    :param removes: there is no new version.
    :param hidden: clients do not see the onode, so it does not count.
    """

    slot: int
    change: int
    size: int | None = None
    garbage: int = NO_SLOT
    source: int = NO_SLOT
    removes: bool = False
    hidden: bool = False

    @property
    def simple(self) -> bool:
        """Whether the change writes one visible onode and nothing else."""
        return self.garbage == self.source == NO_SLOT and not self.hidden

    def pack(self) -> bytes:
        flags = (self.size is not None) * _EXISTED | self.removes * _REMOVES | self.hidden * _HIDDEN
        flags |= (self.garbage == _LAST) * _GARBAGE_LAST | (self.source == _LAST) * _SOURCE_LAST
        return _PENDING.pack(self.slot, self.garbage % SLOTS, self.source % SLOTS, flags, self.size or 0, self.change)

    @classmethod
    def unpack_from(cls, page: Buffer, at: int) -> Pending:
        slot, garbage, source, flags, size, change = _PENDING.unpack_from(page, at)
        garbage = NO_SLOT if garbage == _LAST and not flags & _GARBAGE_LAST else garbage
        source = NO_SLOT if source == _LAST and not flags & _SOURCE_LAST else source
        old = size if flags & _EXISTED else None
        return cls(slot, change, old, garbage, source, bool(flags & _REMOVES), bool(flags & _HIDDEN))


@dataclass(slots=True)
class Page:
    """A container's entry in its account: the bnode, followed by the journal. It is the first page of a block.

    :param count: objects that clients see; ``used`` their bytes.
    :param generation: grows by one with each entry of ``log``, the slots of the last changes, newest last. The last
        ``LOG_MAX`` entries are stored.
    :param hidden: not less than the number of onodes that clients do not see.
    :param ours: false if the original wrote it last, and then only ``count`` and ``used`` are known.
    """

    name: bytes
    count: int = 0
    used: int = 0
    created: int = 0
    generation: int = 0
    hidden: int = 0
    pending: dict[int, Pending] = field(default_factory=dict)  # by number of the change
    log: list[int] = field(default_factory=list)
    ours: bool = True

    def note(self, slot: int) -> None:
        """Logs a change of the onode in that slot."""
        self.generation += 1
        self.log.append(slot)
        if len(self.log) > 2 * LOG_MEMORY_MAX:
            del self.log[:-LOG_MEMORY_MAX]

    def count_change(self, record: Pending, size: int | None) -> None:
        """Adds the change to the totals. :param size: of the object afterwards, ``None`` if there is none."""
        if not record.hidden:
            self.count = max(self.count + (size is not None) - (record.size is not None), 0)
            self.used = max(self.used + (size or 0) - (record.size or 0), 0)

    def changed_since(self, generation: int) -> dict[int, int] | None:
        """For each slot that has changed after ``generation``, the generation of its last change.

        ``None`` if the log does not reach back so far.
        """
        missed = self.generation - generation
        if not 0 <= missed <= len(self.log):
            return None
        return {slot: at for at, slot in enumerate(self.log[len(self.log) - missed :], generation + 1)}

    def pack(self, oid: int) -> bytes:
        """The page. :param oid: of the block."""
        page = bytearray(PAGE_BYTES)
        log = self.log[-LOG_MAX:]
        _BNODE.pack_into(page, 0, self.name, self.count, self.used, oid)
        _PAGE.pack_into(
            page, _PAGE_AT, _PAGE_MAGIC, self.count, self.used, self.generation, self.created,
            max(self.hidden, 0), len(self.pending), len(log),
        )  # fmt: skip
        for at, one in enumerate(self.pending.values()):
            page[_PENDING_AT + at * _PENDING.size : _PENDING_AT + (at + 1) * _PENDING.size] = one.pack()
        packed = pack(f"<{len(log)}I", *log)
        page[_LOG_AT : _LOG_AT + len(packed)] = packed
        page[_SUM_AT:] = zlib.crc32(page[_PAGE_AT:_SUM_AT]).to_bytes(4, "little")
        return bytes(page)


def unpack_page(page: Buffer) -> Page | None:
    """The container; ``None`` for one that was deleted."""
    if not page[0]:
        return None
    raw, count, used, _ = _BNODE.unpack_from(page)
    name = raw.split(b"\0", 1)[0]
    magic, same_count, same_used, generation, created, hidden, pending, log = _PAGE.unpack_from(page, _PAGE_AT)
    if (
        magic != _PAGE_MAGIC
        or (same_count, same_used) != (count, used)
        or zlib.crc32(page[_PAGE_AT:_SUM_AT]) != int.from_bytes(page[_SUM_AT:PAGE_BYTES], "little")
    ):
        return Page(name, count, used, ours=False)
    records = [Pending.unpack_from(page, _PENDING_AT + at * _PENDING.size) for at in range(pending)]
    slots = list(unpack_from(f"<{log}I", page, _LOG_AT))
    return Page(name, count, used, created, generation, hidden, {one.change: one for one in records}, slots)


# ---- private records

_RECORD_AT = 64
_RECORD = Struct(f"<{_RECORD_AT}sI")  # name, length of the compressed content that follows


def pack_record(name: bytes, content: bytes) -> bytes:
    """A private record as it is stored."""
    assert name.startswith(PRIVATE) and len(name) < _RECORD_AT, name
    packed = zlib.compress(content, 1)
    return _RECORD.pack(name, len(packed)) + packed


def record_bytes(head: Buffer) -> int:
    """The length of the private record with this header."""
    length: int = _RECORD.unpack_from(head)[1]
    return min(_RECORD.size + length, BLOCK_BYTES)


def unpack_record(block: Buffer) -> bytes:
    """The content of a private record.

    :raises Damaged: it does not match its checksum.
    """
    try:
        return zlib.decompress(block[_RECORD.size : record_bytes(block)])
    except zlib.error as error:
        raise Damaged(f"a private record: {error}") from None


# ---- free space

_TABLE = Struct("<QQ")
_DESCRIPTOR = Struct("<QQ")
_INTENT = Struct("<8sIIQQQ")  # magic, kind, slot, change, start, count
_INTENT_MAGIC = b"sdalloc1"
INTENT_AT: Final = BLOCK_BYTES - PAGE_BYTES
DESCRIPTORS_MAX: Final = (INTENT_AT - _TABLE.size) // _DESCRIPTOR.size


class FreeTable:
    """Which blocks of an allocator's volume are free: runs in descending order of their first block, as stored."""

    def __init__(self, used: int = 0, runs: list[tuple[int, int]] | None = None) -> None:
        self.used = used
        self.runs = runs if runs is not None else [(1, SLOTS - 1)]

    def pack(self) -> bytes:
        """As it is stored from the beginning of block 0 on."""
        return _TABLE.pack(self.used, len(self.runs)) + b"".join(_DESCRIPTOR.pack(*run) for run in self.runs)

    @classmethod
    def stored_bytes(cls, head: Buffer) -> int:
        """The length of the table with this header.

        :raises Damaged: the header is invalid.
        """
        count: int = _TABLE.unpack_from(head)[1]
        if count > DESCRIPTORS_MAX:
            raise Damaged(f"a table of free space with {count} entries")
        return _TABLE.size + count * _DESCRIPTOR.size

    @classmethod
    def unpack(cls, data: Buffer) -> FreeTable:
        """:raises Damaged: the entries are out of order."""
        used, count = _TABLE.unpack_from(data)
        runs = list(_DESCRIPTOR.iter_unpack(data[_TABLE.size : _TABLE.size + count * _DESCRIPTOR.size]))
        end = SLOTS
        for start, length in runs:
            if not length or not 0 < start <= end - length:
                raise Damaged(f"free space: blocks {start}+{length} before block {end}")
            end = start
        return cls(used, runs)

    def allocate(self, count: int, *, after: int = 0) -> tuple[int, int]:
        """Allocates at most ``count`` consecutive blocks, and returns the first block and their number.

        :param after: the preferred first block, used if a free run starts there, so that objects stay contiguous.
        :raises ValueError: nothing is free.
        """
        index = next((at for at, (start, _) in enumerate(self.runs) if after and start == after), -1)
        if index < 0:
            # the lowest run that has more than enough; else the longest one
            fitting = [at for at, (_, length) in enumerate(self.runs) if length > count]
            if not fitting and not self.runs:
                raise ValueError("no block is free")
            index = fitting[-1] if fitting else max(range(len(self.runs)), key=lambda at: self.runs[at][1])
        start, length = self.runs[index]
        taken = min(count, length)
        self.used += taken
        if taken == length:
            del self.runs[index]
        else:
            self.runs[index] = (start + taken, length - taken)
        return start, taken

    def free(self, start: int, count: int) -> None:
        """Frees the blocks. Blocks that are already free stay free."""
        end = start + count
        low, high = start, end
        kept: list[tuple[int, int]] = []
        before = 0
        for first, length in self.runs:
            last = first + length
            if last < low or first > high:
                kept.append((first, length))
                continue
            before += max(min(last, end) - max(first, start), 0)
            low, high = min(low, first), max(high, last)
        kept.append((low, high - low))
        kept.sort(reverse=True)
        self.runs = kept
        self.used = max(self.used - count + before, 0)


@dataclass(frozen=True, slots=True)
class Intent:
    """The record of a change of the free table in progress, from which the next hold recovers after a crash.

    :param frees: the blocks of a hidden onode are freed and it is removed. Otherwise blocks are allocated for one.
    :param slot: of that onode, ``change`` its number.
    """

    frees: bool
    slot: int
    change: int
    start: int = 0
    count: int = 0

    def pack(self) -> bytes:
        packed = _INTENT.pack(_INTENT_MAGIC, self.frees, self.slot, self.change, self.start, self.count)
        return packed + zlib.crc32(packed).to_bytes(4, "little")


def unpack_intent(data: Buffer) -> Intent | None:
    """The stored intent, or ``None`` if no change is in progress."""
    magic, frees, slot, change, start, count = _INTENT.unpack_from(data)
    checksum = int.from_bytes(data[_INTENT.size : _INTENT.size + 4], "little")
    if magic != _INTENT_MAGIC or zlib.crc32(data[: _INTENT.size]) != checksum:
        return None
    return Intent(bool(frees), slot, change, start, count)


NO_INTENT: Final = bytes(_INTENT.size + 4)
