"""Passes the changes of erasure-coded shards to the log: small ones in batches, and large ones on a thread each."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from sheepdog.contracts.services import Clock, Executor
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.spawner import AsyncFunction
from sheepdog.daemon.data.storage.gathering import Gathering
from sheepdog.daemon.data.storage.group_commits import Done
from sheepdog.daemon.data.storage.shard_queues import INLINE_BYTES_MAX, ShardQueues
from sheepdog.daemon.data.storage.undo_memory import CodedChange
from sheepdog.daemon.data.storage.write_log import CodedLog
from sheepdog.errors import StoreError

# Limits for the small and the large changes of erasure-coded shards in flight. The journal has room for more than all
# of them, so no writer with an entry in one of its files waits for that file to be emptied.
SMALL_BYTES_MAX = 2 << 20
SMALL_COUNT_MAX = 256
LARGE_BYTES_MAX = 8 << 20


class CodedBatches:
    """The changes that wait for the log, or are being logged. All methods are called on the event loop."""

    def __init__(
        self,
        queues: ShardQueues,
        executor: Executor,
        batcher: Batcher,
        clock: Clock,
        spawn: Callable[[AsyncFunction], None],
        before_flush: Callable[[], None],
        *,
        durable: bool,
    ) -> None:
        """:param before_flush: flushes what must be durable before the data is."""
        self._queues = queues
        self._executor = executor
        self._batcher = batcher
        self._before_flush = before_flush
        self._durable = durable
        self._small: deque[tuple[CodedChange, Done]] = deque()
        self._large: deque[tuple[CodedChange, Done]] = deque()
        self._large_bytes = 0  # of the large changes in flight
        self._is_deferred = False  # ``_start_large`` is scheduled
        self._gathering = Gathering(self._start_small, batcher, clock, spawn, waits=durable)

    def add(self, change: CodedChange, done: Done) -> None:
        """Schedules a change that is at the head of its shard's queue."""
        if change.size_bytes <= INLINE_BYTES_MAX:
            self._small.append((change, done))
            self._gathering.add()
        else:
            self._large.append((change, done))
            self._start_large_soon()

    def _start_large_soon(self) -> None:
        if not self._is_deferred:
            self._is_deferred = True
            self._batcher.defer(self._start_large)

    def _start_large(self) -> None:
        """Starts the waiting large changes, each on a thread of its own."""
        self._is_deferred = False
        while self._large:
            size = self._large[0][0].size_bytes
            if self._large_bytes and self._large_bytes + size > LARGE_BYTES_MAX:
                break
            self._large_bytes += size
            self._submit([self._large.popleft()])

    def _start_small(self) -> int:
        """Starts the next batch of small changes, and returns its size. One batch runs at a time."""
        batch: list[tuple[CodedChange, Done]] = []
        size = 0
        while self._small and size <= SMALL_BYTES_MAX and len(batch) < SMALL_COUNT_MAX:
            batch.append(self._small.popleft())
            size += batch[-1][0].size_bytes
        store = self._queues.log
        assert store is not None, "the store in use changes to one of the same kind"
        changes = [change for change, _ in batch]
        if store.ready_for(changes):
            results = store.write_coded(changes)
            # Deferred to the end of the pass, because the caller counts these as in flight now.
            self._batcher.defer(lambda: self._written(batch, None, results))
        else:
            self._submit(batch)
        return len(batch)

    def _submit(self, batch: list[tuple[CodedChange, Done]]) -> None:
        store = self._queues.log
        assert store is not None, "the store in use changes to one of the same kind"
        changes = [change for change, _ in batch]

        self._executor.submit(partial(self._write_batch, store, changes), partial(self._written, batch))

    def _write_batch(self, store: CodedLog, changes: list[CodedChange]) -> list[StoreError | None]:
        if self._durable:
            self._before_flush()
        return store.write_coded(changes)

    def _written(self, batch: list[tuple[CodedChange, Done]], error: Exception | None, results: Any) -> None:
        with self._batcher:
            size = batch[0][0].size_bytes
            if size <= INLINE_BYTES_MAX:
                self._gathering.ended()
            else:
                self._large_bytes -= size
                self._start_large_soon()
            for position, (change, done) in enumerate(batch):
                failure = error or results[position]
                self._queues.leave_queue(change.record.key)
                done(self._queues.failed(failure) if failure else 0, None)
