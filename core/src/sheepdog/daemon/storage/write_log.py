"""The write log of the local store. ``journal`` has the rules of order.

``StripLog`` has what both kinds of log do for erasure-coded shards. ``JournaledWrites`` logs all changes (``-j``),
and ``small_writes`` only those that gain by it. Methods that ``ObjectStore`` has too keep its contract.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Protocol

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.contracts.store_interfaces import OrderedCommits
from sheepdog.daemon.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.storage.checksums import Checksums
from sheepdog.daemon.storage.journal import Journal, WriteOut
from sheepdog.daemon.storage.strip_memory import Record, StripChange, StripMemory
from sheepdog.daemon.storage.summed_incoming import WrappedIncoming
from sheepdog.errors import StoreError, StoreFull
from sheepdog.model.journal_entry import JournalKind, entry_bytes

PENDING_MAX = 1024  # uncommitted entries for which no request waits


class Log(Protocol):
    """A ``Journal``, or a ``SmallWriteLog`` that creates one when it is first needed."""

    synced: bool
    """Its entries survive power loss."""

    @property
    def made(self) -> Journal | None:
        """The journal, if there is one yet."""

    def strips(self) -> StripMemory:
        """The records of the last changes of erasure-coded shards."""

    def serve(self, flush_store: Callable[[Iterable[ShardKey]], None], write_out: WriteOut | None = None) -> None:
        """Sets ``flush_store``, which must make all applied changes of the given shards durable."""


class StripLog:
    """Changes erasure-coded shards so that the change can be rolled back, also after a crash."""

    def __init__(self, checked: Checksums | ObjectStore, engine: ObjectStore, journal: Log) -> None:
        self.use(checked, engine)
        self._given = journal
        # The shards with unflushed changes in place, each with a token of its last change. The token is set after the
        # change, because a flush that runs meanwhile may or may not include it.
        self._dirty: dict[ShardKey, object] = {}
        self._past_lock = threading.Lock()  # held briefly
        self._past_log: dict[ShardKey, object] = {}
        """The shards with changes that are neither logged nor flushed, each with a token of its last change."""
        self._making: set[ShardKey] = set()
        self._revived: dict[ShardKey, object] = {}
        """The tokens in ``_past_log`` that only stand for a revival, which ``sync_stale`` makes durable."""
        self.strips_left = journal.strips()  # as the start found them
        journal.serve(self._flush, self._write_out)

    def use(self, checked: Checksums | ObjectStore, engine: ObjectStore) -> None:
        """Applies changes to ``checked``: the checksums of this engine, or the engine itself."""
        self._checked = checked
        self._engine = engine
        self._commits = engine if isinstance(engine, OrderedCommits) else None

    @property
    def _journal(self) -> Journal:
        journal = self._given.made
        assert journal is not None, "the journal is used before it is made"
        return journal

    def _write_out(self, keys: Sequence[ShardKey], hurried: Callable[[], bool]) -> None:
        self._engine.write_out(keys, hurried)

    def _flush(self, keys: Iterable[ShardKey]) -> None:
        changes = {key: self._dirty.get(key) for key in keys}
        self._checked.sync(changes)
        for key, change in changes.items():
            # Not before the flush: an exchange must not take the old content for durable.
            if change is not None and self._dirty.get(key) is change:
                del self._dirty[key]

    def _leave(self, key: ShardKey) -> None:
        """Tells a replay to skip the earlier entries of the shard."""
        number = self._journal.add(JournalKind.FORGET, key)
        if number:
            self._journal.commit(number)

    # ---- changes past the log

    def _logs(self, key: ShardKey) -> bool:
        """Whether an entry can be all that makes a change of this shard durable."""
        return True

    def _note_past(self, key: ShardKey) -> None:
        """Records a change that is not logged. Called after it, because a flush meanwhile may not include it."""
        if self._logs(key):
            with self._past_lock:
                self._past_log[key] = object()

    @contextmanager
    def making(self, keys: Sequence[ShardKey]) -> Iterator[None]:
        """The caller creates these shards. They exist before they are logged or flushed, and may after an error."""
        self._making.update(keys)
        try:
            yield
        except BaseException:
            for key in keys:
                self._note_past(key)
            raise
        finally:
            self._making.difference_update(keys)

    def _revive(self, key: ShardKey, epoch: int) -> None:
        with self.making((key,)):
            self._checked.revive(key, epoch)
            with self._past_lock:
                if self._logs(key) and key not in self._past_log:
                    self._revived[key] = self._past_log[key] = object()

    def sync_stale(self) -> None:
        with self._past_lock:
            revived, self._revived = self._revived, {}
        self._engine.sync_stale()
        self._flushed(revived)

    def _flush_past(self, keys: Iterable[ShardKey]) -> None:
        """Flushes those that a crash could undo, because a replay skips the entries of a missing shard."""
        if self._past_log and (changes := {key: self._past_log.get(key) for key in keys if key in self._past_log}):
            self._checked.sync(changes)
            self._flushed(changes)

    def _flushed(self, changes: dict[ShardKey, object]) -> None:
        """:param changes: the tokens from before the flush, because another change may have come during it."""
        with self._past_lock:
            for key, change in changes.items():
                if change is not None and self._past_log.get(key) is change:
                    del self._past_log[key]

    # ---- erasure-coded shards

    def write_strips(self, changes: Sequence[StripChange]) -> list[StoreError | None]:
        """Applies the changes so that they can be rolled back after a crash, and returns the error of each, if any.

        They are as durable as after ``sync``.
        """
        assert len({change.record.key for change in changes}) == len(changes), "a batch has one change for a shard"
        journal = self._journal
        if (half := len(changes) // 2) and not journal.takes_together(changes):
            return self.write_strips(changes[:half]) + self.write_strips(changes[half:])
        self._flush_past(change.record.key for change in changes)
        redos = [change.staged is not None or self._redo(change) for change in changes]
        for change, redo in zip(changes, redos, strict=True):
            if not redo:
                self._before_unjournaled(change.record.key)
            elif change.staged is not None and self._given.synced and change.record.key in self._dirty:
                self._flush([change.record.key])  # the old content that is kept must survive a power loss
        numbers = journal.add_strips(changes, redos)
        freed = journal.freed()
        try:
            try:
                logged = any(numbers) and journal.commit(max(numbers))
            except StoreError as error:
                for change in changes:
                    self._give_up(change)
                journal.not_yet(freed)
                return [error] * len(changes)
            if freed:
                self._engine.release(freed)
            redone = [redo and bool(number) for redo, number in zip(redos, numbers, strict=True)]
            results = [self._change(change, redo and logged) for change, redo in zip(changes, redone, strict=True)]
            finished = [
                journal.finish_strip(change.record)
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

    def ready_for(self, changes: Sequence[StripChange]) -> bool:
        """Whether ``write_strips`` would return without waiting for a lock or a disk."""
        return False

    def _before_unjournaled(self, key: ShardKey) -> None:
        """Is called before a shard changes outside the journal, which must not replay older changes over it."""

    def _redo(self, change: StripChange) -> bool:
        """Whether the new bytes are journaled as well."""
        return True

    def _change(self, change: StripChange, journaled: bool) -> StoreError | None:
        key = change.record.key
        try:
            self._apply(change, durable=False)
            if not journaled or self._journal.failed:
                self._checked.sync([key])
                self._leave(key)
        except StoreError as error:
            self._give_up(change)
            return error
        return None

    def _apply(self, change: StripChange, *, durable: bool) -> None:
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

    def _give_up(self, change: StripChange) -> None:
        """Makes sure that a replay applies no part of a change that has failed."""
        key = change.record.key
        with suppress(StoreError):  # the earlier changes will not be replayed either
            self._checked.sync([key])
        self._journal.drop_strip(key)
        self._journal.add(JournalKind.FORGET, key)
        if change.staged is not None:
            self._checked.unstage(change.staged)

    def meet_primary(self, primary: int, low_water: int) -> None:
        """Records durably that this primary is about to send changes."""
        self._journal.meet_primary(primary, low_water)
        self._journal.commit()

    def keep_strip(self, oid: int, number: int) -> None:
        """Records durably that this change will not be rolled back."""
        self._journal.keep_strip(oid, number)
        self._journal.commit()

    def doubt_strip(self, record: Record) -> None:
        """Records durably that a rollback of the shard has begun."""
        self._journal.doubt_strip(record)
        self._journal.commit()

    def drop_strip(self, key: ShardKey) -> None:
        """Records durably that the last change of the shard has been rolled back, or a start would repeat that."""
        self._journal.drop_strip(key)
        self._journal.commit()


class JournaledWrites(StripLog):
    """Makes every change durable by an entry in the journal."""

    def _settle(self, number: int, key: ShardKey) -> None:
        """Makes the change with that entry durable: by the journal, or by a flush if the journal has failed."""
        self._flush_past((key,))
        if not number or not self._journal.commit(number):
            self._checked.sync([key])

    @property
    def makes_durable(self) -> bool:
        """Whether one append makes the changes of many shards durable."""
        return not self._journal.failed

    # ---- changes

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        checked, journal = self._checked, self._journal
        number = 0
        journal.drop_strip(key)
        if entry_bytes(len(data)) <= journal.entry_bytes_max:
            number = journal.add(
                JournalKind.STORE, key, data, offset=offset_bytes, create=True, size_bytes=size_bytes, applying=True
            )
        try:
            journaled = bool(number) and journal.commit(number)
            try:
                checked.create(
                    key, data, offset_bytes=offset_bytes, size_bytes=size_bytes, sparse=sparse, durable=not journaled
                )
            except BaseException:
                # Nothing has changed, so the entry must not take effect later.
                journal.applied(number)
                checked.sync([key])
                self._leave(key)
                raise
        finally:
            self._dirty[key] = object()
            journal.applied(number)
        if not journaled:
            self._leave(key)
        elif journal.failed:
            checked.sync([key])  # the journal has failed while the file was created

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        inner = self._checked.receive(key, size_bytes, sparse=sparse)
        return WrappedIncoming(inner, partial(self._received, key, inner))

    def _received(self, key: ShardKey, incoming: Incoming, *, durable: bool) -> None:
        """Flushes a shard that has arrived in chunks instead of logging it, and voids its older entries."""
        self._journal.drop_strip(key)
        try:
            with self.making((key,)):
                incoming.finish(durable=True)
        finally:
            self._dirty[key] = object()
        self._leave(key)

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        try:
            self._checked.write(key, data, offset_bytes=offset_bytes, durable=False)
        finally:
            self._dirty[key] = object()
        if entry_bytes(len(data)) > self._journal.entry_bytes_max:
            self._checked.sync([key])
            self._leave(key)
            return
        # The caller may reuse its buffer, so the journal needs a copy unless this call waits for the entry.
        lent = data if durable else bytes(data)
        number = self._journal.add(JournalKind.STORE, key, lent, offset=offset_bytes)
        if durable:
            self._settle(number, key)

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        try:
            self._checked.discard(key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=False)
        finally:
            self._dirty[key] = object()
        self._checked.sync([key])
        self._leave(key)

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        journal = self._journal
        if entry_bytes(len(data)) > journal.entry_bytes_max:
            return False
        try:
            if not self._checked.try_write(key, data, offset_bytes=offset_bytes):
                return False
        finally:
            self._dirty[key] = object()
        journal.add(JournalKind.STORE, key, bytes(data), offset=offset_bytes)
        return True

    def remove(self, key: ShardKey) -> None:
        self._checked.remove(key)
        self._journal.drop_strip(key)
        self._journal.add(JournalKind.REMOVE, key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        self._checked.remove_many(keys)
        for key in keys:
            self._journal.drop_strip(key)
            self._journal.add(JournalKind.REMOVE, key)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        self._checked.sync([key])
        self._leave(key)
        return self._checked.put_back(key, old, durable=True)

    def retire(self, key: ShardKey, epoch: int) -> None:
        self._set_apart(key, lambda: self._checked.retire(key, epoch))

    def revive(self, key: ShardKey, epoch: int) -> None:
        self._set_apart(key, lambda: self._revive(key, epoch))

    def _set_apart(self, key: ShardKey, change: Callable[[], None]) -> None:
        if not self._journal.mentions(key):
            change()
            return
        self._checked.sync([key])
        change()
        # This needs no commit: without the entry, a replay only restores what was there before.
        self._journal.add(JournalKind.FORGET, key)
        if self._journal.pending > PENDING_MAX:
            self._journal.commit()

    def wipe(self) -> None:
        self._checked.wipe()
        self._dirty.clear()
        self._past_log.clear()
        self._journal.reset()

    def sync(self, keys: Iterable[ShardKey]) -> None:
        keys = tuple(keys)
        self._flush_past(keys)
        if not self._journal.commit():
            self._checked.sync(keys)

    def close(self) -> None:
        if self._journal.gone:
            self._engine.release()  # no rollback is possible without the journal
        self._checked.close()
