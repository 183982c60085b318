"""Resolves the host names of voters in the background.

A silent name server blocks a lookup for longer than a session lasts, so the thread of the Raft server must not wait.
"""

from __future__ import annotations

import ipaddress
import threading
import time
from collections.abc import Callable
from contextlib import suppress

REFRESH_S = 1.0  # from the end of one lookup to the next, while the address is needed


class HostAddress:
    """The last known IP address of one host.

    :param resolve: returns the address, or None. It may block.
    """

    def __init__(self, host: str, resolve: Callable[[], str | None]) -> None:
        self._resolve = resolve
        self._address: str | None = None
        self._due_s = float("-inf")  # of the next lookup
        with suppress(ValueError):
            ipaddress.ip_address(host)
            self._address, self._due_s = host, float("inf")

    def get(self) -> str | None:
        """Returns at once, with None if no lookup has succeeded yet. Starts a lookup if one is due."""
        if time.monotonic() >= self._due_s:
            self._due_s = float("inf")
            try:
                threading.Thread(target=self._look_up, name="raft-names", daemon=True).start()
            except RuntimeError:  # the process has too many threads at present
                self._due_s = time.monotonic() + REFRESH_S
        return self._address

    def _look_up(self) -> None:
        try:
            with suppress(OSError, UnicodeError):
                self._address = self._resolve() or self._address
        finally:
            self._due_s = time.monotonic() + REFRESH_S
