"""Keeps a checksum for every 4 KiB block of the local store, for an engine without checksums of its own.

The checksums are stored apart from the objects. In memory, each shard in use has an array of 32-bit sums (the low half
of XXH3-64), in which 0 means "unknown". A write updates the sums of its blocks from its own data, so it reads nothing
back and writes nothing more. It costs only the hash, a quarter of a microsecond for 4 KiB. A write to a part of a block
verifies the old content first, so that a corrupt block cannot become valid.

On disk (``saved_sums``), the sums of a shard exist only while it is idle. They are removed before its first change, and
``upkeep`` saves them after one or two of its periods without a change. After a crash, the shards that were not idle
have no sums. The scrub compares those with the other replicas before it trusts them (``repair``). The removal is
durable before the change begins, because the page cache may reach the disk at any moment, and a power loss must not
leave old sums with new data. ``ready`` says whether a change would have to wait for that.

An object's file may be edited on purpose while the node is down, by a restore, the original Sheepdog or an
administrator. So the sums are saved with the file's modification time, and a different time from before the node's
start invalidates them. Disk corruption does not change the time, and any outside change under a running node counts as
damage.

This module changes shards. ``checked_reads`` reads them, and ``sum_table`` holds their checksums.
"""

from __future__ import annotations

import threading
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

from xxhash import xxh3_64_intdigest

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey, Staged
from sheepdog.contracts.store_interfaces import BlockSharing
from sheepdog.daemon.data.storage.block_sums import (
    BLOCK_BYTES,
    INSIDE,
    MASK,
    block_count,
    sum_of,
    sums_of,
    sums_of_new,
    touched_blocks,
)
from sheepdog.daemon.data.storage.local_store import Abilities
from sheepdog.daemon.edges.object_store.checked_reads import MEMORY_BYTES_MAX, CheckedReads
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles, Saved
from sheepdog.daemon.edges.object_store.known_sums import KnownSums
from sheepdog.daemon.edges.object_store.summed_incoming import SummedIncoming
from sheepdog.errors import ObjectNotFound, StoreDeviceError, StoreError
from sheepdog.toolkit.filestore.open_files import PathCache, native, new_path_cache

_NOTHING = memoryview(b"")
REPLACED_MAX = 1024  # exchanges whose rollback restores the checksums too; 1 KiB for each MiB of a shard


class Checksums(CheckedReads):
    """Passes changes on to the engine, and keeps the checksums of their blocks up to date."""

    def __init__(self, engine: ObjectStore, files: ChecksumFiles, *, memory_bytes_max: int = MEMORY_BYTES_MAX) -> None:
        super().__init__(engine, files, memory_bytes_max=memory_bytes_max)
        self._staged: dict[tuple[ShardKey, int], array[int]] = {}  # sums of contents that are not live yet
        self._replaced: dict[ShardKey, tuple[int, array[int] | None]] = {}  # ``Staged.old`` and its sums, oldest first
        self._saving = threading.Lock()  # ``reclaim`` and ``upkeep`` both save checksums
        self._defer: Callable[[Callable[[], None]], None] = lambda action: action()
        self._path_cache: PathCache | None = None  # for the writes of this pass after the first
        if isinstance(engine, BlockSharing):
            engine.use_checksums(self)

    def extend(self, abilities: Abilities) -> Abilities:
        return replace(
            abilities, reopens=False, place_of=self.place_of, unread=self.unread, follow_passes=self._follow_passes
        )

    def _follow_passes(self, defer: Callable[[Callable[[], None]], None]) -> None:
        self._defer = defer

    def _end_pass(self) -> None:
        self._path_cache = None

    of_blocks = staticmethod(sums_of)

    def of_version(self, key: ShardKey, epoch: int | None) -> array[int] | None:
        """See ``BlockChecksums``. The engine may hold a lock of its own, which comes after that of the table."""
        found = (self._states.get(key) if epoch is None else None) or self._files.load(key, epoch)
        return None if found is None else found.sums

    def _serial(self, key: ShardKey) -> int | None:
        """``None`` also if the engine cannot tell."""
        with suppress(StoreError):
            return None if self._commits is None else self._commits.serial(key)
        return None

    @staticmethod
    def _failed(state: KnownSums, offset: int, length: int) -> None:
        """Makes the checksums of the range unknown after a failed write, which may have changed a part of it."""
        if state.sums is not None and (blocks := touched_blocks(offset, length, len(state.sums))):
            state.sums[blocks.start : blocks.stop] = array("I", bytes(4 * len(blocks)))

    @contextmanager
    def replaying(self) -> Iterator[None]:
        """Without ordered commits, a change discards the shard's saved sums meanwhile, because they may be outdated."""
        self._table.distrust = self._commits is None
        try:
            with super().replaying():
                yield
        finally:
            self._table.distrust = False

    # ---- changes

    def ready(self, key: ShardKey) -> bool:
        if not self.engine.ready(key):
            return False
        state = self._states.get(key)
        try:
            if state is None and self.engine.exists(key):
                return False  # its checksums have to be loaded first
        except StoreError:
            return False  # the worker thread that makes the change reports the error
        return state is None or not state.saved

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        state = self._states.get(key)
        if state is None:
            state = self._table.load(key)
        state.begin_change()  # before ``period`` is read: see ``SumTable._stop_changes``
        try:
            period, now = state.period, self._table.period
            if period is not now:
                if period is None or self._states.get(key) is not state:
                    self._table.begin(key, state)
                else:
                    state.period = now  # not with the lock, which is held while files are written
            if durable:
                self._files.flush()
            length = len(data)
            if length == BLOCK_BYTES and not offset_bytes & INSIDE and offset_bytes + length <= state.size:
                new = array("I", (xxh3_64_intdigest(data) & MASK or 1,))
                self.engine.write(key, data, offset_bytes=offset_bytes, durable=durable)
                sums = state.sums
                if sums is None:
                    sums = self._table.blank(key, state)
                sums[offset_bytes >> 12] = new[0]
            elif length:
                self._write_range(key, state, memoryview(data), offset_bytes, durable)
            else:
                self.engine.write(key, data, offset_bytes=offset_bytes, durable=durable)
        except BaseException:
            self._failed(state, offset_bytes, len(data))
            raise
        finally:
            state.end_change()

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        if not self.write_blocks(key, data, offset_bytes):
            if not self.ready(key):
                return False
            self.write(key, data, offset_bytes=offset_bytes, durable=False)
        return True

    def write_blocks(self, key: ShardKey, data: Buffer, offset: int) -> bool:
        """The fast path of ``try_write``, for whole blocks of a shard that has changed recently."""
        state = self._states.get(key)
        length = len(data)
        if state is None or state.saved or (length | offset) & INSIDE or offset + length > state.size:
            return False
        state.begin_change()  # before ``period`` is read: see ``SumTable._stop_changes``
        try:
            sums = state.sums
            if sums is None or state.period is not self._table.period:
                return False
            handle = state.writing
            file = handle.ticket
            if (path_cache := self._path_cache) is None:
                self._path_cache = new_path_cache()
                self._defer(self._end_pass)
            one = length == BLOCK_BYTES
            new = (xxh3_64_intdigest(data) & MASK or 1) if one else 0
            several = None if one else sums_of(memoryview(data))
            try:
                if file is None:
                    if not self.engine.try_write(key, data, offset_bytes=offset):
                        return False
                    state.writing = self._open_file(key, writing=True)
                elif not native.write_cached(file, data, offset, path_cache) or handle.ticket is None:
                    self.engine.write(key, data, offset_bytes=offset, durable=False)  # which reports any error
            except BaseException:
                self._failed(state, offset, length)
                raise
            if several is None:
                sums[offset >> 12] = new
            else:
                sums[offset >> 12 : (offset + length) >> 12] = several
            return True
        finally:
            state.end_change()

    def stage(self, key: ShardKey, data: Buffer, *, durable: bool) -> Staged | None:
        staged = self.engine.stage(key, data, durable=durable)
        if staged is not None:
            self._staged[key, staged.new] = sums_of_new(memoryview(data), 0, len(data))
        return staged

    def unstage(self, staged: Staged) -> None:
        self._staged.pop((staged.key, staged.new), None)
        self.engine.unstage(staged)

    def exchange(self, staged: Staged) -> None:
        sums = self._staged.pop((staged.key, staged.new), None)

        def change() -> bool:
            self.engine.exchange(staged)
            return True

        with self._table.lock:
            self._replaced.pop(staged.key, None)
            self._replaced[staged.key] = staged.old, self._table.load(staged.key).sums
            if len(self._replaced) > REPLACED_MAX:
                del self._replaced[next(iter(self._replaced))]
        self._replace(staged.key, sums, change)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        content, sums = self._replaced.get(key, (None, None))
        sums = sums[:] if sums is not None and content == old else None
        return self._replace(key, sums, lambda: self.engine.put_back(key, old, durable=durable))

    def _replace(self, key: ShardKey, sums: array[int] | None, change: Callable[[], bool]) -> bool:
        """Runs ``change()``, which gives the shard a content of the same size with these sums, or returns false."""
        state = self._table.load(key)
        state.begin_change()
        try:
            self._table.begin(key, state)
            done = change()
            if done:
                self._table.set_sums(key, state, sums)
            return done
        finally:
            state.end_change()

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        for staged in exchanges:
            self._files.drop(staged.key)
        if exchanges and self._files.durable:
            self._files.flush()
        return self.engine.finish_exchanges(exchanges, kept)

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        state = self._table.load(key)
        end = min(offset_bytes + length_bytes, state.size)
        first, last = block_count(offset_bytes), end >> 12 if end < state.size else block_count(end)
        if first > last:
            first = last = end >> 12  # inside one block
        # A partly discarded block is discarded as a whole if the rest of it is zeros already.
        for begin, stop in ((offset_bytes, min(first << 12, end)), (max(last << 12, offset_bytes), end)):
            if begin < stop:
                self.write(key, bytes(stop - begin), offset_bytes=begin, durable=durable)
                block = begin >> 12
                if self._zeros(key, block):
                    first, last = min(first, block), max(last, block + 1)
        if first < last:
            self._discard_blocks(key, state, first, last, durable)

    def _zeros(self, key: ShardKey, block: int) -> bool:
        data = bytearray(BLOCK_BYTES)
        self.engine.read_into(key, memoryview(data), offset_bytes=block << 12)
        return not any(data)

    def _discard_blocks(self, key: ShardKey, state: KnownSums, first: int, last: int, durable: bool) -> None:
        begin, length = first << 12, min(last << 12, state.size) - (first << 12)
        state.begin_change()
        try:
            self._table.begin(key, state)
            if durable:
                self._files.flush()
            zeros = sums_of_new(_NOTHING, 0, length)
            try:
                self.engine.discard(key, offset_bytes=begin, length_bytes=length, durable=durable)
            except BaseException:
                self._failed(state, begin, length)
                raise
            if state.sums is not None:
                state.sums[first:last] = zeros
        finally:
            state.end_change()

    def _write_range(self, key: ShardKey, state: KnownSums, data: memoryview, offset: int, durable: bool) -> None:
        end = offset + len(data)
        if end > state.size:
            # No caller writes beyond the end. If one does, the shard's checksums become unknown.
            self.engine.write(key, data, offset_bytes=offset, durable=durable)
            self._table.forget(key)
            return
        sums = state.sums if state.sums is not None else self._table.blank(key, state)
        # The first and last block if the data covers them only in part, with their old content if that is verified.
        ends: dict[int, bytearray | None] = {}
        for block in {offset >> 12, (end - 1) >> 12}:
            begin = block << 12
            if begin < offset or min(begin + BLOCK_BYTES, state.size) > end:
                ends[block] = self._old_block(key, state, block)
        first_block, last_block = offset >> 12, (end - 1) >> 12
        if not ends and not end & INSIDE:
            new = sums_of(data)
        else:
            new = sums[first_block : last_block + 1]
            for block in range(first_block, last_block + 1):
                begin = block << 12
                if block not in ends:
                    new[block - first_block] = sum_of(data[begin - offset : begin - offset + BLOCK_BYTES])
                elif (old := ends[block]) is not None:
                    first, last = max(begin, offset), min(begin + len(old), end)
                    old[first - begin : last - begin] = data[first - offset : last - offset]
                    new[block - first_block] = sum_of(old)
        self.engine.write(key, data, offset_bytes=offset, durable=durable)
        sums[first_block : last_block + 1] = new

    def _old_block(self, key: ShardKey, state: KnownSums, block: int) -> bytearray | None:
        """The content of the block, if it can be read, and matches its known checksum.

        With ``None`` the caller leaves the sum alone: unknown stays unknown, and a corrupt block stays corrupt. In an
        object file, the sum of a block that is not in the page cache becomes unknown.
        """
        sums = state.sums
        assert sums is not None
        if not sums[block]:
            return None
        begin = block << 12
        old = bytearray(min(BLOCK_BYTES, state.size - begin))
        count = self.engine.try_read_into(key, memoryview(old), offset_bytes=begin)
        if count is None and self._commits is not None:
            count = self.engine.read_into(key, memoryview(old), offset_bytes=begin)  # the write needs the block anyway
        if count != len(old):
            sums[block] = 0
            return None
        return old if sum_of(old) == sums[block] else None

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        how = {"offset_bytes": offset_bytes, "size_bytes": size_bytes}
        make = partial(self.engine.create, key, data, **how, sparse=sparse, durable=durable)
        self._recreate(key, size_bytes, durable, make, lambda: sums_of_new(memoryview(data), offset_bytes, size_bytes))

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        inner = self.engine.receive(key, size_bytes, sparse=sparse)
        return SummedIncoming(inner, size_bytes, self._table.load, partial(self._recreate, key, size_bytes))

    def _recreate(
        self, key: ShardKey, size: int, durable: bool, make: Callable[[], None], sums: Callable[[], array[int] | None]
    ) -> None:
        """Runs ``make()``, which replaces the shard with one of ``size`` bytes that has these sums."""
        old, former = self._table.hold(key), []
        try:
            self._table.drop_saved(key, old)  # flushes also without ``durable``: another shard may commit this one
            if old is not None and self._commits is not None:
                former.append(self._commits.serial(key))
            make()
        except BaseException:
            if former and self._serial(key) not in (None, *former):  # only the commit of the new content has failed
                self._table.replace(key, size, sums())
            elif old is not None:
                self._table.release(key, old)
            raise
        self._table.replace(key, size, sums())

    def remove(self, key: ShardKey) -> None:
        self._table.hold_all((key,))
        try:
            self._files.removing((key,))
            self.engine.remove(key)
        finally:
            self._table.forget(key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        self._table.hold_all(keys)
        try:
            self._files.removing(keys)
            self.engine.remove_many(keys)
        finally:
            self._table.forget_each(keys)

    def wipe(self) -> None:
        self._table.forget_all()
        self._staged.clear()
        self._replaced.clear()
        self.engine.wipe()

    def sync(self, keys: Iterable[ShardKey]) -> None:
        self._files.flush()
        keys = tuple(keys)
        try:
            self.engine.sync(keys)
        except StoreDeviceError:
            self._table.keep((key, state) for key in keys if (state := self._states.get(key)) is not None)
            raise

    # ---- stale versions

    def retire(self, key: ShardKey, epoch: int) -> None:
        replaces = False
        with suppress(ObjectNotFound):
            replaces = self.engine.stale_size(key, epoch) >= 0
        with self._table.lock:
            state = self._table.load(key) if replaces else self._states.get(key)
            self._files.renaming.add(key)
            self._table.hold_all((key,))
        try:
            if replaces:
                self._retire_over(key, epoch, state)
                return
            with self._table.lock:
                if state is None or state.saved:
                    self._files.move(key, None, epoch)
                else:
                    self._files.drop(key, epoch)
                    self._table.flush_data([key])  # a later flush of the write cache does not find a stale shard
                    if state.sums is not None:
                        self._files.save(key, Saved(state.size, state.sums, self._table.modified_ns(key)), epoch)
            self.engine.retire(key, epoch)
        except StoreError:
            self._files.drop(key, epoch)
            raise
        finally:
            self._files.renaming.discard(key)
            self._table.forget(key)

    def _retire_over(self, key: ShardKey, epoch: int, state: KnownSums | None) -> None:
        """A power loss may leave either version under that name, so it has no checksums until the change is durable."""
        self._files.drop(key)
        self._files.drop(key, epoch)
        self._files.flush()
        self._table.flush_data([key])
        self.engine.retire(key, epoch)
        if state is not None and state.sums is not None:
            self.engine.sync_stale()
            saved = Saved(state.size, state.sums, self._table.modified_ns(key, epoch))
            with self._table.lock:
                self._files.save(key, saved, epoch, is_stale=True)

    def revive(self, key: ShardKey, epoch: int) -> None:
        if self.engine.exists(key):
            self.engine.revive(key, epoch)
            return
        try:
            with self._table.lock:
                self._files.renaming.add(key)
                self._table.forget(key)
                # The version stays where it is, but changes of the live shard may show in it.
                self._files.move(key, epoch, None)
            self.engine.revive(key, epoch)
        finally:
            self._files.renaming.discard(key)
            self._table.forget(key)  # a reader may have met the shard before its record

    def purge_stale(self) -> None:
        self.engine.purge_stale()
        self._files.drop_stale()

    # ---- saving the checksums of idle shards

    @property
    def reclaim_wanted(self) -> bool:
        return self._table.crowded or super().reclaim_wanted

    def reclaim(self) -> None:
        """Also saves the checksums of some changed shards, which memory would not hold until they are idle."""
        with self._saving:
            if self._table.crowded:
                self._table.rest_oldest()
        if super().reclaim_wanted:
            super().reclaim()

    def upkeep(self) -> None:
        with self._saving:
            try:
                self._table.rest_idle()
                self.engine.upkeep()
                self._files.migrate(self._table.lock)
            finally:
                self._table.period = object()

    def close(self) -> None:
        self._closed.set()
        self._table.rest_all()
        self.engine.close()
