"""Logs the changes of erasure-coded shards, so that they can be rolled back. ``journal`` has the rules of order.

``CodedLog`` is the base class of the logs in the base directory. ``small_writes`` logs only these changes, and
``edges.object_store`` adds those of replicas.
"""

from __future__ import annotations

import threading
from abc import abstractmethod
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from typing import Protocol

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.contracts.store_interfaces import ChecksummedStore, NewShard
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.data.storage.forwarding import ForwardingStore
from sheepdog.daemon.data.storage.journal import Journal, WriteOut
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record, UndoMemory
from sheepdog.errors import StoreError, StoreFull
from sheepdog.model.journal_entry import JournalKind


class Log(Protocol):
    """A ``Journal``, or a ``SmallWriteLog`` that creates one when it is first needed."""

    synced: bool
    """Its entries survive power loss."""

    @property
    def made(self) -> Journal | None:
        """The journal, if there is one yet."""

    def undo(self) -> UndoMemory:
        """The records of the last changes of erasure-coded shards."""

    def serve(self, flush_store: Callable[[Iterable[ShardKey]], None], write_out: WriteOut | None = None) -> None:
        """Sets ``flush_store``, which must make all applied changes of the given shards durable."""


class ReplicaChanges(Protocol):
    """The part of ``ChecksummedStore`` that a log has to answer itself if it logs replicas."""

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool: ...

    def try_create(self, key: ShardKey, data: Buffer, offset: int, size: int) -> bool: ...

    def try_share(self, key: ShardKey, source: ShardKey, size_bytes: int | None = None) -> bool: ...

    def create_batch(self, shards: Sequence[NewShard], verified: Set[ShardKey]) -> None: ...

    def cover_marks(self, flush_marks: Callable[[], None]) -> None: ...

    def by_disk(self, keys: Sequence[ShardKey]) -> list[Sequence[ShardKey]]: ...


class CodedLog(ForwardingStore):
    """Changes erasure-coded shards so that the change can be rolled back, also after a crash."""

    def __init__(self, checked: ChecksummedStore, journal: Log) -> None:
        self.use(checked)
        self._given = journal
        # The shards with unflushed changes in place, each with a token of its last change. The token is set after the
        # change, because a flush that runs meanwhile may or may not include it.
        self._dirty: dict[ShardKey, object] = {}
        self._past_lock = threading.Lock()  # held briefly
        self._past_log: dict[ShardKey, object] = {}
        """The shards with changes that are neither logged nor flushed, each with a token of its last change."""
        self._revived: dict[ShardKey, object] = {}
        """The tokens in ``_past_log`` of shards that were only revived, which ``sync_stale`` makes durable."""
        self.undo_left = journal.undo()  # as the start found them
        journal.serve(self._flush, self.write_out)

    def use(self, checked: ChecksummedStore) -> None:
        """Applies changes to this store."""
        self._inner = self._logged = self._checked = checked

    @property
    @abstractmethod
    def replicas(self) -> ReplicaChanges:
        """What takes the changes of replicas: the store below, unless this log has to know them."""

    def void_all(self, keys: Sequence[ShardKey], *, gone: bool = False) -> None:
        """Cancels the entries of many shards at once, if the next change of each would have to do that.

        :param gone: also drops their undo records, so that their last changes cannot be rolled back.
        """

    @property
    def _journal(self) -> Journal:
        journal = self._given.made
        assert journal is not None, "the journal is used before it is made"
        return journal

    def _flush(self, keys: Iterable[ShardKey]) -> None:
        changes = {key: self._dirty.get(key) for key in keys}
        self._sync_logged(changes)
        for key, change in changes.items():
            # Not before the flush: an exchange must not take the old content for durable.
            if change is not None and self._dirty.get(key) is change:
                del self._dirty[key]

    def _sync_logged(self, keys: Iterable[ShardKey]) -> None:
        """Makes the changes of these shards durable without their entries in this log."""
        self._checked.sync(keys)
        self._checked.confirm_synced()

    def _leave(self, key: ShardKey) -> None:
        """Tells a replay to skip the earlier entries of the shard."""
        number = self._journal.add(JournalKind.FORGET, key)
        if number:
            self._journal.commit(number)

    # ---- changes that bypass the log

    def _logs(self, key: ShardKey) -> bool:
        """Whether a change of this shard may be durable only through its log entry, without a flush of the shard."""
        return True

    def _note_past(self, key: ShardKey) -> None:
        """Records a change that is not logged. Called after it, because a flush meanwhile may not include it."""
        if self._logs(key):
            with self._past_lock:
                self._past_log[key] = object()

    @contextmanager
    def making(self, keys: Sequence[ShardKey]) -> Iterator[None]:
        """Wraps the creation of these shards. After an error it records that they may exist and be unflushed."""
        try:
            yield
        except BaseException:
            for key in keys:
                self._note_past(key)
            raise

    def _revive(self, key: ShardKey, epoch: int) -> None:
        with self.making((key,)):
            self._checked.revive(key, epoch)
            with self._past_lock:
                if self._logs(key) and key not in self._past_log:
                    self._revived[key] = self._past_log[key] = object()

    def sync_stale(self) -> None:
        with self._past_lock:
            revived, self._revived = self._revived, {}
        self._checked.sync_stale()
        self._flushed(revived)

    def _flush_past(self, keys: Iterable[ShardKey]) -> None:
        """Flushes those shards that have unlogged changes, because a replay skips the entries of a missing shard."""
        if self._past_log and (changes := {key: self._past_log.get(key) for key in keys if key in self._past_log}):
            self._checked.sync(changes)
            self._flushed(changes)

    def _flushed(self, changes: dict[ShardKey, object]) -> None:
        """Records that the unlogged changes of these shards are durable now.

        :param changes: the tokens from before the flush, because another change may have come during it.
        """
        with self._past_lock:
            for key, change in changes.items():
                if change is not None and self._past_log.get(key) is change:
                    del self._past_log[key]

    # ---- erasure-coded shards

    def write_coded(self, changes: Sequence[CodedChange]) -> list[StoreError | None]:
        """Applies the changes so that they can be rolled back after a crash, and returns the error of each, if any.

        They are as durable as after ``sync``.
        """
        assert len({change.record.key for change in changes}) == len(changes), "a batch has one change for a shard"
        journal = self._journal
        if (half := len(changes) // 2) and not journal.takes_together(changes):
            return self.write_coded(changes[:half]) + self.write_coded(changes[half:])
        self._flush_past(change.record.key for change in changes)
        redos = [change.staged is not None or self._redo(change) for change in changes]
        cancelled = 0  # a change that is too large for an entry of its own needs this one committed too
        for change, redo in zip(changes, redos, strict=True):
            if not redo:
                cancelled = self._before_unjournaled(change.record.key) or cancelled
            elif change.staged is not None and self._given.synced and change.record.key in self._dirty:
                self._flush([change.record.key])  # the old content that is kept must survive a power loss
        numbers = journal.add_coded(changes, redos)
        freed = journal.freed()
        try:
            try:
                logged = bool(last := max(cancelled, *numbers, 0)) and journal.commit(last)
            except StoreError as error:
                for change in changes:
                    self._give_up(change)
                journal.not_yet(freed)
                return [error] * len(changes)
            if freed:
                self._checked.release(freed)
            redone = [redo and bool(number) for redo, number in zip(redos, numbers, strict=True)]
            results = [self._change(change, redo and logged) for change, redo in zip(changes, redone, strict=True)]
            finished = [
                journal.finish_change(change.record)
                for change, number, redo, result in zip(changes, numbers, redone, results, strict=True)
                if number and not redo and result is None
            ]
            if any(finished):
                journal.applied(*numbers)  # the commit may have to wait until the file with these entries is emptied
                # The change counts as made only when this entry is durable, which it must be before the reply.
                journal.commit(max(finished))
            return results
        finally:
            journal.applied(*numbers)

    def ready_for(self, changes: Sequence[CodedChange]) -> bool:
        """Whether ``write_coded`` would return without waiting for a lock or a disk."""
        return False

    def _before_unjournaled(self, key: ShardKey) -> int:
        """Is called before a shard changes outside the journal, which must not replay older changes over it.

        Returns the number of an entry that the caller must commit first, or 0.
        """
        return 0

    def _redo(self, change: CodedChange) -> bool:
        """Whether the new bytes are journaled as well."""
        return True

    def _change(self, change: CodedChange, journaled: bool) -> StoreError | None:
        key = change.record.key
        try:
            self._apply(change, durable=False)
            if not journaled or self._journal.failed:
                self._sync_logged([key])
                self._leave(key)
        except StoreError as error:
            self._give_up(change)
            return error
        return None

    def _apply(self, change: CodedChange, *, durable: bool) -> None:
        if change.staged is not None:
            self._checked.exchange(change.staged)
            if durable:
                self._checked.sync([change.record.key])
            return
        try:
            for offset, data in change.pieces:
                if change.discards:
                    self._checked.discard(
                        change.record.key, offset_bytes=offset, length_bytes=len(data), durable=durable
                    )
                else:
                    self._checked.write(change.record.key, data, offset_bytes=offset, durable=durable)
        except StoreFull:
            self._restore(change.record)
            raise
        finally:
            if not durable:
                self._dirty[change.record.key] = object()

    def _restore(self, record: Record) -> None:
        """Restores the bytes that a change wrote before space ran out, because its record is about to be dropped.

        Only blocks that differ are written: the others may need space.
        """
        for offset, old in record.pieces:
            now = bytearray(len(old))
            with suppress(StoreError):
                self._checked.read_into(record.key, memoryview(now), offset_bytes=offset)
                for at in range(-(offset % BLOCK_BYTES), len(old), BLOCK_BYTES):
                    block = slice(max(at, 0), at + BLOCK_BYTES)
                    if now[block] != old[block]:
                        self._checked.write(record.key, old[block], offset_bytes=offset + block.start, durable=False)

    def _give_up(self, change: CodedChange) -> None:
        """Makes sure that a replay applies no part of a change that has failed, and loses no earlier one."""
        key = change.record.key
        try:
            self._checked.sync([key])
        except StoreError:
            if change.staged is None:  # an exchange begins only when the earlier changes are durable
                self._journal.doubt_change(change.record)
                return
        self._journal.drop_undo(key)
        self._journal.add(JournalKind.FORGET, key)
        if change.staged is not None:
            self._checked.unstage(change.staged)

    def meet_primary(self, primary: int, low_water: int) -> None:
        """Records durably that this primary is about to send changes."""
        self._journal.meet_primary(primary, low_water)
        self._journal.commit()

    def keep_change(self, oid: int, number: int, missed_in: int = 0) -> None:
        """Records durably that this change will not be rolled back, as in ``UndoMemory.keep``."""
        self._journal.keep_change(oid, number, missed_in)
        self._journal.commit()

    def rolled_back(self, oid: int, missed_in: int) -> None:
        """Records durably a rollback that a node has missed, as in ``UndoMemory.rolled_back``."""
        self._journal.rolled_back(oid, missed_in)
        self._journal.commit()

    def forget_missed(self, clean_epoch: int) -> None:
        """As ``UndoMemory.forget_missed``."""
        self._journal.forget_missed(clean_epoch)

    def doubt_change(self, record: Record) -> None:
        """Records durably that a rollback of the shard has begun."""
        self._journal.doubt_change(record)
        self._journal.commit()

    def drop_undo(self, key: ShardKey) -> None:
        """Records durably that the shard's last change is rolled back, so that a start does not repeat that."""
        self._journal.drop_undo(key)
        self._journal.commit()


class WrappedIncoming(Incoming):
    """Wraps ``inner``, but completes the shard with the given ``finish(durable=...)``."""

    def __init__(self, inner: Incoming, finish: Callable[..., None]) -> None:
        self.inner = inner
        self._finish = finish

    def write(self, data: Buffer, *, offset_bytes: int) -> None:
        self.inner.write(data, offset_bytes=offset_bytes)

    def write_summed(self, data: Buffer, sums: array[int]) -> None:
        self.inner.write_summed(data, sums)

    def write_with_checksums(self, data: Buffer, sums: array[int]) -> bool:
        return self.inner.write_with_checksums(data, sums)

    def take(self, source: ShardKey) -> bool:
        return self.inner.take(source)

    def finish(self, *, durable: bool) -> None:
        self._finish(durable=durable)

    def discard(self) -> None:
        self.inner.discard()
