"""A background thread whose exception fails the test."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future


class Worker:
    """Runs ``work`` at once. ``work`` must return soon after the event that it is given has been set."""

    def __init__(self, name: str, work: Callable[[threading.Event], None]) -> None:
        self.stopping = threading.Event()
        self._outcome: Future[None] = Future()
        threading.Thread(target=self._run, args=(work,), name=name, daemon=True).start()

    def stop(self) -> None:
        """Waits for the work to end, and raises what it raised."""
        self.stopping.set()
        self._outcome.result()

    def _run(self, work: Callable[[threading.Event], None]) -> None:
        try:
            work(self.stopping)
        except BaseException as error:
            self._outcome.set_exception(error)
        else:
            self._outcome.set_result(None)
