"""Ends a session whose event loop is blocked, which the client library's own threads would keep alive for ever.

The loop blocks when code on it waits for a disk in the kernel. The others must see such a member leave after the
session time, like a stopped process.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import anyio

CHECKS = 8  # checks per session time


class Pulse:
    """The watchdog of one session's event loop."""

    def __init__(self, limit_s: Callable[[], float], silent: Callable[[], None]) -> None:
        """
        :param limit_s: how long the loop may be blocked.
        :param silent: called on another thread when it was blocked for longer.
        """
        self._limit_s = limit_s
        self._silent = silent
        self._moved_s = time.monotonic()
        self._ended = threading.Event()

    async def run(self) -> None:
        """Watches the loop until cancelled."""
        threading.Thread(target=self._watch, name="sheepdog-zk-pulse", daemon=True).start()
        try:
            while True:
                self._moved_s = time.monotonic()
                await anyio.sleep(self._limit_s() / CHECKS)
        finally:
            self._ended.set()

    def _watch(self) -> None:
        while not self._ended.wait(self._limit_s() / CHECKS):
            if time.monotonic() - self._moved_s > self._limit_s():
                self._silent()
                return
