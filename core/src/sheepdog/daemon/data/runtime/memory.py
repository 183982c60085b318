"""What the C library does with memory that was freed, and what the interpreter looks through for garbage.

Each request for a large object takes a buffer of megabytes for a moment. By default the C library gets such a buffer
from the kernel and gives it back at once, so every 4 KiB of it cost a page fault and a page that the kernel has to
clear: measured, as much as all else that a read of 4 MiB costs. Told to keep what was freed, it hands out the same
memory again. A sheep that rests gives it back.

A full collection of cyclic garbage stops all threads while it visits every object, which takes 0.2 s with full caches.
So what has survived one is *frozen*, and the next ones skip it. Reference counting still frees frozen objects. Cycles
among them wait for a collection that thaws them, of which there is at most one in ``THAW_S``.
"""

from __future__ import annotations

import ctypes
import gc
import logging
from typing import Final

from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.toolkit import huge_pages

logger = logging.getLogger(__name__)

_TRIM_THRESHOLD: Final = -1  # numbers of parameters, from glibc's <malloc.h>
_MMAP_THRESHOLD: Final = -3
LARGE_BYTES: Final = 32 << 20  # the largest that every glibc takes: larger buffers come from the kernel, and go there
KEPT_BYTES: Final = 128 << 20  # free memory at the end of the heap beyond this goes back at once
# Before the collector runs. The default of 700 is less than the objects of 64 requests in flight, which are no garbage.
YOUNG_OBJECTS_MAX: Final = 3000
OLDEST: Final = 2  # the generation of a full collection
THAW_S: Final = 900.0


def keep_freed() -> None:
    """Memory that is freed from now on is kept for what comes next. Of no effect with another C library than glibc."""
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError):
        logger.debug("this C library cannot be told to retain freed memory")
        return
    mallopt(_MMAP_THRESHOLD, LARGE_BYTES)
    mallopt(_TRIM_THRESHOLD, KEPT_BYTES)


def keep_started() -> None:
    """Freezes what is there now, and the survivors of later collections. The collector runs, even if it was off."""
    clock = SystemClock()
    thawed_at = clock.monotonic()

    def around_collection(phase: str, info: dict[str, int]) -> None:
        nonlocal thawed_at
        if info["generation"] != OLDEST:
            return
        if phase == "stop":
            gc.freeze()
        elif clock.monotonic() - thawed_at >= THAW_S:
            thawed_at = clock.monotonic()
            gc.unfreeze()

    gc.freeze()
    gc.callbacks.append(around_collection)
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    gc.enable()


def give_back() -> None:
    """What was kept, and is not in use, goes back to the kernel."""
    huge_pages.give_back()
    try:
        trim = ctypes.CDLL(None).malloc_trim
    except (OSError, AttributeError):
        return
    trim(0)
