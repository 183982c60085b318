"""Spreads the writes of a checkpoint over time, so that the guests' writes do not queue behind them.

A checkpoint follows thousands of small writes. One flush would hand all their pages to the disk at once, and each
append to the log would then wait for a full queue. So the pages go out in small steps first. After each step, the other
writers have the disk to themselves for as long as the step took.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from sheepdog_store_packs.files import PackFiles

STEPS = 256  # half of the log has up to 8,000 writes of 4 KiB, so a step has about 32
PAUSE_MIN_S = 0.0002  # a shorter step has not waited for the disk
PAUSE_MAX_S = 0.05


def write_gradually(files: PackFiles, ranges: Sequence[tuple[int, int]], hurried: Callable[[], bool]) -> None:
    """Sends the changed pages of these ranges (address, length) to the disk, until ``hurried()``. Flushes nothing."""
    length = len(ranges) // STEPS + 1
    for first in range(0, len(ranges), length):
        if hurried():
            return
        began = time.monotonic()
        files.write_out(ranges[first : first + length])
        if (took_s := time.monotonic() - began) >= PAUSE_MIN_S:
            time.sleep(min(took_s, PAUSE_MAX_S))
