"""What core hands to plugins: everything nondeterministic, and the in-process volume API."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias, TypeVar, runtime_checkable

from sheepdog.contracts.access import AccessPolicy
from sheepdog.contracts.siblings import Siblings
from sheepdog.contracts.transport import Transport

Buffer: TypeAlias = bytes | bytearray | memoryview
T = TypeVar("T")

Done: TypeAlias = Callable[[Exception | None, Any], None]  # Any: a buffer, or a result of the operation's own
"""``done(error, data)``: ``error`` is None on success. ``data`` is the result of a read, and otherwise None.

It is called on the event loop, and must not raise.
"""


class Clock(Protocol):
    """The source of time. It is passed in, so that a simulation can control it."""

    def monotonic(self) -> float:
        """A time in seconds that never decreases."""

    def time(self) -> float:
        """Seconds since 1970."""


class Executor(Protocol):
    """Runs blocking work away from the event loop; completions come back on the loop in batches."""

    def submit(self, work: Callable[[], T], done: Callable[[Exception | None, T | None], None]) -> None:
        """Runs ``work()`` on a worker thread, then ``done(error, result)`` on the loop. Call it only from the loop."""

    async def run(self, work: Callable[[], T]) -> T:
        """Runs ``work()`` on a worker thread and returns its result. If cancelled, the work still finishes."""


@dataclass(frozen=True, slots=True)
class Services:
    """Clock, randomness, threads and network of one sheep."""

    clock: Clock
    random: random.Random
    executor: Executor
    transport: Transport
    shares_ports: bool = False
    """Whether ``transport`` shares its ports with other nodes of this host by ``SO_REUSEPORT``.

    A plugin that binds its own sockets must then do the same.
    """
    access: AccessPolicy = field(default_factory=AccessPolicy)
    """Which certificates and local connections the listeners accept."""
    siblings: Siblings | None = None
    """The other nodes of ``sheep --processes``, for front ends."""


@dataclass(frozen=True, slots=True)
class VolumeInfo:
    """A volume or snapshot as a front end lists it."""

    name: str
    vid: int
    size_bytes: int
    object_bytes: int
    snapshot: bool
    tag: str
    snap_id: int
    since: float = 0.0
    """The time of a snapshot. For a working volume, the time of its creation or of its newest snapshot.

    In seconds since 1970.
    """
    parent_vid: int = 0
    """The snapshot that it derives from; 0 for none."""
    copies: str = ""
    """``3``, or ``4:2`` for an erasure code."""
    own_bytes: int | None = None
    """The size of its unshared objects, without redundancy; ``None`` if not counted, as for open volumes."""
    encrypted: bool = False
    """Whether it is stored encrypted. Reads and writes through this API use plain text."""
    locked: bool = False
    """Whether this node lacks its key, and so cannot open it."""
    incomplete: bool = False
    """Whether it cannot be opened until a restore or an import has ended. Only ``list`` says so."""


class Volume(Protocol):
    """An open volume. The callback methods start no task, and may call ``done`` before they return.

    Offsets and lengths are bytes, and a range beyond the end fails with ``InvalidParameters``. Requests run
    concurrently. To order two requests, wait for the first before submitting the second.
    """

    info: VolumeInfo
    """As of the last ``refresh``."""

    read_only: bool
    """Whether it is a snapshot or was opened read-only. Every change then fails with ``ReadOnlyObject``."""

    def read(self, offset: int, length: int, done: Done) -> None:
        """``done(None, buffer)`` with exactly ``length`` bytes; holes read as zeros."""

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        """``done(None, None)`` when every current replica has the data.

        It is on stable storage, except with ``sheep -n``, and on a write-back volume only after the next ``flush``.
        """

    def discard(self, offset: int, length: int, done: Done) -> None:
        """Tells the cluster that the range is no longer needed.

        Objects that are discarded completely, at once or in parts, are freed and read as zeros. Other discarded bytes
        may read as zeros at any time until they are written again.
        """

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        """Zeroes the range. With ``may_free`` its space is freed; otherwise it is fully allocated."""

    def flush(self, done: Done) -> None:
        """Completes when all acknowledged writes are on stable storage."""

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        """Returns (length, allocated) extents that cover the range, from the map in memory."""

    async def refresh(self) -> None:
        """Reads ``info`` and the map again. The size may have grown."""

    def stop_waiting(self) -> None:
        """Call this when the client has stopped sending requests, and may be gone.

        From now on, a change that would have to wait for the cluster fails. Other requests complete as usual.
        """

    def watch(self, is_there: Callable[[], bool]) -> None:
        """Makes delayed changes depend on ``is_there()``, usually that of the client's channel.

        A change that had to wait for the cluster is applied only while it returns True, because the client may have
        reconnected through another node.
        """

    def identify_client(self, remote: str, local: str) -> None:
        """Tells the node where the client is, by the two addresses of its channel.

        Changes fail with ``NotAttached`` while the volume's attachments exclude the client's host. Without this call,
        the client counts as one on the node's own host.
        """

    def abandon(self) -> None:
        """Call this when the client has disconnected abruptly, and may reconnect through another node.

        Changes that still wait for the cluster fail, so that they cannot overwrite the client's newer writes. New
        changes fail too, and those in flight complete. Call ``aclose`` afterwards.
        """

    async def aclose(self) -> None:
        """Closes the volume. The last user's call releases its lock, if it has one."""


@runtime_checkable
class GrowingVolume(Protocol):
    """An optional part of ``Volume``; test for it with ``isinstance``. A node's volumes have it."""

    def current_size_bytes(self) -> int:
        """The size that this node knows now, without asking the cluster. ``info`` has it after the next ``refresh``."""


class Volumes(Protocol):
    """The volumes of the cluster, as a front end sees them."""

    async def list(self) -> Sequence[VolumeInfo]:
        """Volumes and snapshots, by name and snapshot id. Each opens, unless it is ``locked`` or ``incomplete``."""

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> Volume:
        """Opens a volume, or a snapshot for reading. All opens of one volume in one node share their state.

        :param user: describes the client to operators whose commands it blocks, for example ``nbd 10.0.0.7:51234``.
        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot.
        :raises KeyMissing: it is encrypted, and this node has no key for it; the message says what to do.
        :raises VdiLocked: another node has locked it. The open may also succeed, as the target of a live migration
            needs; changes then wait for the lock, and may fail with this error.
        """


ForGuest: TypeAlias = Callable[[Callable[[], bool]], Volumes]
"""Makes the ``Volumes`` for one client. It gets a function that says whether that client still waits for an open."""


async def completed(start: Callable[[Done], None]) -> Any:  # Any: whatever the operation hands to done
    """Turns a callback operation into an await: ``data = await completed(lambda done: volume.read(0, 512, done))``."""
    import anyio

    event = anyio.Event()
    outcome: list[tuple[Exception | None, Any]] = []

    def done(error: Exception | None, data: Any) -> None:
        outcome.append((error, data))
        event.set()

    start(done)
    if not outcome:
        await event.wait()
    error, data = outcome[0]
    if error is not None:
        raise error
    return data
