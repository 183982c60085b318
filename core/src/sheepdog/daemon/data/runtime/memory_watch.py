"""Ends a process that cannot get memory any more.

Heartbeats need hardly any, so such a node would stay a member while it fails or drops its requests. It cannot merely
leave either, because a ``MemoryError`` may have cut any callback short. The other nodes notice an exit at once, and the
service manager starts the node again.
"""

from __future__ import annotations

import logging
import mmap
import os
import threading
from contextlib import suppress
from typing import Self

logger = logging.getLogger(__name__)

TRIAL_BYTES = 16 << 20  # for a few requests, or the stack of a thread; never touched
PERIOD_S = 1.0
FAILURES_MAX, FORGIVEN_AFTER = 2, 5  # in trials


class MemoryWatch:
    """Tries an allocation once a second, from ``with`` to its end. It has a thread, because the loop may be stuck."""

    def __enter__(self) -> Self:
        self._running = threading.Lock()  # waiting for a lock allocates nothing
        self._running.acquire()
        self._thread = threading.Thread(target=self._run, name="sheepdog-memory", daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._running.release()
        self._thread.join()

    def _run(self) -> None:
        failures = successes = 0
        while not self._running.acquire(True, PERIOD_S):
            try:
                mmap.mmap(-1, TRIAL_BYTES, mmap.MAP_PRIVATE).close()
                successes = min(successes + 1, FORGIVEN_AFTER)
            except (OSError, MemoryError):
                failures, successes = (0 if successes == FORGIVEN_AFTER else failures) + 1, 0
            if failures == FAILURES_MAX:
                try:
                    with suppress(MemoryError):
                        logger.critical("the node cannot get memory any more, going down")
                finally:
                    os._exit(1)
