"""The requests to one open volume, which ``BlockDevice`` splits at object boundaries.

All opens of one volume in one sheep share a ``BlockDevice``. Its parts keep the block map in memory correct:
``map_writes`` stores changes, ``device_lease`` holds the map lease, and ``reloads`` follows the volume.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from sheepdog.contracts.services import Buffer, Done
from sheepdog.daemon.control.catalog.interface import VdiControl
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.volume_io.adoptions import Adoptions
from sheepdog.daemon.data.volume_io.device_lease import DeviceLease
from sheepdog.daemon.data.volume_io.discards import Discard, PunchHole, replay_discards
from sheepdog.daemon.data.volume_io.map_writes import MapWrites
from sheepdog.daemon.data.volume_io.object_io import ObjectIO, error_of
from sheepdog.daemon.data.volume_io.object_requests import (
    PAUSE,
    ZEROS,
    Device,
    ExactWindow,
    Free,
    Part,
    Read,
    ReadAll,
    Window,
    Write,
    ZeroAllocated,
)
from sheepdog.daemon.data.volume_io.overlay_moves import OverlayMoves
from sheepdog.daemon.data.volume_io.reloads import Reloads
from sheepdog.daemon.data.volume_io.shared_discards import SharedDiscards
from sheepdog.daemon.interfaces import Spawn
from sheepdog.errors import InvalidParameters
from sheepdog.wire.results import Result

DATA_PARTS_MAX = 32  # of one request in flight
FREE_PARTS_MAX = 256
ZERO_PARTS_MAX = 8
SCAN_ENTRIES = 32_768  # of the map, without a break


class BlockDevice(Device):
    """One volume or snapshot that is open in this sheep. Requests wait until its map has been read."""

    def __init__(self, io: ObjectIO, control: VdiControl, spawn: Spawn, vid: int, *, snapshot: bool) -> None:
        super().__init__(io, control, spawn, vid, snapshot=snapshot)
        self.writes = MapWrites(self)
        self.reloads = Reloads(self, self.writes, lambda lease: self.lease.loaded(lease))
        self.lease = DeviceLease(self, self.writes, self.reloads)
        self.shared_discards = SharedDiscards()
        self.adoptions = Adoptions(control)
        self.overlay_written = OverlayMoves(self).written

    @property
    def working(self) -> bool:
        """Whether work is in progress that relies on the map lease, or may release it."""
        return self.writes.need_lease or (self.ended is None and (self.lease.working or self.reloads.working))

    def read(self, offset: int, length: int, done: Done) -> None:
        if not self._inside(offset, length, done):
            return
        start = offset & self.offset_mask
        if 0 < length <= self.object_bytes - start:
            Read(self, offset >> self.shift, start, length, done).start()
        else:
            ReadAll(self, offset, length, done)

    def write(self, offset: int, data: Buffer, done: Done, client: Client) -> None:
        length = len(data)
        if not self._inside(offset, length, done):
            return
        start = offset & self.offset_mask
        if 0 < length <= self.object_bytes - start:
            Write(self, offset >> self.shift, start, data, done, client).start()
        else:
            view = memoryview(data)
            parts = (
                (Write, index, start, view[at : at + count]) for index, start, at, count in self.cut(offset, length)
            )
            Window(self, lambda: parts, DATA_PARTS_MAX, done, client).start()

    def discard(self, offset: int, length: int, done: Done, client: Client) -> None:
        if self._inside(offset, length, done):
            first, last = self._whole(offset, length)
            kind = ExactWindow if first < last else Window
            kind(
                self, lambda: self._discard_parts(offset, offset + length, first, last), FREE_PARTS_MAX, done, client
            ).start()

    def _discard_parts(
        self, offset: int, end: int, first: int, last: int
    ) -> Iterator[tuple[type[Part], int, int, Buffer]]:
        """Yields the parts of a discard. The objects from ``first`` to before ``last`` are freed whole."""
        for at in range(first, last, SCAN_ENTRIES):
            yield from [PAUSE] * (at > first)
            for index, _ in self.map.allocated(at, min(at + SCAN_ENTRIES, last)):
                yield Free, index, 0, b""
        whole = (first << self.shift, last << self.shift) if first < last else (end, end)
        for begin, stop in ((offset, whole[0]), (whole[1], end)):
            for index, start, _, count in self.cut(begin, stop - begin):
                for at in range(0, count, len(ZEROS)):
                    yield Discard, index, start + at, ZEROS[: min(len(ZEROS), count - at)]

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done, client: Client) -> None:
        if self._inside(offset, length, done):
            first, last = self._whole(offset, length) if may_free else (0, 0)
            ExactWindow(
                self, lambda: self._zero_parts(offset, length, first, last, may_free), ZERO_PARTS_MAX, done, client
            ).start()

    def _zero_parts(
        self, offset: int, length: int, first: int, last: int, may_free: bool
    ) -> Iterator[tuple[type[Part], int, int, Buffer]]:
        kind = PunchHole if may_free else ZeroAllocated
        for index, start, _, count in self.cut(offset, length):
            if first <= index < last:
                if self.owners[index] or index in self.busy:
                    yield Free, index, 0, b""
                elif not (index - first + 1) % (SCAN_ENTRIES // 8):
                    yield PAUSE
                continue
            for at in range(0, count, len(ZEROS)):
                yield kind, index, start + at, ZEROS[: min(len(ZEROS), count - at)]

    def extents(self, offset: int, length: int) -> list[tuple[int, bool]]:
        """The (length, allocated) extents of the range. An extent that may hold data counts as allocated."""
        if not (self.exact and self.serving()):
            return [(length, True)] if length else []
        found: list[tuple[int, bool]] = []
        at, end = offset, offset + length
        for index in self._allocated(offset >> self.shift, (end + self.offset_mask) >> self.shift):
            begin = max(index << self.shift, offset)
            stop = min((index + 1) << self.shift, end)
            if begin > at:
                found.append((begin - at, False))
            if begin == at and found and found[-1][1]:
                found[-1] = (found[-1][0] + stop - begin, True)
            else:
                found.append((stop - begin, True))
            at = stop
        if at < end:
            found.append((end - at, False))
        return found

    def _allocated(self, first: int, last: int) -> Iterable[int]:
        """Indexes from ``first`` to before ``last`` that may hold data, in order."""
        known = (index for index, _ in self.map.allocated(first, last))
        # Another gateway may already have written to an object whose map entry is still being stored.
        coming = [index for index in self.changing if first <= index < last]
        return sorted({*known, *coming}) if coming else known

    def flush(self, done: Done, client: Client | None = None) -> None:
        if self.ended is not None:
            self.refuse("flush", self.ended, done)
        elif self.snapshot:
            done(None, None)
        else:

            def flushed(result: int, detail: Any) -> None:  # Any: see ``submit_flush``
                if detail is True:
                    done(error_of(Result.NETWORK_ERROR), None)
                else:
                    done(error_of(result, *detail or ()), None)

            self.io.submit_flush(self.vid, flushed, client)

    def _inside(self, offset: int, length: int, done: Done) -> bool:
        """Whether the range is inside the volume. If it is not, this calls ``done`` with an error."""
        if offset < 0 or length < 0 or offset + length > self.size:
            error = InvalidParameters(f"bytes {offset}+{length} of a volume of {self.size} bytes")
            self.refuse("a request", error, done)
            return False
        return True

    def refuse(self, request: str, error: Exception, done: Done) -> None:
        """Fails a request that has not started, and logs the error."""
        self.log_failure(request, error)
        done(error, None)

    def replay_discards(self, part: Write) -> bool:
        end = part.begin + len(part.data)
        spans = self.shared_discards.take(part.index, (part.vid, part.owner), part.begin, end)
        if spans:
            replay_discards(part, spans)
        return bool(spans)

    def _whole(self, offset: int, length: int) -> tuple[int, int]:
        """Half-open range of the objects that lie completely in the range; the volume's last one may be cut short."""
        end = offset + length
        last = (end + self.offset_mask) >> self.shift if end == self.size else end >> self.shift
        return (offset + self.offset_mask) >> self.shift, last
