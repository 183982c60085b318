"""Keeps a program that copies much data into a cluster from filling its disks (docs/jobs.md)."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from sheepdog.client import orders
from sheepdog.client.admin import Call
from sheepdog.errors import RequestError
from sheepdog.wire import commands

POLL_S = 1.0  # the polling interval while a disk is nearly full
GRANT_S = 5.0  # how long an answer stays valid


class RoomGuard:
    """Pauses its callers while a disk is nearly full. Thread-safe if nothing else uses its connection."""

    def __init__(self, call: Call, say: Callable[[str], None], disk_class: str = "") -> None:
        """:param say: is called with a message when the work pauses, and when it continues."""
        self._call = call
        self._say = say
        self._disk_class = disk_class
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._left: float = 0
        self._until = 0.0

    def take(self, size_bytes: int, most_bytes: int = 0) -> int:
        """Returns when the caller may write ``size_bytes``, and says how much it may write, up to ``most_bytes``.

        If the sheep cannot report its space, there is no limit.

        :raises KeyboardInterrupt: ``stop`` was called during a pause.
        :raises SheepdogError: the sheep does not answer.
        """
        with self._lock:
            if self._left < size_bytes or time.monotonic() > self._until:
                self._ask()
            granted = int(max(size_bytes, min(self._left, most_bytes)))
            self._left -= granted
            return granted

    def stop(self) -> None:
        """Ends the pause of other threads."""
        self._stopped.set()

    def _ask(self) -> None:
        told = ""
        while (answer := self._order()) and answer["crowded"]:
            if not told:
                told = answer["crowded"]
                self._say(f"Paused: {told}. Free some space, or press Ctrl-C to cancel")
            if self._stopped.wait(POLL_S):
                raise KeyboardInterrupt
        if told:
            self._say("There is room again, and the work continues")
        # Guests and other work use the same free space meanwhile.
        self._left = float("inf") if answer is None else answer["bytes"] // 2
        self._until = float("inf") if answer is None else time.monotonic() + GRANT_S

    def _order(self) -> dict[str, Any] | None:  # Any: what CBOR carries
        try:
            return orders.send(self._call, commands.Headroom(disk_class=self._disk_class))
        except RequestError:
            return None  # such as a client certificate, which may write but not ask
