"""The reading half of ``checksums``, which verifies everything that the engine reads.

Every read is verified, even on the event loop, because the data in the page cache once came from a disk. A read that
overlaps a write of the same shard may see the data and the checksums of different moments. Each change increments
``changes`` before and after, so the count is odd meanwhile. A mismatch means corruption only if the count was even, and
is the same after the read.
"""

from __future__ import annotations

import hashlib
import threading
from array import array
from collections.abc import Callable, Sequence

from xxhash import xxh3_64_intdigest

from sheepdog.contracts.store import ObjectStore, ShardKey, Verified
from sheepdog.daemon.data.storage.block_sums import (
    BLOCK_BYTES,
    INSIDE,
    MASK,
    PART_BYTES,
    all_known,
    block_count,
    sum_of,
    summary_of,
    sums_of_new,
    with_stored,
)
from sheepdog.daemon.edges.object_store.adapter import StoreAdapter
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.edges.object_store.known_sums import KnownSums
from sheepdog.daemon.edges.object_store.saved_sums import SavedSums
from sheepdog.daemon.edges.object_store.sum_table import SumTable
from sheepdog.errors import ShardCorrupt, StoreBusy
from sheepdog.toolkit.filestore.direct import DirectFiles
from sheepdog.toolkit.filestore.open_files import CLOSED, SMALL_READ_BYTES_MAX, Handle, Ticket, native
from sheepdog.toolkit.net.file_ranges import FileRange

MEMORY_BYTES_MAX = 128 << 20  # of sums: those of about 30,000 data objects
_ATTEMPTS = 200  # of a read that overlaps writes of the same shard
_PAUSE_S = 0.001  # between them


class CheckedReads(StoreAdapter):
    """Reads from the engine, and raises ``ShardCorrupt`` instead of returning other bytes than were stored."""

    def __init__(self, engine: ObjectStore, files: ChecksumFiles, *, memory_bytes_max: int = MEMORY_BYTES_MAX) -> None:
        super().__init__(engine, durable=files.durable)
        self._files = SavedSums(files, engine)
        self._table = SumTable(engine, self._files, memory_bytes_max)
        self._states = self._table.states
        self._closed = threading.Event()
        self._direct = engine if isinstance(engine, DirectFiles) else None
        self._open_file = _no_file if self._direct is None else self._direct.open_file

    def _read(
        self, state: KnownSums, view: memoryview, offset: int, read: Callable[[memoryview, int], int | None]
    ) -> tuple[int | None, str]:
        """The count that ``read(view, offset)`` returns, and the reason why the data is corrupt, if it is."""
        end = offset + len(view)
        if not offset & INSIDE and (not end & INSIDE or end >= state.size):
            count = read(view, offset)
            return count, "" if count is None else state.wrong(view, offset, count)
        if offset >= state.size:
            return read(view, offset), ""
        # The range begins or ends inside a block, so whole blocks are read and verified.
        begin = offset & ~INSIDE
        wide = memoryview(bytearray(min((end + INSIDE) & ~INSIDE, state.size) - begin))
        count = read(wide, begin)
        if count is None:
            return None, ""
        reason = state.wrong(wide, begin, count)
        part = wide[offset - begin : min(count, end - begin)]
        view[: len(part)] = part
        return len(part), reason

    def try_read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int | None:
        state = self._states.get(key)
        if state is None:
            return None  # its sums are on disk
        if state.sums is None and not state.saved:
            return self.engine.try_read_into(key, buffer, offset_bytes=offset_bytes)
        changes = state.changes
        length = len(buffer)
        if not (offset_bytes | length) & INSIDE and length <= SMALL_READ_BYTES_MAX and state.sums is not None:
            # The fast path for the most common reads of guests.
            file = state.reading.ticket
            count: int | None = length
            if file is None or not (cached := native.read_cached(file, buffer, offset_bytes)):
                if file is not None and cached is None:
                    return None
                count = self.engine.try_read_into(key, buffer, offset_bytes=offset_bytes)
                state.reading = self._open_file(key, writing=False)
                if count is None:
                    return None
            if count == length and offset_bytes + length <= state.size:
                if length == BLOCK_BYTES:
                    want = state.sums[offset_bytes >> 12]
                    if not want or (xxh3_64_intdigest(buffer) & MASK or 1) == want:
                        return count
                elif not state.wrong(buffer, offset_bytes, length):
                    return count
        count, reason = self._read(
            state, buffer, offset_bytes, lambda view, at: self.engine.try_read_into(key, view, offset_bytes=at)
        )
        if reason:
            if self._certain(key, state, changes):
                raise ShardCorrupt(key.oid, key.index, reason)
            return None
        return count

    def place_of(self, key: ShardKey, offset: int, length: int) -> tuple[Ticket, int] | None:
        """After ``try_read_into`` gave ``None``: the open file and offset that it may have missed in the cache."""
        if key not in self._states:
            return None
        file = self._open_file(key, writing=False).ticket
        if file is not None:
            return file, offset
        return None if self._direct is None else self._direct.place_of(key, offset, length)

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        for _ in range(_ATTEMPTS):
            state = self._states.get(key)
            if state is None:
                state = self._table.load(key)
            if state.sums is None and not state.saved:
                return self.engine.read_into(key, buffer, offset_bytes=offset_bytes)
            changes = state.changes
            count, reason = self._read(
                state, buffer, offset_bytes, lambda view, at: self.engine.read_into(key, view, offset_bytes=at)
            )
            if not reason:
                assert count is not None, "only try_read_into may give up"
                return count
            if self._certain(key, state, changes):
                raise ShardCorrupt(key.oid, key.index, reason)
            if len(buffer) > SMALL_READ_BYTES_MAX:  # a guest's writes may leave no time for all of it at once
                begins, step = range(0, len(buffer), SMALL_READ_BYTES_MAX), SMALL_READ_BYTES_MAX
                return sum(self.read_into(key, buffer[at : at + step], offset_bytes=offset_bytes + at) for at in begins)
            self._closed.wait(_PAUSE_S)
        raise StoreBusy(f"oid={key.oid:016x} keeps changing")

    def unread(self, key: ShardKey, offset: int, length: int) -> tuple[FileRange, int] | None:
        """The file range that ``read_into`` would read, and the summary with which another node can verify it.

        ``None`` unless these are whole blocks of a file, all with checksums. May wait for the disk.

        :raises ObjectNotFound: no live shard.
        """
        state = self._table.load(key)
        length = min(length, state.size - offset)
        if self._direct is None or state.sums is None or length <= 0 or (offset | length) & INSIDE:
            return None
        summary = summary_of(state.sums[offset >> 12 : (offset + length) >> 12])
        found = self._direct.file_range(key, offset, length) if summary else None
        return None if found is None else (found, summary)

    def _certain(self, key: ShardKey, state: KnownSums, changes: int) -> bool:
        """Whether the shard is unchanged since ``changes`` was read, so that data and sums belong together."""
        return not changes & 1 and state.changes == changes and self._states.get(key) is state

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        found = self._table.saved(key, epoch)
        if found is None:
            return self.engine.read_stale_into(key, epoch, buffer, offset_bytes=offset_bytes)
        state = KnownSums.of(found)
        count, reason = self._read(
            state, buffer, offset_bytes, lambda view, at: self.engine.read_stale_into(key, epoch, view, offset_bytes=at)
        )
        if reason and self._files.load(key, epoch) == found:  # otherwise it was revived meanwhile
            raise ShardCorrupt(key.oid, key.index, reason, epoch=epoch)
        assert count is not None, "only try_read_into may give up"
        return count

    def blank(self, key: ShardKey) -> bool:
        state = self._table.load(key)
        if state.sums is not None:
            zeros = sums_of_new(memoryview(b""), 0, state.size)
            if any(known and known != zero for known, zero in zip(state.sums, zeros, strict=True)):
                return False  # even if the disk shows zeros
        return self.engine.blank(key)

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        found = self.engine.extents(key, epoch=epoch)
        state = self._table.load(key) if epoch is None else self._stale_state(key, epoch)
        return found if state is None or state.sums is None else with_stored(found, state.sums, state.size)

    # ---- digests and comparison

    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        if epoch is not None:
            self._verify_stale(key, epoch)
            return self.engine.digest(key, epoch=epoch)
        offset, complete = 0, True
        while True:
            part = self.verify(key, offset_bytes=offset, length_bytes=PART_BYTES)
            complete = complete and part.complete
            offset += part.count
            if part.count < PART_BYTES:
                break
        # A cached digest proves nothing about data that has no checksums.
        return self.engine.digest(key, cache=cache and complete)

    def _verify_stale(self, key: ShardKey, epoch: int) -> None:
        view = memoryview(bytearray(PART_BYTES))
        offset = 0
        while (count := self.read_stale_into(key, epoch, view, offset_bytes=offset)) == len(view):
            offset += count

    def verify(self, key: ShardKey, *, offset_bytes: int, length_bytes: int) -> Verified:
        state = self._table.load(key)
        sums = state.sums
        if sums is None and not state.saved:
            return self.engine.verify(key, offset_bytes=offset_bytes, length_bytes=length_bytes)
        count = self.read_into(key, memoryview(bytearray(length_bytes)), offset_bytes=offset_bytes)
        known = sums is not None and all(sums[offset_bytes >> 12 : (offset_bytes + count + INSIDE) >> 12])
        return Verified(count, known)

    def accept(self, key: ShardKey, digest: bytes) -> bool:
        size = self.engine.size(key)
        modified_ns = self._table.modified_ns(key)
        sums = array("I", bytes(4 * block_count(size)))
        sha1 = hashlib.sha1(usedforsecurity=False)
        view = memoryview(bytearray(min(PART_BYTES, max(size, 1))))
        offset = 0
        while count := self.engine.read_into(key, view, offset_bytes=offset):
            sha1.update(view[:count])
            for begin in range(0, count, BLOCK_BYTES):
                sums[(offset + begin) >> 12] = sum_of(view[begin : min(begin + BLOCK_BYTES, count)])
            offset += count
        if sha1.digest() != digest:
            return False
        self._table.flush_data([key])  # a process that was killed may have left it in the page cache
        self._table.learn(key, size, sums, modified_ns)
        return True

    def vouched(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, epoch: int | None = None) -> bool:
        state = self._states.get(key) if epoch is None else self._stale_state(key, epoch)
        if state is None or state.sums is None:
            return False
        return all_known(state.sums[offset_bytes >> 12 : (offset_bytes + length_bytes + INSIDE) >> 12])

    def _stale_state(self, key: ShardKey, epoch: int) -> KnownSums | None:
        found = self._table.saved(key, epoch)
        return None if found is None else KnownSums.of(found)

    def summary(self, key: ShardKey) -> int:
        sums = self._table.load(key).sums
        return 0 if sums is None else summary_of(sums)

    def try_summary(self, key: ShardKey) -> int | None:
        state = self._states.get(key)
        return None if state is None else 0 if state.sums is None else summary_of(state.sums)

    def known(self, key: ShardKey) -> bool:
        state = self._states.get(key)
        return self._table.saved(key) is not None if state is None else state.sums is not None

    def doubt(self, key: ShardKey) -> None:
        self._table.doubt(key)


def _no_file(key: ShardKey, *, writing: bool) -> Handle:
    return CLOSED
