"""Parts of requests that make bytes unneeded: their space comes back, and an object with nothing left in it goes.

In an object of the volume's own the primary of that object does all of it (``objects/discards.py``). It may clear the
map entry, so the gateway must have the right to change the map. The index is busy meanwhile, so that the gateway
neither hands that right on nor creates the object again before the map in memory says that it went.

An object that the volume shares with a snapshot is not its own to change, and a copy of it to hold the zeros would take
space in order to free some, on disks that may be full. So a discard there is only noted, and once nothing else is left
in the object, the volume gives up its reference. When it is copied because something is written there, what was noted
is given back in the copy. The notes are in memory: with them only space is forgotten.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from sheepdog.daemon.volume_io.object_io import error_of
from sheepdog.daemon.volume_io.object_requests import ZEROS, Free, Write, Zero
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import MAP_ENTRY_BYTES, map_offset
from sheepdog.wire.results import Result

LOOK_BYTES = 4096  # read first to see whether anything is left in a shared object, then more and more
LOOK_BYTES_MAX = 1 << 20


class PunchHole(Zero):
    """Bytes of one object read as zeros, and need no space."""

    __slots__ = ()

    def start(self) -> None:
        head, index = self.head, self.index
        if index in head.busy or head.owners[index] != head.vid:
            super().start()
        elif head.exact:
            head.busy[index] = []
            self._submit()
        else:
            head.claim(self)

    def _submit(self) -> None:
        head = self.head
        self.look = head.look
        self.vid = self.owner = head.vid
        head.io.submit_discard(
            self.vid << 32 | self.index, self.begin, len(self.data), self._discarded, copies=head.copies,
            policy=head.policy, client=self.client,
        )  # fmt: skip

    def _discarded(self, result: int, _: object) -> None:
        head = self.head
        if result == Result.NO_OBJ and head.map.frees:
            head.io.submit_read(inode_oid(self.vid), map_offset(self.index), MAP_ENTRY_BYTES, self._entry_read)
        elif result == Result.INVALID_PARMS:  # the object's primary is of a release that knows no discards
            head.io.submit_write(
                self.vid << 32 | self.index, self.begin, self.data, self._zeros_written, copies=head.copies,
                policy=head.policy, client=self.client,
            )  # fmt: skip
        else:
            self._stored(result)

    def _zeros_written(self, result: int, _: object) -> None:
        self._stored(result)

    def _entry_read(self, result: int, data: Any) -> None:  # Any: the bytes on success
        if result or any(data):
            self._stored(result or Result.NO_OBJ)
        else:
            if (self.look, self.vid) == (self.head.look, self.head.vid):  # else the map is being read anew
                self.head.freed(self.index)
            self._stored(0)


class Discard(PunchHole):
    """Bytes of one object are not needed any more, whatever they read as afterwards."""

    __slots__ = ("_reads",)

    def start(self) -> None:
        head, index = self.head, self.index
        owner = head.owners[index]
        if index in head.busy or owner in (0, head.vid) or not head.exact:
            super().start()
            return
        self.vid, self.owner, self._reads = head.vid, owner, 0
        head.shared_discards.add(index, (self.vid, owner), self.begin, self.begin + len(self.data))
        self._look()

    def _look(self) -> None:
        """Whether anything is left in the object. What it holds was read at most once, from the end: most discards
        come in ascending order, and do not touch what was found there before the last one."""
        head, index, state = self.head, self.index, (self.vid, self.owner)
        if index in head.busy or not head.exact or (head.vid, head.owners[index]) != state:
            self.done(None, None)  # whoever writes there gives back what is noted
            return
        rest = head.shared_discards.rest(index, state, head.bytes_of(index))
        if rest is None:
            self.done(None, None)
        elif rest[0] == rest[1]:
            Free(head, index, 0, b"", self.done, self.client).start()
        else:
            start = max(rest[0], rest[1] - min(LOOK_BYTES << 2 * self._reads, LOOK_BYTES_MAX))
            self._reads += 1
            head.io.submit_read(self.owner << 32 | index, start, rest[1] - start, partial(self._looked, start))

    def _looked(self, start: int, result: int, data: Any) -> None:  # Any: the bytes on success
        if result:
            self.done(None, None)  # a discard may do nothing
            return
        left = len(bytes(data).rstrip(b"\0"))
        state = self.vid, self.owner
        self.head.shared_discards.add(
            self.index, state, start + left, start + len(data), data_at=start + left - 1 if left else -1
        )
        self._look()


class _GiveBack(PunchHole):
    """As ``PunchHole``, of an object that is busy and stays so."""

    __slots__ = ()

    def start(self) -> None:
        self._submit()

    def ended(self, result: int) -> None:
        self.done(error_of(result), None)


def give_back(part: Write, spans: Sequence[tuple[int, int]]) -> None:
    """The copy that ``part`` has made is without these bytes, then the part has ended. Errors only cost space."""
    head, index = part.head, part.index
    pieces = iter(
        [(at, ZEROS[: min(len(ZEROS), stop - at)]) for begin, stop in spans for at in range(begin, stop, len(ZEROS))]
    )

    def after(error: Exception | None, _: object) -> None:
        piece = next(pieces, None) if error is None and head.owners[index] == head.vid == part.vid else None
        if piece is None:
            part.ended(0)
        else:
            _GiveBack(head, index, *piece, after, part.client).start()

    after(None, None)
