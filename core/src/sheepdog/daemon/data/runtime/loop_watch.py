"""Reports which callback blocks the event loop, because the node answers no request while one callback runs.

A thread samples the stack of the loop's thread. That costs nothing per callback: the kernel wakes the thread when the
process has used some CPU time (``ITIMER_PROF``), and otherwise once a second, so an idle sheep stays idle. Two samples
show the same callback if the loop has not yet run what the thread queued at the first sample.

Time counts for a callback only while the loop's thread used the CPU, or slept in the kernel though it had one. The
watch therefore blames no callback for a stopped process, a suspended machine or busy neighbours. It misses up to one
interval at each end of a callback, so the reported duration is a lower bound.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import logging
import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from types import CodeType, FrameType, TracebackType
from typing import Final, NamedTuple, Self, TypeAlias

logger = logging.getLogger(__name__)

HOLD_S: Final = 0.1  # who holds the loop for longer is named
STEP_S: Final = 0.02  # of CPU time, between two looks at a busy process
IDLE_S: Final = 1.0  # between two looks at an idle one
LASTING_S: Final = 5.0  # who holds it for so long is named before the end, which may never come
SILENCE_S: Final = 60.0  # between two warnings about the same callback
FRAMES_MAX: Final = 6  # of a stack, in a warning

Stack: TypeAlias = tuple[tuple[CodeType, int], ...]  # function and line, the outermost first


@dataclass(frozen=True, slots=True)
class Hold:
    """One callback that held the loop.

    :param busy_s: CPU time of the loop's thread.
    :param waited_s: time that it slept in the kernel, for a disk for example.
    """

    busy_s: float
    waited_s: float
    stack: Stack
    lasts: bool = False

    def __str__(self) -> str:
        verb = ("is" if self.lasts else "was") + (" busy" if self.busy_s >= self.waited_s else " blocked")
        places = [
            f"{code.co_qualname} ({'/'.join(code.co_filename.split('/')[-3:])}:{line})" for code, line in self.stack
        ]
        if len(places) > FRAMES_MAX:
            places[1 : 1 - FRAMES_MAX] = ["..."]
        return f"the event loop {verb} for {self.busy_s + self.waited_s:.2f} s in {' > '.join(places)}"


class Sample(NamedTuple):
    """One look at the loop's thread.

    :param cpu_s: the CPU time that it has used so far.
    :param busy: the process has used ``STEP_S`` of CPU time since the previous look.
    :param locked_s: the CPU time for which it has just kept the interpreter from the watch.
    :param outermost: the first frame of the running callback; ``None`` while the loop waits for work.
    """

    now_s: float
    cpu_s: float
    busy: bool
    locked_s: float
    stack: Stack
    outermost: FrameType | None


class LoopWatch:
    """Watches the running event loop from ``with`` to its end. To be made before any thread is started, see below."""

    def __init__(self, held: Callable[[Hold], None] | None = None) -> None:
        """:param held: told of each hold, on the watching thread; by default they are logged (``Warnings``)."""
        self._held = held or Warnings().held
        self._ended = False
        self._answered = True
        self._frame: FrameType | None = None  # the outermost one of the callback that was seen last
        self._busy_s = self._waited_s = 0.0  # of that callback
        self._stacks: Counter[tuple[CodeType, ...]] = Counter()
        self._lines: dict[tuple[CodeType, ...], Stack] = {}
        self._told = False
        self._seen_s = self._seen_cpu_s = 0.0  # of the previous sample
        self._delay_s: float | None = None  # ``_queued_s`` of the loop's thread then, if that thread was asleep
        # The signal must reach only the thread that waits for it. Threads inherit what their maker blocks; one
        # that does not ignores the signal.
        signal.signal(signal.SIGPROF, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGPROF})

    def __enter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._cpu_clock = time.pthread_getcpuclockid(self._thread_id)
        self._native_id = threading.get_native_id()
        self._runners = _plain_callers(sys._getframe(1))
        self._thread = threading.Thread(target=self._run, name="sheepdog-watch", daemon=True)
        self._thread.start()
        signal.setitimer(signal.ITIMER_PROF, STEP_S, STEP_S)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._ended = True
        signal.setitimer(signal.ITIMER_PROF, 0)
        assert self._thread.ident is not None
        signal.pthread_kill(self._thread.ident, signal.SIGPROF)  # ends its wait
        self._thread.join()

    # ---- on the loop

    def _answer(self) -> None:
        self._answered = True

    # ---- on the watching thread

    def _run(self) -> None:
        own = threading.get_native_id()
        while True:
            queued_s, slept_cpu_s = _queued_s(own), time.clock_gettime(self._cpu_clock)
            busy = signal.sigtimedwait({signal.SIGPROF}, IDLE_S if self._frame is None else STEP_S) is not None
            if self._ended:
                self._next(None)
                return
            now_s, cpu_s = time.monotonic(), time.clock_gettime(self._cpu_clock)
            stack, outermost = self._sample()
            # The signal comes after STEP_S. If the loop used far more CPU time before this thread ran, and this thread
            # was not waiting for a CPU, one long call in C kept the interpreter.
            locked_s = cpu_s - slept_cpu_s if busy else 0.0
            if locked_s >= HOLD_S:
                locked_s = locked_s - (_queued_s(own) - queued_s) if _gets_every_signal() else 0.0
            self._judge(Sample(now_s, cpu_s, busy, locked_s, stack, outermost))
            del outermost

    def _judge(self, sample: Sample) -> None:
        passed_s, used_s = sample.now_s - self._seen_s, sample.cpu_s - self._seen_cpu_s
        self._seen_s, self._seen_cpu_s = sample.now_s, sample.cpu_s
        delay_s, self._delay_s = self._delay_s, None
        if sample.outermost is None or sample.outermost is not self._frame or self._answered:
            self._next(sample.outermost)
            if sample.outermost is None:
                return
            if sample.locked_s >= HOLD_S:
                self._busy_s = sample.locked_s
        else:
            self._busy_s += used_s
            # Otherwise other threads had the interpreter, or the process was stopped.
            if not sample.busy and passed_s <= 2 * STEP_S:
                self._delay_s = _queued_s(self._native_id)
                if delay_s is not None:
                    self._waited_s += max(0.0, passed_s - used_s - (self._delay_s - delay_s))
        functions = tuple(code for code, _ in sample.stack)
        self._stacks[functions] += 1
        self._lines[functions] = sample.stack
        if not self._told and self._busy_s + self._waited_s >= LASTING_S:
            self._told = True
            self._tell(lasts=True)

    def _sample(self) -> tuple[Stack, FrameType | None]:
        """As ``_callback``, of the loop's thread at this moment.

        No garbage is collected meanwhile. ``_current_frames`` of Python 3.11 may do that while it has the list of
        threads locked; a finalizer lets others run, and one that starts a thread then waits for the list without
        letting go of the interpreter: the whole process stands still for ever, and takes no signal.
        """
        collects = gc.isenabled()
        gc.disable()
        try:
            return self._callback(sys._current_frames().get(self._thread_id))
        finally:
            if collects:
                gc.enable()

    def _next(self, outermost: FrameType | None) -> None:
        """Another callback runs, or none; the former one has ended."""
        if self._busy_s + self._waited_s >= HOLD_S:
            self._tell()
        self._frame = outermost
        self._busy_s = self._waited_s = 0.0
        self._stacks.clear()
        self._lines.clear()
        self._told = False
        if outermost is not None and self._answered:
            self._answered = False
            try:
                self._loop.call_soon_threadsafe(self._answer)
            except RuntimeError:
                logger.debug("the event loop has ended")

    def _tell(self, *, lasts: bool = False) -> None:
        """The stack in which it was seen most often stands for all."""
        ((functions, _),) = self._stacks.most_common(1)
        self._held(Hold(self._busy_s, self._waited_s, self._lines[functions], lasts))

    def _callback(self, frame: FrameType | None) -> tuple[Stack, FrameType | None]:
        """The stack of the callback that runs, and its outermost frame; nothing while the loop waits for work."""
        if frame is not None and frame.f_code.co_name == "select" and frame.f_code.co_filename.endswith("selectors.py"):
            return (), None
        stack: list[tuple[CodeType, int]] = []
        outermost = None
        while frame is not None and frame.f_code not in self._runners:
            stack.append((frame.f_code, frame.f_lineno))
            outermost, frame = frame, frame.f_back
        return tuple(reversed(stack)), outermost


def _queued_s(thread: int) -> float:
    """For how long that thread has ever waited for a CPU; 0 where the kernel does not count that."""
    try:
        with open(f"/proc/self/task/{thread}/schedstat", "rb", buffering=0) as file:
            return int(file.read(128).split()[1]) / 1e9
    except (OSError, IndexError):
        return 0.0


def _gets_every_signal() -> bool:
    """Whether all threads block SIGPROF.

    If one does not, it takes most of the signals. A signal that reaches the watch after a long gap then does not prove
    that a single call filled the gap.
    """
    try:
        threads = os.listdir("/proc/self/task")
    except OSError:
        return False
    for thread in threads:
        try:
            with open(f"/proc/self/task/{thread}/status", "rb") as file:
                blocked = next(int(line.split()[1], 16) for line in file if line.startswith(b"SigBlk:"))
        except (OSError, StopIteration):
            continue  # the thread has ended
        if not blocked >> (signal.SIGPROF - 1) & 1:
            return False
    return True


def _plain_callers(frame: FrameType | None) -> frozenset[CodeType]:
    """The functions that run the loop: those below the coroutine at ``frame``."""
    found = set()
    while frame is not None:
        if not frame.f_code.co_flags & inspect.CO_COROUTINE:
            found.add(frame.f_code)
        frame = frame.f_back
    return frozenset(found)


class Warnings:
    """Logs holds: one warning a minute for each callback, which says how many there were since the last one."""

    def __init__(self) -> None:
        self._said: dict[CodeType, tuple[float, int]] = {}  # outermost function -> when, and how many since

    def held(self, hold: Hold) -> None:
        """It is in the log, or counted for the next time."""
        what = hold.stack[0][0]
        now_s = time.monotonic()
        said_s, more = self._said.get(what, (-SILENCE_S, 0))
        if now_s - said_s < SILENCE_S and not hold.lasts:
            self._said[what] = said_s, more + 1
            return
        self._said[what] = now_s, 0
        logger.warning("%s%s", hold, f" ({more} more like this since the last warning)" if more else "")
