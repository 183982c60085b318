"""A pool of buffers in huge pages for large bodies. Only core uses it.

The kernel handles a body page by page: it pins each spliced page, makes it a fragment of a packet, and copies fragment
by fragment. With pages of 2 MiB, a write of 4 MiB to three sheep takes an eighth less CPU. Most systems provide such
pages only on request, which does not work for the heap: ``malloc`` has touched both ends of a buffer before it returns
it. On a system without huge pages, the buffers have ordinary pages.

A buffer that the kernel may read at any later time (``splicing``) is *spent*: it gets new pages before its next use.
Clearing huge pages costs less than the copy that this saves, but getting small ones costs much more
(``take_to_spend``).
"""

from __future__ import annotations

import ctypes
import mmap
import resource
from collections import deque
from contextlib import suppress
from typing import Final

PAGE_BYTES: Final = 2 << 20
LENGTH_MAX: Final = 4 * PAGE_BYTES
KEPT_BYTES_MAX: Final = 32 << 20  # the most idle memory that is kept for each size
TRIAL_EVERY: Final = 256  # calls of ``take_to_spend`` between two probes for huge pages


class _Pages:
    """Aligned huge pages in a mapping of their own. The padding around them is never touched."""

    def __init__(self, size_bytes: int) -> None:
        self.mapping = mmap.mmap(-1, size_bytes + PAGE_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.start = -ctypes.addressof(ctypes.c_char.from_buffer(self.mapping)) % PAGE_BYTES
        self.spent = False
        with suppress(OSError):
            self.mapping.madvise(mmap.MADV_HUGEPAGE, self.start, size_bytes)


class _Size:
    """The pool of mappings with ``count`` pages."""

    def __init__(self, count: int) -> None:
        self.size_bytes = count * PAGE_BYTES
        self.free: deque[_Pages] = deque(maxlen=KEPT_BYTES_MAX // self.size_bytes)
        self.borrowed: type[ctypes.Array[ctypes.c_ubyte]] = type(
            "Lent", (ctypes.c_ubyte * self.size_bytes,), {"__del__": lambda borrowed: self._returned(borrowed.pages)}
        )

    def take(self) -> memoryview:
        try:
            pages = self.free.pop()
        except IndexError:
            pages = _Pages(self.size_bytes)
        borrowed = self.borrowed.from_buffer(pages.mapping, pages.start)
        vars(borrowed)["pages"] = pages
        return memoryview(borrowed).cast("B")

    def _returned(self, pages: _Pages) -> None:
        """Returns the pages to the pool. Called on any thread when their last view is freed."""
        with suppress(OSError):  # madvise fails for locked memory; the whole mapping is then dropped
            if pages.spent:
                pages.mapping.madvise(mmap.MADV_DONTNEED)
                pages.spent = False
            self.free.append(pages)


class _Supply:
    """Whether the system has huge pages at present. It may have none at all, or its memory may be fragmented."""

    def __init__(self) -> None:
        self._uses = 0
        self._plenty = False

    def plenty(self) -> bool:
        if not self._uses % TRIAL_EVERY:
            self._plenty = self._trial()
        self._uses += 1
        return self._plenty

    def _trial(self) -> bool:
        """Probes for a huge page, in which a single page fault maps both ends."""
        pages = _Pages(PAGE_BYTES)
        pages.mapping[pages.start] = 1
        faults = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        pages.mapping[pages.start + PAGE_BYTES - 1] = 1
        return 0 < faults == resource.getrusage(resource.RUSAGE_THREAD).ru_minflt


_supply: Final = _Supply()
_SIZES: Final = [_Size(pages + 1) for pages in range(LENGTH_MAX // PAGE_BYTES)]
KINDS: Final = frozenset(size.borrowed for size in _SIZES)
"""The types that ``memoryview.obj`` has for these buffers."""


def take(length: int) -> memoryview | None:
    """An uninitialized buffer, in use while it has a view; ``None`` if the pool does not serve that length."""
    if not PAGE_BYTES <= length <= LENGTH_MAX:
        return None
    return _SIZES[(length - 1) // PAGE_BYTES].take()[:length]


def take_to_spend(length: int) -> memoryview | None:
    """As ``take``, for the body of an answer. Also returns ``None`` if new pages would be expensive."""
    return take(length) if length >= PAGE_BYTES and _supply.plenty() else None


def spend(memory: memoryview) -> None:
    """Marks the buffer as spent, so that its pages are never reused. The caller must not change it any more."""
    vars(memory.obj)["pages"].spent = True


def give_back() -> None:
    """Returns the idle buffers to the kernel."""
    for size in _SIZES:
        size.free.clear()
