"""The local store as the data path sees it: reads and changes of shards, with callbacks and group commit.

Work that needs no wait for a disk runs inline on the event loop: all but the largest reads that ``try_read_into``
answers, and writes of up to ``INLINE_BYTES_MAX``. Small reads that the store can locate go through io_uring
(``runtime.ring``). The rest runs on worker threads, in order for each shard (``shard_queues``). A small durable
write takes effect in memory at once, and then shares a flush with all that arrive in time (``group_commits``). Logged
changes of erasure-coded shards share an append to the log (``coded_batches``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import Protocol

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey, Staged
from sheepdog.daemon.data.requests.retries import collect
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.runtime.spawner import AsyncFunction
from sheepdog.daemon.data.storage.coded_batches import CodedBatches
from sheepdog.daemon.data.storage.group_commits import Done as Done
from sheepdog.daemon.data.storage.group_commits import GroupCommits, Work
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shard_queues import INLINE_BYTES_MAX as INLINE_BYTES_MAX
from sheepdog.daemon.data.storage.shard_queues import ShardObservers, ShardQueues
from sheepdog.daemon.data.storage.undo_memory import CodedChange
from sheepdog.daemon.data.storage.waves import Waves
from sheepdog.errors import RequestError, SheepdogError, StoreError
from sheepdog.file_reads import BLOCK_BYTES
from sheepdog.model.ids import is_data
from sheepdog.toolkit import huge_pages
from sheepdog.toolkit.block_sums import packed_sums_of
from sheepdog.toolkit.filestore.open_files import SMALL_READ_BYTES_MAX
from sheepdog.wire.buffers import new_buffer
from sheepdog.wire.results import Result

REMOVAL_BATCHES_MAX = 16  # that share a commit; each primary sends its own


class RecoveryNotes(Protocol):
    """What recovery records about the shards of this node (``recovery.records.notes``)."""

    @property
    def removed(self) -> Container[int]:
        """The objects that have a record of their removal."""

    def forget_removal(self, oid: int) -> None:
        """Drops that record, because the object is created again."""

    def flush(self) -> None:
        """Flushes what must be durable before the data is."""

    def flush_but_marks(self) -> None:
        """As ``flush``, without the marks that can be restored from a write log."""


class Shards(ShardQueues):
    """Callback access to one sheep's store. All methods are called on the event loop."""

    def __init__(
        self,
        store: LocalStore,
        executor: Executor,
        batcher: Batcher,
        clock: Clock,
        spawn: Callable[[AsyncFunction], None],
        notes: RecoveryNotes,
        observers: ShardObservers,
        *,
        durable: bool,
        direct: bool = False,
    ) -> None:
        """Wraps the store. With ``durable``, acknowledged writes survive power loss.

        :param direct: the store bypasses the page cache, so no write to a data object may run inline.
        """
        super().__init__(executor, batcher, observers)
        self._notes = notes
        self.before_flush = notes.flush
        self.durable = durable
        self._ring = executor.ring if isinstance(executor, ThreadExecutor) else None
        if self._ring is not None:
            self._ring.batcher = batcher
        self._direct = direct
        self._use(store)
        self._commits = GroupCommits(
            lambda: self.store, lambda: self._before_commit(), self.failed, executor, batcher, clock, spawn
        )
        self._removals = Waves(batcher, self._remove_all, REMOVAL_BATCHES_MAX)
        self._coded = CodedBatches(self, executor, batcher, clock, spawn, notes.flush, durable=durable)
        self.gate: Callable[[ShardKey], bool] | None = None
        """Recovery closes this gate while some shards may have missed changes. It says which ones those are."""
        self.withholds: Callable[[ShardKey], bool] | None = None
        """As ``gate``, for unproven and disputed replicas. Those may be changed, but nothing may depend on them."""
        self.compared: set[ShardKey] = set()
        """The shards that are served although they lack checksums, because other nodes could not supply those."""
        self.is_unproven = False
        """A write log was torn, so that a replica may lack a write whatever its checksums say."""
        self.rolled_back: set[int] = set()
        """The objects with a rollback since the last clean epoch. Their shards may have been live only for that."""

    def _use(self, store: LocalStore) -> None:
        self.store, self.log = store, store.log
        store.abilities.follow_passes(self._batcher.defer)
        covers_marks = self.durable and store.cover_marks(self.before_flush)
        self._before_commit = self._notes.flush_but_marks if covers_marks else self.before_flush

    def replace(self, store: LocalStore) -> None:
        """Switches to another store or engine (format, conversion). Running work still ends on the old one."""
        self._use(store)
        self._observers.replaced()

    def created(self, key: ShardKey) -> None:
        """Announces the creation of a shard. Code that calls the store directly must call this first."""
        self.touched.add(key)
        if key.oid in self._notes.removed:
            self._notes.forget_removal(key.oid)

    def is_gated(self, key: ShardKey) -> bool:
        """Whether the shard may have missed changes, and must not be used until recovery has checked it."""
        return self.gate is not None and self.gate(key)

    def _gated(self, key: ShardKey, done: Done) -> bool:
        if gated := self.is_gated(key):
            done(Result.NETWORK_ERROR, None)
        return gated

    # ---- reads

    def read(self, key: ShardKey, offset: int, length: int, done: Done, *, to_send: bool = False) -> None:
        """Calls ``done(SUCCESS, bytes)``. The range beyond the end of the shard reads as zeros.

        :param to_send: the bytes are for the answer to a request, and for nothing else.
        """
        if self.gate is not None and self._gated(key, done):
            return
        if self.withholds is not None and self.withholds(key):
            done(Result.NETWORK_ERROR, None)
            return
        ring, locate = self._ring, self.store.abilities.locate
        if length <= SMALL_READ_BYTES_MAX and ring and locate:
            skipped = offset % BLOCK_BYTES  # only whole blocks can be verified
            if located := locate(key, offset - skipped, skipped + length + -(offset + length) % BLOCK_BYTES):
                parts, data, sums = located
                if ring.read(parts, partial(self._verify, key, offset, length, data, sums, done)):
                    return
        if length < self.store.abilities.thread_read_bytes_min or key.index != REPLICA or not is_data(key.oid):
            self._read(key, offset, new_buffer(length), done)
        else:
            buffer = (huge_pages.take_to_spend(length) if to_send else None) or new_buffer(length)
            self._read_on_thread(key, offset, buffer, done)

    def inspect(self, key: ShardKey, offset: int, length: int, done: Done) -> None:
        """As ``read``, for a program that compares the shards itself. It also gets blocks without checksums."""
        if self.withholds is not None and self.withholds(key):
            done(Result.NETWORK_ERROR, None)
        elif not self._gated(key, done):
            self._read_on_thread(key, offset, new_buffer(length), done, as_stored=True)

    def _verify(
        self, key: ShardKey, offset: int, length: int, data: bytearray, sums: bytearray, done: Done, complete: bool
    ) -> None:
        """Ends a read that the store has located. After any doubt the store repeats it, and reports what is wrong."""
        if self.gate is not None and self._gated(key, done):
            return
        if complete and packed_sums_of(data) == sums:
            done(0, data if len(data) == length else data[offset % BLOCK_BYTES :][:length])
        else:
            self._read(key, offset, new_buffer(length), done, True)

    def _read(
        self, key: ShardKey, offset: int, buffer: bytearray | memoryview, done: Done, fetched: bool = False
    ) -> None:
        """Reads inline if the store can answer at once, and otherwise through io_uring or a worker thread.

        :param fetched: the read has waited for io_uring.
        """
        if fetched and self._gated(key, done):
            return
        view, length = memoryview(buffer), len(buffer)
        try:
            count = self.store.checked.try_read_into(key, view, offset_bytes=offset)
        except SheepdogError as error:
            done(self.failed(error), None)
            return
        if count is not None:
            if count < length:
                view[count:] = bytes(length - count)
            done(0, buffer)
            return
        if not fetched and length <= SMALL_READ_BYTES_MAX and self._prefetch(key, offset, buffer, done):
            return
        self._read_on_thread(key, offset, buffer, done)

    def _read_on_thread(
        self, key: ShardKey, offset: int, buffer: bytearray | memoryview, done: Done, as_stored: bool = False
    ) -> None:
        as_stored = as_stored or key in self.compared  # a later comparison may replace the bytes that are read now

        def ended(result: int, is_verified: bool | None) -> None:
            if self.gate is not None and self._gated(key, done):
                return
            if not (result or is_verified or as_stored) and self._observers.unverified(key):
                result = Result.NETWORK_ERROR
            done(result, None if result else buffer)

        self.submit(partial(self._read_waiting, key, offset, memoryview(buffer)), ended)

    def _read_waiting(self, key: ShardKey, offset: int, view: memoryview) -> bool:
        """Runs on a worker thread. False means that the store has lacked a checksum."""
        count, is_verified = self.store.checked.read_verified(key, view, offset_bytes=offset)
        if count < len(view):
            view[count:] = bytes(len(view) - count)
        return is_verified

    def _prefetch(self, key: ShardKey, offset: int, buffer: bytearray | memoryview, done: Done) -> bool:
        """Lets io_uring load the bytes of a classic store into the page cache, and then reads them as cached ones.

        So checksums, names and errors are checked in one place: after a failure, the read goes to a worker thread.
        """
        ring = self._ring
        place = None if ring is None else self.store.abilities.place_of(key, offset, len(buffer))
        if ring is None or place is None:
            return False

        def cached(complete: bool) -> None:
            with self._batcher:
                self._read(key, offset, buffer if complete else new_buffer(len(buffer)), done, True)

        return ring.read(((place[0], buffer, place[1]),), cached)

    # ---- changes

    def write(self, key: ShardKey, offset: int, data: Buffer, done: Done) -> None:
        """Writes to an existing shard."""
        result = self.try_write(key, offset, data)
        if result is None:
            if len(data) <= INLINE_BYTES_MAX:
                self.write_unflushed(key, offset, data, partial(self._commit_change, key, done))
            else:
                self.write_plainly(key, offset, data, done)
        elif result or not self.durable:
            done(result, None)
        else:
            self.commit(key, done)

    def try_write(self, key: ShardKey, offset: int, data: Buffer) -> int | None:
        """Writes to an existing shard if that needs no waiting. Otherwise returns ``None``, and ``write`` follows.

        This is the fast path without callbacks. If writes are durable, ``commit`` has to follow.
        """
        if self.gate is not None and self.gate(key):
            return Result.NETWORK_ERROR
        if len(data) > INLINE_BYTES_MAX or (self._queues and key in self._queues) or (self._direct and is_data(key[0])):
            return None
        store = self.store.replicas if key[1] == REPLICA else self.store
        if self.written is None:
            self.changed.add(key[0])
        else:
            self.written.append((key[0], offset, len(data)))
        try:
            if not store.try_write(key, data, offset_bytes=offset):
                return None
            if self.durable:
                self._commits.expected.add(key)
            return 0
        except Exception as error:
            return self.failed(error)

    def write_plainly(self, key: ShardKey, offset: int, data: Buffer, done: Done) -> None:
        """As ``write``, always on a worker thread: the store may have to flush something first."""
        if self.gate is not None and self._gated(key, done):
            return
        store, durable, before_flush = self.store, self.durable, self._before_commit

        def work() -> None:
            if durable:
                before_flush()
            store.write(key, data, offset_bytes=offset, durable=durable)

        self._change(key, work, done, (offset, len(data)))

    def write_unflushed(self, key: ShardKey, offset: int, data: Buffer, done: Done) -> None:
        """Makes a write for which ``try_write`` would have had to wait. It is not durable yet."""
        work = partial(self.store.write, key, data, offset_bytes=offset, durable=False)
        self._change(key, work, done, (offset, len(data)))

    def write_cached(self, key: ShardKey, offset: int, data: Buffer, done: Done) -> None:
        """As ``write_unflushed``, with the result of ``keep`` as the value."""
        store, checked = self.store, self.store.checked

        def work() -> bool:
            store.write(key, data, offset_bytes=offset, durable=False)
            return checked.keep(key, data, offset)

        self._change(key, work, done, (offset, len(data)))

    def _commit_change(self, key: ShardKey, done: Done, result: int, _: object) -> None:
        if result or not self.durable:
            done(result, None)
        else:
            self.commit(key, done)

    def discard(self, key: ShardKey, offset: int, length: int, done: Done) -> None:
        """Zeroes a range of an existing shard, and frees its space."""
        if not self._gated(key, done):
            work = partial(self.store.discard, key, offset_bytes=offset, length_bytes=length, durable=False)
            self._change(key, work, partial(self._commit_change, key, done), (offset, length))

    def create(
        self, key: ShardKey, offset: int, data: Buffer, size: int, sparse: bool, done: Done, *, only_new: bool = False
    ) -> None:
        """Creates the shard with ``size`` bytes, which are zeros except for ``data``.

        :param only_new: a shard that exists stays as it is, and the result is AGAIN.
        """
        result = self.try_create(key, offset, data, size, sparse, only_new)
        if result is None:
            self.create_waiting(key, offset, data, size, sparse, done, only_new)
        elif result:
            done(result, None)
        else:
            self.commit(key, done)

    def try_create(
        self, key: ShardKey, offset: int, data: Buffer, size: int, sparse: bool, only_new: bool = False
    ) -> int | None:
        """As ``try_write``, for a creation. ``commit`` follows a success, and ``create_waiting`` follows ``None``."""
        if self.gate is not None and self.gate(key):
            return Result.NETWORK_ERROR
        self.created(key)
        self.changed.add(key[0])
        self._commits.hurry()
        if not sparse or key[1] != REPLICA or key in self._queues:
            return None
        if only_new and not self.lacks(key):
            return None
        try:
            made = self.store.replicas.try_create(key, data, offset, size)
        except Exception as error:
            return self.failed(error)
        return 0 if made else None

    def create_waiting(
        self, key: ShardKey, offset: int, data: Buffer, size: int, sparse: bool, done: Done, only_new: bool = False
    ) -> None:
        """The part of ``create`` that needs a worker thread."""
        store, durable, before_flush = self.store, self.durable, self.before_flush

        def create(*, durable: bool) -> None:
            if only_new and store.exists(key):
                raise RequestError(f"oid={key.oid:016x} exists already", result=Result.AGAIN)
            store.create(key, data, offset_bytes=offset, size_bytes=size, sparse=sparse, durable=durable)

        def work() -> None:
            if durable:
                before_flush()
            create(durable=durable)

        if self.creates_in_groups and sparse and len(data) <= INLINE_BYTES_MAX:
            self.occupy(key, partial(self.create_in_group, key, partial(create, durable=False)), done)
        else:
            self._change(key, work, done)

    def try_share(self, key: ShardKey, source: ShardKey, size: int, summary: int) -> bool:
        """Makes a new replica with the blocks of ``source``, if that waits for nothing. ``commit`` has to follow.

        :param summary: the summary of checksums that the source must have, or 0 for any.
        """
        store = self.store
        if key[1] != REPLICA or key in self._queues or source in self._queues:
            return False
        self.changed.add(key[0])
        self._commits.hurry()
        try:
            is_right = not summary or store.checked.try_summary(source) == summary
            return is_right and store.replicas.try_share(key, source, size)
        except StoreError:
            return False  # the worker thread meets it again

    def summary(self, key: ShardKey, done: Done) -> None:
        """``done(SUCCESS, summary)``, at once if the shard's checksums are in memory."""
        if (found := self.store.checked.try_summary(key)) is None:
            self.submit(partial(self.store.summary, key), done)
        else:
            done(0, found)

    def lacks(self, key: ShardKey) -> bool:
        """True if there is certainly no such shard. Never waits; False proves nothing."""
        return key not in self._queues and self.store.checked.lacks(key)

    @property
    def creates_in_groups(self) -> bool:
        """Whether ``create_in_group`` may be used: a new shard is atomic even before it is flushed."""
        return self.durable and self.store.abilities.is_thin

    def create_in_group(self, key: ShardKey, work: Work, done: Done) -> None:
        """Runs ``work()`` on the thread of the next group commit. It creates the shard, quickly and unflushed.

        The caller must be at the head of the shard's queue.
        """
        self._commits.add_creation(key, work, done)

    def remove(self, key: ShardKey, done: Done) -> None:
        """Removes the shard. The result is NO_OBJ if there was none."""
        self.touched.add(key)
        self._observers.removed(key)
        store, durable, before_flush = self.store, self.durable, self.before_flush

        def work() -> None:
            if durable:
                before_flush()  # the record of the removal must be durable first, or an old replica could come back
            store.remove(key)
            if durable:
                store.sync((key,))

        self._change(key, work, done)

    def remove_many(self, keys: Iterable[ShardKey], done: Done) -> None:
        """Removes the shards. Those that no worker is changing share a thread and a commit with other batches."""
        free, busy = list[ShardKey](), list[ShardKey]()
        for key in dict.fromkeys(keys):
            (busy if key in self._queues else free).append(key)
        ended = collect(len(busy) + 1, lambda result: done(result, None))
        for key in free:
            self.touched.add(key)
            self._observers.removed(key)
            self.changed.add(key[0])
            self._queues[key] = deque()
        for key in busy:
            self.remove(key, lambda result, _: ended(0 if result == Result.NO_OBJ else result))
        self._removals.add((free, ended))

    def _remove_all(self, batches: list[tuple[list[ShardKey], Callable[[int], None]]], end: Callable[[], None]) -> None:
        store, keys = self.store, [key for some, _ in batches for key in some]

        def work() -> None:
            if self.durable:
                self.before_flush()
            store.remove_many(keys)
            if self.durable:
                store.sync(keys)

        def finished(result: int, _: object) -> None:
            end()
            for key in keys:
                self.leave_queue(key)
            for _, ended in batches:
                ended(result)

        self.submit(work, finished)

    # ---- erasure-coded shards

    def write_coded(self, change: CodedChange, done: Done) -> None:
        """Writes to an erasure-coded shard. With a log, the write can be rolled back even after a crash."""
        key = change.record.key
        if self.gate is not None and self._gated(key, done):
            return
        if self.written is None or change.staged is not None:
            self.changed.add(key[0])
        else:
            self.written += [(key[0], offset, len(data)) for offset, data in change.pieces or ((0, b""),)]
        store, queue = self.log, self._queues.get(key)
        if store is None:
            self._write_pieces(change, done)
        elif queue is not None:
            queue.append(lambda: self._coded.add(change, done))
        elif change.staged is not None and store.ready_for((change,)):  # these come one by one, and share nothing
            (failure,) = store.write_coded((change,))
            done(self.failed(failure) if failure else 0, None)
        else:
            self._queues[key] = deque()
            self._coded.add(change, done)

    def stage(self, key: ShardKey, data: Buffer, done: Callable[[Staged | None], None]) -> None:
        """Stages ``data`` as the shard's next content, if it has the shard's size and the store supports that.

        This bypasses the shard's queue. After an error the caller writes in place, which meets and reports it.
        """
        store, durable = self.store, self.durable
        if store.log is None:
            done(None)
            return

        def finished(error: Exception | None, staged: Staged | None) -> None:
            with self._batcher:
                done(staged if error is None else None)

        self._executor.submit(partial(store.stage, key, data, durable=durable), finished)

    def _write_pieces(self, change: CodedChange, done: Done) -> None:
        key = change.record.key
        if len(change.pieces) == 1:
            ((offset, data),) = change.pieces
            if change.discards:
                self.discard(key, offset, len(data), done)
            else:
                self.write(key, offset, data, done)
            return
        store, durable, before_flush = self.store, self.durable, self.before_flush

        def work() -> None:
            if durable:
                before_flush()
            for offset, data in change.pieces:
                store.write(key, data, offset_bytes=offset, durable=False)
            if durable:
                store.sync((key,))

        self._change(key, work, done)

    # ---- commits

    def commit(self, key: ShardKey, done: Done) -> None:
        """Calls ``done(result, None)`` when all writes to the shard so far are durable. Flushes are shared."""
        self._commits.add((key,), done)

    def commit_all(self, keys: Sequence[ShardKey], done: Done) -> None:
        """As ``commit`` for several writes, one to each shard of ``keys``. ``done`` is called once."""
        self._commits.add(keys, done)

    def keep(self, key: ShardKey, offset: int, data: Buffer) -> bool:
        """Takes the place of ``commit`` after a ``try_write`` that the write cache flushes itself.

        Returns whether the write survives the process. Otherwise ``commit`` has to follow.
        """
        if not self.store.checked.keep(key, data, offset):
            return False
        self._commits.expected.discard(key)
        return True
