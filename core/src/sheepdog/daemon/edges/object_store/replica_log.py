"""Adds the small changes of replicas to the small-write log, for a store without a log of its own.

A small write is made in the page cache and then logged, and is durable when its entry is. That costs one flush for all
that are waiting, instead of one for each object. A larger write bypasses the log, which means that the replica
itself is flushed. If the log has earlier changes of that replica, an entry cancels their replay after the flush.
Replicas are not logged with ``-n``, nor if a disk is on another file system than the log.

An object's mark (``recovery.records.notes``) must be durable before its change is, or the replicas could stay different
after a power loss. The data path flushes the marks before each commit, and this log before each flush of replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.contracts.store_interfaces import ChecksummedStore
from sheepdog.daemon.data.storage.small_writes import COPY_BYTES_MAX, REDO_BYTES_MAX, SmallWriteLog, UndoLog
from sheepdog.daemon.edges.object_store.adapter import ReplicaLog
from sheepdog.model.journal_entry import JournalKind


class SmallWrites(ReplicaLog, UndoLog):
    """Logs the changes of erasure-coded shards, and small changes of replicas."""

    def __init__(self, checked: ChecksummedStore, log: SmallWriteLog, *, is_thin: Callable[[], bool]) -> None:
        """:param is_thin: as in ``Abilities``, for the store below at that time."""
        UndoLog.__init__(self, checked, log)
        self._is_thin = is_thin
        self._flush_marks: Callable[[], None] = lambda: None

    def cover_marks(self, flush_marks: Callable[[], None]) -> None:
        self._flush_marks = flush_marks

    def count_unlogged(self, keys: Sequence[ShardKey]) -> int:
        journal = self._log.made if self._log.of_copies else None
        return len(keys) if journal is None or journal.failed else len(self._past_log.keys() & keys)

    def _logs(self, key: ShardKey) -> bool:
        return self._log.of_copies if key.index == REPLICA else self._log.synced

    def _flush(self, keys: Iterable[ShardKey]) -> None:
        self._flush_marks()
        super()._flush(keys)

    def _entered(self, key: ShardKey, entry: int, *, durable: bool) -> None:
        """:param entry: the number of the change in the log, 0 if it has none."""
        if not entry:
            self._note_past(key)
        if durable:
            self.sync((key,))

    def _recreate(self, key: ShardKey, make: Callable[..., None], *, durable: bool) -> None:
        with self.making((key,)):
            # The commit of another shard can make a thin one durable at any moment.
            if key.index != REPLICA or self._is_thin():
                self._void(key, gone=True)
            make(durable=durable)
            if key.index == REPLICA and not durable:
                self._note_past(key)
            self._forget_copy(key)

    def _forget_copy(self, key: ShardKey) -> None:
        """Cancels the entries of a replica that has been replaced or removed.

        Not earlier: until then, the log may have the only copy of acknowledged changes.
        """
        journal = self._log.made
        if key.index == REPLICA and journal is not None and journal.mentions(key):
            journal.forget(key)
            journal.commit()

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        if key.index != REPLICA:
            self._void(key)
            self._checked.write(key, data, offset_bytes=offset_bytes, durable=durable)
            return
        journal = self._log.get(for_copies=True) if self._log.of_copies else None
        logged = journal is not None and journal.mentions(key)
        if journal is not None and len(data) <= (REDO_BYTES_MAX if logged else COPY_BYTES_MAX):
            # Bypassing the log after logged changes would cost a flush of the replica, and an entry to cancel them.
            self._checked.write(key, data, offset_bytes=offset_bytes, durable=False)
            self._entered(key, journal.add(JournalKind.STORE, key, bytes(data), offset=offset_bytes), durable=durable)
            return
        self._checked.write(key, data, offset_bytes=offset_bytes, durable=durable and not logged)
        self._changed_past(key, logged=logged, durable=durable)

    def _changed_past(self, key: ShardKey, *, logged: bool, durable: bool) -> None:
        """Follows a change of a replica that is not logged. :param logged: the log has older changes of it."""
        if logged:
            self._flush_marks()
            self._checked.sync((key,))  # includes the logged changes, which must not be replayed over these bytes
            self._forget_copy(key)
        elif not durable:
            self._note_past(key)

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        journal = self._log.made
        logged = key.index == REPLICA and journal is not None and journal.mentions(key)
        if key.index != REPLICA:
            self._void(key)
        self._checked.discard(key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=durable and not logged)
        if key.index == REPLICA:
            self._changed_past(key, logged=logged, durable=durable)

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        if key[1] != REPLICA:
            if ready := self._checked.ready(key):
                self.write(key, data, offset_bytes=offset_bytes, durable=False)
            return ready
        if not self._log.of_copies:
            return self._checked.try_write(key, data, offset_bytes=offset_bytes)
        journal = self._log.made
        if len(data) > REDO_BYTES_MAX or not self._checked.try_write(key, data, offset_bytes=offset_bytes):
            return False
        if not (
            journal is not None
            and (len(data) <= COPY_BYTES_MAX or journal.mentions(key))
            and journal.add(JournalKind.STORE, key, bytes(data), offset=offset_bytes)  # the caller reuses it
        ):
            self._note_past(key)  # the next ``sync`` flushes it, and creates the log
        return True

    def remove(self, key: ShardKey) -> None:
        super().remove(key)
        if key.index == REPLICA:
            self._note_past(key)
        self._forget_copy(key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        super().remove_many(keys)
        replicas = [key for key in keys if key.index == REPLICA]
        for key in replicas:
            self._note_past(key)
        if (journal := self._log.made) is not None and not journal.failed:
            self._forget(journal, journal.mentioned(replicas))

    def sync(self, keys: Iterable[ShardKey]) -> None:
        log = self._log
        if not log.of_copies:
            self._flush_marks()
            self._checked.sync(keys)
            return
        changes = {key: self._past_log.get(key) for key in keys}
        past = [key for key, change in changes.items() if change is not None or key.index != REPLICA]
        journal = log.get(for_copies=True)
        if journal is None or not journal.commit():
            past = list(changes)
        if past:
            self._flush_marks()
            self._checked.sync(past)
            self._flushed(changes)
