"""Worker threads for what may block, with completions delivered to the event loop in batches.

A hop to another thread and back through asyncio's own executor costs a future, two callbacks and one wake-up of the
loop for each piece of work. Here the workers append what they finished to a deque, and only the first one to do so
since the loop last emptied the deque wakes the loop. Under load, most completions therefore share a wake-up.
Measured on uvloop with empty work, CPU of both threads: 52 µs with one piece of work outstanding (two thread switches),
3.0 µs with 16, 1.3 µs with 64; anyio's ``to_thread.run_sync`` 72 µs.

Work wakes one thread, the one that fell asleep last: its stack is still in the CPU's caches. ``queue.SimpleQueue``
takes them in turn, and each thread that it wakes wakes another one, which competes for the interpreter to find nothing.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeAlias, TypeVar

import anyio

from sheepdog.contracts.services import completed
from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.ring import Ring
from sheepdog.errors import SheepdogError

logger = logging.getLogger(__name__)

T = TypeVar("T")
Work: TypeAlias = Callable[[], Any]  # Any: results pass through unseen
Finished: TypeAlias = Callable[[Exception | None, Any], None]  # Any: as above

CLEANUP_S = 10.0

_numbers = itertools.count()


class ThreadExecutor:
    """``services.Executor`` on at most ``max_workers`` threads of its own, for asyncio (uvloop too) and trio.

    Used as ``async with``, which binds it to the running event loop; at the end it waits (up to ``CLEANUP_S``) until
    all work has been done and its completions were delivered. Threads start when work is waiting and no thread is idle.
    """

    def __init__(self, max_workers: int) -> None:
        if max_workers < 1:
            raise ValueError(f"max_workers must be 1 or more, not {max_workers}")
        self.max_workers = max_workers
        self._work: deque[tuple[Work, Finished] | None] = deque()
        self._asleep: list[threading.Lock] = []  # each holds up one thread
        self._lock = threading.Lock()  # of these two
        self._finished: deque[tuple[Finished, Exception | None, Any]] = deque()  # Any: results pass through unseen
        self._threads: list[threading.Thread] = []
        self._running: dict[int, tuple[float, Work, Finished]] = {}  # by thread, with the time when it began
        self._abandoned: list[threading.Thread] = []
        self._outstanding = 0  # submitted, not yet delivered; touched on the loop only
        self._woken = False
        self._wake: Callable[[], object] | None = None
        self._drained: anyio.Event | None = None
        self.ring: Ring | None = None
        """For transfers that need no thread, where the system has io_uring. They count as work of this executor."""

    async def __aenter__(self) -> Self:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            import trio

            token = trio.lowlevel.current_trio_token()
            self._wake = lambda: token.run_sync_soon(self._deliver)
        else:
            # Not in the context of the worker thread: there anyio does not know its backend, and a completion that
            # starts a task or makes an event would fail.
            context = contextvars.copy_context()
            self._wake = lambda: loop.call_soon_threadsafe(self._deliver, context=context)
            try:
                self.ring = Ring(loop, self._note_if_drained)
            except OSError as error:
                logger.debug("no io_uring (%s): worker threads wait for all transfers", error)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with anyio.move_on_after(CLEANUP_S, shield=True) as scope:
            if self.outstanding:
                self._drained = anyio.Event()
                await self._drained.wait()
        unfinished = self.outstanding
        self._wake = None
        if self.ring is not None:
            self.ring.close()
        for _ in self._threads:
            self._put(None)
        if scope.cancelled_caught:
            # Daemon threads: work that hangs in a dead disk cannot keep the process from ending.
            logger.warning("worker tasks still running: %d, after waiting %.0f s", unfinished, CLEANUP_S)
            return
        for thread in self._threads:
            thread.join()
        self._threads = []

    def submit(self, work: Callable[[], T], done: Callable[[Exception | None, T | None], None]) -> None:
        """``work()`` runs on a worker thread, then ``done(error, result)`` on the loop. Callable from the loop only."""
        assert self._wake is not None, "the executor is used outside of its context"
        self._outstanding += 1
        self._put((work, done))
        if len(self._threads) < self.max_workers and self._outstanding > len(self._threads):
            self._start_thread()

    @property
    def outstanding(self) -> int:
        """The number of pieces of work that wait, run, or have ended without their callback having run."""
        return self._outstanding + (0 if self.ring is None else len(self.ring.in_flight))

    def working_s(self) -> float:
        """For how long the oldest piece of work has been on its thread or in the ring; 0 while all are idle."""
        began = [one[0] for one in list(self._running.values())]
        began += [] if self.ring is None else self.ring.oldest_start_s()
        return SystemClock.monotonic() - min(began) if began else 0.0

    def stalled_s(self) -> float:
        """For how long work has been waiting while no thread has taken any up."""
        if not self._work:
            return 0.0
        began = [one[0] for one in list(self._running.values())]
        return SystemClock.monotonic() - max(began) if began and len(began) == len(self._threads) else 0.0

    async def run(self, work: Callable[[], T]) -> T:
        """The result of ``work()``, run on a worker thread. Cancelled, the work still ends, its result is dropped."""
        result: T = await completed(partial(self.submit, work))
        return result

    def abandon(self, error: Exception, spared: Callable[[Work], bool]) -> None:
        """Ends the running work with ``error``, because it may hang for ever. Other threads take over what waits.

        The abandoned threads end when their work does, and its outcome is dropped.

        :param spared: whether a piece of work does not depend on what hangs.
        """
        for thread in list(self._threads):
            assert thread.ident is not None, "the thread has been started"
            running = self._running.get(thread.ident)
            if running is None or spared(running[1]):
                continue
            # The side that removes the entry reports the end. The thread may have taken up other work meanwhile.
            if (running := self._running.pop(thread.ident, None)) is not None:
                self._finished.append((running[2], error, None))
                self._threads.remove(thread)
                self._abandoned.append(thread)
        for _ in range(min(self.max_workers, self._outstanding) - len(self._threads)):
            self._start_thread()
        if self.ring is not None:
            self.ring.abandon()
        self._wake_loop()

    @property
    def has_abandoned(self) -> bool:
        """Whether abandoned work is still running."""
        self._abandoned = [thread for thread in self._abandoned if thread.is_alive()]
        return bool(self._abandoned)

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._run_worker, name=f"sheepdog-worker-{next(_numbers)}", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the process may have no more threads
            if not self._threads:
                raise
        else:
            self._threads.append(thread)

    def _put(self, item: tuple[Work, Finished] | None) -> None:
        with self._lock:
            self._work.append(item)
            if self._asleep:
                self._asleep.pop().release()

    def _take(self, sleep: threading.Lock) -> tuple[Work, Finished] | None:
        """The oldest piece of work, as soon as there is one. ``sleep`` is the thread's own lock, and locked."""
        while True:
            with self._lock:
                if self._work:
                    return self._work.popleft()
                self._asleep.append(sleep)
            sleep.acquire()

    def _run_worker(self) -> None:
        sleep = threading.Lock()
        sleep.acquire()
        finished = self._finished
        running, me, now = self._running, threading.get_ident(), SystemClock.monotonic
        while (item := self._take(sleep)) is not None:
            work, done = item
            running[me] = now(), work, done
            outcome: tuple[Finished, Exception | None, Any]  # Any: as in ``Work``
            try:
                outcome = done, None, work()
            except Exception as error:
                outcome = done, error, None
            except BaseException as error:
                failed = SheepdogError(f"work ended by {type(error).__name__}: {error}")
                failed.__cause__ = error
                outcome = done, failed, None
            try:
                del running[me]
            except KeyError:
                return  # abandoned
            finished.append(outcome)
            del item, work, done, outcome  # an idle thread keeps no buffer alive
            # Without a lock: the loop clears the flag before it looks, so what was appended while the flag was set is
            # always seen; at worst two workers wake it for one batch.
            if not self._woken:
                self._woken = True
                self._wake_loop()

    def _wake_loop(self) -> None:
        wake = self._wake
        if wake is None:
            return
        try:
            wake()
        except RuntimeError:  # the loop has ended (trio's RunFinishedError is one as well)
            logger.debug("work finished after the end of the event loop")

    def _deliver(self) -> None:
        self._woken = False
        finished = self._finished
        # What arrives meanwhile comes with its own wake-up, so that other callbacks get their turn.
        for _ in range(len(finished)):
            done, error, result = finished.popleft()
            self._outstanding -= 1
            try:
                done(error, result)
            except Exception:
                logger.exception("a completion failed")
        self._note_if_drained()

    def _note_if_drained(self) -> None:
        if self._drained is not None and not self.outstanding:
            self._drained.set()
