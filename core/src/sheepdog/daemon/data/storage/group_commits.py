"""Makes written shards durable on a worker thread, with one flush for all that arrive in time (``gathering``)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.spawner import AsyncFunction
from sheepdog.daemon.data.storage.gathering import Gathering
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.model.ids import TYPE_BITS

Done: TypeAlias = Callable[[int, Any], None]  # Any: the bytes read, or the result of the work; also below
Work: TypeAlias = Callable[[], Any]


class GroupCommits:
    """The group commits of one node's store. All methods are called on the event loop."""

    def __init__(
        self,
        store: Callable[[], LocalStore],
        before: Callable[[], None],
        failed: Callable[[Exception], int],
        executor: Executor,
        batcher: Batcher,
        clock: Clock,
        spawn: Callable[[AsyncFunction], None],
    ) -> None:
        """
        :param before: runs first on the thread of each commit.
        :param failed: handles an error of the store, and gives its result code.
        """
        self._store = store
        self._before = before
        self._failed = failed
        self._executor = executor
        self._batcher = batcher
        self._gathering = Gathering(self._start, batcher, clock, spawn)
        self.hurry = self._gathering.hurry
        self._written: list[ShardKey] = []  # what the next flush is for, once for each change
        self._waiting: list[Done] = []
        self._creations: list[tuple[Work, Done]] = []
        self.expected: set[ShardKey] = set()
        """Shards that were written, and for which ``add`` has to follow."""

    def add(self, keys: Sequence[ShardKey], done: Done) -> None:
        """Calls ``done(result, None)`` when all writes to the shards so far are durable."""
        self.expected.difference_update(keys)
        self._written += keys
        self._waiting.append(done)
        if keys[0][0] & TYPE_BITS:  # a map or a ledger, for which other changes wait
            self.hurry()
        self._gathering.add(len(keys))

    def add_creation(self, key: ShardKey, work: Work, done: Done) -> None:
        """The thread of the next commit first runs ``work()``, which creates the shard."""
        self._creations.append((work, done))
        self._written.append(key)
        self.hurry()
        self._gathering.add()

    def _start(self) -> int:
        written, self._written = self._written, []
        waiting, self._waiting = self._waiting, []
        creations, self._creations = self._creations, []
        created: list[tuple[Exception | None, Any]] = []
        keys, store = tuple(dict.fromkeys(written)), self._store()
        groups = store.replicas.by_disk(keys)
        count = len(groups)
        results: list[int] = []

        def finished(error: Exception | None, _: object) -> None:
            with self._batcher:
                results.append(0 if error is None else self._failed(error))
                if len(results) < count:
                    return
                self._gathering.ended()
                result = next(filter(None, results), 0)
                for done in waiting:
                    done(result, None)
                created.extend([(None, None)] * (len(creations) - len(created)))  # not begun: ``result`` says why
                for (_, done), (failure, value) in zip(creations, created, strict=True):
                    done(result if failure is None else self._failed(failure), value)
            forgotten, self.expected = self.expected, set()
            assert not forgotten, f"no commit has followed try_write of {sorted(forgotten)}"

        def prepare() -> None:
            self._before()
            for work, _ in creations:
                try:
                    created.append((None, work()))
                except Exception as error:
                    created.append((error, None))

        def flush() -> None:
            prepare()
            store.sync(keys)

        def prepared(error: Exception | None, _: object) -> None:
            for group in groups:
                if error is not None:
                    finished(error, None)
                else:
                    self._executor.submit(partial(store.sync, group), finished)

        if count == 1:
            self._executor.submit(flush, finished)
        else:
            self._executor.submit(prepare, prepared)
        return len(written)
