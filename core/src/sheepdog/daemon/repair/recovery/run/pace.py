"""Limits the speed of recovery, by the operator's throttle and in favour of clients.

A node without clients recovers as fast as it can, with several pieces of an object in flight. While client requests
arrive, directly or through other nodes, it fetches one piece at a time, at the rate that the guests' latency allows
(``allowance``). A small request waits for the pieces in flight, so these are small at a low rate. The same holds when a
source node has clients. An object that a request waits for is *urgent*: it is fetched at once, and the others wait.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import anyio

from sheepdog.contracts.services import Clock

POLL_S = 0.5  # the longest wait between two checks whether the recovery was replaced
PIECE_BYTES = 4 << 20  # a whole object of the default size
PIECE_BYTES_URGENT = 512 << 10  # the waiting client may have small requests in flight too
PIECE_BYTES_MIN = 256 << 10  # while clients are active
WRITE_BYTES = 2 << 20
AHEAD = 3  # pieces of one object in flight, if it is urgent or no client is active
SAMPLE_S = 0.004  # counting the requests several times for each piece would cost 5 % of its CPU
BUSY_S = 0.1  # the node counts as busy for this long after a client's last request
STAND_BACK_S = 0.1  # the longest wait for an urgent object whose sources are slow
YIELD_S = 0.004  # a piece has the bytes that the rate allows in this time
REQUEST_BYTES = 16 << 10  # a smaller answer costs as much as one of this size
DEBT_S_MAX = 0.5  # the longest time for which other objects wait to make up for urgent transfers
HEAD_START_S = 0.4  # for the guests in a new epoch, whose requests need new connections, leases and replicas
HEAD_START_STEP_S = 0.02
RECENT_S = 2.0  # a guest whose last request is not older may be waiting for that epoch


class Pace:
    """Paces the recovery of one node.

    :param requests: returns the number of requests so far, from clients and other nodes.
    :param pieces: the number of pieces that are not urgent and may be in flight while no client is active.
    :param rate: returns the bytes a second that may be fetched while clients are active.
    """

    def __init__(self, clock: Clock, requests: Callable[[], int], pieces: int, rate: Callable[[], int]) -> None:
        self.received_bytes = 0
        self.served = 0  # requests of recovering nodes, which do not count as those of clients
        self._rate = rate
        self._clock = clock
        self._requests = requests
        self._seen = 0
        self._seen_at = self._told_at = float("-inf")
        self._sample_at = 0.0
        self._throttle = (0, 0, False)
        self._changed = anyio.Event()
        self._window_began = 0.0
        self._started = 0
        self._next_piece = 0.0
        self._urgent: Counter[int] = Counter()
        self._changed_urgency = anyio.Event()
        self._families: dict[int, anyio.Event] = {}
        self._pieces = pieces
        self._window = 1  # the current limit; it grows with each piece that arrives while no client is active
        self._under_way = 0  # pieces in flight that are not urgent
        self._waiting: deque[anyio.Event] = deque()  # pieces that wait for the window

    def throttle(self) -> tuple[int, int, bool]:
        """The throttle: objects per interval, the interval in milliseconds, and whether it is on."""
        return self._throttle

    def set_throttle(self, count: int, interval_ms: int, on: bool) -> None:
        """Lets at most ``count`` objects start per ``interval_ms``."""
        self._throttle = (count, interval_ms, on)
        self._started = 0
        self._window_began = self._clock.monotonic()
        self._changed.set()

    async def turn(self, halted: Callable[[], bool]) -> None:
        """Waits until the throttle lets one more object start, or ``halted()`` is true."""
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
            with anyio.move_on_after(min(until - now, POLL_S)):
                await self._changed.wait()

    def sample(self) -> None:
        """Samples the request count. A timer calls it, so that a new recovery does not take old requests as recent."""
        now = self._clock.monotonic()
        if now < self._sample_at:
            return  # sampling costs more than the decisions that depend on it
        self._sample_at = now + SAMPLE_S
        requests = self._requests() - self.served
        if requests != self._seen:
            self._seen, self._seen_at = requests, now

    def busy_here(self) -> bool:
        """Whether this node has client requests. Busy sources do not count, or two nodes would keep each other busy."""
        self.sample()
        return self._clock.monotonic() - self._seen_at < BUSY_S

    def busy(self) -> bool:
        """Whether clients are active on this node or on a source node."""
        return self.busy_here() or self._clock.monotonic() - self._told_at < BUSY_S

    async def give_head_start(self, began_s: float, needed: Callable[[], bool]) -> None:
        """Lets the guests resume in a new epoch before passes over all objects compete with them for the interpreter.

        :param began_s: when this node took up the epoch.
        :param needed: whether requests may be waiting for such a pass.
        """
        self.sample()
        if began_s - self._seen_at < RECENT_S:
            while not needed() and self._clock.monotonic() - began_s < HEAD_START_S:
                await anyio.sleep(HEAD_START_STEP_S)

    def source_busy(self) -> None:
        """Records that a source node has active clients."""
        self._told_at = self._clock.monotonic()

    def hurry(self, oid: int) -> None:
        """Makes the object urgent for one more request, until ``calm``."""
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
        """Admits one object of a family at a time, so that it can be the base of the next. Urgent ones do not wait."""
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
        """The number of bytes of the object to request at a time."""
        if oid in self._urgent:
            return PIECE_BYTES_URGENT
        if not self.busy():
            return PIECE_BYTES
        return min(max(int(self._rate() * YIELD_S) // PIECE_BYTES_MIN, 1) * PIECE_BYTES_MIN, PIECE_BYTES)

    def received(self, count: int) -> None:
        """Counts a reply of ``count`` bytes. The next piece waits until the rate has allowed them."""
        self.received_bytes += count
        if self.busy():
            now = self._clock.monotonic()
            paid_at = max(self._next_piece, now - YIELD_S) + max(count, REQUEST_BYTES) / self._rate()
            self._next_piece = min(paid_at, now + DEBT_S_MAX)

    def ahead(self, oid: int) -> int:
        """The number of pieces of the object that may be in flight at a time."""
        return AHEAD if oid in self._urgent or not self.busy() else 1

    def write_bytes(self, oid: int) -> int:
        """The number of bytes of the object to collect before a worker thread writes them."""
        return 0 if oid in self._urgent or self.busy() else WRITE_BYTES

    @asynccontextmanager
    async def piece(self, oid: int) -> AsyncIterator[None]:
        """Waits until the next piece of the object may be fetched. It counts as in flight throughout the block."""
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
        is_counted = oid not in self._urgent
        self._under_way += is_counted
        try:
            if is_counted and self.busy() and (wait_s := self._next_piece - self._clock.monotonic()) > 0:
                with anyio.move_on_after(wait_s):
                    while oid not in self._urgent:
                        await self._changed_urgency.wait()
            yield
        finally:
            if is_counted:
                self._under_way -= 1
                self._window = 1 if self.busy() else min(self._window + 1, self._pieces)
                self._let_in()

    def _room(self) -> int:
        """The number of further pieces that are not urgent and may start."""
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
