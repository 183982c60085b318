"""Picks how the primary makes a change: as a plain write, map write, creation, copy or erasure-coded write."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.objects.copying import Copying
from sheepdog.daemon.data.objects.discards import Discards
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.objects.primary import OrderedChange, Primary
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.objects.references import References, is_map_write
from sheepdog.daemon.data.objects.striped import Striped
from sheepdog.model.ids import INODE_BIT, index_of, vid_of
from sheepdog.model.inode import MAP_ENTRY_BYTES, map_offset
from sheepdog.wire.extensions import DISCARD, FORWARD_CREATE, FORWARD_REMOVE, FORWARD_WRITE
from sheepdog.wire.results import Result

Read: TypeAlias = Callable[[int, int, int, Callable[[int, Any], None]], None]
"""``read(oid, offset, length, done)``; ``done(result, data)`` gets the bytes on success."""


class Changes:
    """The changes that this sheep makes as a primary."""

    def __init__(
        self,
        primary: Primary,
        read: Read,
        references: References,
        striped: Striped,
        discards: Discards,
        copying: Copying,
    ) -> None:
        """:param read: reads any object, on whichever node it is."""
        self._primary = primary
        self._read = read
        self.references = references
        self._striped = striped
        self._discards = discards
        self._copying = copying

    def apply(self, batch: Sequence[OrderedChange]) -> None:
        """Makes each change on all nodes of its object, in this order. Consecutive plain writes stay one batch."""
        writes: list[OrderedChange] = []
        for change in batch:
            oid, offset, data, placement = change.oid, change.offset, change.data, change.placement
            fits = offset + len(data) <= placement.object_bytes
            is_write = change.opcode == FORWARD_WRITE and fits
            is_plain = is_write and placement.identical and not change.source
            if is_plain and not (oid & INODE_BIT and is_map_write(oid, offset, len(data))):
                writes.append(change)
                continue
            if writes:
                self._primary.write(writes)
                writes = []
            if is_write and change.source:
                self._write_if_mapped(change)
            elif is_write:
                write = self.references.write_map if placement.identical else self._striped.write
                write(oid, offset, data, placement, change.applied)
            elif change.opcode == FORWARD_REMOVE:
                self._discards.remove(oid, placement, change.applied)
            elif not fits:
                change.applied(Result.INVALID_PARMS)
            elif change.opcode == DISCARD:
                self._discards.discard(oid, offset, change.length, placement, change.applied)
            else:
                assert change.opcode == FORWARD_CREATE, f"opcode 0x{change.opcode:02x} is no change"
                self._create(oid, offset, data, change.source, placement, change.applied)
        if writes:
            self._primary.write(writes)

    def _write_if_mapped(self, change: OrderedChange) -> None:
        """Writes to a data object if the flat map of the inode ``source`` names it, and otherwise fails with NO_OBJ.

        A creation replaces an object that the map does not name. The check and the write are one turn in the object's
        queue, so no discard can free the object between them.
        """
        oid, offset, data, placement = change.oid, change.offset, change.data, change.placement

        def entry_read(finish: Done, result: int, entry: Any) -> None:  # Any: the bytes on success
            if result or int.from_bytes(entry, "little") != vid_of(oid):
                finish(result or Result.NO_OBJ)
            elif placement.identical:
                self._primary.write_now(oid, offset, data, placement, finish, cached=change.cached)
            else:
                self._striped.write_now(oid, offset, data, placement, finish)

        def start(finish: Done) -> None:
            self._read(change.source, map_offset(index_of(oid)), MAP_ENTRY_BYTES, partial(entry_read, finish))

        if placement.identical:
            self._primary.queues.enter(oid, start, change.applied, (offset, offset + len(data), True))
        else:
            self._primary.queues.enter(oid, start, self._striped.hurried(oid, placement, change.applied))

    def _create(self, oid: int, offset: int, data: Buffer, source: int, placement: Placement, done: Done) -> None:
        create_now = self._primary.create_now if placement.identical else self._striped.create_now
        if not source or len(data) >= placement.object_bytes:
            start = partial(create_now, oid, offset, data, placement)
        elif self._copying.possible(source, placement):
            start = partial(self._copy_then_write, oid, offset, data, source, placement)
        else:
            start = partial(self._read_then_create, oid, offset, data, source, placement)
        self._primary.queues.enter(oid, start, done)

    def _copy_then_write(
        self, oid: int, offset: int, data: Buffer, source: int, placement: Placement, finish: Done
    ) -> None:
        """Has each node copy its own shard (``copying``), and then writes the data."""
        write_now = self._primary.write_now if placement.identical else self._striped.write_now
        carried = self._copying.carries(data, placement)

        def copied(result: int) -> None:
            if result == Result.EIO:
                self._read_then_create(oid, offset, data, source, placement, finish)
            elif result or carried or not len(data):
                finish(result)
            else:
                write_now(oid, offset, data, placement, finish)

        self._copying.create_now(oid, source, placement, copied, offset, data if carried else b"")

    def _read_then_create(
        self, oid: int, offset: int, data: Buffer, source: int, placement: Placement, finish: Done
    ) -> None:
        """Reads the whole source from a node that has it intact, and sends the new object to all its nodes."""
        create_now = self._primary.create_now if placement.identical else self._striped.create_now

        def read(result: int, found: Any) -> None:  # Any: the bytes on success
            if result:
                finish(result)
                return
            content = found if isinstance(found, bytearray) else bytearray(found)
            content[offset : offset + len(data)] = data
            create_now(oid, 0, content, placement, finish)

        self._read(source, 0, placement.object_bytes, read)
