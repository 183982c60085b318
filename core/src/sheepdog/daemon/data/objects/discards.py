"""Discards at the object's primary.

A discarded range becomes zeros on every replica node, which frees its space. When an object has only zeros left, the
primary clears its map entry and removes it, so that the volume has a hole there. This depends only on what is stored.
Discards that together cover an object therefore free it, in any order, over any connections and across restarts.

A write between the check for zeros and the removal would be lost, so all these steps are one exclusive change. A write
that waited behind it finds no object, and its gateway reloads the map and creates a new one.

Clearing the map entry makes the inode's primary request the object's removal from this node, and wait for it. Queueing
that removal behind the discard would deadlock. It is therefore recorded and acknowledged at once, and the discard
carries it out. The object has only zeros by then, so no read can tell the difference.

The entry is cleared only in the epoch in which the object was found empty. In a later one the object may have another
primary, and new data.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.objects.striped import Striped
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.model.ids import index_of, inode_oid, is_data, vid_of
from sheepdog.model.inode import MAP_ENTRIES, MAP_ENTRY_BYTES, STORE_POLICY_OFFSET, map_offset
from sheepdog.model.overlays import owner_of
from sheepdog.wire.results import Result

PART_BYTES = 4 << 20  # of an erasure-coded object that are read at once


class Inodes(Protocol):
    """Access to inodes on any node. The gateway implements it."""

    def submit_read(self, oid: int, offset: int, length: int, done: Callable[[int, Any], None]) -> None:
        """``done(SUCCESS, bytes)``."""

    def submit_write(
        self, oid: int, offset: int, data: Buffer, done: Callable[[int, Any], None], *, wanted: Callable[[], bool]
    ) -> None:
        """Writes to all replicas, and drops replaced references. An attempt is repeated only while ``wanted()``."""


class Discards:
    """The discards that this sheep makes as a primary."""

    def __init__(self, primary: Primary, inodes: Inodes, striped: Striped) -> None:
        self.primary = primary
        self.inodes = inodes
        self.striped = striped
        self.clearing: dict[int, bool] = {}
        """Empty objects whose map entries are being cleared -> whether their removal was asked for meanwhile."""

    def discard(self, oid: int, offset: int, length: int, placement: Placement, done: Done) -> None:
        """Turns the range into zeros. NO_OBJ means that the object does not exist, perhaps because it became empty."""
        if length <= 0 or offset + length > placement.object_bytes:
            done(Result.INVALID_PARMS)
            return

        def start(finish: Done) -> None:
            _Discard(self, oid, placement, finish).start(offset, length)

        self.primary.queues.enter(oid, start, done)

    def remove(self, oid: int, placement: Placement, done: Done) -> None:
        """Removes the object from all its nodes, now or before any later change of it."""
        if oid in self.clearing:
            self.clearing[oid] = True
            done(0)
        else:
            self.primary.queues.enter(oid, partial(self.primary.remove_now, oid, placement), done)


class _Discard:
    """One discard, which is an exclusive change of its object."""

    __slots__ = ("_discards", "_finish", "_inode", "_oid", "_placement", "_resynced")

    def __init__(self, discards: Discards, oid: int, placement: Placement, finish: Done) -> None:
        self._discards = discards
        self._oid = oid
        self._inode = inode_oid(vid_of(oid))
        self._placement = placement
        self._finish = finish
        self._resynced = False

    def start(self, offset: int, length: int) -> None:
        primary, placement = self._discards.primary, self._placement
        if not placement.identical:
            self._discards.striped.discard_now(self._oid, offset, length, placement, self._discarded)
        else:
            primary.discard_now(self._oid, offset, length, placement, self._discarded)

    def _discarded(self, result: int) -> None:
        if result or not is_data(self._oid) or index_of(self._oid) >= MAP_ENTRIES:
            self._end(result)
        else:
            self._check_blank()

    def _check_blank(self) -> None:
        oid, shards, placement = self._oid, self._discards.primary.shards, self._placement
        key = placement.replica if placement.identical else ShardKey(oid, placement.index)
        shards.submit(partial(shards.store.blank, key), self._blank_checked)

    def _blank_checked(self, result: int, blank: Any) -> None:  # Any: the answer on success
        primary = self._discards.primary
        resyncer = primary.recovery.resyncer
        if result or not blank:
            self._end(0)
        elif self._oid in primary.divergent.oids and resyncer is not None and not self._resynced:
            self._resynced = True
            # After an interrupted write, another replica may have newer data.
            resyncer.resync(self._oid, lambda outcome: self._end(0) if outcome else self._check_blank())
        elif self._placement.identical:
            self._make_hole()
        else:
            self._check_shards(0)

    def _check_shards(self, offset: int) -> None:
        length = min(PART_BYTES, self._placement.object_bytes - offset)
        if not length:
            self._make_hole()
            return

        def read(result: int, data: Any) -> None:  # Any: the bytes on success
            if result or bytes(data) != bytes(length):  # compares at the speed of memory
                self._end(0)
            else:
                self._check_shards(offset + length)

        self._discards.striped.read_alone(self._oid, offset, length, self._placement, read)

    def _make_hole(self) -> None:
        """Clears the map entry of the empty object, in a flat map. Only a gateway changes a hypervolume's tree."""
        inodes = self._discards.inodes
        at = map_offset(index_of(self._oid))
        self._discards.clearing[self._oid] = False

        def current() -> bool:
            return self._discards.primary.is_current(self._placement)

        def policy_read(result: int, data: Any) -> None:  # Any: the bytes on success
            if result or data[0]:
                self._end(0)
            else:
                inodes.submit_read(self._inode, at, MAP_ENTRY_BYTES, entry_read)

        def entry_read(result: int, data: Any) -> None:  # Any: as above
            owner = 0 if result else int.from_bytes(data, "little")
            if result:
                self._end(0)
            elif not current():
                self._end(Result.OLD_NODE_VER)
            elif owner == owner_of(self._oid):
                inodes.submit_write(self._inode, at, bytes(MAP_ENTRY_BYTES), cleared, wanted=current)
            else:
                self._end(Result.NO_OBJ)  # the client's map is out of date

        def cleared(result: int, _: object) -> None:
            if result in RETRYABLE:
                self._end(result)  # the entry may have been cleared: the gateway's next attempt finds out
            elif result:
                inodes.submit_read(self._inode, at, MAP_ENTRY_BYTES, read_again)
            else:
                self._end(Result.NO_OBJ)

        def read_again(result: int, data: Any) -> None:  # Any: as above
            # The failed write may have been applied. A success would let the gateway write to an unmapped object.
            named = not result and int.from_bytes(data, "little") == owner_of(self._oid)
            self._end(0 if named else Result.NO_OBJ)

        inodes.submit_read(self._inode, STORE_POLICY_OFFSET, 1, policy_read)

    def _end(self, result: int) -> None:
        if self._discards.clearing.pop(self._oid, False):
            self._discards.primary.remove_now(self._oid, self._placement, lambda _: self._finish(Result.NO_OBJ))
        else:
            self._finish(result)
