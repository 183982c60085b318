"""Decides when a group of changes that share one flush is complete.

A flush costs the same for one change as for many, on the disk and on the CPU: two thread switches, a request to the
disk, and the wake-up of the loop. Changes that arrive during a flush share the next one. If a flush is faster than a
client's round trip, most groups would be small, because the clients that were just answered miss the flush that begins
at that moment. So a group waits until it has as many changes as are known to be in flight: those that the last flush
answered, and those that came meanwhile. It waits at most ``FLUSHES_WAITED`` times the duration of the last flush, and
never longer than ``WAIT_MAX_S``. A wait that times out lowers the expected count. A lone writer never waits. A client
that sends two changes together and then one that depends on them would wait each time, so after a wait that gains
nothing, a growing number of groups do not wait.

The expected count holds for writes that take one step. The first write to an object takes two, a creation and a map
write, and the clients that were answered return only after the other step. A group with such a change does not wait.
"""

from __future__ import annotations

from collections.abc import Callable

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.spawner import AsyncFunction

FLUSHES_WAITED = 4
WAIT_MAX_S = 0.004
WAIT_MIN_S = 0.0005  # the loop's timers are too coarse for a shorter wait
TICK_S = 0.001  # of the loop's timers; for less than half of it uvloop does not sleep at all
HURRIED_MAX = 63  # groups that begin without waiting, after several waits in a row have brought nothing
IDLE_MAX = 8  # wake-ups without a waiting group, after which the timer task ends


class Gathering:
    """Forms the groups for one flush after the other. All methods are called on the event loop."""

    def __init__(
        self,
        start: Callable[[], int],
        batcher: Batcher,
        clock: Clock,
        spawn: Callable[[AsyncFunction], None],
        *,
        waits: bool = True,
    ) -> None:
        """Begins without a group.

        :param start: begins the flush of the waiting changes, and returns their number. ``ended`` is called later.
        :param waits: groups wait for more changes. That is useless if nothing is really flushed.
        """
        self._waits = waits
        self._start = start
        self._batcher = batcher
        self._clock = clock
        self._spawn = spawn
        self._deferred = False
        self._running = False
        self._timed = False
        self._deadline = 0.0  # of the waiting group, or 0 if none waits
        self._waiting = 0
        self._urgent = False
        self._group = 0  # the number of changes in the running flush
        self._expected = 1
        self._waiting_before = 0  # when the wait began
        self._backoff = self._hurried = 0  # groups that skip the wait: after the next useless one, and from now on
        self._started = 0.0
        self._took = 0.0  # the duration of the last flush

    def hurry(self) -> None:
        """Makes the next group start without waiting for further changes. ``add`` must follow."""
        self._urgent = True

    def add(self, count: int = 1) -> None:
        """Adds ``count`` waiting changes."""
        self._waiting += count
        if not self._running and not self._deferred:
            # At the end of the pass, so that everything one receive brought is in the group.
            self._deferred = True
            self._batcher.defer(self._consider)

    def ended(self) -> None:
        """Records the end of the flush. Called before its changes are acknowledged."""
        self._took = self._clock.monotonic() - self._started
        self._running = False
        self._expected = self._group + self._waiting
        if self._waiting:
            self._consider()

    def _consider(self) -> None:
        self._deferred = False
        if self._running or not self._waiting:
            return
        if self._waits and not self._urgent and self._waiting < self._expected:
            wait = min(self._took * FLUSHES_WAITED, WAIT_MAX_S)
            if self._hurried:
                self._hurried -= 1
            elif wait >= WAIT_MIN_S:
                if not self._deadline:
                    self._waiting_before = self._waiting
                    self._deadline = self._clock.monotonic() + wait
                    if not self._timed:
                        self._timed = True
                        self._spawn(self._wait)
                return
        self._begin()

    async def _wait(self) -> None:
        """Starts each group at its deadline. One task serves many, because waking it is cheaper than a new one."""
        idle = 0
        while self._deadline or idle < IDLE_MAX:
            left = self._deadline - self._clock.monotonic() if self._deadline else WAIT_MAX_S
            if left > 0:
                idle = 0 if self._deadline else idle + 1
                await anyio.sleep(max(left, TICK_S))
            else:
                with self._batcher:
                    self._begin()
        self._timed = False

    def _begin(self) -> None:
        if self._deadline and self._waiting == self._waiting_before:
            self._hurried, self._backoff = self._backoff, min(2 * self._backoff + 1, HURRIED_MAX)
        elif self._deadline:
            self._backoff = 0
        self._deadline = 0.0
        self._running, self._urgent = True, False
        self._started = self._clock.monotonic()
        self._group = self._start()
        self._waiting -= self._group
