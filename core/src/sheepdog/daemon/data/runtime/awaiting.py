"""How the control plane awaits a callback of the data path, several calls at once, or a shared query."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.errors import SheepdogError

K = TypeVar("K")
V = TypeVar("V")


async def result_of(batcher: Batcher, start: Callable[[Callable[..., None]], None]) -> int:
    """The result code that an operation ends with: ``start(done)`` begins it, ``done(result, ...)`` ends it."""
    event = anyio.Event()
    results: list[int] = []

    def done(result: int, *_: object) -> None:
        results.append(result)
        event.set()

    with batcher:
        start(done)
    if not results:
        await event.wait()
    return results[0]


async def each(calls: Mapping[K, Callable[[], Awaitable[V]]], *, at_once: int | None = None) -> dict[K, V]:
    """The results of all calls, which run at the same time, or ``at_once`` at a time.

    :raises SheepdogError: the first one that a call has raised, after all have ended.
    """
    results: dict[K, V] = {}
    trouble: list[SheepdogError] = []
    places = nullcontext() if at_once is None else anyio.Semaphore(at_once)

    async def run(key: K) -> None:
        try:
            async with places:
                results[key] = await calls[key]()
        except SheepdogError as error:
            trouble.append(error)

    async with anyio.create_task_group() as tasks:
        for key in calls:
            tasks.start_soon(run, key)
    if trouble:
        raise trouble[0]
    return results


async def for_each(items: Iterable[K], work: Callable[[K], Awaitable[None]], *, at_once: int) -> None:
    """Works on the items in their order, ``at_once`` at a time. It takes each only when a task is free for it."""
    rest = iter(items)

    async def run() -> None:
        for item in rest:
            await work(item)

    async with anyio.create_task_group() as tasks:
        for _ in range(at_once):
            tasks.start_soon(run)


@dataclass(slots=True)
class _Query(Generic[V]):
    ended: anyio.Event = field(default_factory=anyio.Event)
    rows: Sequence[V] = ()
    error: Exception | None = None


class SharedQuery(Generic[V]):
    """Concurrent callers share one run of a blocking query, so a hanging disk holds only one worker thread."""

    def __init__(self) -> None:
        self._running: _Query[V] | None = None

    async def run(self, executor: Executor, work: Callable[[], Sequence[V]]) -> Sequence[V]:
        """The result of the run that is under way, or else of ``work()``."""
        if (query := self._running) is None:
            query = self._running = _Query[V]()
            executor.submit(work, self._ended)
        await query.ended.wait()
        if query.error is not None:
            raise query.error
        return query.rows

    def _ended(self, error: Exception | None, rows: Sequence[V] | None) -> None:
        query, self._running = self._running, None
        assert query is not None, "a query has ended that was not started"
        query.error, query.rows = error, rows or ()
        query.ended.set()
