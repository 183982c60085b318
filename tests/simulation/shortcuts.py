"""Cheaper versions of the calls of trio and anyio that a simulation makes most often.

Simulated nodes mostly sleep, read the clock and start short tasks. The general versions of these calls search for the
event loop each time, and wrap each sleep and each task in a cancel scope. The versions here run the same tasks in the
same order, so a seed has the same history with and without them. They replace functions of the two libraries and use
their private parts, so they are not in ``sheepdog.testing``, which plugin authors run with other versions.
"""

from __future__ import annotations

import gc
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from math import inf
from typing import Any

import anyio
import trio
from anyio._backends._trio import TaskGroup
from tests.support.simulation.virtual_time import VirtualClock

YOUNG_OBJECTS_MAX = 50_000  # before a garbage collection; most objects of a request are freed long before that

_scheduler: Any = trio._core._run  # Any: trio has no public access to its deadlines
_general_sleep = trio.sleep


class _Alarm:
    """Takes the place of a sleeping task's cancel scope in trio's heap of deadlines."""

    __slots__ = ("_registered_deadline", "_runner", "_task")

    def __init__(self, runner: Any, task: trio.lowlevel.Task, deadline: float) -> None:  # Any: private to trio
        self._runner, self._task, self._registered_deadline = runner, task, deadline
        runner.deadlines.add(deadline, self)

    def abort(self, _: object = None) -> trio.lowlevel.Abort:
        self._runner.deadlines.remove(self._registered_deadline, self)
        self._registered_deadline = inf
        return trio.lowlevel.Abort.SUCCEEDED

    def _cancel(self, _: object = None) -> None:
        """trio calls this at the deadline."""
        self.abort()
        self._runner.reschedule(self._task)


async def _sleep(seconds: float) -> None:
    context = _scheduler.GLOBAL_RUN_CONTEXT
    runner, task = context.runner, context.task
    now = runner.clock.current_time()
    if not now < now + seconds < inf:
        return await _general_sleep(seconds)
    await trio.lowlevel.wait_task_rescheduled(_Alarm(runner, task, now + seconds).abort)
    if task._cancel_status.effectively_cancelled:  # between the deadline and this turn
        raise _scheduler.Cancelled._create(source="unknown")


def _start_soon(
    group: TaskGroup, function: Callable[..., Awaitable[object]], *args: object, name: object = None
) -> None:
    """Makes no handle for the task, because no caller uses one."""
    group._nursery.start_soon(function, *args, name=name)


def run(main):
    """Takes the place of ``virtual_time.run``. No other event loop may run in the process meanwhile."""
    clock = VirtualClock()
    with ExitStack() as undo:
        for owner, name, replacement in (
            (trio, "sleep", _sleep),
            (anyio, "sleep", _sleep),
            (trio, "current_time", clock.current_time),
            (anyio, "current_time", clock.current_time),
            (TaskGroup, "start_soon", _start_soon),
        ):
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, replacement)
        undo.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(YOUNG_OBJECTS_MAX)
        return trio.run(main, clock=clock)
