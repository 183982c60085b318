"""The part of a request that concerns one data object, and requests that consist of many such parts.

A part looks up the owner of its object in the block map:

* the volume's own vid: reads and writes go straight to the object, with no task and no future;
* 0, a hole: reads return zeros, and a write creates the object;
* another vid: reads go to that volume's object, and a write copies it first (copy-on-write);
* an overlay that the volume has made (``model.overlays``): as its own object, but a write needs the map lease.

The map in memory is trusted only while it is *exact* (``device_state``). Otherwise the inode decides: a read consults
the inode first, a write to an own object needs the inode to name the object, and every other change waits for the map
lease. That an object exists proves nothing: a fault can delay or prevent its removal, and a gateway replaces it when it
repeats a creation. The object's primary therefore checks the inode before such a write, and the gateway after it.

A write that creates an object is complete only when the map entry is stored in the inode. While an index is *busy* with
that, or is being freed, other changes to it wait. Reads use the old owner until the entry is being stored. From then on
they wait too, because another gateway may already have seen the entry and written to the new object.
"""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol

from sheepdog.contracts.services import Buffer, Done
from sheepdog.daemon.data.requests.client import LATE_S, Client, client_gone
from sheepdog.daemon.data.requests.retries import Retries
from sheepdog.daemon.data.volume_io.device_lease import DeviceLease
from sheepdog.daemon.data.volume_io.device_state import DeviceState
from sheepdog.daemon.data.volume_io.map_writes import MapWrites
from sheepdog.daemon.data.volume_io.reloads import Reloads
from sheepdog.daemon.data.volume_io.shared_discards import SharedDiscards
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import MAP_ENTRY_BYTES, map_offset
from sheepdog.model.overlays import is_overlay_of
from sheepdog.wire.results import Result, error_for

logger = logging.getLogger(__name__)

MiB = 1024 * 1024
ZEROS = memoryview(bytes(4 * MiB))
ANY_CLIENT = Client()  # stands in for the client of a request that changes nothing


class Adopting(Protocol):
    """See ``adoptions.Adoptions``."""

    def adopt(self, part: Write, done: Done) -> bool: ...
    def make_room(self, part: Write) -> bool: ...


class Device(DeviceState, ABC):
    """The open volume, as its parts see it. ``block_device.BlockDevice`` puts it together."""

    writes: MapWrites
    reloads: Reloads
    lease: DeviceLease
    shared_discards: SharedDiscards
    adoptions: Adopting
    overlay_written: Callable[[int, int], None]  # as ``OverlayMoves.written``

    @abstractmethod
    def replay_discards(self, part: Write) -> bool:
        """Replays the recorded discards on the object that the part has just copied, and then ends the part.

        Returns False, and does nothing, if there are none.
        """


class Waiting:
    """A request, or a part of one, that may have to wait before it can start."""

    __slots__ = ("arrived", "client", "device", "done")

    def __init__(self, device: Device, done: Done, client: Client = ANY_CLIENT) -> None:
        self.device = device
        self.done = done
        self.client = client
        self.arrived = device.now()

    def start(self) -> None:
        """Makes one attempt."""
        raise AssertionError("a request says how it starts")

    def in_time(self) -> bool:
        """Whether the next step may begin.

        A late change may continue only if its client is known to be waiting for it. Otherwise it could overwrite what
        that client has since written through another sheep. One from before a rejoin is late too: it may have lain in
        the socket for as long as this sheep was stalled.
        """
        device = self.device
        return self.arrived > max(device.now() - LATE_S, device.rejoined_at) or self.client.may_resume()

    def resume(self) -> None:
        """Starts after a wait."""
        if self.in_time():
            self.start()
        elif self.client.open and self.client.patient:
            self.device.reloads.wait(self, LATE_S / 10)
        else:
            self.fail(client_gone())

    def start_part(self, kind: type[Part], index: int, begin: int, data: Buffer, done: Done) -> None:
        """Starts a further step of this request, which inherits the request's arrival time."""
        part = kind(self.device, index, begin, data, done, self.client)
        part.arrived = self.arrived
        part.resume()

    def awaits_map(self) -> bool:
        """Queues the request and returns True if a hole in the map in memory may be allocated in the inode.

        A sheep that is cut off loses the map lease before it learns of the loss.
        """
        device = self.device
        if not device.exact:
            device.lease.wait(self)
        elif not device.serving():
            device.reloads.wait(self)
        else:
            return False
        return True

    def fail(self, error: Exception) -> None:
        """Logs the error, and passes it to the client."""
        self.device.log_failure(str(self), error)
        self.done(error, None)

    def __str__(self) -> str:
        return "a request"


class Delayed(Waiting):
    """A change that waits for the volume's lock, its I/O limit or its other large writes."""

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
        self.generation = self.vid = self.owner = 0  # the state that the last attempt used

    def failed(self, result: int) -> None:
        """Handles a failed attempt: retries it, or fails the request."""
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
            error = error_for(result)
            error.objects = self.needed_objects()
            self.fail(error)
        elif changing:
            device.busy[index].append(self)
        elif outdated or not (self.client.open and self.client.patient):
            self.resume()
        else:
            device.reloads.wait(self, retries.pause_s)

    def needed_objects(self) -> tuple[int, ...]:
        """The ids of the objects that the last attempt may have used."""
        source = (self.owner << 32 | self.index,) if self.owner > 0 else ()
        if source and self.device.exact and isinstance(self, Read):
            return source
        return (*source, self.vid << 32 | self.index, inode_oid(self.vid))

    def accept_entry(self) -> None:
        """Accepts the entry that was read back after the part's own map change failed.

        That entry must not make the attempt count as outdated, because another attempt would succeed without storing
        the entry on the replica nodes that lack it.
        """
        self.owner = self.device.owners[self.index]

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
            self._read_owner()

    def _read_owner(self) -> None:
        """Asks the inode, because the map in memory is not exact."""
        device = self.device
        if device.reloads.deferred(self):
            return
        if not device.map.frees:
            device.lease.wait(self)  # a tree is not looked up entry by entry
        else:
            device.io.submit_read(inode_oid(self.vid), map_offset(self.index), MAP_ENTRY_BYTES, self._got_owner)
            device.lease.try_soon()

    def _got_owner(self, result: int, data: Any) -> None:  # Any: the bytes on success
        device = self.device
        if device.frozen or self.vid != device.vid or device.ended is not None:
            self.start()
        elif result:
            self.failed(result)
        elif owner := int.from_bytes(data, "little"):
            if owner == self.vid:
                device.map.owners[self.index] = owner  # a write to an own object needs no map lease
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
            self.start()  # the read may have waited while this sheep was no member, and used an outdated map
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
        return owner == device.vid or (overlay and self.index not in device.writes.overlays.retired)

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
            if not (self.exact or device.io.has_fenced(self.client, inode_oid(vid))):
                self._fence(self.resume)
                return
            written = self._written
        elif not device.exact:
            device.lease.wait(self)
            return
        elif self.in_place:
            device.writes.overlays.began(index)
            written = self._overlay_written
        else:
            self._create()
            return
        device.io.submit_write(
            owner << 32 | index, self.begin, self.data, written, copies=device.copies, policy=device.policy,
            client=self.client, cacheable=True, if_mapped=not self.exact and device.map.frees,
            still_mapped=self._still_mapped,
        )  # fmt: skip

    def _still_mapped(self) -> bool:
        """Whether a retry needs no check by the primary, which can make none in a tree."""
        device, index = self.device, self.index
        known = self.exact == device.exact and index not in device.busy and device.owners[index] == self.owner
        return known or self.owner != self.vid or not device.map.frees

    def failed(self, result: int) -> None:
        if not (result == Result.NO_SPACE and len(self.data) and self.device.adoptions.make_room(self)):
            super().failed(result)

    def _overlay_written(self, result: int, _: object) -> None:
        device, length = self.device, len(self.data)
        leased = self.generation == device.generation and device.still_exact(self.exact)
        device.writes.overlays.ended(self.index)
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
            self._verify()

    def _verify(self) -> None:
        """Completes the write if the inode names the object that it wrote to, and otherwise restarts it."""
        device = self.device
        inode = inode_oid(self.vid)
        if not device.map.frees:
            device.lease.wait(self)  # and is written once more
        elif not device.io.has_fenced(self.client, inode):
            self._fence(self._verify)
        else:
            device.io.submit_read(inode, map_offset(self.index), MAP_ENTRY_BYTES, self._verified)
            device.lease.try_soon()

    def _fence(self, then: Callable[[], None]) -> None:
        """Waits for the map changes of other gateways. One may free the object for a request that was given up."""
        inode = inode_oid(self.vid)
        self.device.io.submit_fence(inode, lambda result: self.failed(result) if result else then(), self.client)

    def _verified(self, result: int, data: Any) -> None:  # Any: the bytes on success
        if not result and int.from_bytes(data, "little") == self.vid:
            self.done(None, None)
        else:
            self.failed(result or Result.NO_OBJ)

    def _create(self) -> None:
        source = 0 if len(self.data) == self.device.object_bytes else self.owner
        inherited = source and not is_overlay_of(self.vid, source)
        made = self.device.control.owner_of_copy(self.vid, source) if inherited else self.vid
        self._alone(self._submit_create, made, self.begin, self.data, source)

    def _alone(self, change: Callable[..., None], *arguments: object) -> None:
        """Makes the index busy, and calls ``change`` when no write to its overlay is in flight."""
        device, generation = self.device, self.device.generation

        def drained() -> None:
            if generation != device.generation:
                self.ended(Result.READONLY)
            elif self.in_time():
                change(*arguments)
            else:
                device.writes.release(self.index)
                self.resume()

        device.busy[self.index] = []
        device.writes.overlays.drain(self.index, drained)

    def _submit_create(self, made: int, begin: int, data: Buffer, source: int) -> None:
        device, index, self.made = self.device, self.index, made
        device.writes.creating(index, len(data))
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
            device.writes.overlays.retired.add(self.index)
        device.writes.change(self.index, self.made, self.vid, self._stored, self.client)

    def _stored(self, result: int) -> None:
        device, length = self.device, len(self.data)
        if result:
            self.accept_entry()
            self.ended(result)
            return
        device.writes.overlays.retired.discard(self.index)
        if not self.owner or not device.replay_discards(self):
            self.ended(0)
        if self.made != self.vid:
            device.overlay_written(self.index, length)

    def ended(self, result: int) -> None:
        """Releases the busy index, and completes the write or handles its failure."""
        self.device.writes.release(self.index)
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
            device.lease.wait(self)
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
        if device.owners[self.index] or self.index in device.busy:
            super().start()
        elif not self.awaits_map():
            self._hole()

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
    """Replaces one object of the volume with a hole."""

    __slots__ = ()

    def start(self) -> None:
        device = self.device
        index = self.index
        if index in device.busy:
            device.busy[index].append(self)
            return
        if self.awaits_map():
            return
        self.generation, self.vid = device.generation, device.vid
        self.owner = device.owners[index]
        if not self.owner:
            self.done(None, None)
            return
        device.busy[index] = []
        device.writes.change(index, 0, self.vid, self._stored, self.client, self.in_time)

    def _stored(self, result: int) -> None:
        device = self.device
        if result:
            self.accept_entry()
            device.writes.release(self.index)
            self.failed(result)
        elif device.map.frees or self.owner != self.vid:
            self._freed(0)
        else:
            device.io.submit_remove(self.vid << 32 | self.index, self._freed, client=self.client)

    def _freed(self, result: int) -> None:
        if result and result != Result.NO_OBJ:
            logger.warning("oid=%06x%08x could not be removed: result=0x%02x", self.vid, self.index, result)
        self.device.writes.release(self.index)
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
PAUSE: tuple[type[Part], int, int, Buffer] = (Part, -1, 0, b"")  # yielded in place of a part, to let the event loop run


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
        """:param parts: is called at the start, and yields the class, index, offset and data of each part."""
        super().__init__(device, done, client)
        self._make = parts
        self._parts: Iterator[tuple[type[Part], int, int, Buffer]] | None = None
        self._max = inflight_max
        self._error: Exception | None = None
        self._inflight = 0
        self._pumping = False

    def start(self) -> None:
        """Starts the first parts."""
        self._parts = self._make()
        self._pump()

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
                self.device.spawn(self._continue)
                return
            self._inflight += 1
            self.start_part(*part, self._one)
        self._pumping = False
        if self._parts is None and not self._inflight:
            self.done(self._error, None)

    async def _continue(self) -> None:
        if self.device.ended is not None or not self.client.open:
            self._error = self._error or self.device.ended or client_gone()
        self._pump()

    def _one(self, error: Exception | None, _: object) -> None:
        self._error = self._error or error
        self._inflight -= 1
        if not self._pumping:
            self._pump()


class ExactWindow(Window):
    """A request that skips holes, and so must know the whole map before it begins."""

    __slots__ = ()

    def start(self) -> None:
        if not self.awaits_map():
            super().start()
