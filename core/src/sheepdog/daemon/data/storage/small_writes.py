"""The small-write log, in which a node without ``-j`` keeps the undo records of its erasure-coded shards.

A change in place needs the old content, so that it can be rolled back. A small change is logged with its old and new
bytes, in one sequential write for all that are waiting. The shard itself is flushed when a file of the log is full. For
a large change the old bytes are logged, and then the shard is written and flushed. With ``-n`` nothing is flushed, and
the entries lie in the page cache, which outlives the process.

The files are ``strip_log0`` and ``strip_log1`` in the base directory. They are created at the first such change, and
removed at a clean stop unless a rollback is still due. Replacing a shard, removing it or marking it stale cancels the
replay of its entries. A store without a log of its own also uses them for replicas (``edges.object_store``).
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import REPLICA, Buffer, ObjectStore, ShardKey
from sheepdog.contracts.store_interfaces import ChecksummedStore
from sheepdog.daemon.data.storage import journal_files
from sheepdog.daemon.data.storage.journal import DEFAULT_SHIFT, Journal, WriteOut
from sheepdog.daemon.data.storage.journal_files import SMALL_WRITES, Left, file_paths, left_journal
from sheepdog.daemon.data.storage.log_ends import LogEnds
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record, UndoMemory
from sheepdog.daemon.data.storage.write_log import CodedLog, ReplicaChanges, WrappedIncoming
from sheepdog.errors import ConfigError, StoreError
from sheepdog.model.journal_entry import JournalKind, entry_bytes
from sheepdog.toolkit.directories import path_exists

logger = logging.getLogger(__name__)

LOG_BYTES = 64 << 20  # both files
ROOM_BYTES = 1 << 30  # must be free to create a log that only replicas need
REDO_BYTES_MAX = 64 << 10  # of one shard's change; above this, flushing the shard costs less than writing it twice
COPY_BYTES_MAX = 16 << 10  # of a write to a replica; above this, a group commit of the replicas costs less
INLINE_BYTES_MAX = 64 << 10


class SmallWriteLog:
    """The journal for erasure-coded shards and small writes, which is created at its first use. Thread-safe."""

    def __init__(self, directory: str, *, synced: bool, size_bytes: int = LOG_BYTES) -> None:
        """:param synced: entries survive power loss, and not only the end of the process."""
        self._directory = directory
        self.synced = synced
        self.of_copies = synced
        """Whether small writes to replicas are logged too, for a store without a log of its own."""
        self._size_bytes = size_bytes
        self._lock = threading.Lock()
        self._made: Journal | None = None
        self._given_up = False
        self._scarce: bool | None = None  # whether space is short; None until it is checked
        self._flush: Callable[[Iterable[ShardKey]], None] = _flush_nothing
        self._write_out: WriteOut | None = None
        self.left = Left()
        self.ends = LogEnds(directory, SMALL_WRITES)

    def replay(
        self, store: ObjectStore, *, block_size_shift: int, sparse: bool = False, needs_all_disks: bool = False
    ) -> None:
        """Replays the log that a crash has left into the store, and fills ``left``.

        :raises ConfigError: it cannot be read, or there is no space.
        """
        self.left, shift = Left(), block_size_shift or DEFAULT_SHIFT
        journal_files.replay(
            self._directory, store, block_size_shift=shift, name=SMALL_WRITES, left=self.left, ends=self.ends,
            sparse=sparse, needs_all_disks=needs_all_disks,
        )  # fmt: skip

    def begin(self, left: Left | None = None) -> None:
        """Creates the log at once if an old one or undo state is left. ``left`` has that state from a journal.

        :raises ConfigError: there is no space.
        """
        if left is not None:
            self.left.undo = left.undo
        if self._made is None and (
            left_journal(self._directory, SMALL_WRITES) or self.left.undo.marks or self.left.undo.missed
        ):
            self._made = self._make()

    def give_up(self) -> None:
        """Renames a crashed run's log, which is outdated because another program has used the store since."""
        for path in file_paths(self._directory, SMALL_WRITES):
            if path_exists(path):
                os.rename(path, f"{path}.unused")
                logger.warning("another program has used %s since %s was written; renamed it to %s.unused",
                               self._directory, path, path)  # fmt: skip

    def remove(self) -> None:
        """Removes the files, after a journal has taken over their undo state."""
        self.ends.emptying((0, 1), self.left.number)
        journal_files.remove_replayed(self._directory, SMALL_WRITES, self.left)
        self.ends.closed()

    def _make(self) -> Journal:
        made = Journal(
            self._directory, self._size_bytes, name=SMALL_WRITES, synced=self.synced, left=self.left, ends=self.ends
        )
        made.serve(self._flush, self._write_out)
        return made

    def _cramped(self) -> bool:
        """Whether space is too short to log the writes to replicas, which do not depend on the log."""
        if self._scarce is None:
            status = os.statvfs(self._directory)
            self._scarce = status.f_bavail * status.f_frsize < ROOM_BYTES
            if self._scarce:
                logger.info("%s has less than 1 GiB of space: small writes flush the objects", self._directory)
        return self._scarce

    def serve(self, flush_store: Callable[[Iterable[ShardKey]], None], write_out: WriteOut | None = None) -> None:
        """Sets ``flush_store``, which makes the given shards durable. A log that is not synced never calls it."""
        self._flush, self._write_out = (flush_store, write_out) if self.synced else (_flush_nothing, None)
        if self._made is not None:
            self._made.serve(self._flush, self._write_out)

    def undo(self) -> UndoMemory:
        """The undo state of the erasure-coded shards."""
        return self.left.undo if self._made is None else self._made.undo()

    @property
    def made(self) -> Journal | None:
        """The journal if there is one already."""
        return self._made

    def get(self, *, for_copies: bool = False) -> Journal | None:
        """The journal; ``None`` if it cannot be created, or if only replicas need it and space is short."""
        with self._lock:
            if self._made is None and not self._given_up and not (for_copies and self._cramped()):
                try:
                    self._made = self._make()
                except ConfigError as error:
                    logger.error("%s; without a log, shard writes cannot be rolled back after a crash", error)
                    self._given_up = True
            return self._made

    def abandon(self) -> Journal | None:
        """Returns the journal, if there is one. None is created any more."""
        with self._lock:
            self._given_up = True
            return self._made

    def finish(self, *, keeps_marks: bool = False) -> None:
        """See ``Journal.finish``."""
        if self._made is not None:
            self._made.finish(keeps_marks=keeps_marks)


class UndoLog(CodedLog):
    """Logs the changes of erasure-coded shards, and passes those of replicas on to the store."""

    def __init__(self, checked: ChecksummedStore, log: SmallWriteLog) -> None:
        super().__init__(checked, log)
        self._log = log

    @property
    def replicas(self) -> ReplicaChanges:
        return self._checked

    def _logs(self, key: ShardKey) -> bool:
        return key.index != REPLICA and self._log.synced

    def _void(self, key: ShardKey, *, gone: bool = False) -> None:
        self.void_all((key,), gone=gone)

    def void_all(self, keys: Sequence[ShardKey], *, gone: bool = False) -> None:
        journal = self._log.made
        if journal is None or journal.failed or not keys:
            return
        dropped = [journal.drop_undo(key) for key in keys] if gone else []
        logged = journal.mentioned(keys)
        if logged and self._log.synced:
            self._sync_logged(logged)
        self._forget(journal, logged, commit=any(dropped))

    @staticmethod
    def _forget(journal: Journal, keys: Sequence[ShardKey], *, commit: bool = False) -> None:
        for key in keys:
            journal.forget(key)
        if keys or commit:
            journal.commit()

    # ---- changes

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        make = partial(self._checked.create, key, data, offset_bytes=offset_bytes, size_bytes=size_bytes, sparse=sparse)
        self._recreate(key, make, durable=durable)

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        inner = self._checked.receive(key, size_bytes, sparse=sparse)
        return WrappedIncoming(inner, partial(self._recreate, key, inner.finish))

    def _recreate(self, key: ShardKey, make: Callable[..., None], *, durable: bool) -> None:
        with self.making((key,)):
            if key.index != REPLICA:
                self._void(key, gone=True)
            make(durable=durable)

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        if key.index != REPLICA:
            self._void(key)
        self._checked.write(key, data, offset_bytes=offset_bytes, durable=durable)

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        if key[1] != REPLICA and (journal := self._log.made) is not None and journal.mentions(key):
            return False  # cancelling its entries takes a flush
        return self._checked.try_write(key, data, offset_bytes=offset_bytes)

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        if key.index != REPLICA:
            self._void(key)
        self._checked.discard(key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=durable)

    def remove(self, key: ShardKey) -> None:
        if key.index != REPLICA:
            self._void(key, gone=True)
        self._checked.remove(key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        self.void_all([key for key in keys if key.index != REPLICA], gone=True)
        self._checked.remove_many(keys)

    def retire(self, key: ShardKey, epoch: int) -> None:
        self._void(key)
        self._checked.retire(key, epoch)

    def revive(self, key: ShardKey, epoch: int) -> None:
        self._void(key)
        self._revive(key, epoch)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        self._void(key)
        return self._checked.put_back(key, old, durable=durable)

    def wipe(self) -> None:
        self._checked.wipe()
        self._dirty.clear()
        self._past_log.clear()
        if self._log.made is not None:
            self._log.made.reset()

    def sync(self, keys: Iterable[ShardKey]) -> None:
        keys = tuple(keys)
        changes = {key: self._past_log.get(key) for key in keys} if self._past_log else {}
        self._checked.sync(keys)
        if changes:
            self._flushed(changes)

    # ---- erasure-coded shards

    def write_coded(self, changes: Sequence[CodedChange]) -> list[StoreError | None]:
        if self._log.get() is None:
            return [self._change(change, False) for change in changes]
        return super().write_coded(changes)

    def ready_for(self, changes: Sequence[CodedChange]) -> bool:
        journal = self._log.made
        if self._log.synced or journal is None:
            return False
        length = 0
        for change in changes:
            if not self._checked.ready(change.record.key):
                return False
            length += change.size_bytes
        # The entries have the old bytes, and a header and trailer each.
        return length <= INLINE_BYTES_MAX and journal.ready(length + len(changes) * entry_bytes(4096))

    def _before_unjournaled(self, key: ShardKey) -> int:
        if not (self._log.synced and self._journal.mentions(key)):
            return 0
        self._checked.sync([key])
        return self._journal.add(JournalKind.FORGET, key)

    def _redo(self, change: CodedChange) -> bool:
        return self._log.synced and change.size_bytes <= REDO_BYTES_MAX

    def _change(self, change: CodedChange, journaled: bool) -> StoreError | None:
        key = change.record.key
        try:
            self._apply(change, durable=self._log.synced and not journaled)
            if journaled and self._journal.failed:
                self._checked.sync([key])
        except StoreError as error:
            self._give_up(change)
            return error
        return None

    def _give_up(self, change: CodedChange) -> None:
        if self._log.made is not None:
            super()._give_up(change)
        elif change.staged is not None:
            self._checked.unstage(change.staged)

    def meet_primary(self, primary: int, low_water: int) -> None:
        if self._log.get() is not None:
            super().meet_primary(primary, low_water)

    def keep_change(self, oid: int, number: int, missed_in: int = 0) -> None:
        if self._log.get() is not None:
            super().keep_change(oid, number, missed_in)

    def rolled_back(self, oid: int, missed_in: int) -> None:
        if self._log.made is not None:
            super().rolled_back(oid, missed_in)

    def forget_missed(self, clean_epoch: int) -> None:
        if self._log.made is not None:
            super().forget_missed(clean_epoch)

    def doubt_change(self, record: Record) -> None:
        if self._log.made is not None:
            super().doubt_change(record)

    def drop_undo(self, key: ShardKey) -> None:
        if self._log.made is not None:
            super().drop_undo(key)

    def close(self) -> None:
        if self._log.made is None or self._log.made.gone:
            self._checked.release()
        self._checked.close()


def _flush_nothing(_: Iterable[ShardKey]) -> None:
    """Nothing is flushed."""
