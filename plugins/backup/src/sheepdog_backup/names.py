"""A compact set of chunk names."""

from __future__ import annotations

from array import array
from bisect import bisect_left

BUCKETS = 256
SMALL = 4096  # a bucket with fewer names is not worth deduplicating
GROWTH = 2


class Names:
    """A set of chunk names, which is first filled and then queried.

    It keeps only the first 8 bytes of each name, which two chunks share with a probability of 1 in 2^64.
    """

    def __init__(self) -> None:
        self._buckets = [array("Q") for _ in range(BUCKETS)]
        self._sizes = [SMALL] * BUCKETS  # the size at which each bucket is deduplicated next

    def add(self, name: bytes) -> None:
        """Adds the name to the set."""
        bucket = self._buckets[name[0]]
        bucket.append(int.from_bytes(name[:8], "big"))
        if len(bucket) >= self._sizes[name[0]]:
            self._tidy(name[0])
            self._sizes[name[0]] = max(SMALL, GROWTH * len(self._buckets[name[0]]))

    def freeze(self) -> Names:
        """Sorts the set and returns it. After that, any thread may query it, and no names may be added."""
        for number in range(BUCKETS):
            self._tidy(number)
        return self

    def _tidy(self, number: int) -> None:
        self._buckets[number] = array("Q", sorted(set(self._buckets[number])))

    def __contains__(self, name: bytes) -> bool:
        bucket = self._buckets[name[0]]
        wanted = int.from_bytes(name[:8], "big")
        at = bisect_left(bucket, wanted)
        return at < len(bucket) and bucket[at] == wanted
