"""Volumes for guests: a request fails only for data that is lost for good, and otherwise waits (docs/faults.md).

One error makes a guest's file system read-only, whereas a pause does no harm. So in a thin cluster, a request that has
failed is repeated as a whole, from above all other layers. While it waits it holds nothing in them, so snapshots and
other commands continue.

It waits while a host or disk that may return could have its data (``cluster.absentees``), and is tried again whenever
the cluster changes. It fails when it has failed twice under one view in which nothing is awaited. Before that, each
object on which it fails is repaired, because every shard may have a bad block in its range although no block is lost.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import anyio

from sheepdog.contracts.services import Buffer, Clock, Done, GrowingVolume, Volume, VolumeInfo, Volumes, completed
from sheepdog.daemon.cluster.absentees import Absentees
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.requests.client import LATE_S, client_gone
from sheepdog.daemon.requests.retries import PATIENCE_S, RETRYABLE
from sheepdog.daemon.state import SheepState, always
from sheepdog.errors import SheepdogError
from sheepdog.model.absentees import Absentee, absentees_text
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.wire.results import LACKS_DATA, Result, error_for

logger = logging.getLogger(__name__)

T = TypeVar("T")

PAUSE_S_FIRST, PAUSE_S_MAX = 0.25, 64.0  # between attempts under one view; each is four times the one before
REPAIR_PAUSES_S = (0.0, 0.25, 1.0, 4.0)  # before each attempt; a resync or a new epoch defers a repair
WATCH_S = 1.0  # between checks of the clients that wait
DISK_WATCHES = 5  # after so many, the awaited disks are checked too, because a node gives one up without an epoch
_PASSING = RETRYABLE - {Result.SHUTDOWN, Result.KILLED, Result.WAIT_FOR_FORMAT}


@dataclass(eq=False, slots=True)
class _Wait:
    """One request, or one open, between two attempts."""

    volume: str
    is_wanted: Callable[[], bool]
    objects: Sequence[int] = ()
    absentees: tuple[Absentee, ...] = ()
    wake: anyio.Event = field(default_factory=anyio.Event)


class Waits:
    """The requests of this sheep's guests that wait."""

    def __init__(
        self,
        state: SheepState,
        absentees: Absentees,
        clock: Clock,
        spawn: Spawn,
        repair: Callable[[int], Awaitable[object]],
    ) -> None:
        """:param repair: is ``Repairs.compare``."""
        self._repair = repair
        self._repairing: dict[int, anyio.Event] = {}
        self._state = state
        self._absentees = absentees
        self._clock = clock
        self.spawn = spawn
        self._waiting: dict[_Wait, None] = {}
        self._view = 0
        self._is_watching = False
        state.observe(self.changed)

    def changed(self) -> None:
        """The members have changed, or the operator has given one up."""
        self._view += 1
        for wait in self._waiting:
            wait.wake.set()

    def client_left(self, is_wanted: Callable[[], bool]) -> None:
        """Ends the waits with that condition, which is false now."""
        for wait in self._waiting:
            if wait.is_wanted == is_wanted:
                wait.wake.set()

    def by_volume(self) -> dict[str, list[Absentee]]:
        """For whom the guests of each volume wait."""
        found: dict[str, set[Absentee]] = {}
        for wait in self._waiting:
            if wait.absentees:
                found.setdefault(wait.volume, set()).update(wait.absentees)
        return {volume: sorted(absentees) for volume, absentees in found.items()}

    def may_pass(self, error: Exception, results: frozenset[int] = LACKS_DATA) -> bool:
        """Whether the error is worth another attempt."""
        return self._state.thin and isinstance(error, SheepdogError) and error.result in results | _PASSING

    async def persist(
        self,
        volume: str,
        attempt: Callable[[], Awaitable[T]],
        error: SheepdogError,
        is_wanted: Callable[[], bool],
        results: frozenset[int] = LACKS_DATA,
    ) -> T:
        """Repeats an attempt that has failed with this error, for as long as that ``may_pass``.

        :raises SheepdogError: the final error.
        """
        wait, pause_s, tried_view, began_s = _Wait(volume, is_wanted), 0.0, -1, 0.0
        repaired: set[int] = set()  # under this view; an error names only one of the objects that have failed
        self._waiting[wait] = None
        if not self._is_watching:
            self._is_watching = True
            self.spawn(self._watch)
        try:
            while self.may_pass(error, results):
                view, wait.wake = self._view, anyio.Event()
                # The gateway ends a request that has waited long with EIO.
                is_fresh = view == tried_view and self._clock.monotonic() - began_s < PATIENCE_S
                pause_s = min(4 * pause_s, PAUSE_S_MAX) if is_fresh else PAUSE_S_FIRST
                await self._find_absentees(wait, error)
                is_final = is_fresh and view == self._view
                if not is_final:
                    repaired.clear()
                unrepaired = [oid for oid in error.objects if error.result == Result.EIO and oid not in repaired]
                if wait.absentees or error.result in _PASSING or not self._state.serving:
                    with anyio.move_on_after(pause_s):
                        await wait.wake.wait()
                elif is_final and not unrepaired:
                    break
                else:
                    for oid in unrepaired:
                        await self._have_repaired(oid)
                    repaired.update(unrepaired)
                if self._state.status in (ClusterStatus.SHUTDOWN, ClusterStatus.KILLED):
                    raise error_for(Result.SHUTDOWN)
                if not is_wanted():
                    break
                tried_view, began_s = self._view, self._clock.monotonic()
                try:
                    return await attempt()
                except SheepdogError as again:
                    error = again
            raise error
        finally:
            del self._waiting[wait]

    async def _have_repaired(self, oid: int) -> None:
        """Returns when the object is repaired as far as possible. Requests for one object share a repair."""
        if (ended := self._repairing.get(oid)) is not None:
            return await ended.wait()
        ended = self._repairing[oid] = anyio.Event()
        try:
            for pause_s in REPAIR_PAUSES_S:
                await anyio.sleep(pause_s)
                try:
                    await self._repair(oid)
                    return
                except SheepdogError as error:
                    if error.result not in _PASSING:
                        return
        finally:
            del self._repairing[oid]
            ended.set()

    async def _find_absentees(self, wait: _Wait, error: SheepdogError) -> None:
        wait.objects = error.objects
        found = await self._absentees.of(error.objects) if error.result in LACKS_DATA else ()
        if found and not any(one.volume == wait.volume and one.absentees == found for one in self._waiting):
            logger.warning("volume %s: a guest waits; %s", wait.volume, absentees_text(found))
        wait.absentees = found

    async def _watch(self) -> None:
        """Notices clients that have gone while their connections were not read, and disks that were given up."""
        turn = 0
        try:
            while self._waiting:
                await anyio.sleep(WATCH_S)
                for is_wanted in dict.fromkeys(wait.is_wanted for wait in self._waiting):
                    if not is_wanted():
                        self.client_left(is_wanted)
                turn += 1
                if turn % DISK_WATCHES == 0:
                    for wait in [one for one in self._waiting if any(absentee.disk for absentee in one.absentees)]:
                        if await self._absentees.of(wait.objects) != wait.absentees:
                            wait.wake.set()
        finally:
            self._is_watching = False


class GuestVolumes:
    """``contracts.services.Volumes`` for one client, as ``FrontEndContext.guest_volumes`` makes them."""

    def __init__(self, volumes: Volumes, waits: Waits, is_wanted: Callable[[], bool]) -> None:
        self._volumes = volumes
        self._waits = waits
        self._is_wanted = is_wanted

    async def list(self) -> Sequence[VolumeInfo]:
        return await self._volumes.list()

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> Volume:
        attempt = partial(self._volumes.open, name, snapshot=snapshot, read_only=read_only, user=user)
        try:
            volume = await attempt()
        except SheepdogError as error:
            volume = await self._waits.persist(name, attempt, error, self._is_wanted)
        return GuestVolume(volume, self._waits)


class GuestVolume:
    """``contracts.services.Volume``. A request that succeeds at once starts no task."""

    def __init__(self, volume: Volume, waits: Waits) -> None:
        assert isinstance(volume, GrowingVolume), "all volumes of a node are"
        self._volume = volume
        self._waits = waits
        self._is_there: Callable[[], bool] = always
        self._is_patient = True
        self.info, self.read_only = volume.info, volume.read_only
        self.extents, self.current_size_bytes = volume.extents, volume.current_size_bytes
        self.identify_client = volume.identify_client

    def read(self, offset: int, length: int, done: Done) -> None:
        start = partial(self._volume.read, offset, length)
        start(partial(self._ended, start, done, LACKS_DATA))

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        start = partial(self._volume.write, offset, data)
        start(partial(self._ended, start, done, LACKS_DATA))

    def discard(self, offset: int, length: int, done: Done) -> None:
        start = partial(self._volume.discard, offset, length)
        start(partial(self._ended, start, done, LACKS_DATA))

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        start = partial(self._volume.write_zeroes, offset, length, may_free)
        start(partial(self._ended, start, done, LACKS_DATA))

    def flush(self, done: Done) -> None:
        # Its EIO reports lost writes, and does so only once.
        self._volume.flush(partial(self._ended, self._volume.flush, done, frozenset()))

    def _ended(
        self, start: Callable[[Done], None], done: Done, results: frozenset[int], error: Exception | None, data: Any
    ) -> None:  # Any: the bytes of a read
        if error is not None and self._is_patient and self._waits.may_pass(error, results):
            self._waits.spawn(self._persist, start, done, results, error)
        else:
            done(error, data)

    async def _persist(
        self, start: Callable[[Done], None], done: Done, results: frozenset[int], error: SheepdogError
    ) -> None:
        outcome: tuple[Exception | None, object] = error_for(Result.SHUTDOWN), None  # if this task is cancelled
        try:
            attempt = partial(self._repeat, start)
            outcome = None, await self._waits.persist(self.info.name, attempt, error, self._is_wanted, results)
        except Exception as final:
            outcome = final, None
        finally:
            done(*outcome)

    async def _repeat(self, start: Callable[[Done], None]) -> object:
        """The client may have sent the request through another sheep meanwhile, and newer writes after it."""
        while self._is_patient and not self._is_there():
            await anyio.sleep(LATE_S / 10)
        if not self._is_patient:
            raise client_gone()
        return await completed(start)

    def _is_wanted(self) -> bool:
        self._is_there()  # the channel then notices a connection that has ended, which leads to ``abandon``
        return self._is_patient

    def _end_waits(self) -> None:
        self._is_patient = False
        self._waits.client_left(self._is_wanted)

    async def refresh(self) -> None:
        await self._volume.refresh()
        self.info = self._volume.info

    def stop_waiting(self) -> None:
        self._end_waits()
        self._volume.stop_waiting()

    def watch(self, is_there: Callable[[], bool]) -> None:
        self._is_there = is_there
        self._volume.watch(is_there)

    def abandon(self) -> None:
        self._end_waits()
        self._volume.abandon()

    async def aclose(self) -> None:
        self._end_waits()
        await self._volume.aclose()
