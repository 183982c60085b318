"""Memory for large bodies in huge pages, which is used again. For core alone.

The kernel handles a body page by page: it pins each one that is spliced, makes it a fragment of a packet, and copies
fragment by fragment. With pages of 2 MiB a write of 4 MiB to three sheep takes an eighth less CPU. Most systems give
such pages only to who asks, and the heap cannot: ``malloc`` has touched both ends of a buffer before anybody sees it.

Where the system has none, these are ordinary pages.
"""

from __future__ import annotations

import ctypes
import mmap
from collections import deque
from contextlib import suppress
from typing import Final

PAGE_BYTES: Final = 2 << 20
LENGTH_MAX: Final = 4 * PAGE_BYTES
KEPT_BYTES_MAX: Final = 32 << 20  # of each size, while nobody uses them


class _Size:
    """The mappings of so many pages."""

    def __init__(self, pages: int) -> None:
        self.size_bytes = pages * PAGE_BYTES
        free: deque[tuple[mmap.mmap, int]] = deque(maxlen=KEPT_BYTES_MAX // self.size_bytes)
        self.free = free

        def returned(lent: object) -> None:  # with the last view of it, on any thread
            free.append(vars(lent)["place"])

        self.lent: type[ctypes.Array[ctypes.c_ubyte]] = type(
            "Lent", (ctypes.c_ubyte * self.size_bytes,), {"__del__": returned}
        )

    def take(self) -> memoryview:
        try:
            place = self.free.pop()
        except IndexError:
            place = self._map()
        lent = self.lent.from_buffer(*place)
        vars(lent)["place"] = place
        return memoryview(lent).cast("B")

    def _map(self) -> tuple[mmap.mmap, int]:
        """A mapping, and where its first whole page begins. What lies around the pages is never touched."""
        memory = mmap.mmap(-1, self.size_bytes + PAGE_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        start = -ctypes.addressof(ctypes.c_char.from_buffer(memory)) % PAGE_BYTES
        with suppress(OSError, AttributeError):
            memory.madvise(mmap.MADV_HUGEPAGE, start, self.size_bytes)
        return memory, start


_SIZES: Final = [_Size(pages + 1) for pages in range(LENGTH_MAX // PAGE_BYTES)]
KINDS: Final = frozenset(size.lent for size in _SIZES)
"""What ``obj`` of such memory is."""


def take(length: int) -> memoryview | None:
    """Memory of any content, in use as long as there is a view of it; ``None`` for a length that has no such memory."""
    if not PAGE_BYTES <= length <= LENGTH_MAX:
        return None
    return _SIZES[(length - 1) // PAGE_BYTES].take()[:length]


def give_back() -> None:
    """What is not in use goes back to the kernel."""
    for size in _SIZES:
        size.free.clear()
