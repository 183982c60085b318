"""Spreads the writes of a background flush over time, so that the guests' writes do not queue behind them.

A checkpoint of the write log follows thousands of small writes. One flush would hand all their pages to the disk at
once, and each append to the log would then wait for a full queue. So the pages go out in small steps first. After each
step, the other writers have the disk to themselves for as long as the step took.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.layout import Layout

STEPS = 256  # a full file of the log has up to 8,000 writes of 4 KiB, so a step has about 32
PAUSE_MIN_S = 0.0002  # a shorter step has not waited for the disk
PAUSE_MAX_S = 0.05


def write_gradually(files: PackFiles, layouts: Iterable[Layout | None], hurried: Callable[[], bool]) -> None:
    """Sends the changed pages of these shards to the disk, until ``hurried()``. The flush is left to the caller."""
    slots = sorted((one.slots[layer], one.size) for one in layouts if one is not None for layer in tuple(one.private))
    length = len(slots) // STEPS + 1
    for first in range(0, len(slots), length):
        if hurried():
            return
        began = time.monotonic()
        files.write_out(slots[first : first + length])
        if (took_s := time.monotonic() - began) >= PAUSE_MIN_S:
            time.sleep(min(took_s, PAUSE_MAX_S))
