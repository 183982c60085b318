"""The simulation's clock, and timers that this clock wakes directly.

Every simulated message and disk access is a timer. With trio's ``MockClock`` and the general ``Timers``, the cancel
scopes and turns of the scheduler take twice as long as the sheep's own work. These classes run the same actions and
tasks in the same order without them.
"""

from __future__ import annotations

import heapq
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, TypeVar

import trio
from tests.support.fakes.transport import Timers

T = TypeVar("T")

FOREVER_S = 1e9


def run(main: Callable[[], Awaitable[T]]) -> T:
    """Runs the function under trio on a new ``VirtualClock``."""
    return trio.run(main, clock=VirtualClock())


class VirtualClock(trio.abc.Clock):
    """Stands still while a task can run, and then jumps to the next deadline or alarm."""

    def __init__(self) -> None:
        self.now = 0.0
        self._runner: Any = None  # Any: trio has no cheap public view of what can run next
        self._sleeper: trio.lowlevel.Task | None = None
        self._alarm = inf
        self._alone = False

    def start_clock(self) -> None:
        self._runner = trio._core._run.GLOBAL_RUN_CONTEXT.runner

    def current_time(self) -> float:
        return self.now

    def jump(self, seconds: float) -> None:
        """Moves the clock forward, as ``MockClock.jump`` does."""
        self.now += seconds

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """trio calls this when no task can run."""
        target = min(deadline, self._alarm)
        if target > self.now:
            if target == inf or self._runner.waiting_for_idle:
                return FOREVER_S
            self.now = target
        if self._alarm <= self.now:
            self.wake(alone=deadline > self.now)
        return 0

    async def sleep_until(self, alarm: float) -> bool:
        """Lets one task wait for that time or for ``wake``. Returns whether no other task runs in this turn."""
        assert self._sleeper is None, "only one task may use the alarm"
        self._sleeper, self._alarm = trio.lowlevel.current_task(), alarm
        await trio.lowlevel.wait_task_rescheduled(self._abort)
        return self._alone

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        self._sleeper, self._alarm = None, inf
        return trio.lowlevel.Abort.SUCCEEDED

    def wake(self, *, alone: bool = False) -> None:
        """Ends ``sleep_until``, if a task is in it."""
        if self._sleeper is not None:
            trio.lowlevel.reschedule(self._sleeper)
            self._sleeper, self._alarm, self._alone = None, inf, alone

    def skip_to(self, time: float) -> bool:
        """Moves the clock to that time, unless a task would run until then. For a task that runs alone."""
        runner = self._runner
        if runner.runq or runner.waiting_for_idle or runner.deadlines.next_deadline() <= time:
            return False
        self.now = max(self.now, time)
        return True


class VirtualTimers(Timers):
    """``Timers`` on a ``VirtualClock``."""

    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self._clock = clock

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._sequence += 1
        heapq.heappush(self._heap, (self._clock.now + delay_s, self._sequence, action))
        self._clock.wake()

    async def _run(self) -> None:
        clock, heap, alone = self._clock, self._heap, False
        while True:
            before = self._sequence
            self._call_due(clock.now)
            if alone and heap and heap[0][0] > clock.now and clock.skip_to(heap[0][0]):
                continue
            if self._sequence != before or (heap and heap[0][0] <= clock.now):
                alone = False
                await trio.lowlevel.checkpoint()
            else:
                alone = await clock.sleep_until(heap[0][0] if heap else inf)
