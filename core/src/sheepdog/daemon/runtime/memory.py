"""What the C library does with memory that was freed, and what the interpreter looks through for garbage.

Each request for a large object takes a buffer of megabytes for a moment. By default the C library gets such a buffer
from the kernel and gives it back at once, so every 4 KiB of it cost a page fault and a page that the kernel has to
clear: measured, as much as all else that a read of 4 MiB costs. Told to keep what was freed, it hands out the same
memory again. A sheep that rests gives it back.

The collector of cyclic garbage looks through everything that there is, again and again while much is made and freed.
Most of that are modules and their classes, which live as long as the process.
"""

from __future__ import annotations

import ctypes
import gc
import logging
from typing import Final

from sheepdog.toolkit import huge_pages

logger = logging.getLogger(__name__)

_TRIM_THRESHOLD: Final = -1  # numbers of parameters, from glibc's <malloc.h>
_MMAP_THRESHOLD: Final = -3
LARGE_BYTES: Final = 32 << 20  # the largest that every glibc takes: larger buffers come from the kernel, and go there
KEPT_BYTES: Final = 128 << 20  # free memory at the end of the heap beyond this goes back at once
# Before the collector runs. The default of 700 is less than the objects of 64 requests in flight, which are no garbage.
YOUNG_OBJECTS_MAX: Final = 3000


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
    """What is there now is never looked through for garbage. The collector runs, even if it was off for the start."""
    gc.freeze()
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
