"""Logs the errors that clients get, with their causes, without letting a guest that retries flood the log."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

logger = logging.getLogger(__name__)

REPEAT_S = 10.0
KINDS_MAX = 256


class FailureLog:
    """The first error of each client and result code is logged at once. Repeats within ``REPEAT_S`` are counted, and
    the next line of that kind gives the count."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seen: dict[tuple[str, int], tuple[float, int]] = {}  # -> when it was logged, repeats since

    def log(self, client: str, request: str, result: int, cause: str, level: int = logging.WARNING) -> None:
        """Logs that ``request`` of ``client`` has failed for good."""
        key, now = (client, result), self._now()
        logged, repeats = self._seen.pop(key, (-math.inf, 0))
        if now - logged < REPEAT_S:
            self._seen[key] = (logged, repeats + 1)
            return
        self._seen[key] = (now, 0)
        if len(self._seen) > KINDS_MAX:
            del self._seen[next(iter(self._seen))]
        more = f" (and {repeats} more since the last such line)" if repeats else ""
        logger.log(level, "%s: %s failed: %s, result=0x%02x%s", client, request, cause, result, more)
