"""One clock for all records of a run, printed as the wall-clock time that the sheep write into their logs."""

from __future__ import annotations

import math
import time
from datetime import datetime

NEVER = math.inf

_WALL_OFFSET_S = time.time() - time.monotonic()

now = time.monotonic


def wall(moment: float) -> str:
    """A value of ``now()`` as local time, with milliseconds."""
    if math.isinf(moment):
        return "never"
    return datetime.fromtimestamp(moment + _WALL_OFFSET_S).strftime("%H:%M:%S.%f")[:-3]


def say(text: str) -> None:
    """Prints one line of the progress report."""
    print(f"{wall(now())}  {text}", flush=True)
