"""What core hands to plugins: everything nondeterministic, and the in-process volume API."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias, TypeVar

from sheepdog.contracts.access import AccessPolicy
from sheepdog.contracts.transport import Transport

Buffer: TypeAlias = bytes | bytearray | memoryview
T = TypeVar("T")

Done: TypeAlias = Callable[[Exception | None, Any], None]  # Any: a buffer, or a result of the operation's own
"""``done(error, data)``: ``error`` is None on success, ``data`` what was read and None for everything else.

Called on the loop; never raises.
"""


class Clock(Protocol):
    """Time as an argument, so that a simulation can own it."""

    def monotonic(self) -> float:
        """Seconds that never run backwards."""

    def time(self) -> float:
        """Seconds since 1970."""


class Executor(Protocol):
    """Runs blocking work away from the event loop; completions come back on the loop in batches."""

    def submit(self, work: Callable[[], T], done: Callable[[Exception | None, T | None], None]) -> None:
        """``work()`` runs on a worker thread, then ``done(error, result)`` on the loop. Callable from the loop only."""

    async def run(self, work: Callable[[], T]) -> T:
        """The result of ``work()``, run on a worker thread. Cancelled, the work still ends, its result is dropped."""


@dataclass(frozen=True, slots=True)
class Services:
    """Clock, randomness, threads and network of one sheep."""

    clock: Clock
    random: random.Random
    executor: Executor
    transport: Transport
    shares_ports: bool = False
    """``transport`` listens where that of other sheep of this host does, with ``SO_REUSEPORT``; whoever binds addresses
    by himself does the same (since API 1.1)."""
    access: AccessPolicy = field(default_factory=AccessPolicy)
    """Which certificates and local connections the listeners accept (since API 1.2)."""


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
    """When a snapshot was made; when a volume was, or went on from its newest snapshot. Seconds since 1970 (since API
    1.1, as what follows)."""
    parent_vid: int = 0
    """The snapshot that it goes on from; 0 for none."""
    copies: str = ""
    """``3``, or ``4:2`` for an erasure code."""
    own_bytes: int | None = None
    """What the objects take that it does not share with its ancestors, without copies; ``None`` where nobody counted,
    as for open volumes."""
    encrypted: bool = False
    """It is stored encrypted. What is read and written here is plain."""
    locked: bool = False
    """This sheep has no key for it: it cannot be opened here."""


class Volume(Protocol):
    """An open volume. The callback methods make no task; ``done`` may be called before they return.

    Offsets and lengths are bytes; a range beyond the end is the caller's error and answers ``InvalidParameters``.
    Requests run concurrently; a caller that needs an order waits for the first before it submits the second.
    """

    info: VolumeInfo
    """As of the last ``refresh``."""

    read_only: bool
    """It was opened so, or is a snapshot: every change ends with ``ReadOnlyObject``."""

    def read(self, offset: int, length: int, done: Done) -> None:
        """``done(None, buffer)`` with exactly ``length`` bytes; holes read as zeros."""

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        """``done(None, None)`` when every current holder has the data (on stable storage unless ``sheep -n``)."""

    def discard(self, offset: int, length: int, done: Done) -> None:
        """Nobody needs the bytes of the range any more.

        Objects that are discarded as a whole, at once or in pieces, are freed and read as zeros. What else was
        discarded may read as zeros at any time until it is written again.
        """

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        """The range reads as zeros; with ``may_free`` its space is given back, otherwise all of it has space."""

    def flush(self, done: Done) -> None:
        """Everything acknowledged before is on stable storage."""

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        """(length, allocated) pieces covering the range, from the map in memory."""

    async def refresh(self) -> None:
        """``info`` and the map are read again (size may have grown)."""

    def stop_waiting(self) -> None:
        """Whoever this was opened for asks for nothing more, and may have gone already: a change that cannot be made
        now, because it would wait for the cluster, fails from now on. Everything else still ends as ever.
        """

    def watch(self, is_there: Callable[[], bool]) -> None:
        """Changes that had to wait for the cluster are made only while ``is_there()`` (since API 1.1): whoever this was
        opened for could have gone unseen, and go on elsewhere. Of a connection: its channel's method of that name.
        """

    def abandon(self) -> None:
        """Whoever this was opened for has gone without a farewell, and may go on elsewhere: a change that is not on its
        way to the disks yet, because it waits for the cluster, fails instead of being made after what is done there.

        New changes fail, too. What is under way still ends. ``aclose`` follows.
        """

    async def aclose(self) -> None:
        """The lock (if any) is released once the last user closed it."""


class Volumes(Protocol):
    """The volumes of the cluster, as a front end sees them."""

    async def list(self) -> Sequence[VolumeInfo]:
        """Everything that can be opened, ordered by name and snapshot id."""

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> Volume:
        """An open volume; snapshots are read-only. Opens of one volume in one sheep share state.

        :param user: for whom, as operators are told who ask for something that an open volume forbids, for example
            ``nbd 10.0.0.7:51234``.
        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot.
        :raises KeyMissing: it is encrypted, and this sheep has no key for it; the message says what to do.
        :raises VdiLocked: somebody else holds it (clusters formatted with locks). Volumes may also open then, as the
            target of a live migration must; changes wait for the lock, and end with this error.
        """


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


SpawnableTask: TypeAlias = Callable[..., Awaitable[object]]
