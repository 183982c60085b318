"""The threads that encrypt and send large writes for the event loop of one transport.

They are not those of the node's executor, which may all wait for a disk that hangs. Their work never waits.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeAlias

THREADS_MAX: Final = 4

Finished: TypeAlias = Callable[[Exception | None, Any], None]  # Any: results pass through unseen


class Senders:
    """All methods are called on the event loop. A thread starts when work finds none that is free."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._context = contextvars.copy_context()
        self._work: deque[tuple[Callable[[], object], Finished] | None] = deque()
        self._asleep: list[threading.Lock] = []  # each holds up one thread
        self._lock = threading.Lock()  # of these two
        self._threads = 0
        self._outstanding = 0

    def submit(self, work: Callable[[], object], done: Finished) -> None:
        """Runs ``work()`` on a thread, and then ``done(error, result)`` on the loop."""
        self._outstanding += 1
        if self._threads < min(self._outstanding, THREADS_MAX):
            try:
                threading.Thread(target=self._run, name="sheepdog-sender", daemon=True).start()
                self._threads += 1
            except RuntimeError:  # the process may have no more threads
                if not self._threads:
                    self._do(work, done)
                    return
        self._put((work, done))

    async def aclose(self) -> None:
        """Waits for the work and its callbacks, and ends the threads."""
        try:
            while self._outstanding:  # for about a millisecond, once
                await asyncio.sleep(0.001)
        finally:
            for _ in range(self._threads):
                self._put(None)
            self._threads = 0

    def _put(self, item: tuple[Callable[[], object], Finished] | None) -> None:
        with self._lock:
            self._work.append(item)
            if self._asleep:
                self._asleep.pop().release()

    def _take(self, sleep: threading.Lock) -> tuple[Callable[[], object], Finished] | None:
        while True:
            with self._lock:
                if self._work:
                    return self._work.popleft()
                self._asleep.append(sleep)
            sleep.acquire()

    def _run(self) -> None:
        sleep = threading.Lock()
        sleep.acquire()
        while (item := self._take(sleep)) is not None:
            self._do(*item)
            del item  # an idle thread keeps no buffer alive

    def _do(self, work: Callable[[], object], done: Finished) -> None:
        outcome: tuple[Exception | None, object]
        try:
            outcome = None, work()
        except Exception as error:
            outcome = error, None
        try:
            self._loop.call_soon_threadsafe(self._deliver, done, *outcome, context=self._context)
        except RuntimeError:  # the loop has ended
            return

    def _deliver(self, done: Finished, error: Exception | None, result: object) -> None:
        self._outstanding -= 1
        done(error, result)
