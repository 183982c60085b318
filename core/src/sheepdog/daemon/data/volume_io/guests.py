"""Volumes for guests: a request fails only for data that is lost for good, and otherwise waits (docs/faults.md).

One error makes a guest's file system read-only, whereas a pause does no harm. So in a thin cluster, a request that has
failed is repeated as a whole, from above all other layers. While it waits it holds nothing in them, so snapshots and
other commands continue.

It waits while a host or disk that may return could have its data (``cluster.absentees``), and is tried again whenever
the cluster changes. It fails when it has failed twice under one view in which nothing is awaited. Before that, each
object on which it fails is repaired, because every shard may have a bad block in its range although no block is lost.

Thousands of requests may wait, and an event concerns them all. They are repeated a few at a time, and the volumes take
turns, so that the requests of other guests come in between. Of a client's requests for the same objects, the first one
tries for all between two events, and a new one waits for a turn before its first attempt.
"""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import anyio

from sheepdog.contracts.services import Buffer, Clock, Done, GrowingVolume, Volume, VolumeInfo, Volumes, completed
from sheepdog.daemon.control.cluster.absentees import Absentees
from sheepdog.daemon.data.requests.client import LATE_S, client_gone
from sheepdog.daemon.data.requests.retries import PATIENCE_S, RETRYABLE
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState, always
from sheepdog.errors import SheepdogError
from sheepdog.model.absentees import Absentee, absentees_text
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.wire.results import LACKS_DATA, Result, error_for

logger = logging.getLogger(__name__)

T = TypeVar("T")

PAUSE_S_FIRST, PAUSE_S_MAX = 0.25, 64.0  # between attempts under one view; each is four times the one before
FOLLOWER_PAUSE_S = 240.0  # the same while another request tries; a read may succeed where that write fails
REPAIR_PAUSES_S = (0.0, 0.25, 1.0, 4.0)  # before each attempt; a resync or a new epoch defers a repair
WATCH_S = 1.0  # between checks of the clients that wait
DISK_WATCHES = 5  # after so many, the awaited disks are checked too, because a node gives one up without an epoch
TURNS = 16  # attempts that run at once
TICK_S, TURN_TICKS = 0.002, 150  # turns are given at each tick; an attempt that takes more ticks no longer counts
_PASSING = RETRYABLE - {Result.SHUTDOWN, Result.KILLED, Result.WAIT_FOR_FORMAT}
_UNCONFIRMED = frozenset({Result.HALT})  # of a flush; its EIO reports lost writes, and does so only once


@dataclass(eq=False, slots=True)
class _Wait:
    """One request, or one open, between two attempts."""

    volume: str
    is_wanted: Callable[[], bool]
    objects: Sequence[int] = ()
    absentees: tuple[Absentee, ...] = ()
    wake: anyio.Event | None = None  # ends its pause
    begin: Callable[[_Wait | None], None] | None = None  # of a request that has had no attempt, and so has no task yet

    @property
    def kind(self) -> object:
        """Is the same for the requests of one client that have failed on the same objects."""
        return self.is_wanted, self.objects

    def resume(self) -> None:
        """Lets the request continue."""
        if self.begin is not None:
            self.begin(self)
        elif self.wake is not None:
            self.wake.set()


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
        self._waiting: dict[Callable[[], bool], dict[_Wait, None]] = {}  # by client
        self._awaited: Counter[tuple[str, tuple[Absentee, ...]]] = Counter()  # the waits of each volume for each set
        self._due: OrderedDict[str, OrderedDict[_Wait, None]] = OrderedDict()  # by volume, those that await their turn
        self._in_turn: dict[_Wait, int] = {}  # with the tick at which the turn ends
        self._tick = 0
        self._is_giving_turns = False
        self._alike: dict[object, OrderedDict[_Wait, None]] = {}  # by kind, the waits that have absentees
        self._view = 0
        self._is_watching = False
        state.observe(self.changed)

    def changed(self) -> None:
        """The members have changed, or the operator has given one up."""
        self._view += 1
        for waits in self._waiting.values():
            for wait in waits:
                self._wake_soon(wait)

    def client_left(self, is_wanted: Callable[[], bool]) -> None:
        """Ends the waits with that condition, which is false now."""
        for wait in self._waiting.get(is_wanted, ()):
            wait.resume()

    def by_volume(self) -> dict[str, list[Absentee]]:
        """For whom the guests of each volume wait."""
        found: dict[str, set[Absentee]] = {}
        for volume, absentees in self._awaited:
            found.setdefault(volume, set()).update(absentees)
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
        self._waiting.setdefault(is_wanted, {})[wait] = None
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
                    is_follower = wait.absentees and next(iter(self._alike[wait.kind])) is not wait
                    await self._pause(wait, FOLLOWER_PAUSE_S if is_follower else pause_s)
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
                if not is_wanted():
                    break
            raise error
        finally:
            self._forget_absentees(wait)
            self.end_turn(wait)
            del self._waiting[is_wanted][wait]
            if not self._waiting[is_wanted]:
                del self._waiting[is_wanted]

    async def _pause(self, wait: _Wait, pause_s: float) -> None:
        """Returns when the client has left, or in the request's turn after an event or that time."""
        assert wait.wake is not None, "each attempt is followed by a new event"
        self._in_turn.pop(wait, None)
        with anyio.move_on_after(pause_s):
            await wait.wake.wait()
        if not wait.wake.is_set():
            self._wake_soon(wait)
            await wait.wake.wait()

    def take_turn(self, volume: str, begin: Callable[[_Wait | None], None]) -> None:
        """Queues a first attempt that will probably fail, which costs much more than a success.

        :param begin: gets the turn, for ``end_turn``; or ``None`` if the node stops.
        """
        self._wake_soon(_Wait(volume, always, begin=begin))

    def end_turn(self, wait: _Wait) -> None:
        """The request needs no turn any more."""
        self._in_turn.pop(wait, None)
        if wait in (due := self._due.get(wait.volume, OrderedDict())):
            del due[wait]
            if not due:
                del self._due[wait.volume]

    def _wake_soon(self, wait: _Wait) -> None:
        if wait.volume not in self._due:
            self._due[wait.volume] = OrderedDict()
        self._due[wait.volume][wait] = None
        if not self._is_giving_turns:
            self._is_giving_turns = True
            self.spawn(self._give_turns)

    async def _give_turns(self) -> None:
        run = 0
        try:
            while self._due:
                self._tick += 1
                self._in_turn = {wait: end for wait, end in self._in_turn.items() if end > self._tick}
                while self._due and len(self._in_turn) < TURNS:
                    volume, waits = next(iter(self._due.items()))
                    wait, _ = waits.popitem(last=False)
                    run += 1
                    if not waits:
                        del self._due[volume]
                    elif run % TURNS == 0:  # concurrent attempts of one volume share the reloads of its map
                        self._due.move_to_end(volume)
                    self._in_turn[wait] = self._tick + TURN_TICKS
                    wait.resume()
                await anyio.sleep(TICK_S)
        finally:
            self._is_giving_turns = False
            due, self._due = self._due, OrderedDict()
            for begin in [wait.begin for waits in due.values() for wait in waits if wait.begin is not None]:
                begin(None)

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
        found = await self._absentees.of(error.objects) if error.result in LACKS_DATA else ()
        objects = tuple(error.objects)
        if (objects, found) == (wait.objects, wait.absentees):
            return
        is_new = (wait.volume, found) not in self._awaited
        self._forget_absentees(wait)
        wait.objects, wait.absentees = objects, found
        if found:
            if is_new:
                logger.warning("volume %s: a guest waits; %s", wait.volume, absentees_text(found))
            self._awaited[wait.volume, found] += 1
            self._alike.setdefault(wait.kind, OrderedDict())[wait] = None

    def _forget_absentees(self, wait: _Wait) -> None:
        """If the request has tried for others, the next one takes over at once."""
        if not wait.absentees:
            return
        key, alike = (wait.volume, wait.absentees), self._alike[wait.kind]
        self._awaited[key] -= 1
        if not self._awaited[key]:
            del self._awaited[key]
        was_first = next(iter(alike)) is wait
        del alike[wait]
        if not alike:
            del self._alike[wait.kind]
        elif was_first:
            self._wake_soon(next(iter(alike)))

    async def _watch(self) -> None:
        """Notices clients that have gone while their connections were not read, and disks that were given up."""
        turn = 0
        try:
            while self._waiting:
                await anyio.sleep(WATCH_S)
                for is_wanted in list(self._waiting):
                    if not is_wanted():
                        self.client_left(is_wanted)
                turn += 1
                if turn % DISK_WATCHES == 0 and any(one.disk for _, some in self._awaited for one in some):
                    await self._check_disks()
        finally:
            self._is_watching = False

    async def _check_disks(self) -> None:
        for alike in list(self._alike.values()):
            first = next(iter(alike), None)
            if first is None or not any(absentee.disk for absentee in first.absentees):
                continue
            if await self._absentees.of(first.objects) != first.absentees:
                for wait in alike:
                    self._wake_soon(wait)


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
        self._stuck: Counter[int] = Counter()  # the waiting requests, by the index of their first object
        self._asking = anyio.Lock()  # one request at a time waits for a sign of the client
        self.info, self.read_only = volume.info, volume.read_only
        self.extents, self.current_size_bytes = volume.extents, volume.current_size_bytes
        self.identify_client = volume.identify_client

    def read(self, offset: int, length: int, done: Done) -> None:
        self._start(partial(self._volume.read, offset, length), offset, done)

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        self._start(partial(self._volume.write, offset, data), offset, done)

    def discard(self, offset: int, length: int, done: Done) -> None:
        self._start(partial(self._volume.discard, offset, length), offset, done)

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        self._start(partial(self._volume.write_zeroes, offset, length, may_free), offset, done)

    def flush(self, done: Done) -> None:
        self._volume.flush(partial(self._ended, self._volume.flush, -1, done, _UNCONFIRMED))

    def _start(self, start: Callable[[Done], None], offset: int, done: Done) -> None:
        if self._stuck and offset // self.info.object_bytes in self._stuck and self._is_patient:
            self._waits.take_turn(self.info.name, partial(self._begin, start, offset, done))
        else:
            start(partial(self._ended, start, offset, done, LACKS_DATA))

    def _begin(self, start: Callable[[Done], None], offset: int, done: Done, turn: _Wait | None) -> None:
        if turn is None:
            done(error_for(Result.SHUTDOWN), None)
        else:
            self._waits.spawn(self._persist, start, offset, done, LACKS_DATA, turn)

    def _ended(
        self,
        start: Callable[[Done], None],
        offset: int,
        done: Done,
        results: frozenset[int],
        error: Exception | None,
        data: Any,  # Any: the bytes of a read
    ) -> None:
        if error is not None and self._is_patient and self._waits.may_pass(error, results):
            self._waits.spawn(self._persist, start, offset, done, results, error)
        else:
            done(error, data)

    async def _persist(
        self,
        start: Callable[[Done], None],
        offset: int,
        done: Done,
        results: frozenset[int],
        first: SheepdogError | _Wait,
    ) -> None:
        """:param first: the error of the first attempt, or the turn in which to make it."""
        outcome: tuple[Exception | None, object] = error_for(Result.SHUTDOWN), None  # if this task is cancelled
        try:
            outcome = None, await self._outlast(partial(self._repeat, start), offset, results, first)
        except Exception as final:
            outcome = final, None
        finally:
            done(*outcome)

    async def _outlast(
        self, attempt: Callable[[], Awaitable[T]], offset: int, results: frozenset[int], first: SheepdogError | _Wait
    ) -> T:
        if isinstance(first, SheepdogError):
            error = first
        else:
            try:
                return await attempt()
            except SheepdogError as failure:
                if not self._is_patient:
                    raise
                error = failure
            finally:
                self._waits.end_turn(first)
        self._stuck[index := offset // self.info.object_bytes] += 1
        try:
            return await self._waits.persist(self.info.name, attempt, error, self._is_wanted, results)
        finally:
            self._stuck[index] -= 1
            if not self._stuck[index]:
                del self._stuck[index]

    async def _repeat(self, start: Callable[[Done], None]) -> object:
        """The client may have sent the request through another sheep meanwhile, and newer writes after it."""
        async with self._asking:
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
