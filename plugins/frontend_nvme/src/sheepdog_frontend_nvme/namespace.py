"""One controller's view of its volume: executes NVM commands, and lets changes through only on the active path.

Any path can read and flush. A change that arrives on a standby path is held while the path is activated, and until the
host has proven that it still uses this controller. Otherwise the change could be one that the host has long repeated
elsewhere, while it lay in the socket of a frozen node (docs/internals/nvme-front-end.md).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol
from uuid import UUID

import anyio

from sheepdog.api import (
    ClusterError,
    GrowingVolume,
    InvalidParameters,
    KeyMissing,
    NotAttached,
    ReadOnlyObject,
    SheepdogError,
    StoreError,
    StoreFull,
    Throttled,
    TransportError,
    VdiLocked,
    VdiNotFound,
    Volume,
)
from sheepdog_frontend_nvme import deallocation
from sheepdog_frontend_nvme.protocol import (
    ALL_NAMESPACES,
    BLOCK_SHIFT,
    DATASET_MANAGEMENT,
    DEALLOCATE_ZEROES,
    FLUSH,
    FORCE_UNIT_ACCESS,
    NAMESPACE_ID,
    READ,
    SGL_TRANSPORT,
    TRANSFER_BYTES_MAX,
    WRITE,
    WRITE_ZEROES,
    Command,
    Entry,
    Refusal,
    Status,
)
from sheepdog_frontend_nvme.queues import Queue
from sheepdog_frontend_nvme.target import Target

logger = logging.getLogger(__name__)

FIRST_ACTIVATION_S = 5.0  # then a new controller starts as a standby path
BACK_OFF_S = (0.5, 1.5)  # a path that has lost to another one waits so long, and twice as long after each further loss
BACK_OFF_DOUBLINGS_MAX = 3

_SHUTDOWN, _KILLED = 0x11, 0x8D  # result codes
_OF_THIS_NODE = (_SHUTDOWN, _KILLED, TransportError.result, ClusterError.result, KeyMissing.result)


class Host(Protocol):
    """The controller, as its namespace sees it."""

    nqn: str
    user: str

    def is_there(self) -> bool:
        """As ``Channel.is_there``."""

    async def is_preferred(self) -> bool:
        """As ``HostPaths.prefers``."""

    def path_lost(self) -> None:
        """Tells the host that the path is a standby path now."""

    async def confirm(self) -> bool:
        """Tells the host that the path is active, and waits for its answer on this controller.

        Returns False if none comes in time, and True also as soon as the path is lost or closed.
        """

    def end(self, reason: str) -> None:
        """Ends the association, so that the host uses its other paths."""


class Namespace:
    """Lives from the enabling of a controller until its reset or its end."""

    def __init__(self, target: Target, volume: UUID, host: Host) -> None:
        self._target = target
        self._host = host
        self._path = target.paths.path(volume, host.nqn, user=host.user, superseded=self._superseded, ended=host.end)
        self._reader: Volume | None = None
        self._granted: Volume | None = None  # while the path is active
        self._writer: Volume | None = None  # the same, once the host has confirmed
        self._held: list[tuple[Queue, Entry, bytes | bytearray]] = []
        self._holding = False  # a task will pass on or return the held changes
        self._losses = 0  # in a row
        self._lost_writes = False  # a write with Force Unit Access has learnt of it, and a flush must too
        self._closed = False
        self._size_bytes: Callable[[], int] = lambda: 0
        self.blocks = 0

    @property
    def is_active(self) -> bool:
        return self._granted is not None

    async def open(self) -> None:
        """Opens the volume, and activates the path if the host has no active one, or if this node is preferred.

        The host cannot have sent a change yet, so this activation needs no confirmation.

        :raises SheepdogError: the volume cannot be opened.
        """
        reader = await self._path.open()
        if self._closed:
            await reader.aclose()
            return
        self._reader = reader
        self._size_bytes = (
            reader.current_size_bytes if isinstance(reader, GrowingVolume) else lambda: reader.info.size_bytes
        )
        self.measure()
        with anyio.move_on_after(FIRST_ACTIVATION_S):
            await self._claim(if_vacant=True)
            if self._granted is None and await self._host.is_preferred():
                await self._claim(if_vacant=False)
            self._writer = self._granted

    def close(self) -> None:
        """Changes that still wait for the cluster fail. Repeating it is harmless."""
        self._closed = True
        self._path.close()
        self._held.clear()
        self._drop_writer()
        reader, self._reader = self._reader, None
        if reader is not None:
            self._target.close_soon(reader)

    def measure(self) -> int:
        """Updates and returns ``blocks``. A volume whose size is no multiple of a block has an unreachable end."""
        self.blocks = self._size_bytes() >> BLOCK_SHIFT
        return self.blocks

    # ---- commands

    def execute(self, queue: Queue, entry: Entry, data: bytes | bytearray) -> None:
        """See ``queues.Execute``."""
        opcode, _, cid, nsid, _, length, kind, first, dword12, _ = entry
        if opcode != READ and opcode != WRITE:
            self._execute_other(queue, entry, data)
            return
        blocks = (dword12 & 0xFFFF) + 1
        if nsid != NAMESPACE_ID:
            raise Refusal(Status.INVALID_NAMESPACE)
        if length != blocks << BLOCK_SHIFT or length > TRANSFER_BYTES_MAX:
            raise Refusal(Status.SGL_LENGTH_INVALID if length != blocks << BLOCK_SHIFT else Status.INVALID_FIELD)
        if first + blocks > self.blocks:
            self._check_range(first, blocks)
        if opcode == READ:
            if kind != SGL_TRANSPORT:
                raise Refusal(Status.SGL_TYPE_INVALID)
            assert self._reader is not None, "I/O queues exist only while the namespace is open"
            self._reader.read(first << BLOCK_SHIFT, length, partial(self._done, queue, cid))
        elif (writer := self._writer) is not None:
            done = partial(self._changed, queue, cid, writer, dword12 & FORCE_UNIT_ACCESS)
            writer.write(first << BLOCK_SHIFT, data, done)
        else:
            self._hold(queue, entry, data)

    def _execute_other(self, queue: Queue, entry: Entry, data: bytes | bytearray) -> None:
        command = Command(*entry)
        if command.opcode not in (FLUSH, WRITE_ZEROES, DATASET_MANAGEMENT):
            raise Refusal(Status.INVALID_OPCODE)
        if command.nsid != NAMESPACE_ID and (command.opcode, command.nsid) != (FLUSH, ALL_NAMESPACES):
            raise Refusal(Status.INVALID_NAMESPACE)
        if command.opcode == FLUSH:
            self._flush(queue, command.cid)
            return
        zeroes = command.opcode == WRITE_ZEROES
        ranges = [((command.dword12 & 0xFFFF) + 1, command.dwords10)] if zeroes else deallocation.ranges(command, data)
        for blocks, first in ranges:
            self._check_range(first, blocks)
        writer = self._writer
        if not ranges:
            queue.complete(command.cid)
        elif writer is None:
            self._hold(queue, entry, data)
        elif zeroes:
            done = partial(self._changed, queue, command.cid, writer, command.dword12 & FORCE_UNIT_ACCESS)
            ((blocks, first),) = ranges
            may_free = bool(command.dword12 & DEALLOCATE_ZEROES)
            writer.write_zeroes(first << BLOCK_SHIFT, blocks << BLOCK_SHIFT, may_free, done)
        else:
            done = partial(self._changed, queue, command.cid, writer, 0)
            deallocation.start(writer, ranges, self._target.spawn, done)

    def _check_range(self, first: int, blocks: int) -> None:
        if first + blocks > self.measure():  # the host may have learnt a new size on another path
            raise Refusal(Status.OUT_OF_RANGE)

    def _flush(self, queue: Queue, cid: int, *, for_a_write: bool = False) -> None:
        if self._reader is not None:
            self._reader.flush(partial(self._flushed, queue, cid, for_a_write))

    def _flushed(self, queue: Queue, cid: int, for_a_write: bool, error: Exception | None, _: Any) -> None:
        """The node reports lost writes only once, so the host must not repeat that flush: it would succeed."""
        lost = isinstance(error, SheepdogError) and error.result == StoreError.result
        if lost or (self._lost_writes and not for_a_write):
            self._lost_writes = for_a_write
            queue.complete(cid, Status.WRITE_FAULT)
        else:
            self._done(queue, cid, error, None)

    def _changed(self, queue: Queue, cid: int, writer: Volume, durable: int, error: Exception | None, _: Any) -> None:
        """A change has ended, except for the flush that Force Unit Access asks for."""
        if error is None and not durable:
            queue.complete(cid)
        elif error is None:
            self._flush(queue, cid, for_a_write=True)
        elif writer is not self._writer:
            queue.complete(cid, Status.PATH_ERROR)  # it was abandoned; the next activation fences what is left of it
        else:
            self._failed(queue, cid, error)

    def _done(self, queue: Queue, cid: int, error: Exception | None, data: Any) -> None:  # Any: a buffer, or None
        if error is None:
            queue.complete(cid, 0, 0, data)
        else:
            self._failed(queue, cid, error)

    def _failed(self, queue: Queue, cid: int, error: Exception) -> None:
        if self._closed:
            return
        result = error.result if isinstance(error, SheepdogError) else 0
        locked = isinstance(error, VdiLocked) and not isinstance(error, NotAttached)
        if isinstance(error, Throttled):
            queue.complete(cid, Status.PATH_ERROR)  # the only kind that a host repeats without counting
        elif result in _OF_THIS_NODE or locked or isinstance(error, VdiNotFound) or not self._target.paths.serving:
            self._host.end(str(error))  # another path may do better, and an error would reach the host's applications
        elif isinstance(error, StoreFull):
            queue.complete(cid, Status.CAPACITY_EXCEEDED)
        elif isinstance(error, ReadOnlyObject | NotAttached):
            queue.complete(cid, Status.WRITE_PROTECTED)
        elif isinstance(error, InvalidParameters):
            queue.complete(cid, Status.OUT_OF_RANGE)
        else:
            queue.complete(cid, Status.INTERNAL_ERROR)

    # ---- becoming the active path

    def _hold(self, queue: Queue, entry: Entry, data: bytes | bytearray) -> None:
        self._held.append((queue, entry, data))
        if not self._holding:
            self._holding = True
            self._target.spawn(self._take_over)

    async def _claim(self, *, if_vacant: bool) -> None:
        try:
            self._granted = await self._path.activate(if_vacant=if_vacant)
        except SheepdogError as error:
            logger.info("%s: the path cannot be activated now: %s", self._host.user, error)
        if self._granted is not None:
            self._granted.watch(self._host.is_there)
        if self._closed:
            self._drop_writer()

    async def _take_over(self) -> None:
        await self._claim(if_vacant=False)
        if self._granted is not None and not await self._host.confirm():
            self._host.end("the host did not answer an asynchronous event")
        if self._granted is None:
            await self._back_off()
            return
        logger.info("%s: this is the active path now", self._host.user)
        self._writer, self._losses = self._granted, 0
        self._release(Queue.run)

    async def _back_off(self) -> None:
        """Returns the held changes to the host, once it has had time to learn which path is active."""
        if not self._closed:
            await anyio.sleep(self._target.random.uniform(*BACK_OFF_S) * 2**self._losses)
        self._losses = min(self._losses + 1, BACK_OFF_DOUBLINGS_MAX)
        self._release(lambda queue, entry, _: queue.complete(entry[2], Status.PATH_ERROR))

    def _release(self, action: Callable[[Queue, Entry, bytes | bytearray], None]) -> None:
        held, self._held, self._holding = self._held, [], False
        with self._target.batch:
            for change in held:
                if not self._closed:
                    action(*change)

    def _superseded(self) -> None:
        self._drop_writer()
        self._host.path_lost()
        if not self._holding:  # or the changes that are on their way here would claim the path back at once
            self._holding = True
            self._target.spawn(self._back_off)

    def _drop_writer(self) -> None:
        granted, self._granted, self._writer = self._granted, None, None
        if granted is not None:
            self._target.close_soon(granted)
