"""The part of a request that concerns one data object, and requests that consist of many such parts.

A part looks up the owner of its object in the block map:

* the volume's own vid: reads and writes go straight to the object, with no task and no future;
* 0, a hole: reads return zeros, and a write creates the object;
* another vid: reads go to that volume's object, and a write copies it first (copy-on-write);
* an overlay that the volume has made (``model.overlays``): as its own object, but a write needs the map lease.

The map in memory is trusted only while it is *exact* (``block_device``). Otherwise the inode decides: a read consults
the inode first, a write to an own object succeeds only if the inode still names the object afterwards, and every other
change waits for the map lease. That an object exists proves nothing, because a fault can delay or prevent its removal.

A write that creates an object is complete only when the map entry is stored in the inode. While an index is *busy* with
that, or is being freed, other changes to it wait. Reads use the old owner until the entry is being stored. From then on
they wait too, because another gateway may already have seen the entry and written to the new object.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol, TypeAlias

from sheepdog.contracts.services import Buffer, Done
from sheepdog.daemon.requests.client import LATE_S, Client, client_gone
from sheepdog.daemon.requests.retries import Retries
from sheepdog.daemon.volume_io.block_map import FlatMap, Owners
from sheepdog.daemon.volume_io.object_io import ObjectIO
from sheepdog.daemon.volume_io.overlay_writes import OverlayWrites
from sheepdog.daemon.volume_io.shared_discards import SharedDiscards
from sheepdog.daemon.volume_io.tree_map import TreeMap
from sheepdog.model.overlays import is_overlay_of
from sheepdog.wire.results import Result, error_for

logger = logging.getLogger(__name__)

MiB = 1024 * 1024
ZEROS = memoryview(bytes(4 * MiB))
ANY_CLIENT = Client()  # stands in for the client of a request that changes nothing

ChangeStored: TypeAlias = Callable[[int], None]
"""Told the result code of one map change; READONLY: it does not count, begin again."""


class Adopting(Protocol):
    """See ``adoptions.Adoptions``."""

    def adopt(self, part: Write, done: Done) -> bool: ...
    def make_room(self, part: Write) -> bool: ...


class Device(Protocol):
    """The open volume, as its parts see it (``block_device.BlockDevice``)."""

    io: ObjectIO
    vid: int
    snapshot: bool
    generation: int  # another number each time that everything known of the volume became void
    exact: int  # 0, or a number that is another one each time that the map became exact
    owners: Owners
    map: FlatMap | TreeMap
    busy: dict[int, list[Waiting]]
    changing: set[int]  # busy indexes whose entries are on their way into the inode
    copies: int
    policy: int
    object_bytes: int
    serving: Callable[[], bool]
    now: Callable[[], float]
    spawn: Callable[..., None]
    ended: Exception | None
    shared_discards: SharedDiscards
    adoptions: Adopting
    overlay_writes: OverlayWrites
    overlay_written: Callable[[int, int], None]  # as ``OverlayMoves.written``
    owner_of_copy: Callable[[int, int], int]  # as in ``VdiControl``

    def still_exact(self, exact: int) -> bool:
        """Whether no other gateway has changed the map since ``self.exact`` was that number."""

    def log_failure(self, request: str, error: Exception) -> None:
        """The log says why the client gets an error."""

    def read_owner(self, part: Read) -> None:
        """``part.found(owner)`` with what the inode says now."""

    def verify_write(self, part: Write) -> None:
        """The part has ended if the inode names the object that it wrote to; else it starts again."""

    def wait_for_lease(self, part: Waiting) -> None:
        """The part starts again when the map is exact here."""

    def wait_for_reload(self, part: Waiting, pause_s: float = 0.0) -> None:
        """The part starts again after the pause, and after the volume was looked at again."""

    def creating(self, index: int, length: int) -> None:
        """The object of a busy index is being created with so many bytes. ``change`` or ``release`` follows."""

    def change(self, index: int, owner: int, vid: int, stored: ChangeStored, client: Client) -> None:
        """The entry of a busy index becomes ``owner``; ``stored(result)`` once that is in the inode of ``vid``."""

    def freed(self, index: int) -> None:
        """The primary of the object has cleared its entry in the inode."""

    def bytes_of(self, index: int) -> int:
        """How much of the object lies in the volume."""

    def replay_discards(self, part: Write) -> bool:
        """Whether some of the object that the part just copied had been discarded. If so that is given back, and then
        the part is told that it has ended."""

    def release(self, index: int) -> None:
        """The index is not busy any more; what waited for it starts."""

    def cut(self, offset: int, length: int) -> Iterator[tuple[int, int, int, int]]:
        """(index, start in the object, start in the request, bytes) of each part."""


class Waiting:
    """A request, or a part of one, that may have to wait before it can start."""

    __slots__ = ("arrived", "client", "device", "done")

    def __init__(self, device: Device, done: Done, client: Client = ANY_CLIENT) -> None:
        self.device = device
        self.done = done
        self.client = client
        self.arrived = device.now()

    def start(self) -> None:
        """One attempt."""
        raise AssertionError("a request says how it starts")

    def resume(self) -> None:
        """Starts after a wait. A late change starts only if its client is known to be waiting for it: otherwise it
        could overwrite what that client has written through another sheep since."""
        if self.device.now() - self.arrived < LATE_S or self.client.may_resume():
            self.start()
        elif self.client.open and self.client.patient:
            self.device.wait_for_reload(self, LATE_S / 10)
        else:
            self.fail(client_gone())

    def start_part(self, kind: type[Part], index: int, begin: int, data: Buffer, done: Done) -> None:
        """Starts a further step of this request, which is as late as the request is."""
        part = kind(self.device, index, begin, data, done, self.client)
        part.arrived = self.arrived
        part.resume()

    def fail(self, error: Exception) -> None:
        """The client gets the error."""
        self.device.log_failure(str(self), error)
        self.done(error, None)

    def __str__(self) -> str:
        return "a request"


class Delayed(Waiting):
    """A change that waits for the volume's lock or for its I/O limit."""

    __slots__ = ("_start",)

    def __init__(self, device: Device, start: Callable[[], None], done: Done, client: Client) -> None:
        super().__init__(device, done, client)
        self._start = start

    def start(self) -> None:
        self._start()


class Part(Waiting):
    """What a request does to one data object."""

    __slots__ = ("begin", "data", "generation", "index", "owner", "retries", "vid")

    def __init__(self, device: Device, index: int, begin: int, data: Buffer, done: Done, client: Client) -> None:
        self.device = device
        self.index = index
        self.begin = begin  # in the object
        self.data = data
        self.done = done
        self.client = client
        self.arrived = device.now()
        self.retries: Retries | None = None
        self.generation = self.vid = self.owner = 0  # what the last attempt went by

    def failed(self, result: int) -> None:
        """An attempt ended with an error: either another follows, or the request fails."""
        device, index, now = self.device, self.index, self.device.now()
        if device.ended is not None:
            self.fail(device.ended)
            return
        changing = index in device.changing
        outdated = changing or (self.generation, self.vid, self.owner) != (
            device.generation,
            device.vid,
            device.owners[index],
        )
        retries = self.retries = self.retries or Retries(now)
        self.arrived = -math.inf  # the cause may be a newer change of the same guest, through another sheep
        if not retries.allow(result, now, outdated=outdated, mapped=True):
            self.fail(error_for(result))
        elif changing:
            device.busy[index].append(self)
        elif outdated or not (self.client.open and self.client.patient):
            self.resume()
        else:
            device.wait_for_reload(self, retries.pause_s)

    def __str__(self) -> str:
        return f"{type(self).__name__.lower()} at byte {self.index * self.device.object_bytes + self.begin}"


class Read(Part):
    """Bytes of one object."""

    __slots__ = ("length",)

    def __init__(self, device: Device, index: int, begin: int, length: int, done: Done) -> None:
        self.device = device
        self.index = index
        self.begin = begin
        self.length = length
        self.done = done
        self.client = ANY_CLIENT
        self.arrived = math.inf  # a read is never too late
        self.retries = None

    def start(self) -> None:
        device = self.device
        self.generation = device.generation
        vid = self.vid = device.vid
        owner = self.owner = device.owners[self.index]
        if owner != vid and self.index in device.changing:
            device.busy[self.index].append(self)
        elif owner and (device.exact or (owner == vid and not device.map.frees)):
            device.io.submit_read(owner << 32 | self.index, self.begin, self.length, self._got)
        elif device.exact and device.serving():
            self._hole()
        else:
            device.read_owner(self)

    def found(self, owner: int) -> None:
        """The inode names ``owner``."""
        if owner:
            self.device.io.submit_read(owner << 32 | self.index, self.begin, self.length, self._got)
        else:
            self._hole()

    def _hole(self) -> None:
        length = self.length
        self.done(None, ZEROS[:length] if length <= len(ZEROS) else bytes(length))

    def _got(self, result: int, data: Any) -> None:  # Any: the bytes on success
        if result:
            self.failed(result)
        elif self.generation != self.device.generation and self.device.ended is None:
            self.start()  # it may have waited while this sheep was no member, and gone by the map from before
        else:
            self.done(None, data)


class Write(Part):
    """Bytes of one object are replaced."""

    __slots__ = ("exact", "made")  # of the device, when the last attempt began; the owner of the object that it creates

    @property
    def in_place(self) -> bool:
        """Whether the volume may change the object that its map names."""
        device, owner = self.device, self.device.owners[self.index]
        overlay = is_overlay_of(device.vid, owner)
        return owner == device.vid or (overlay and self.index not in device.overlay_writes.retired)

    def start(self) -> None:
        device = self.device
        index = self.index
        if index in device.busy:
            device.busy[index].append(self)
            return
        self.generation = device.generation
        vid = self.vid = device.vid
        owner = self.owner = device.owners[index]
        self.exact = device.exact
        if owner == vid:
            written = self._written
        elif not device.exact:
            device.wait_for_lease(self)
            return
        elif self.in_place:
            device.overlay_writes.began(index)
            written = self._overlay_written
        else:
            self._create()
            return
        device.io.submit_write(
            owner << 32 | index, self.begin, self.data, written, copies=device.copies, policy=device.policy,
            client=self.client, cacheable=True,
        )  # fmt: skip

    def failed(self, result: int) -> None:
        if not (result == Result.NO_SPACE and len(self.data) and self.device.adoptions.make_room(self)):
            super().failed(result)

    def _overlay_written(self, result: int, _: object) -> None:
        device, length = self.device, len(self.data)
        leased = self.generation == device.generation and device.still_exact(self.exact)
        device.overlay_writes.ended(self.index)
        if result or not leased:
            self.failed(result or Result.READONLY)  # without the lease, a move by another gateway may have missed it
        else:
            self.done(None, None)
            device.overlay_written(self.index, length)

    def _written(self, result: int, _: object) -> None:
        device, index = self.device, self.index
        if result:
            self.failed(result)
        elif (
            self.exact and self.exact == device.exact and index not in device.busy and device.owners[index] == self.vid
        ):
            self.done(None, None)
        else:
            device.verify_write(self)

    def _create(self) -> None:
        source = 0 if len(self.data) == self.device.object_bytes else self.owner
        inherited = source and not is_overlay_of(self.vid, source)
        made = self.device.owner_of_copy(self.vid, source) if inherited else self.vid
        self._alone(self._submit_create, made, self.begin, self.data, source)

    def _alone(self, change: Callable[..., None], *arguments: object) -> None:
        """Makes the index busy, and calls ``change`` when no write to its overlay is in flight."""
        device, generation = self.device, self.device.generation
        device.busy[self.index] = []
        device.overlay_writes.drain(
            self.index, lambda: change(*arguments) if generation == device.generation else self.ended(Result.READONLY)
        )

    def _submit_create(self, made: int, begin: int, data: Buffer, source: int) -> None:
        device, index, self.made = self.device, self.index, made
        device.creating(index, len(data))
        device.io.submit_create(
            made << 32 | index, begin, data, self._created,
            cow_oid=source << 32 | index if source else 0, copies=device.copies, policy=device.policy,
            client=self.client, unmapped=True,
        )  # fmt: skip

    def _created(self, result: int, _: object) -> None:
        device = self.device
        if result or self.generation != device.generation:
            self.ended(result or Result.READONLY)
            return
        if is_overlay_of(self.vid, self.owner):
            device.overlay_writes.retired.add(self.index)
        device.change(self.index, self.made, self.vid, self._stored, self.client)

    def _stored(self, result: int) -> None:
        device, length = self.device, len(self.data)
        if result:
            self.ended(result)
            return
        device.overlay_writes.retired.discard(self.index)
        if not self.owner or not device.replay_discards(self):
            self.ended(0)
        if self.made != self.vid:
            device.overlay_written(self.index, length)

    def ended(self, result: int) -> None:
        """The index is not busy any more."""
        self.device.release(self.index)
        if result:
            self.failed(result)
        else:
            self.done(None, None)


class Unshare(Write):
    """The volume gets a copy of an object of ``source`` on its own nodes, unless it no longer refers to that object."""

    __slots__ = ("source",)

    def __init__(self, device: Device, index: int, source: int, done: Done, client: Client) -> None:
        super().__init__(device, index, 0, b"", done, client)
        self.source = source

    def start(self) -> None:
        device = self.device
        if self.index in device.busy:
            device.busy[self.index].append(self)
        elif not device.exact:
            device.wait_for_lease(self)
        elif device.owners[self.index] == self.source:
            self.generation, self.vid, self.owner = device.generation, device.vid, self.source
            self._alone(self._submit_create, self._owner_of_copy(), 0, b"", self.source)
        else:
            self.done(None, None)

    def _owner_of_copy(self) -> int:
        return self.vid


class Zero(Write):
    """Bytes of one object read as zeros; a hole may stay one."""

    __slots__ = ()

    def start(self) -> None:
        device = self.device
        if device.exact and not device.owners[self.index] and self.index not in device.busy:
            self._hole()
        else:
            super().start()

    def _hole(self) -> None:
        self.done(None, None)

    def _create(self) -> None:
        if not self.owner or len(self.data) == self.device.object_bytes:
            self._alone(self._submit_create, self.vid, 0, b"", 0)  # a new object is all zeros
        else:
            super()._create()


class ZeroAllocated(Zero):
    """Bytes of one object read as zeros, and later writes there need no new space."""

    __slots__ = ()

    def _hole(self) -> None:
        Write.start(self)


class Free(Part):
    """The volume has a hole in place of one object."""

    __slots__ = ()

    def start(self) -> None:
        device = self.device
        index = self.index
        if index in device.busy:
            device.busy[index].append(self)
            return
        if not device.exact:
            device.wait_for_lease(self)
            return
        self.generation, self.vid = device.generation, device.vid
        self.owner = device.owners[index]
        if not self.owner:
            self.done(None, None)
            return
        device.busy[index] = []
        device.change(index, 0, self.vid, self._stored, self.client)

    def _stored(self, result: int) -> None:
        device = self.device
        if result:
            device.release(self.index)
            self.failed(result)
        elif device.map.frees or self.owner != self.vid:
            self._freed(0)
        else:
            device.io.submit_remove(self.vid << 32 | self.index, self._freed, client=self.client)

    def _freed(self, result: int) -> None:
        if result and result != Result.NO_OBJ:
            logger.warning("oid=%06x%08x could not be removed: result=0x%02x", self.vid, self.index, result)
        self.device.release(self.index)
        self.done(None, None)


class ReadAll:
    """A read over several objects: each part lands in one buffer."""

    __slots__ = ("_buffer", "_done", "_error", "_left")

    def __init__(self, device: Device, offset: int, length: int, done: Done) -> None:
        self._buffer = memoryview(bytearray(length))
        self._done = done
        self._error: Exception | None = None
        holes = device.exact and device.serving()
        cuts = list(device.cut(offset, length))
        self._left = len(cuts) + 1
        for index, start, at, count in cuts:
            if holes and not device.owners[index] and index not in device.changing:
                self._left -= 1
            else:
                Read(device, index, start, count, partial(self._one, at)).start()
        self._one(0, None, b"")

    def _one(self, at: int, error: Exception | None, data: Any) -> None:  # Any: the bytes on success
        if error is not None:
            self._error = self._error or error
        else:
            self._buffer[at : at + len(data)] = data
        self._left -= 1
        if not self._left:
            self._done(self._error, None if self._error else self._buffer)


STEP_PARTS = 512
PAUSE: tuple[type[Part], int, int, Buffer] = (Part, -1, 0, b"")  # in place of a part, after some work without one


class Window(Waiting):
    """A request of many parts, a bounded number of them in flight. After an error no more are started.

    It gives the event loop back after ``STEP_PARTS`` parts, and whenever the parts yield ``PAUSE``.
    """

    __slots__ = ("_error", "_inflight", "_make", "_max", "_parts", "_pumping")

    def __init__(
        self,
        device: Device,
        parts: Callable[[], Iterator[tuple[type[Part], int, int, Buffer]]],
        inflight_max: int,
        done: Done,
        client: Client,
    ) -> None:
        """:param parts: says, once it starts, what to do to which object."""
        super().__init__(device, done, client)
        self._make = parts
        self._parts: Iterator[tuple[type[Part], int, int, Buffer]] | None = None
        self._max = inflight_max
        self._error: Exception | None = None
        self._inflight = 0
        self._pumping = False

    def start(self) -> None:
        """The first parts are on their way."""
        self._parts = self._make()
        self._pump()

    def start_exact(self) -> None:
        """As ``start``, for what must know the whole map before it begins."""
        if self.device.exact:
            self.start()
        else:
            self.device.wait_for_lease(self)

    def _pump(self) -> None:
        self._pumping = True  # a part that ends at once must not recurse
        left = STEP_PARTS
        while self._parts is not None and self._inflight < self._max:
            part = next(self._parts, None) if left else PAUSE
            left -= 1
            if part is None or self._error is not None:
                self._parts = None
                break
            if part is PAUSE:
                self.device.spawn(self._go_on)
                return
            self._inflight += 1
            self.start_part(*part, self._one)
        self._pumping = False
        if self._parts is None and not self._inflight:
            self.done(self._error, None)

    async def _go_on(self) -> None:
        if self.device.ended is not None or not self.client.open:
            self._error = self._error or self.device.ended or client_gone()
        self._pump()

    def _one(self, error: Exception | None, _: object) -> None:
        self._error = self._error or error
        self._inflight -= 1
        if not self._pumping:
            self._pump()
