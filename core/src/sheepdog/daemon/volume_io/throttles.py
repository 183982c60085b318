"""Per-volume rate limits for all protocols, applied by each sheep to its own clients.

A request that exceeds the limit waits in a queue; all others pass at once. A limit can be changed while guests run, and
the new one applies to the requests that are waiting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.cluster.settings import Settings
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.runtime.outbox import Outbox
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.rates import Rate, unpack_rate
from sheepdog.model.settings import LIMIT
from sheepdog.wire.header import Request

SLEEP_S_MAX = 1.0  # then a limit that was changed meanwhile counts


@dataclass(slots=True)
class Waits:
    """``waiting`` requests now; ``delayed`` so far, by so many seconds together."""

    waiting: int = 0
    delayed: int = 0
    seconds: float = 0.0


class Throttle:
    """Of one volume.

    Each request moves the moment up to which the budget is spent. It may begin while that is less than the burst in the
    future; so a large one is never refused, and those behind it pay.
    """

    def __init__(self, rate: Rate, now: Callable[[], float], spawn: Spawn, outbox: Outbox) -> None:
        self.rate = rate
        self.waits = Waits()
        self._now = now
        self._spawn = spawn
        self._outbox = outbox
        self._spent = [0.0, 0.0]  # requests, bytes: until when
        self._queue: deque[tuple[float, int, Callable[[], None]]] = deque()

    def admit(self, length: int, begin: Callable[[], None]) -> None:
        """``begin()`` is called, now or when it is time. Those of one volume begin in their order."""
        now = self._now()
        if not self._queue and self._early_s(now) <= 0:
            self._spend(now, length)
            begin()
            return
        self._queue.append((now, length, begin))
        self.waits.waiting += 1
        if len(self._queue) == 1:
            self._spawn(self._drain)

    def _early_s(self, now: float) -> float:
        """The next request comes so much too early."""
        return max(self._spent) - self.rate.burst_s - now if self.rate else 0.0

    def _spend(self, now: float, length: int) -> None:
        requests, octets = self._spent
        rate = self.rate
        self._spent = [
            max(requests, now) + 1 / rate.iops if rate.iops else now,
            max(octets, now) + length / rate.bandwidth if rate.bandwidth else now,
        ]

    async def _drain(self) -> None:
        queue = self._queue
        while queue:
            now = self._now()
            early = self._early_s(now)
            if early > 0:
                await anyio.sleep(min(early, SLEEP_S_MAX))
                continue
            with self._outbox:
                while queue and self._early_s(now) <= 0:
                    came, length, begin = queue[0]
                    self._spend(now, length)
                    self.waits.waiting -= 1
                    self.waits.delayed += 1
                    self.waits.seconds += now - came
                    begin()
                    queue.popleft()  # not before: who comes meanwhile stands behind it


class Throttles:
    """Of all volumes with a limit."""

    def __init__(
        self,
        state: SheepState,
        settings: Settings,
        clock: Clock,
        spawn: Spawn,
        outbox: Outbox,
        changed: Callable[[], None],
    ) -> None:
        """:param changed: called after a limit was set, changed or removed."""
        self._state = state
        self._settings = settings
        self._clock = clock
        self._spawn = spawn
        self._outbox = outbox
        self._throttles: dict[bytes, Throttle] = {}
        self._changed = changed
        settings.follow(LIMIT, self._follow)

    def __bool__(self) -> bool:
        return bool(self._throttles)

    def of(self, name: bytes) -> Throttle | None:
        """The one that requests to that volume pass; ``None``: they need none."""
        return self._throttles.get(name)

    def _of_object(self, oid: int) -> Throttle | None:
        known = self._state.vdis.get(vid_of(oid)) if is_data(oid) else None
        return None if known is None else self._throttles.get(known.name)

    def concerns(self, oid: int) -> bool:
        """Requests for the object are limited."""
        return self._of_object(oid) is not None

    def hold(self, request: Request, begin: Callable[[], None]) -> None:
        """``begin()`` is called when a client's request for an object may begin. What a volume shares with its
        snapshots counts as its own."""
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
                throttle.rate = rate  # also one that goes: requests wait in it
            if not rate:
                self._throttles.pop(name, None)
            elif throttle is None:
                self._throttles[name] = Throttle(rate, self._clock.monotonic, self._spawn, self._outbox)
        self._changed()
