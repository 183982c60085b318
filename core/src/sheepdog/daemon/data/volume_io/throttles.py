"""Per-volume rate limits for all protocols, applied by each sheep to its own clients.

A request that exceeds the limit waits in a queue; all others pass at once. A limit can be changed while guests run, and
the new one applies to the requests that are waiting.

A request whose client has gone leaves the queue without a charge. If a client has a timeout, the throttle refuses its
request before that expires, and the retry gets the same position in the queue.
"""

from __future__ import annotations

import heapq
import itertools
import logging
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.data.requests.client import client_gone
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError, Throttled
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.rates import Rate, unpack_rate
from sheepdog.model.settings import LIMIT
from sheepdog.wire.header import Request

logger = logging.getLogger(__name__)

SLEEP_S_MAX = 1.0  # so that a changed limit takes effect within this time
AT_ONCE = 64  # requests that begin without a break


@dataclass(slots=True)
class Waits:
    """The number of requests that are ``waiting`` now, the number ``delayed`` so far, and their total delay."""

    waiting: int = 0
    delayed: int = 0
    seconds: float = 0.0


class Waiter(NamedTuple):
    """What a throttle knows about the client of a request.

    :param request: equal for a request and its repetition.
    :param patience_s: the request is refused with ``Throttled`` when it has waited so long.
    :param gone: whether the client no longer waits for it.
    :param refuse: ends the request, which has not begun.
    """

    request: Hashable
    patience_s: float
    gone: Callable[[], bool]
    refuse: Callable[[Exception], None]


class _Held(NamedTuple):
    place: int
    number: int  # breaks ties
    came: float
    length: int
    begin: Callable[[], None]
    waiter: Waiter | None


class Throttle:
    """The rate limiter of one volume.

    Each request advances the time up to which the budget is spent. A request may begin while that time is less than the
    burst ahead. A large request is therefore never refused, and the later ones wait for its cost.
    """

    def __init__(self, rate: Rate, now: Callable[[], float], spawn: Spawn, batcher: Batcher) -> None:
        self.rate = rate
        self.waits = Waits()
        self._now = now
        self._spawn = spawn
        self._batcher = batcher
        self._spent = [0.0, 0.0]  # requests, bytes: until when
        self._queue: list[_Held] = []  # a heap
        self._numbers = itertools.count()
        self._places: dict[Hashable, tuple[int, float]] = {}  # of refused requests, and until when they are kept
        self._draining = False

    def admit(self, length: int, begin: Callable[[], None], waiter: Waiter | None = None) -> None:
        """Calls ``begin()`` as soon as the limit allows. The requests of one volume begin in their order."""
        now = self._now()
        if not self._draining and self._early_s(now) <= 0:
            self._spend(now, length)
            begin()
            return
        number = next(self._numbers)
        place = number if waiter is None else self._places.pop(waiter.request, (number,))[0]
        heapq.heappush(self._queue, _Held(place, number, now, length, begin, waiter))
        self.waits.waiting += 1
        if not self._draining:
            self._draining = True
            self._spawn(self._drain)

    def change(self, rate: Rate) -> None:
        """Applies another limit, also to what earlier requests have spent in advance."""
        now = self._now()
        pairs = ((self.rate.iops, rate.iops), (self.rate.bandwidth, rate.bandwidth))
        self._spent = [
            now + max(until - now, 0) * old / new if new else now
            for until, (old, new) in zip(self._spent, pairs, strict=True)
        ]
        self.rate = rate

    def _early_s(self, now: float) -> float:
        """How many seconds the next request must wait."""
        return max(self._spent) - self.rate.burst_s - now if self.rate else 0.0

    def _spend(self, now: float, length: int) -> None:
        requests, octets = self._spent
        rate = self.rate
        self._spent = [
            max(requests, now) + 1 / rate.iops if rate.iops else now,
            max(octets, now) + length / rate.bandwidth if rate.bandwidth else now,
        ]

    async def _drain(self) -> None:
        swept = self._now()
        while self._queue:
            now = self._now()
            with self._batcher:
                if now - swept >= SLEEP_S_MAX:
                    swept = now
                    self._sweep(now)
                for _ in range(AT_ONCE):
                    if not self._queue or self._early_s(now) > 0:
                        break
                    self._begin(heapq.heappop(self._queue), now)
            if self._queue:
                await anyio.sleep(min(max(self._early_s(self._now()), 0), SLEEP_S_MAX))
        self._draining = False

    def _begin(self, held: _Held, now: float) -> None:
        if held.waiter is not None and held.waiter.gone():
            self._end(held, now, client_gone())
            return
        self._spend(now, held.length)
        self.waits.delayed += 1
        self._end(held, now, None)

    def _sweep(self, now: float) -> None:
        """Refuses the requests whose clients have gone, or cannot wait any longer."""
        self._places = {request: kept for request, kept in self._places.items() if kept[1] > now}
        staying, leaving = [], list[tuple[_Held, Exception]]()
        for held in self._queue:
            waiter = held.waiter
            if waiter is not None and waiter.gone():
                leaving.append((held, client_gone()))
            elif waiter is not None and now - held.came >= waiter.patience_s:
                self._places[waiter.request] = held.place, now + waiter.patience_s
                leaving.append((held, Throttled(f"the volume's limit of {self.rate} still holds the request")))
            else:
                staying.append(held)
        heapq.heapify(staying)
        self._queue = staying
        for held, error in leaving:
            self._end(held, now, error)

    def _end(self, held: _Held, now: float, error: Exception | None) -> None:
        """The request has left the queue. It begins, or gets the error."""
        self.waits.waiting -= 1
        self.waits.seconds += now - held.came
        try:
            if error is None:
                held.begin()
            elif held.waiter is not None:
                held.waiter.refuse(error)
        except Exception as failure:  # only this request fails, and not the node
            logger.exception("a request that a limit had delayed failed unexpectedly")
            if error is None and held.waiter is not None:
                held.waiter.refuse(failure)


@dataclass(eq=False, repr=False)
class Throttles:
    """The throttles of all volumes that have a limit.

    :param _changed: called after a limit was set, changed or removed.
    """

    _state: SheepState
    _settings: Settings
    _clock: Clock
    _spawn: Spawn
    _batcher: Batcher
    _changed: Callable[[], None]

    def __post_init__(self) -> None:
        self._throttles: dict[bytes, Throttle] = {}
        self._settings.follow(LIMIT, self._follow)

    def __bool__(self) -> bool:
        return bool(self._throttles)

    def of(self, name: bytes) -> Throttle | None:
        """The throttle of that volume, or ``None`` if it has no limit."""
        return self._throttles.get(name)

    def _of_object(self, oid: int) -> Throttle | None:
        known = self._state.vdis.get(vid_of(oid)) if is_data(oid) else None
        return None if known is None else self._throttles.get(known.name)

    def concerns(self, oid: int) -> bool:
        """Whether requests for the object are limited."""
        return self._of_object(oid) is not None

    def hold(self, request: Request, begin: Callable[[], None]) -> None:
        """Calls ``begin()`` when a client's request for an object may begin.

        Objects that a volume shares with its snapshots count against the volume's limit.
        """
        throttle = self._of_object(request.oid)
        if throttle is None:
            begin()
        else:
            throttle.admit(request.data_length, begin)

    def waits(self) -> Mapping[bytes, Waits]:
        """By the name of the volume."""
        return {name: throttle.waits for name, throttle in self._throttles.items()}

    def _follow(self, changed: bytes | None) -> None:
        known = self._settings.of(LIMIT)
        for name in [changed] if changed is not None else {*known, *self._throttles}:
            try:
                rate = unpack_rate(self._settings.text(LIMIT, name))
            except ProtocolError:
                rate = Rate()  # of a newer release
            throttle = self._throttles.get(name)
            if throttle is not None:
                throttle.change(rate)  # even if the limit is removed, because requests may wait in its queue
            if not rate:
                self._throttles.pop(name, None)
            elif throttle is None:
                self._throttles[name] = Throttle(rate, self._clock.monotonic, self._spawn, self._batcher)
        self._changed()
