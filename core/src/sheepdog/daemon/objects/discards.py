"""Parts of objects that nobody needs any more, at the object's primary.

A discarded range becomes zeros at every holder, which give its space back. When nothing but zeros is left in an object
of a volume, the volume gets a hole in its place: the map entry is cleared, and the object goes. So discards free an
object once together they cover it, in whatever order, through whatever connections, and whoever was restarted between
them: what is stored tells.

Nothing may be written to the object between the look at it and its removal, or the write would be lost. So all of this
happens alone in the object's lane, and a write that waited there finds no object: its gateway reads the map again and
makes a new one. Clearing the map entry makes the primary of the inode ask for the removal of the object, here, and wait
for it. It must not wait for the lane that waits for it: while a discard is clearing the entry, a removal is noted and
answered at once, and made by the discard. The object holds only zeros then, so no read can tell the difference.

The entry is cleared only in the epoch in which the object was found empty. In a later one the object may have another
primary, and new data.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.objects.primary import Primary
from sheepdog.daemon.objects.queues import Done
from sheepdog.daemon.objects.striped import Striped
from sheepdog.daemon.requests.retries import RETRYABLE
from sheepdog.model.ids import index_of, inode_oid, is_data, vid_of
from sheepdog.model.inode import MAP_ENTRIES, MAP_ENTRY_BYTES, STORE_POLICY_OFFSET, map_offset
from sheepdog.model.overlays import owner_of
from sheepdog.wire.results import Result

PART_BYTES = 4 << 20  # of strips written or read at once


class Inodes(Protocol):
    """Inodes, wherever they are; the gateway."""

    def submit_read(self, oid: int, offset: int, length: int, done: Callable[[int, Any], None]) -> None:
        """``done(SUCCESS, bytes)``."""

    def submit_write(
        self, oid: int, offset: int, data: Buffer, done: Callable[[int, Any], None], *, wanted: Callable[[], bool]
    ) -> None:
        """Bytes are replaced at every holder, references dropped. An attempt is repeated only while ``wanted()``."""


class Discards:
    """The discards that this sheep makes as a primary."""

    def __init__(self, primary: Primary, inodes: Inodes, striped: Striped) -> None:
        self.primary = primary
        self.inodes = inodes
        self.striped = striped
        self.clearing: dict[int, bool] = {}
        """Empty objects whose map entries are being cleared -> whether their removal was asked for meanwhile."""

    def discard(self, oid: int, offset: int, length: int, placement: Placement, done: Done) -> None:
        """The range reads as zeros. NO_OBJ: there is no such object, perhaps because nothing was left in it."""
        if length <= 0 or offset + length > placement.object_bytes:
            done(Result.INVALID_PARMS)
            return

        def start(finish: Done) -> None:
            _Discard(self, oid, placement, finish).start(offset, length)

        self.primary.queues.enter(oid, start, done)

    def remove(self, oid: int, placement: Placement, done: Done) -> None:
        """The object is gone at every holder, or will be before anything that comes later is done to it."""
        if oid in self.clearing:
            self.clearing[oid] = True
            done(0)
        else:
            self.primary.queues.enter(oid, partial(self.primary.remove_now, oid, placement), done)


class _Discard:
    """One discard, alone in the object's lane."""

    __slots__ = ("_discards", "_finish", "_inode", "_oid", "_placement", "_settled")

    def __init__(self, discards: Discards, oid: int, placement: Placement, finish: Done) -> None:
        self._discards = discards
        self._oid = oid
        self._inode = inode_oid(vid_of(oid))
        self._placement = placement
        self._finish = finish
        self._settled = False

    def start(self, offset: int, length: int) -> None:
        primary, placement = self._discards.primary, self._placement
        if not placement.identical:
            self._discards.striped.discard_now(self._oid, offset, length, placement, self._discarded)
            return

        def answered(result: int) -> None:
            if result == Result.INVALID_PARMS:  # a holder of an older release does not know discards
                primary.write_now(self._oid, offset, bytes(length), placement, self._discarded)
            else:
                self._discarded(result)

        primary.discard_now(self._oid, offset, length, placement, answered)

    def _discarded(self, result: int) -> None:
        if result or not is_data(self._oid) or index_of(self._oid) >= MAP_ENTRIES:
            self._end(result)
        else:
            self._look()

    def _look(self) -> None:
        oid, shards, placement = self._oid, self._discards.primary.shards, self._placement
        key = placement.replica if placement.identical else ShardKey(oid, placement.index)
        shards.submit(partial(shards.store.blank, key), self._looked)

    def _looked(self, result: int, blank: Any) -> None:  # Any: the answer on success
        primary = self._discards.primary
        mender = primary.recovery.mender
        if result or not blank:
            self._end(0)
        elif self._oid in primary.unsettled.oids and mender is not None and not self._settled:
            self._settled = True
            # Another holder may have what was written last, before somebody died.
            mender.settle(self._oid, lambda outcome: self._end(0) if outcome else self._look())
        elif self._placement.identical:
            self._make_hole()
        else:
            self._look_at_strips(0)

    def _look_at_strips(self, offset: int) -> None:
        length = min(PART_BYTES, self._placement.object_bytes - offset)
        if not length:
            self._make_hole()
            return

        def read(result: int, data: Any) -> None:  # Any: the bytes on success
            if result or bytes(data) != bytes(length):  # compares at the speed of memory
                self._end(0)
            else:
                self._look_at_strips(offset + length)

        self._discards.striped.read_alone(self._oid, offset, length, self._placement, read)

    def _make_hole(self) -> None:
        """Nothing is left in the object. Only flat maps say so: a hypervolume's tree is its gateway's to change."""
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
                self._end(Result.NO_OBJ)  # whoever asked goes by a map that is out of date

        def cleared(result: int, _: object) -> None:
            if result in RETRYABLE:
                self._end(result)  # the entry may have been cleared: the gateway's next attempt finds out
            elif result:
                inodes.submit_read(self._inode, at, MAP_ENTRY_BYTES, read_again)
            else:
                self._end(Result.NO_OBJ)

        def read_again(result: int, data: Any) -> None:  # Any: as above
            # A failed write may stand. After a success the gateway would go on writing to an object that no map names.
            named = not result and int.from_bytes(data, "little") == owner_of(self._oid)
            self._end(0 if named else Result.NO_OBJ)

        inodes.submit_read(self._inode, STORE_POLICY_OFFSET, 1, policy_read)

    def _end(self, result: int) -> None:
        if self._discards.clearing.pop(self._oid, False):
            self._discards.primary.remove_now(self._oid, self._placement, lambda _: self._finish(Result.NO_OBJ))
        else:
            self._finish(result)
