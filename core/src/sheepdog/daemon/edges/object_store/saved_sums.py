"""The saved checksums of idle shards: in the engine if it has ``ChecksumRecords``, and otherwise in files.

Such an engine's shards can still have files: those that an earlier release wrote, and those for which the engine had no
place. Both forms have the same content and follow the same order of drops and flushes, so a shard may have either or
both at any moment. ``migrate`` moves the files into the engine in the background.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from itertools import islice

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.contracts.store_interfaces import ChecksumRecords
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles, Saved, pack_saved, unpack_saved
from sheepdog.errors import ObjectNotFound, StoreError

MIGRATED_MAX = 8192  # files in one call, which takes a second or two


class SavedSums:
    """The saved checksums of one store. Its methods are those of ``ChecksumFiles``, and as thread-safe."""

    def __init__(self, files: ChecksumFiles, engine: ObjectStore) -> None:
        self._files = files
        self._engine = engine if isinstance(engine, ChecksumRecords) else None
        self._unvisited: Iterator[tuple[ShardKey, int | None]] = iter(())
        self.durable, self.started_ns = files.durable, files.started_ns
        self.renew, self.drop_stale = files.renew, files.drop_stale
        self.unreadable = files.unreadable
        self.renaming: set[ShardKey] = set()
        """The shards that are being marked stale or revived. Their files have the new name before they do."""

    @property
    def _has_files(self) -> bool:
        return self._engine is None or self._files.in_use

    def load(self, key: ShardKey, epoch: int | None = None) -> Saved | None:
        # The file first: a migration saves the record before it removes the file.
        found = self._files.load(key, epoch) if self._has_files else None
        if found is None and self._engine is not None:
            return unpack_saved(self._engine.load_checksums(key, epoch), key, self._files.generation)
        return found

    def save(self, key: ShardKey, what: Saved, epoch: int | None = None, *, is_stale: bool = False) -> bool:
        """:param epoch: the live shard is about to become the stale version of this epoch, or ``is_stale`` by now."""
        with suppress(StoreError):
            if self._save_record(key, what, epoch if is_stale else None):
                return True
        if not (saved := self._files.save(key, what, epoch)):
            self._files.drop(key, epoch)  # it may be written in part
        return saved

    def save_all(self, shards: Mapping[ShardKey, Saved]) -> set[ShardKey]:
        """As ``save`` for live shards, with one transaction if the engine can. Returns those that are saved."""
        saved: set[ShardKey] = set()
        with suppress(StoreError):
            if self._engine is not None:
                saved = self._engine.save_many_checksums({key: self._record(key, what) for key, what in shards.items()})
        return {key for key, what in shards.items() if key in saved or self.save(key, what)}

    def _save_record(self, key: ShardKey, what: Saved, epoch: int | None) -> bool:
        return self._engine is not None and self._engine.save_checksums(key, epoch, self._record(key, what))

    def _record(self, key: ShardKey, what: Saved) -> bytes:
        return pack_saved(what, key, self._files.generation)

    def drop(self, key: ShardKey, epoch: int | None = None) -> None:
        if self._has_files:
            self._files.drop(key, epoch)
        if self._engine is not None:
            self._engine.drop_checksums(key, epoch)

    def removing(self, keys: Iterable[ShardKey]) -> None:
        """Drops the files of live shards that are about to be removed. The engine removes their records itself."""
        for key in keys if self._has_files else ():
            self._files.drop(key)

    def move(self, key: ShardKey, source: int | None, target: int | None) -> None:
        if self._has_files:
            self._files.move(key, source, target)

    def flush(self) -> None:
        self._files.flush()
        if self._engine is not None:
            self._engine.flush_checksums()

    def migrate(self, lock: AbstractContextManager[object]) -> None:
        """Moves some files into the engine. One call may run at a time.

        :param lock: the one under which other threads save checksums, and drop them before a change.
        """
        engine, files = self._engine, self._files
        if engine is None or not files.in_use:
            return
        versions = list(islice(self._unvisited, MIGRATED_MAX))
        if not versions:
            self._unvisited = files.versions()
            versions = list(islice(self._unvisited, MIGRATED_MAX))
        copied = []
        for key, epoch in versions:
            with lock:
                if key in self.renaming:
                    continue
                found = files.load(key, epoch)
                if found is not None and self._save_record(key, found, epoch):
                    copied.append((key, epoch, found))
                elif found is None or not _exists(engine, key, epoch):
                    files.drop(key, epoch)
        engine.flush_checksums(saved=True)
        for key, epoch, found in copied:
            with lock:
                if key not in self.renaming and files.load(key, epoch) == found:
                    files.drop(key, epoch)
        if len(versions) < MIGRATED_MAX:
            with lock:
                files.end_if_unused()


def _exists(engine: ObjectStore, key: ShardKey, epoch: int | None) -> bool:
    with suppress(ObjectNotFound):
        return engine.exists(key) if epoch is None else engine.stale_size(key, epoch) >= 0
    return False
