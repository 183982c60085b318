"""Helpers for concurrent tasks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager

import anyio

from sheepdog.api import HeldMap


def check_held(map_: HeldMap) -> None:
    """Checks that the hold on the volume is still valid. A sheep loses its holds when it leaves the cluster.

    :raises SheepdogError: the hold is lost, so whatever was read under it may be outdated.
    """
    map_.has(0)  # a map refuses every use after that


@contextmanager
def one_error() -> Iterator[None]:
    """Unwraps the exception group of a task group, and raises its first error."""
    try:
        yield
    except BaseExceptionGroup as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        raise error from None


async def for_each[T](items: Collection[T], work: Callable[[T], Awaitable[object]], at_once: int = 16) -> None:
    """Runs ``work`` for every item, at most ``at_once`` at a time.

    After a failure no further item is started, and the first error is raised when the running ones have ended. They are
    not cancelled, because a cancelled write may still reach the disks after the caller has released its locks.
    """
    waiting = iter(items)
    errors: list[Exception] = []

    async def worker() -> None:
        for item in waiting:
            try:
                await work(item)
            except Exception as error:
                errors.append(error)
            if errors:
                return

    if len(items) <= 1:
        await worker()
    else:
        async with anyio.create_task_group() as tasks:
            for _ in range(min(at_once, len(items)) - 1):
                tasks.start_soon(worker)
            await worker()
    if errors:
        raise errors[0]


class NamedLocks:
    """One lock for each name that is in use."""

    def __init__(self) -> None:
        self._locks: dict[bytes, tuple[anyio.Lock, int]] = {}

    @asynccontextmanager
    async def all(self, names: Iterable[bytes]) -> AsyncIterator[None]:
        """The task holds these locks inside the block. It takes them in sorted order, which rules out a deadlock."""
        wanted = sorted(set(names))
        for name in wanted:
            lock, users = self._locks.get(name) or (anyio.Lock(fast_acquire=True), 0)
            self._locks[name] = (lock, users + 1)
        held = 0
        try:
            for name in wanted:
                await self._locks[name][0].acquire()
                held += 1
            yield
        finally:
            for at, name in enumerate(wanted):
                lock, users = self._locks.pop(name)
                if at < held:
                    lock.release()
                if users > 1:
                    self._locks[name] = (lock, users - 1)
