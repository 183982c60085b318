"""The processor time of other processes, exact enough for rounds of a tenth of a second (``/proc`` counts in 10 ms)."""

from __future__ import annotations

import ctypes
import os
import time
from collections.abc import Iterable

_clock_of = ctypes.CDLL(None).clock_getcpuclockid


def used_s(pids: Iterable[int]) -> float:
    """By all threads of these processes so far.

    :raises OSError: one of them is gone.
    """
    total = 0.0
    clock = ctypes.c_int()
    for pid in pids:
        if code := _clock_of(pid, ctypes.byref(clock)):
            raise OSError(code, f"process {pid}: {os.strerror(code)}")
        total += time.clock_gettime(clock.value)
    return total
