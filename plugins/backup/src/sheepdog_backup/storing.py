"""Stores the blocks of one snapshot, and reads only those in which it differs from a snapshot that is stored.

An object with the same owner in two states has the same content. For any other object, a thin cluster can report which
ranges have changed. Only these are read, and they are stored as a patch to the earlier block (``blocks``).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from typing import NamedTuple

from sheepdog.api import TagNotFound
from sheepdog_backup.blocks import (
    EMPTY,
    Block,
    Patch,
    apply_patch,
    pack_list,
    pack_patch,
    patches_to_keep,
    unpack_list,
)
from sheepdog_backup.cluster import Source, SourceOfChanges, State, exists, span
from sheepdog_backup.manifests import BLOCK_BYTES_MAX, GROUP, Backup
from sheepdog_backup.ranges import Range, joined
from sheepdog_backup.vault import VERSION_EXTENDED, Damaged, Vault, require_version

logger = logging.getLogger(__name__)

ZEROS = bytes(BLOCK_BYTES_MAX)
OWNER_BYTES = 4

Progress = Callable[[int, int], None]
"""Receives the bytes processed so far, and the total."""


class Base(NamedTuple):
    """A snapshot, and the record that was made of exactly that one; it may be unfinished."""

    state: State
    backup: Backup


class _Map(NamedTuple):
    backup: Backup
    owners: bytes


class _ChangedBlock(NamedTuple):
    """A block that has to be stored. It equals ``old`` outside ``ranges``, which count from the start of the block."""

    owner: int
    object_index: int
    offset: int  # in the object
    length: int
    old: Block
    ranges: Sequence[Range]


class Storing:
    """Stores the blocks of one run. Threads may store different states at once."""

    def __init__(self, vault: Vault, source: Source, progress: Progress, transfers: int, *, read_all: bool) -> None:
        """:param read_all: objects are read and stored as a whole, whatever the source says of their changes."""
        self._vault = vault
        self._source = source
        self._changes = source.changes if isinstance(source, SourceOfChanges) and not read_all else None
        self._extended = False  # the repository has the version that patches need
        self._progress = progress
        self._blocks = ThreadPoolExecutor(transfers, "transfer")
        self._lock = threading.Lock()
        self._done = 0
        self.stopped = False
        """Once this is set, whatever would store another block raises ``CancelledError``."""
        self.total = self.read_bytes = self.sent_bytes = 0

    def close(self) -> None:
        """Stops the transfer threads."""
        self._blocks.shutdown(cancel_futures=True)

    def groups(self, state: State, bases: Sequence[Base]) -> Iterator[tuple[int, bytes | None]]:
        """Stores each group and yields its number and the name of its list, or ``None`` if it has only holes.

        :param bases: the best first.
        :raises TagNotFound: the snapshot was deleted meanwhile; the lists are worthless.
        """
        block_bytes = min(state.object_bytes, BLOCK_BYTES_MAX)
        objects = GROUP * block_bytes // state.object_bytes  # of one group
        maps = [found for base in bases if base.state.object_bytes == state.object_bytes and (found := self._map(base))]
        owners = self._source.owners(state.vid, span(state))
        self._check(state)
        for group in range(-(-span(state) // objects)):
            part = slice(group * objects * OWNER_BYTES, (group + 1) * objects * OWNER_BYTES)
            before = next((known for known in maps if group < known.backup.groups), None)
            known = _Map(before.backup, before.owners[part]) if before else None
            yield group, self._group(state, group, group * objects, owners[part], known)
            self.advance(_count(owners[part]) * state.object_bytes)
        self._check(state)

    def _check(self, state: State) -> None:
        if not exists(self._source, state):
            raise TagNotFound("its snapshot was deleted while it was read")

    def _map(self, base: Base) -> _Map | None:
        """``None`` if a deletion has begun to clear the map."""
        owners = self._source.owners(base.state.vid, span(base.state))
        whole = _count(owners) * base.state.object_bytes == base.backup.used_bytes
        return _Map(base.backup, owners) if whole else None

    def _group(self, state: State, group: int, first: int, owners: bytes, before: _Map | None) -> bytes | None:
        """:param first: number of the first object."""
        if not _count(owners):
            return None
        known, old, damaged = b"", [], False
        if before is not None:
            # The two states may differ in size, and then the longer map has to be empty beyond the shorter one.
            length = max(len(owners), len(before.owners))
            known = before.owners.ljust(length, b"\0")
            if known == owners.ljust(length, b"\0"):
                return before.backup.lists.get(group)
            try:
                old = self._listed(before.backup.lists.get(group))
            except Damaged as error:
                logger.warning("%s: all chunks that it lists will be stored again", error)
                known, damaged = b"", True
        old += [EMPTY] * (GROUP - len(old))
        blocks = [EMPTY] * GROUP
        block_bytes = min(state.object_bytes, BLOCK_BYTES_MAX)
        count = state.object_bytes // block_bytes  # of one object
        now, earlier = _numbers(owners), _numbers(known.ljust(len(owners), b"\0"))
        asked: dict[int, Future[Sequence[tuple[int, int]]]] = {}
        waiting: dict[int, Future[Block]] = {}
        try:
            for at, owner in enumerate(now):
                if owner and owner == earlier[at]:
                    blocks[at * count : (at + 1) * count] = old[at * count : (at + 1) * count]
                elif owner:
                    asked[at] = self._blocks.submit(self._ask, owner, earlier[at], first + at, state.object_bytes)
            for at, answer in asked.items():
                for number in range(at * count, (at + 1) * count):
                    offset = number % count * block_bytes
                    ranges = _within(answer.result(), offset, block_bytes)
                    base = old[number] if earlier[at] else EMPTY
                    change = _ChangedBlock(now[at], first + at, offset, block_bytes, base, ranges)
                    waiting[number] = self._blocks.submit(self._store, change)
            for number, stored in waiting.items():
                blocks[number] = stored.result()
        finally:
            for answer in asked.values():
                answer.cancel()
            for stored in waiting.values():
                stored.cancel()
        packed = pack_list(blocks)
        return self._stored(packed, again=damaged) if packed else None

    def _listed(self, name: bytes | None) -> list[Block]:
        return [] if name is None else list(unpack_list(self._vault.load(name)))

    def _ask(self, owner: int, before: int, index: int, object_bytes: int) -> Sequence[tuple[int, int]]:
        if self.stopped:
            raise CancelledError
        return self._changes(owner, before, index, object_bytes) if self._changes else [(0, object_bytes)]

    def _store(self, change: _ChangedBlock) -> Block:
        """The entry of the block, whose chunks are in the repository now."""
        if self.stopped:
            raise CancelledError
        if not change.ranges:
            return change.old
        if change.old == EMPTY and _size(change.ranges) <= change.length // 2:
            data: bytes | bytearray | memoryview = self._read_ranges(change, bytearray(change.length))
        elif (patched := self._patch(change)) is not None:
            return patched
        else:
            data = self._read(change, Range(0, change.length))
        return EMPTY if is_hole(data) else Block(self._stored(data))

    def _patch(self, change: _ChangedBlock) -> Block | None:
        """The old block with a new patch; ``None`` if the block is better stored as a whole."""
        patches, new_bytes = change.old.patches, _size(change.ranges)
        if new_bytes + sum(patch.size_bytes for patch in patches) > change.length // 2:
            return None
        keep = patches_to_keep(patches, new_bytes)
        content, ranges = bytearray(change.length), list(change.ranges)
        try:
            for patch in patches[keep:]:
                ranges += apply_patch(content, self._vault.load(patch.name))
        except Damaged as error:
            logger.warning("%s: its block will be stored as a whole", error)
            return None
        self._read_ranges(change, content)
        with self._lock:
            if not self._extended:
                require_version(self._vault, VERSION_EXTENDED)
                self._extended = True
        ranges = joined(ranges)
        return Block(
            change.old.base, (*patches[:keep], Patch(self._stored(pack_patch(content, ranges)), _size(ranges)))
        )

    def _read_ranges(self, change: _ChangedBlock, content: bytearray) -> bytearray:
        for part in change.ranges:
            content[part.begin : part.end] = self._read(change, part)
        return content

    def _read(self, change: _ChangedBlock, part: Range) -> bytes | bytearray | memoryview:
        data = self._source.read(change.owner, change.object_index, change.offset + part.begin, part.end - part.begin)
        with self._lock:
            self.read_bytes += len(data)
        return data

    def _stored(self, data: bytes | bytearray | memoryview, *, again: bool = False) -> bytes:
        name, sent = self._vault.store(data, again=again)
        with self._lock:
            self.sent_bytes += sent
        return name

    def advance(self, amount: int) -> None:
        """Adds this many bytes to the progress."""
        with self._lock:
            self._done += amount
            self._progress(self._done, self.total)


def is_hole(block: bytes | bytearray | memoryview) -> bool:
    """Whether the block has only zeros, and so is not stored."""
    return block == ZEROS[: len(block)]


def _count(owners: bytes) -> int:
    """The number of objects that have data."""
    numbers = _numbers(owners)
    return len(numbers) - numbers.count(0)


def _numbers(owners: bytes) -> list[int]:
    return memoryview(owners).cast("I").tolist()


def _within(ranges: Sequence[tuple[int, int]], offset: int, length: int) -> list[Range]:
    """The parts of an object's ranges that lie in the block at ``offset``, counted from the start of the block."""
    parts = (Range(max(at - offset, 0), min(at + size - offset, length)) for at, size in ranges)
    return [part for part in parts if part.begin < part.end]


def _size(ranges: Sequence[Range]) -> int:
    return sum(end - begin for begin, end in ranges)
