"""Discards inside one object: the space is freed, and an object that has no data left is removed.

For an object that the volume owns, the object's primary does the work (``objects/discards.py``). It may clear the map
entry, so the gateway needs the map lease. The index is busy meanwhile, so that the gateway neither releases the lease
nor creates the object again before the map in memory shows the hole.

An inherited object cannot be changed. In a thin cluster the volume adopts it first (``adoptions``), which takes no
space. Elsewhere a copy would take space on disks that may be full. The discard is then only recorded, and the volume
drops its reference once no data is left in the object. If a write copies the object first, the recorded discards are
replayed on the copy. The records are in memory only: losing them costs space, not data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from sheepdog.daemon.data.volume_io.object_io import error_of
from sheepdog.daemon.data.volume_io.object_requests import ZEROS, Free, Write, Zero
from sheepdog.errors import StoreFull
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import MAP_ENTRY_BYTES, map_offset
from sheepdog.wire.results import Result

SCAN_BYTES = 4096  # the first read of a scan for data in a shared object; later reads are larger
SCAN_BYTES_MAX = 1 << 20


class PunchHole(Zero):
    """Bytes of one object read as zeros, and need no space."""

    __slots__ = ()

    def start(self) -> None:
        device, index = self.device, self.index
        if index not in device.busy and device.exact and device.adoptions.adopt(self, self._adopted):
            return
        if index in device.busy or not self.in_place:
            super().start()
        elif device.exact:
            self._alone(self._submit)
        else:
            device.lease.wait(self)

    def _adopted(self, error: Exception | None, _: object) -> None:
        if error is None:
            self.resume()
        else:
            self.done(error, None)

    def _submit(self) -> None:
        device = self.device
        self.generation = device.generation
        self.vid, self.owner = device.vid, device.owners[self.index]
        device.io.submit_discard(
            self.owner << 32 | self.index, self.begin, len(self.data), self._discarded, copies=device.copies,
            policy=device.policy, client=self.client,
        )  # fmt: skip

    def _discarded(self, result: int, _: object) -> None:
        device = self.device
        if result == Result.NO_OBJ and device.map.frees:
            device.io.submit_read(inode_oid(self.vid), map_offset(self.index), MAP_ENTRY_BYTES, self._entry_read)
        elif result and device.map.frees:
            device.writes.read_back(self.vid, self.index, partial(self._read_back, result))
        else:
            self.ended(result)

    def _read_back(self, result: int, _: int) -> None:
        self.accept_entry()
        self.ended(result)

    def _entry_read(self, result: int, data: Any) -> None:  # Any: the bytes on success
        if result:
            self.device.writes.read_back(self.vid, self.index, lambda _: self.ended(result))
        elif any(data):
            self.ended(Result.NO_OBJ)
        else:
            device = self.device
            if (self.generation, self.vid) == (device.generation, device.vid):  # otherwise the map is being reloaded
                device.writes.freed(self.index)
            self.ended(0)


class Discard(PunchHole):
    """Discards bytes of one object. Their content is undefined afterwards."""

    __slots__ = ("_reads",)

    def start(self) -> None:
        device, index = self.device, self.index
        owner = device.owners[index]
        if index in device.busy or not owner or self.in_place or not device.exact:
            super().start()
        elif not device.adoptions.adopt(self, self._adopted):
            self._record()

    def _adopted(self, error: Exception | None, _: object) -> None:
        if isinstance(error, StoreFull):
            self.done(None, None)  # a discard may do nothing
        else:
            super()._adopted(error, None)

    def _record(self) -> None:
        device, index = self.device, self.index
        self.vid, self.owner, self._reads = device.vid, device.owners[index], 0
        device.shared_discards.add(index, (self.vid, self.owner), self.begin, self.begin + len(self.data))
        self._scan()

    def _scan(self) -> None:
        """Frees the object if no data is left in it.

        The scan reads each byte at most once, starting at the end. Most discards come in ascending order, so only the
        last one covers the data that the scan has found there.
        """
        device, index, state = self.device, self.index, (self.vid, self.owner)
        if index in device.busy or not device.exact or (device.vid, device.owners[index]) != state:
            self.done(None, None)  # the write that copies the object replays the recorded discards
            return
        rest = device.shared_discards.rest(index, state, device.bytes_of(index))
        if rest is None:
            self.done(None, None)
        elif rest[0] == rest[1]:
            self.start_part(_FreeEmptied, index, 0, b"", self.done)
        else:
            start = max(rest[0], rest[1] - min(SCAN_BYTES << 2 * self._reads, SCAN_BYTES_MAX))
            self._reads += 1
            device.io.submit_read(self.owner << 32 | index, start, rest[1] - start, partial(self._scanned, start))

    def _scanned(self, start: int, result: int, data: Any) -> None:  # Any: the bytes on success
        if result:
            self.done(None, None)  # a discard may do nothing
            return
        left = len(bytes(data).rstrip(b"\0"))
        state = self.vid, self.owner
        self.device.shared_discards.add(
            self.index, state, start + left, start + len(data), data_at=start + left - 1 if left else -1
        )
        self._scan()


class _FreeEmptied(Free):
    """Frees a shared object of which everything is recorded as discarded, unless that has changed during a wait.

    The guest's request covers only a part of the object, so the guest may write to the rest meanwhile.
    """

    __slots__ = ()

    def start(self) -> None:
        device, index = self.device, self.index
        rest = device.shared_discards.rest(index, (device.vid, device.owners[index]), device.bytes_of(index))
        if rest is not None and rest[0] == rest[1]:
            super().start()
        else:
            self.done(None, None)


class _ReplayedDiscard(PunchHole):
    """A ``PunchHole`` in an object whose index is busy, and stays busy afterwards."""

    __slots__ = ()

    def start(self) -> None:
        self._submit()

    def ended(self, result: int) -> None:
        self.done(error_of(result), None)


def replay_discards(part: Write, spans: Sequence[tuple[int, int]]) -> None:
    """Discards these spans in the copy that ``part`` has made, and then ends the part. Errors only cost space."""
    pieces = iter(
        [(at, ZEROS[: min(len(ZEROS), stop - at)]) for begin, stop in spans for at in range(begin, stop, len(ZEROS))]
    )
    _replay_next(part, pieces, None, None)


def _replay_next(part: Write, pieces: Iterator[tuple[int, memoryview]], error: Exception | None, _: object) -> None:
    device, index = part.device, part.index
    piece = next(pieces, None) if error is None and part.in_place and device.vid == part.vid else None
    if piece is None:
        part.ended(0)
    else:
        _ReplayedDiscard(device, index, *piece, partial(_replay_next, part, pieces), part.client).start()
