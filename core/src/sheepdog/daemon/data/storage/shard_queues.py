"""Runs the changes of each shard one after the other on worker threads, and reports what they have touched or met.

A shard that a worker is changing has a queue, where later changes wait in order. The store therefore sees one writer
for each shard. ``shards.Shards`` builds the operations of the data path on this.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, NamedTuple

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.requests.retries import collect
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.unexpected import failure_result
from sheepdog.daemon.data.storage.group_commits import Done, Work
from sheepdog.daemon.data.storage.write_log import CodedLog
from sheepdog.errors import ShardCorrupt, StoreDamaged, StoreDeviceError
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

INLINE_BYTES_MAX = 64 * 1024  # a write of up to this size may run on the event loop
TOUCHED_MAX = 1 << 16  # shards; with more, the whole store is listed instead


class ShardObservers(NamedTuple):
    """How the shards notify or ask the other parts of the node. The defaults only log corruption."""

    disk_failed: Callable[[StoreDeviceError], bool] = lambda _: False
    """Is called for each disk error, and returns whether a disk is left for a retry."""
    damaged: Callable[[], None] = lambda: None
    """Is called when a request has met a disk that waits for its repair."""
    corrupt: Callable[[ShardCorrupt], None] = lambda error: logger.error("%s", error)
    """Is called for each shard that a read finds corrupt."""
    in_repair: Callable[[ShardKey], bool] = lambda _: False
    """Whether the shard is corrupt, and another node may still replace it."""
    suspects: Callable[[Collection[ShardKey]], set[ShardKey]] = lambda _: set()
    """Those of the live shards that are known to be damaged, or that known damage may include. Reads nothing."""
    unverified: Callable[[ShardKey], bool] = lambda _: False
    """Is called when a read has met a block without a checksum, and returns whether the read must fail for now."""
    removed: Callable[[ShardKey], None] = lambda _: None
    """Is called before a shard is removed."""
    replaced: Callable[[], None] = lambda: None
    """Is called when the store or its engine has been replaced."""


class TouchedShards:
    """The live shards that may have been created or removed since the census last listed them."""

    def __init__(self) -> None:
        self.keys: set[ShardKey] | None = None
        """``None`` stands for all shards: the census has no listing, or too many shards were touched."""

    def add(self, key: ShardKey) -> None:
        """Records the shard, before a change that may create or remove it."""
        if self.keys is not None:
            self.keys.add(key)
            if len(self.keys) > TOUCHED_MAX:
                self.keys = None


class ShardQueues:
    """The queues of the shards that are being changed. All methods are called on the event loop."""

    log: CodedLog | None
    """The log of the store in use, which the subclass sets."""

    def __init__(self, executor: Executor, batcher: Batcher, observers: ShardObservers) -> None:
        self._executor = executor
        self._batcher = batcher
        self._observers = observers
        # Code that calls the store directly reports its errors to these too.
        self.disk_failed, self.damaged, self.corrupt = observers.disk_failed, observers.damaged, observers.corrupt
        self.in_repair, self.suspects = observers.in_repair, observers.suspects
        self._queues: dict[ShardKey, deque[Callable[[], None]]] = {}
        self.touched = TouchedShards()
        self.changed: set[int] = set()
        """The objects of which a change has begun. ``recovery.records.change_record`` empties this."""
        self.written: list[tuple[int, int, int]] | None = None
        """While it is a list, writes and discards go there in place of ``changed``, with their offset and length.

        Recovery needs these ranges only while a node is absent. At other times the set is cheaper, because it does not
        grow with each write.
        """

    def busy(self, key: ShardKey) -> bool:
        """Whether a worker is changing this shard."""
        return key in self._queues

    def changing(self) -> list[ShardKey]:
        """All shards that workers are changing."""
        return list(self._queues)

    async def changes_ended(self, key: ShardKey) -> None:
        """Waits for the queued changes of the shard, before it is compared with another replica.

        They take effect even if their primary, connection or epoch has ended since they were accepted.
        """
        if self.busy(key):
            await result_of(self._batcher, partial(self.occupy, key, lambda finish: finish(0, None), alters=False))

    def submit(self, work: Work, done: Done) -> None:
        """Runs ``work()`` on a worker thread, outside of any shard's queue."""

        def finished(error: Exception | None, value: Any) -> None:  # Any: whatever the work returns
            with self._batcher:
                done(0 if error is None else self.failed(error), value)

        self._executor.submit(work, finished)

    def run(self, key: ShardKey, work: Work, done: Done, *, alters: bool = True) -> None:
        """Runs ``work()`` on a worker thread, in the shard's queue.

        :param alters: it may change any block. Otherwise it changes none.
        """
        self.touched.add(key)
        self._change(key, work, done, None if alters else (0, 0))

    def occupy(self, key: ShardKey, start: Callable[[Done], None], done: Done, *, alters: bool = True) -> None:
        """Queues a change of several steps, which begins with ``start(finish)`` and ends with ``finish``.

        :param alters: the content may become one that the object has not had before.
        """

        def finish(result: int, value: Any) -> None:  # Any: the value of the change
            with self._batcher:
                self.leave_queue(key)
                done(result, value)

        if alters:
            self.changed.add(key[0])
        queue = self._queues.get(key)
        if queue is not None:
            queue.append(lambda: start(finish))
            return
        self._queues[key] = deque()
        start(finish)

    def run_each(self, keys: Iterable[ShardKey], work: Callable[[list[ShardKey]], object], done: Done) -> None:
        """Runs ``work(some)`` in the queues of the shards: once for all idle ones, and once for each busy one."""
        free, busy = list[ShardKey](), list[ShardKey]()
        for key in dict.fromkeys(keys):
            self.touched.add(key)
            (busy if key in self._queues else free).append(key)
        ended = collect(len(busy) + 1, lambda result: done(result, None))
        self._queues.update((key, deque()) for key in free)
        for key in busy:
            self._change(key, partial(work, [key]), lambda result, _: ended(result))

        def finished(result: int, _: object) -> None:
            for key in free:
                self.leave_queue(key)
            ended(result)

        self.submit(partial(work, free), finished)

    def _change(self, key: ShardKey, work: Work, done: Done, span: tuple[int, int] | None = None) -> None:
        """Queues ``work()`` for a worker thread.

        :param span: the offset and the length of all that it changes.
        """
        if self.written is None or span is None:
            self.changed.add(key[0])
        else:
            self.written.append((key[0], *span))
        queue = self._queues.get(key)
        if queue is not None:
            queue.append(lambda: self._start_change(key, work, done))
            return
        self._queues[key] = deque()
        self._start_change(key, work, done)

    def _start_change(self, key: ShardKey, work: Work, done: Done) -> None:
        def finished(error: Exception | None, value: Any) -> None:  # Any: whatever the work returns
            with self._batcher:
                self.leave_queue(key)
                result = 0 if error is None else self.failed(error)
                if isinstance(error, ShardCorrupt) and key.index == REPLICA and self.in_repair(key):
                    result = Result.NETWORK_ERROR  # a write to a part of a bad block can succeed after the repair
                done(result, value)

        self._executor.submit(work, finished)

    def leave_queue(self, key: ShardKey) -> None:
        """Ends the change at the head of the shard's queue, and starts the next one."""
        queue = self._queues[key]
        if queue:
            queue.popleft()()
        else:
            del self._queues[key]

    def failed(self, error: Exception) -> int:
        """Reports an error of the store to the observers, and returns the result code for the request."""
        if isinstance(error, StoreDeviceError):
            # A retry always helps: without its last disk this node steps out, and other nodes have the data.
            self.disk_failed(error)
            return Result.NETWORK_ERROR
        if isinstance(error, ShardCorrupt):
            self.corrupt(error)
        elif isinstance(error, StoreDamaged):
            self.damaged()
        return failure_result(error, "a call of the store")
