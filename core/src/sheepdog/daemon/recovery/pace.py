"""How fast recovery goes: the operator's throttle, and consideration for clients.

A node without clients recovers as fast as it can, with several pieces of an object under way. While requests of clients
come in, its own or those that other nodes pass on, it fetches one piece at a time, at the rate that the guests' latency
allows (``allowance``). A small request waits for the pieces that are under way, so these are small at a low rate. The
same holds when a node that it fetches from has clients. An object that a request waits for is *urgent*: it is fetched
at once, and the others wait.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import anyio

from sheepdog.contracts.services import Clock

LOOK_S = 0.5  # a wait is at most so long before it is looked whether recovery was replaced
PIECE_BYTES = 4 << 20  # an object of the usual size is one
PIECE_BYTES_URGENT = 512 << 10  # others of whoever waits for the object may want something small at the same time
PIECE_BYTES_MIN = 256 << 10  # while clients are at work
WRITE_BYTES = 2 << 20
AHEAD = 3  # pieces of one object under way while nobody else wants anything
LOOK_AGAIN_S = 0.004  # several looks for each piece would be a twentieth of its CPU
BUSY_S = 0.1  # so long after a client's last request the sheep counts as busy
STAND_BACK_S = 0.1  # at most, for an urgent object whose holders are slow
BREATH_S = 0.004  # a piece has the bytes that the rate allows in this time
REQUEST_BYTES = 16 << 10  # a smaller answer costs as much as one of this size
DEBT_S_MAX = 0.5  # for so long at most, the others make up for what urgent objects have taken
HEAD_START_S = 0.4  # for the guests in a new epoch, whose requests need new connections, leases and replicas
HEAD_START_STEP_S = 0.02
RECENT_S = 2.0  # a guest whose last request is not older may be waiting for that epoch


class Pace:
    """Of one sheep's recovery.

    :param requests: how many requests of clients there were so far.
    :param pieces: how many that nobody waits for may be under way at a time while no client is at work.
    :param rate: the bytes a second that may be fetched while clients are at work.
    """

    def __init__(self, clock: Clock, requests: Callable[[], int], pieces: int, rate: Callable[[], int]) -> None:
        self.received_bytes = 0
        self._rate = rate
        self._clock = clock
        self._requests = requests
        self._seen = 0
        self._seen_at = -RECENT_S
        self._told_at = -BUSY_S
        self._look_at = 0.0
        self._throttle = (0, 0, False)
        self._changed = anyio.Event()
        self._window_began = 0.0
        self._started = 0
        self._next_piece = 0.0
        self._urgent: Counter[int] = Counter()
        self._changed_urgency = anyio.Event()
        self._families: dict[int, anyio.Event] = {}
        self._pieces = pieces
        self._window = 1  # of these at the moment: it grows with each that came while no client was at work
        self._under_way = 0  # pieces that nobody waits for
        self._waiting: deque[anyio.Event] = deque()  # to be under way

    def throttle(self) -> tuple[int, int, bool]:
        """(objects, milliseconds, on)."""
        return self._throttle

    def set_throttle(self, count: int, interval_ms: int, on: bool) -> None:
        """At most ``count`` objects start per ``interval_ms``."""
        self._throttle = (count, interval_ms, on)
        self._started = 0
        self._window_began = self._clock.monotonic()
        self._changed.set()

    async def turn(self, halted: Callable[[], bool]) -> None:
        """One more object may start, or ``halted()``."""
        while not halted():
            count, interval_ms, on = self._throttle
            now = self._clock.monotonic()
            until = self._window_began + interval_ms / 1000
            if now >= until:
                self._window_began, self._started = now, 0
            if not on or self._started < count:
                self._started += 1
                return
            self._changed = anyio.Event()
            with anyio.move_on_after(min(until - now, LOOK_S)):
                await self._changed.wait()

    def look(self) -> None:
        """Called from a timer: a recovery that begins long after the last request finds nobody at work."""
        now = self._clock.monotonic()
        if now < self._look_at:
            return  # a look costs more than what it is asked before
        self._look_at = now + LOOK_AGAIN_S
        requests = self._requests()
        if requests != self._seen:
            self._seen, self._seen_at = requests, now

    def busy_here(self) -> bool:
        """Requests of clients come to this sheep. What others say is left out: two would tell each other for ever."""
        self.look()
        return self._clock.monotonic() - self._seen_at < BUSY_S

    def busy(self) -> bool:
        """Clients are at work, here or where objects are fetched from."""
        return self.busy_here() or self._clock.monotonic() - self._told_at < BUSY_S

    async def give_head_start(self, began_s: float, needed: Callable[[], bool]) -> None:
        """Lets the guests resume in a new epoch before passes over all objects compete with them for the interpreter.

        :param began_s: when this node took up the epoch.
        :param needed: whether requests may be waiting for such a pass.
        """
        self.look()
        if began_s - self._seen_at < RECENT_S:
            while not needed() and self._clock.monotonic() - began_s < HEAD_START_S:
                await anyio.sleep(HEAD_START_STEP_S)

    def source_busy(self) -> None:
        """A sheep that something is fetched from has clients at work."""
        self._told_at = self._clock.monotonic()

    def hurry(self, oid: int) -> None:
        """One more request waits for the object, until ``calm``."""
        self._urgent[oid] += 1
        if self._urgent[oid] == 1:
            self._tell()

    def calm(self, oid: int) -> None:
        """Undoes one ``hurry``."""
        assert oid in self._urgent, f"no request waits for oid={oid:016x}"
        self._urgent[oid] -= 1
        if not self._urgent[oid]:
            del self._urgent[oid]
            self._tell()

    def hurried(self, oid: int, done: Callable[..., None]) -> Callable[..., None]:
        """The object is urgent until the returned callback has been called, which then calls ``done``."""
        self.hurry(oid)

        def ended(*outcome: object) -> None:
            self.calm(oid)
            done(*outcome)

        return ended

    @asynccontextmanager
    async def alone(self, family: int, oid: int) -> AsyncIterator[None]:
        """One object of the family is rebuilt at a time, so that it can be the base of the next. Urgent ones pass."""
        while family in self._families and oid not in self._urgent:
            with anyio.move_on_after(STAND_BACK_S):
                await self._families[family].wait()
        ended = self._families.setdefault(family, anyio.Event())
        try:
            yield
        finally:
            ended.set()
            if self._families.get(family) is ended:
                del self._families[family]

    def _tell(self) -> None:
        event, self._changed_urgency = self._changed_urgency, anyio.Event()
        event.set()
        while self._waiting:
            self._waiting.popleft().set()

    def piece_bytes(self, oid: int) -> int:
        """How much of the object to ask for at a time."""
        if oid in self._urgent:
            return PIECE_BYTES_URGENT
        if not self.busy():
            return PIECE_BYTES
        return min(max(int(self._rate() * BREATH_S) // PIECE_BYTES_MIN, 1) * PIECE_BYTES_MIN, PIECE_BYTES)

    def received(self, count: int) -> None:
        """An answer with so many bytes has come. The next piece waits until the rate has allowed them."""
        self.received_bytes += count
        if self.busy():
            now = self._clock.monotonic()
            paid_at = max(self._next_piece, now - BREATH_S) + max(count, REQUEST_BYTES) / self._rate()
            self._next_piece = min(paid_at, now + DEBT_S_MAX)

    def _quick(self, oid: int) -> bool:
        return oid in self._urgent or not self.busy()

    def ahead(self, oid: int) -> int:
        """How many pieces of the object may be under way at a time."""
        return AHEAD if self._quick(oid) else 1

    def write_bytes(self, oid: int) -> int:
        """How much of the object is worth a change of thread to write it down."""
        return 0 if oid in self._urgent or self.busy() else WRITE_BYTES

    async def breath(self, oid: int) -> bool:
        """The next piece of the object may be fetched; ``over`` is called with the answer when it is here."""
        stood_back = False
        while oid not in self._urgent:
            if self._urgent and not stood_back:
                stood_back = True
                with anyio.move_on_after(STAND_BACK_S):
                    while self._urgent and oid not in self._urgent:
                        await self._changed_urgency.wait()
            elif self._room() < 1:
                await self._wait_for_room()
            else:
                break
        if oid in self._urgent:
            return False
        self._under_way += 1
        try:
            if self.busy() and (wait_s := self._next_piece - self._clock.monotonic()) > 0:
                with anyio.move_on_after(wait_s):
                    while oid not in self._urgent:
                        await self._changed_urgency.wait()
        except BaseException:
            self.over(True)
            raise
        return True

    def over(self, counted: bool) -> None:
        """A piece is here, or will not be."""
        if counted:
            self._under_way -= 1
            self._window = 1 if self.busy() else min(self._window + 1, self._pieces)
            self._let_in()

    def _room(self) -> int:
        """For so many more pieces that nobody waits for."""
        return (1 if self.busy() else self._window) - self._under_way

    def _let_in(self) -> None:
        for _ in range(min(len(self._waiting), self._room())):
            self._waiting.popleft().set()

    async def _wait_for_room(self) -> None:
        event = anyio.Event()
        self._waiting.append(event)
        try:
            await event.wait()
        except BaseException:
            if event.is_set():
                self._let_in()
            else:
                self._waiting.remove(event)
            raise
