"""One open volume as a block device: its block map in memory, and how that map stays correct.

All opens of one volume in one sheep share a ``BlockDevice``. Any number of sheep, and clients of the classic protocol,
may have the volume open too. They stay consistent without a message per request:

* One gateway at a time holds the volume's *map lease* (``catalog.map_leases``). Its map in memory is **exact**, because
  no other gateway allocates, copies or frees an object. A gateway that is alone holds the lease from the open on.
* The other gateways check each read and write against the inode, and ask for the lease before they allocate, copy,
  discard or free anything. The gateway that holds it finishes its map changes and then releases it.

The device follows the volume by its vid, not by its name. While the volume becomes a snapshot, and after this sheep has
rejoined the cluster, the device is *frozen*: requests wait until it has found the present vid and reloaded the map.
The device of a deleted volume has *ended*: every request fails at once, and none reaches another volume of that name.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, TypeAlias

import anyio

from sheepdog.contracts.services import Buffer, Done
from sheepdog.daemon.catalog.interface import VdiControl
from sheepdog.daemon.requests.client import Client, Clients
from sheepdog.daemon.requests.failures import FailureLog
from sheepdog.daemon.requests.retries import Retries
from sheepdog.daemon.state import always
from sheepdog.daemon.volume_io.adoptions import Adoptions
from sheepdog.daemon.volume_io.block_map import FlatMap, Owners
from sheepdog.daemon.volume_io.creations import SMALL_BYTES, Creations
from sheepdog.daemon.volume_io.discards import Discard, PunchHole, replay_discards
from sheepdog.daemon.volume_io.object_io import ObjectIO, error_of, read_object
from sheepdog.daemon.volume_io.object_requests import (
    PAUSE,
    ZEROS,
    Adopting,
    ChangeStored,
    Free,
    Part,
    Read,
    ReadAll,
    Waiting,
    Window,
    Write,
    ZeroAllocated,
)
from sheepdog.daemon.volume_io.overlay_moves import OverlayMoves
from sheepdog.daemon.volume_io.overlay_writes import OverlayWrites
from sheepdog.daemon.volume_io.shared_discards import SharedDiscards
from sheepdog.daemon.volume_io.tree_map import TreeMap, load_map
from sheepdog.errors import InvalidParameters, ReadOnlyObject, SheepdogError, VdiLocked, VdiNotFound
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import FIELDS_BYTES, MAP_ENTRIES, MAP_ENTRY_BYTES, InodeHeader, map_offset
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

DATA_PARTS_MAX = 32  # of one request in flight
FREE_PARTS_MAX = 256
ZERO_PARTS_MAX = 8
SCAN_ENTRIES = 32_768  # of the map, without a break
LEASE_RETRY_S = 1.0  # between attempts to get the map lease without need, while others may have it
HOLD_S = 0.05  # the map lease is kept for so long, so that two who write by turns get on
RETRY_S = 0.05

Spawn: TypeAlias = Callable[..., None]
"""``spawn(async_function, *args)``: a task that outlives the request that caused it."""

_Queued: TypeAlias = tuple[int, int, ChangeStored, Client]  # new owner, under which vid, whom to tell, for whom


class _Unknown(dict[int, int]):
    """The map of a frozen device: every owner is -1, which matches no vid."""

    def __missing__(self, index: int) -> int:
        return -1


UNKNOWN = _Unknown()


async def read_header(io: ObjectIO, vid: int) -> InodeHeader:
    """The header of an inode.

    :raises VdiNotFound: it was deleted.
    :raises SheepdogError: it cannot be read.
    """
    header = InodeHeader.unpack(await read_object(io, inode_oid(vid), 0, FIELDS_BYTES))
    if header.is_deleted:
        raise VdiNotFound(f"VDI {vid:x} was deleted")
    if not 12 <= header.block_size_shift <= 31:
        raise InvalidParameters(f"inode {vid:x} states an object size of 2^{header.block_size_shift}")
    if header.vdi_id != vid:
        raise InvalidParameters(f"inode {vid:x} says that it is {header.vdi_id:x}")
    return header


class BlockDevice:
    """One volume or snapshot that is open in this sheep. Its map is unknown until the first ``refresh``."""

    header: InodeHeader
    map: FlatMap | TreeMap

    def __init__(self, io: ObjectIO, control: VdiControl, spawn: Spawn, vid: int, *, snapshot: bool) -> None:
        self.io = io
        self._control = control
        self.spawn = spawn
        self.vid = vid
        self.coming = vid  # what is being read, when the volume goes on with another number
        self.snapshot = snapshot  # opened as a snapshot; stays one
        self.serving: Callable[[], bool] = always if snapshot else control.serving
        self.now = control.now
        self._failures = FailureLog(control.now)
        self.locked = False  # by this sheep, where the cluster has locks
        self.ended: Exception | None = None
        self.exact = 0
        self.frozen = True
        self.owners: Owners = UNKNOWN
        self.size = 0
        self.busy: dict[int, list[Waiting]] = {}  # index -> what waits
        self.changing: set[int] = set()  # busy indexes whose entries are on their way into the inode
        self.shared_discards = SharedDiscards()
        self.adoptions: Adopting = Adoptions(control)
        self.overlay_writes = OverlayWrites(self._signal_idle)
        self.overlay_written: Callable[[int, int], None] = OverlayMoves(self).written
        self.owner_of_copy: Callable[[int, int], int] = control.owner_of_copy
        self._queued: dict[int, _Queued] = {}
        self._storing = False  # a map write is in flight, or waits for creations
        self._creations = Creations(self._store, spawn, control.now)
        self.generation = 0  # raised by whatever makes wrong what is being read
        self._waiting: list[Waiting] = []  # until the volume was looked at again
        self._reloading = False
        self._lease_waiters: list[Waiting] = []  # until the map is exact
        self._awaited_since = 0.0
        self._acquiring = False
        self._trying_lease = False
        self._release_wanted = False  # another gateway waits for the lease that we have
        self._releasing = False  # it gets it as soon as what we have begun has ended
        self._idle: anyio.Event | None = None
        self._touched: dict[int, int] | None = None  # changes stored while the map is read again
        self._reload_lock = anyio.Lock()

    def _adopt(self, header: InodeHeader, map_: FlatMap | TreeMap) -> None:
        self.header = header
        self.vid = self.coming = header.vdi_id
        self.shift = header.block_size_shift
        self.size = header.vdi_size if header.is_hypervolume else min(header.vdi_size, MAP_ENTRIES << self.shift)
        self.object_bytes = 1 << self.shift
        self.offset_mask = self.object_bytes - 1
        self.copies = header.nr_copies
        self.policy = header.copy_policy
        self.map = map_
        self.owners = map_.owners
        self.frozen = False

    # ---- requests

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
            window = Window(
                self, lambda: self._discard_parts(offset, offset + length, first, last), FREE_PARTS_MAX, done, client
            )
            if first < last:
                window.start_exact()
            else:
                window.start()

    def _discard_parts(
        self, offset: int, end: int, first: int, last: int
    ) -> Iterator[tuple[type[Part], int, int, Buffer]]:
        """Objects ``first`` to ``last`` go as a whole."""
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
            Window(
                self, lambda: self._zero_parts(offset, length, first, last, may_free), ZERO_PARTS_MAX, done, client
            ).start_exact()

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
        """Whatever may hold data counts as allocated."""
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
        # Another gateway may have written to an object that is just being named in the map.
        coming = [index for index in self.changing if first <= index < last]
        return sorted({*known, *coming}) if coming else known

    def flush(self, done: Done) -> None:
        if self.ended is not None:
            self.refuse("flush", self.ended, done)
        elif self.snapshot:
            done(None, None)
        else:
            self.io.submit_flush(self.vid, lambda result, _: done(error_of(result), None))

    def _inside(self, offset: int, length: int, done: Done) -> bool:
        """Whether there is something to do; else ``done`` was called."""
        if offset < 0 or length < 0 or offset + length > self.size:
            error = InvalidParameters(f"bytes {offset}+{length} of a volume of {self.size} bytes")
            self.refuse("a request", error, done)
            return False
        return True

    def refuse(self, request: str, error: Exception, done: Done) -> None:
        """The request ends with the error before it has begun."""
        self.log_failure(request, error)
        done(error, None)

    def log_failure(self, request: str, error: Exception) -> None:
        """The log says why the client gets an error."""
        result = error.result if isinstance(error, SheepdogError) else Result.SYSTEM_ERROR
        self._failures.log(f"volume {self.label}", request, result, str(error))

    @property
    def longest_wait_s(self) -> float:
        """How long the map has been awaited by the requests that wait for it now."""
        return self.now() - self._awaited_since if self._waiting or self._lease_waiters else 0.0

    def cut(self, offset: int, length: int) -> Iterator[tuple[int, int, int, int]]:
        """(index, start in the object, start in the request, bytes) of each part."""
        at = 0
        while at < length:
            start = (offset + at) & self.offset_mask
            count = min(self.object_bytes - start, length - at)
            yield (offset + at) >> self.shift, start, at, count
            at += count

    def bytes_of(self, index: int) -> int:
        """How much of the object lies in the volume."""
        return min(self.object_bytes, self.size - (index << self.shift))

    def replay_discards(self, part: Write) -> bool:
        """Whether some of the object that the part just copied had been discarded. If so that is given back, and then
        the part is told that it has ended."""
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

    # ---- map changes

    def creating(self, index: int, length: int) -> None:
        """The object of a busy index is being created with so many bytes. ``change`` or ``release`` follows."""
        if length <= SMALL_BYTES and self._control.thin():  # only there do distant entries share a write
            self._creations.began(index)

    def change(self, index: int, owner: int, vid: int, stored: ChangeStored, client: Client) -> None:
        """The entry of a busy index becomes ``owner``; ``stored(result)`` once that is in the inode of ``vid``.

        What becomes ready while changes are being stored shares the next write.
        """
        self._queued[index] = (owner, vid, stored, client)
        self.changing.add(index)
        self._creations.ended(index)
        if not self._storing:
            self._store_soon()

    def change_all(self, owners: Mapping[int, int], stored: Callable[[int, int], None], client: Client) -> None:
        """As ``change`` for each index, which are stored together; ``stored(index, result)``."""
        for index, owner in owners.items():
            self._queued[index] = (owner, self.vid, partial(stored, index), client)
        self.changing.update(owners)
        if not self._storing:
            self._store()

    def still_exact(self, exact: int) -> bool:
        """Whether no other gateway has changed the map since ``self.exact`` was that number."""
        return not self.frozen and self._control.map_lease(self.vid) == exact

    def _store_soon(self) -> None:
        self._storing = True
        if self._queued:
            self._creations.store_soon()
        else:
            self._store()

    def _store(self) -> None:
        self._storing = True
        while self._queued:
            # One write serves one host, so that the attachments allow or forbid all of it.
            host = next(iter(self._queued.values()))[3].host
            queued = {index: entry for index, entry in self._queued.items() if entry[3].host == host}
            self._queued = {index: entry for index, entry in self._queued.items() if index not in queued}
            changes: dict[int, int] = {}
            clients: dict[Client, None] = {}
            for index, (owner, vid, stored, client) in queued.items():
                # Once a snapshot is being made nothing may reach the old map: what is freed there would be removed,
                # though the copy of the map that is made now names it.
                if vid == self.vid and not self.frozen:
                    changes[index] = owner
                    clients[client] = None
                else:
                    self.changing.discard(index)
                    stored(Result.READONLY)
            if changes:
                client = next(iter(clients)) if len(clients) == 1 else Clients(list(clients))
                self.map.store(changes, partial(self._stored, self.vid, queued), client)
                return
        self._storing = False
        self._signal_idle()

    def _stored(self, vid: int, queued: Mapping[int, _Queued], results: Mapping[int, int]) -> None:
        # Stored in a volume that is a snapshot by now, it may have come too late for the new number's copy of the map.
        late = vid != self.vid or self._control.readonly(vid)
        if not late:
            for index, result in results.items():
                if not result:
                    self._set_owner(index, queued[index][0])
        self.changing.difference_update(results)
        for index, result in results.items():
            queued[index][2](Result.READONLY if late and not result else result)
        self._store_soon()

    def _set_owner(self, index: int, owner: int) -> None:
        self.map.owners[index] = owner
        if self._touched is not None:
            self._touched[index] = owner

    def freed(self, index: int) -> None:
        """The primary of the object has cleared its entry in the inode."""
        self._set_owner(index, 0)

    def release(self, index: int) -> None:
        """The index is not busy any more; what waited for it starts."""
        self._creations.ended(index)
        for part in self.busy.pop(index):
            part.resume()
        self._signal_idle()

    @property
    def _needs_lease(self) -> bool:
        return bool(self.busy or self._storing or self.overlay_writes.in_flight)

    @property
    def working(self) -> bool:
        """Something has begun that goes by the map lease, or may hand it on."""
        if self._needs_lease:
            return True
        return self.ended is None and (
            self._acquiring
            or self._trying_lease
            or self._reloading
            or self._release_wanted
            or self._reload_lock.locked()
        )

    def _signal_idle(self) -> None:
        if self._idle is not None and not self._needs_lease:
            self._idle.set()

    # ---- a map that is not exact

    def read_owner(self, part: Read) -> None:
        """``part.found(owner)`` with what the inode says now."""
        if self._deferred(part):
            return
        if not self.map.frees:
            self.wait_for_lease(part)  # a tree is not looked up entry by entry
            return
        vid, index = self.vid, part.index

        def told(result: int, data: Any) -> None:  # Any: the bytes on success
            if self.frozen or vid != self.vid:
                part.start()
            elif result:
                part.failed(result)
            else:
                owner = int.from_bytes(data, "little")
                if owner == vid:
                    self.map.owners[index] = owner  # a write to an own object needs no map lease
                part.found(owner)

        self.io.submit_read(inode_oid(vid), map_offset(index), MAP_ENTRY_BYTES, told)
        self._try_lease_soon()

    def verify_write(self, part: Write) -> None:
        """The part has ended if the inode names the object that it wrote to; else it starts again."""
        if not self.map.frees:
            self.wait_for_lease(part)  # and is written once more
            return

        def told(result: int, data: Any) -> None:  # Any: the bytes on success
            if not result and int.from_bytes(data, "little") == part.vid:
                part.done(None, None)
            else:
                part.failed(result or Result.NO_OBJ)

        self.io.submit_read(inode_oid(part.vid), map_offset(part.index), MAP_ENTRY_BYTES, told)
        self._try_lease_soon()

    def _try_lease_soon(self) -> None:
        if not self._trying_lease:
            self._trying_lease = True
            self.spawn(self._try_lease)

    async def _try_lease(self) -> None:
        """Takes the lease if it is free, so that the target of a live migration can stop consulting the inode."""
        try:
            await anyio.sleep(LEASE_RETRY_S)
            if self.exact or self.frozen or self.ended is not None:
                return
            if await self._control.acquire_map_lease(self.vid, wait=False):
                await self.refresh()
        except SheepdogError as error:
            logger.debug("volume %s: the map lease: %s", self.label, error)
        finally:
            self._trying_lease = False

    def wait_for_lease(self, part: Waiting) -> None:
        """The part starts again when the map is exact here."""
        if self._deferred(part):
            return
        self._queue(part, self._lease_waiters)
        self._acquire_soon()

    def _queue(self, part: Waiting, queue: list[Waiting]) -> None:
        if not self._waiting and not self._lease_waiters:
            self._awaited_since = self.now()
        queue.append(part)

    def _acquire_soon(self) -> None:
        if self._lease_waiters and not self._acquiring and not self._releasing:
            self._acquiring = True
            self.spawn(self._acquire)

    async def _acquire(self) -> None:
        """Gets the map lease, reads it, and starts what waited for that."""
        error: Exception | None = SheepdogError("the sheep is stopping")  # unless this comes to an end
        try:
            error = await self._retry(self._acquire_lease)
        finally:
            self._acquiring = False
            waiters, self._lease_waiters = self._lease_waiters, []
            _start(waiters, error)

    async def _acquire_lease(self) -> None:
        while not self.exact:
            try:
                await self._control.acquire_map_lease(self.vid)
            except VdiNotFound as error:
                await self.refresh()  # follows a snapshot, or finds that the volume was deleted
                raise ReadOnlyObject(str(error)) from error
            await self.refresh()

    async def _retry(self, step: Callable[[], Awaitable[None]]) -> Exception | None:
        """Repeats the step as ``Retries`` says. Returns its final error, if any."""
        retries = Retries(self.now())
        while self.ended is None:
            generation = self.generation
            try:
                await step()
                return None
            except SheepdogError as error:
                outdated = generation != self.generation or not self.serving()
                if not retries.allow(error.result, self.now(), outdated=outdated, mapped=True):
                    logger.warning("cannot reload volume %s: %s", self.label, error)
                    return error
                logger.debug("volume %s: retrying: %s", self.label, error)
            await anyio.sleep(max(RETRY_S, retries.pause_s))
        return self.ended

    def wanted(self) -> None:
        """Another gateway asks for the map lease."""
        if not self._release_wanted:
            self._release_wanted = True
            self.spawn(self._release_lease)

    async def _release_lease(self) -> None:
        try:
            await anyio.sleep(HOLD_S)
            while self._acquiring:
                await anyio.sleep(HOLD_S)
            self._releasing = True
            self.exact = 0  # what begins now asks for the lease again, behind the others
            while self._needs_lease:
                self._idle = anyio.Event()
                await self._idle.wait()
            await self._control.release_map_lease(self.vid)
        finally:
            self._idle = None
            self._release_wanted = self._releasing = False
        if self._control.map_contended(self.vid):
            self.wanted()  # a snapshot came between: we have the lease again, for the new number, and others still wait
        self._acquire_soon()

    # ---- a volume that has to be looked at again

    def _deferred(self, part: Waiting) -> bool:
        """Whether the part got its error, or waits until the volume was looked at."""
        if self.ended is not None:
            part.fail(self.ended)
        elif self.frozen:
            self.wait_for_reload(part)
        else:
            return False
        return True

    def wait_for_reload(self, part: Waiting, pause_s: float = 0.0) -> None:
        """The part starts again after the volume was looked at again.

        :param pause_s: before that look, unless one has begun.
        """
        self._queue(part, self._waiting)
        if not self._reloading:
            self._reloading = True
            self.spawn(self._reload, pause_s)

    async def _reload(self, pause_s: float = 0.0) -> None:
        error: Exception | None = SheepdogError("the sheep is stopping")  # unless this comes to an end
        try:
            if pause_s:
                await anyio.sleep(pause_s)
            error = await self._retry(self.refresh)
        finally:
            self._reloading = False
            waiting, self._waiting = self._waiting, []
            _start(waiting, error)

    def freeze(self) -> None:
        """Nothing that is known of the volume holds: it becomes a snapshot, or we were no member for a while."""
        if self.ended is not None or self.snapshot:
            return
        self.generation += 1
        self.frozen = True
        self.exact = 0
        self.owners = UNKNOWN
        if not self._reloading:
            self._reloading = True
            self.spawn(self._reload)

    def follow(self, vid: int) -> None:
        """The volume goes on as ``vid`` after a snapshot, which may be deleted before the reload ends."""
        self.coming = vid
        self.freeze()

    def end(self, error: Exception) -> None:
        """The volume is no more. Whatever comes, and what waits, gets the error."""
        if self.ended is not None:
            return
        self.ended = error
        self.generation += 1
        self.exact = 0
        self.owners = UNKNOWN
        waiting, self._waiting = self._waiting, []
        _start(waiting, error)

    async def refresh(self) -> None:
        """Header and map are what the cluster has now, and what was stored through this device meanwhile.

        :raises SheepdogError: the volume cannot be read, and stays frozen if it was; ``VdiNotFound``: it has ended.
        """
        async with self._reload_lock:
            while True:
                if self.ended is not None:
                    raise self.ended
                generation = self.generation
                try:
                    await self._read(generation)
                except (VdiNotFound, VdiLocked) as error:
                    if generation == self.generation:
                        self.end(error)  # deleted; or another sheep got its lock while we were no member
                    continue
                if generation == self.generation:
                    return

    async def _read(self, generation: int) -> None:
        vid = self.vid
        if not self.snapshot:
            # Waits until a snapshot that is being made is complete.
            vid = await self._control.present(self.coming)
            if generation != self.generation:
                return
            self.coming = vid
            if self.locked and self.frozen:
                await self._control.keep_lock(vid)
        lease = 0 if self.snapshot else self._control.map_lease(vid)
        self._touched = {}
        try:
            header = await read_header(self.io, vid)
            map_ = await load_map(self.io, header, thin=self._control.thin())
            # no await from here on
            if generation != self.generation:
                return  # something has happened that makes this wrong
            if vid == self.vid and not self.frozen:
                map_ = self._merged(map_, self._touched)
        finally:
            self._touched = None
        if vid != self.vid:
            logger.info("volume %s continues as vid=%x after vid=%x became a snapshot", self.label, vid, self.vid)
        self._adopt(header, map_)
        if not self._releasing:
            self.exact = int(self.snapshot) or (lease if lease == self._control.map_lease(vid) else 0)
        if lease and self._control.map_contended(vid):
            self.wanted()

    def _merged(self, loaded: FlatMap | TreeMap, touched: Mapping[int, int]) -> FlatMap | TreeMap:
        """The map just read, with what was stored while it was read."""
        if isinstance(loaded, TreeMap):
            # Changes are made to the tree in memory, so while any are made that one is the newer.
            return self.map if touched or self._storing else loaded
        owners = loaded.owners
        assert isinstance(owners, array), "a flat map is an array"
        if (missing := len(self.map.owners) - len(owners)) > 0:
            owners.frombytes(bytes(4 * missing))  # requests under way were measured by the older, larger size
        for index, owner in touched.items():
            owners[index] = owner
        return loaded

    @property
    def label(self) -> str:
        """The name, for logs."""
        header = getattr(self, "header", None)
        return header.name.decode(errors="backslashreplace") if header is not None else f"vid={self.vid:x}"


def _start(parts: list[Waiting], error: Exception | None) -> None:
    for part in parts:
        if error is None:
            part.resume()
        else:
            part.fail(error)
