"""Prepares idle shards for small requests, in batches.

On a node with terabytes, most requests are for shards whose layout and checksums are not in memory. Each needs two
queries, and a write also needs a flush. Threads that do this side by side only queue for the same locks. So one thread
does it for all requests that have arrived, which then continue on the event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.runtime.batcher import Batcher
from sheepdog.daemon.storage.checksums import Checksums
from sheepdog.daemon.storage.group_commits import Done, Work
from sheepdog.daemon.storage.waves import Waves

SHARDS_MAX = 64  # of one batch


class IdleShards:
    """``reads`` and ``writes`` take a shard and a callback. They are separate, so that no read waits for a flush.

    The callback also follows a failure. Its request then goes to a worker thread, and meets the error itself.
    """

    def __init__(self, checksums: Checksums, submit: Callable[[Work, Done], None], batcher: Batcher) -> None:
        self._submit = submit
        self._batcher = batcher
        self.is_loaded = checksums.is_loaded
        self.reads = Waves(batcher, partial(self._prepare, checksums.prepare_reads), SHARDS_MAX)
        self.writes = Waves(batcher, partial(self._prepare, checksums.prepare_writes), SHARDS_MAX)
        """The caller has the shard's queue."""

    def _prepare(
        self,
        prepare: Callable[[Sequence[ShardKey]], object],
        requests: list[tuple[ShardKey, Callable[[], None]]],
        ended: Callable[[], None],
    ) -> None:
        def prepared(*_: object) -> None:
            for _key, resume in requests:
                self._batcher.defer(resume)
            ended()

        self._submit(partial(prepare, list(dict(requests))), prepared)
