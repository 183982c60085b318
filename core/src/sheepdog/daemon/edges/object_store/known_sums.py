"""The state in memory of one live shard: its size and the checksums of its blocks."""

from __future__ import annotations

from array import array

from xxhash import xxh3_64_intdigest

from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, INSIDE, MANY, MASK, block_count, sums_of
from sheepdog.daemon.edges.object_store.checksum_files import Saved
from sheepdog.toolkit.filestore.open_files import CLOSED

OTHER_BYTES = 400  # of memory, beside the sums


class KnownSums:
    """The state of one live shard (see ``checksums``)."""

    __slots__ = ("changes", "period", "reading", "saved", "size", "sums", "writing")

    def __init__(self, size: int, sums: array[int] | None, *, saved: bool) -> None:
        self.size = size
        self.sums = sums  # None if all are unknown
        self.saved = saved  # they are on disk as well
        self.changes = 0  # odd while a change runs
        self.period: object = None  # that of its last change, or None if it is idle
        self.reading = self.writing = CLOSED  # its file, where the store has that open

    @classmethod
    def of(cls, found: Saved) -> KnownSums:
        """The state for checksums that were read from disk."""
        known = len(found.sums) == block_count(found.size_bytes)
        return cls(found.size_bytes, found.sums if known else None, saved=True)

    def begin_change(self) -> None:
        """Until ``end_change``, readers do not take a difference between bytes and sums for corruption."""
        assert not self.changes & 1, "two changes of one shard run at the same time"
        self.changes += 1

    def end_change(self) -> None:
        """Ends the change. Data and sums agree again."""
        assert self.changes & 1, "a change of a shard ends that has not begun"
        self.changes += 1

    @property
    def memory_bytes(self) -> int:
        """The memory that this state takes."""
        return OTHER_BYTES + (0 if self.sums is None else 4 * len(self.sums))

    def wrong(self, view: memoryview, offset: int, count: int) -> str:
        """Why the ``count`` bytes read at ``offset`` are corrupt; empty if they are not.

        They must be whole blocks, except for the last one of the shard.
        """
        expected = max(0, min(len(view), self.size - offset))
        if count != expected:
            return f"the file has {offset + count} bytes instead of {self.size}" if count < expected else "it grew"
        sums = self.sums
        if sums is None:
            return ""
        block = offset >> 12
        if count != len(view):
            view = view[:count]
        if count >= MANY * BLOCK_BYTES:
            whole = count & ~INSIDE
            if sums_of(view[:whole]) == sums[block : block + (whole >> 12)]:
                view, block, count, offset = view[whole:], block + (whole >> 12), count - whole, offset + whole
            # Otherwise some sums are unknown or wrong, so the blocks are checked one by one.
        for begin in range(0, count, BLOCK_BYTES):
            want = sums[block]
            if want and (xxh3_64_intdigest(view[begin : begin + BLOCK_BYTES]) & MASK or 1) != want:
                return f"the block at {block << 12} differs from its checksum"
            block += 1
        return ""
