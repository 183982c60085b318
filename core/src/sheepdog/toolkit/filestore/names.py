"""Tracks the directory changes that are not durable yet, and flushes the directories that they need."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TypeAlias

from sheepdog.contracts.store import ShardKey

Renamed: TypeAlias = str | ShardKey
"""A directory in which names were made, changed or removed, or a shard whose name was exchanged with another one."""


class Unflushed:
    """The unflushed directory changes of one store. Thread-safe."""

    def __init__(self, flush: Callable[[str], None]) -> None:
        """:param flush: makes the names in a directory durable."""
        self._flush = flush
        self._lock = threading.Lock()
        self._serial = itertools.count(1)
        self._noted: dict[Renamed, int] = {}  # the number of the last change
        self._changing: str | None = None

    def __bool__(self) -> bool:
        return bool(self._noted)

    def __contains__(self, what: Renamed) -> bool:
        return what in self._noted

    def note(self, what: Iterable[Renamed]) -> None:
        """Records that these have changed."""
        with self._lock:
            self._noted.update(dict.fromkeys(what, next(self._serial)))

    @contextmanager
    def changing(self, directory: str) -> Iterator[None]:
        """Keeps the directory dirty during the block, as others may use a new name at once. One thread at a time."""
        self._changing = directory
        self.note((directory,))
        try:
            yield
        finally:
            self.note((directory,))
            self._changing = None

    def flush(self, wanted: Mapping[Renamed, Iterable[str]]) -> None:
        """Makes all changes of these entries so far durable. It costs nothing if there are none.

        An entry stays until its flush has ended, because another thread whose change it covers must wait for that too.

        :param wanted: each entry, with the directories whose flush makes it durable.
        """
        changes = {what: self._noted[what] for what in wanted if what in self._noted}
        for directory in sorted({directory for what in changes for directory in wanted[what]}):
            self._flush(directory)
        with self._lock:
            for what, change in changes.items():
                if self._noted.get(what) == change and what != self._changing:
                    del self._noted[what]
