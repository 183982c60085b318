"""The small-write log, which a node without ``-j`` uses for erasure-coded shards and for small changes of replicas.

*Erasure-coded shards.* A change in place needs the old content, so that it can be rolled back. A small change is logged
with its old and new bytes, in one sequential write for all that are waiting. The shard itself is flushed when a file of
the log is full. For a large change the old bytes are logged, and then the shard is written and flushed. With ``-n``
nothing is flushed, and the entries lie in the page cache, which outlives the process.

*Replicas.* A small write is made in the page cache and then logged, and is durable when its entry is. That costs one
flush for all that are waiting, instead of one for each object. With ``-n`` replicas are not logged. A larger write goes
*past* the log, which means that the replica itself is flushed. If the log has earlier changes of that replica, an entry
cancels their replay after the flush.

*New replicas in a thin cluster.* One with little data is logged like a write, and one that shares the blocks of a
snapshot is logged with the id of its source. Neither flushes a pack or commits the index. A replica that replaces one
with logged writes is logged first, and made then.

*Marks.* An object's mark (``recovery.notes``) must be durable before its change is, or the replicas could stay
different after a power loss. In a thin cluster the last entries of the log stand in for marks, and the start marks
their objects. So a commit of the log flushes the marks only once in ``TAIL_ENTRIES`` entries. A flush of the replicas
themselves always does.

The files are ``strip_log0`` and ``strip_log1`` in the base directory. They are created at the first such change, and
removed at a clean stop unless a rollback is still due. Replacing a shard, removing it or marking it stale cancels the
replay of its entries.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import REPLICA, Buffer, ObjectStore, ShardKey
from sheepdog.daemon.storage import journal_files
from sheepdog.daemon.storage.checksums import Checksums
from sheepdog.daemon.storage.journal import DEFAULT_SHIFT, Journal, WriteOut
from sheepdog.daemon.storage.journal_files import SMALL_WRITES, Left, file_paths, left_journal
from sheepdog.daemon.storage.log_ends import LogEnds
from sheepdog.daemon.storage.strip_memory import Record, StripChange, StripMemory
from sheepdog.daemon.storage.summed_incoming import WrappedIncoming
from sheepdog.daemon.storage.write_log import StripLog
from sheepdog.errors import ConfigError, StoreError
from sheepdog.model.journal_entry import JournalKind, entry_bytes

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
        """Whether small writes to replicas are logged too."""
        self._size_bytes = size_bytes
        self._lock = threading.Lock()
        self._made: Journal | None = None
        self._given_up = False
        self._scarce: bool | None = None  # whether space is short; None until it is checked
        self._flush: Callable[[Iterable[ShardKey]], None] = _flush_nothing
        self._write_out: WriteOut | None = None
        self.flush_marks: Callable[[], None] = lambda: None
        self.left = Left()
        self.ends = LogEnds(directory, SMALL_WRITES)

    def replay(self, store: ObjectStore, *, block_size_shift: int, sparse: bool = False) -> None:
        """Replays the log that a crash has left into the store, and fills ``left``.

        :raises ConfigError: it cannot be read, or there is no space.
        """
        self.left, shift = Left(), block_size_shift or DEFAULT_SHIFT
        journal_files.replay(
            self._directory, store, block_size_shift=shift, name=SMALL_WRITES, left=self.left, ends=self.ends,
            sparse=sparse,
        )  # fmt: skip

    def begin(self, left: Left | None = None) -> None:
        """Creates the log at once if an old one or undo state is left. ``left`` has that state from a journal.

        :raises ConfigError: there is no space.
        """
        if left is not None:
            self.left.strips = left.strips
        if self._made is None and (left_journal(self._directory, SMALL_WRITES) or self.left.strips.marks):
            self._made = self._make()

    def give_up(self) -> None:
        """Renames a crashed run's log, which is outdated because another program has used the store since."""
        for path in file_paths(self._directory, SMALL_WRITES):
            if os.path.exists(path):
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
            self._directory, self._size_bytes, name=SMALL_WRITES, synced=self.synced, left=self.left,
            flush_marks=lambda: self.flush_marks(), ends=self.ends,
        )  # fmt: skip
        made.serve(self._flush, self._write_out)
        return made

    def _cramped(self) -> bool:
        """Whether space is too short for a log of replicas, which can do without one."""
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

    def strips(self) -> StripMemory:
        """The undo state of the erasure-coded shards."""
        return self.left.strips if self._made is None else self._made.strips()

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

    def finish(self) -> None:
        """See ``Journal.finish``."""
        if self._made is not None:
            self._made.finish()


class SmallWrites(StripLog):
    """Logs the changes of erasure-coded shards, and small changes of replicas."""

    def __init__(self, checked: Checksums | ObjectStore, engine: ObjectStore, log: SmallWriteLog) -> None:
        super().__init__(checked, engine, log)
        self._log = log

    @property
    def logs_replicas(self) -> bool:
        """Whether writes to replicas are logged. If not, a caller may pass them straight to the checksums."""
        return self._log.of_copies

    def count_unlogged(self, keys: Sequence[ShardKey]) -> int:
        """How many of these replicas have changes that only a flush of their own makes durable."""
        return len(self._past_log.keys() & keys)

    def flush_marks_with(self, flush_marks: Callable[[], None]) -> None:
        """``sync`` calls this whenever the log cannot stand in for the marks."""
        self._log.flush_marks = flush_marks

    def _flush(self, keys: Iterable[ShardKey]) -> None:
        self._log.flush_marks()  # the entries that stood in for them are about to go
        super()._flush(keys)

    def _void(self, key: ShardKey, *, gone: bool = False) -> None:
        self.void_all((key,), gone=gone)

    def void_all(self, keys: Sequence[ShardKey], *, gone: bool = False) -> None:
        """Makes sure that no earlier entry of these shards is replayed over their next change.

        :param gone: their last changes cannot be rolled back any more either.
        """
        journal = self._log.made
        if journal is None or journal.failed:
            return
        dropped = [journal.drop_strip(key) for key in keys] if gone else []
        logged = journal.mentioned(keys)
        if logged and self._log.synced:
            self._checked.sync(logged)
        _forget(journal, logged, commit=any(dropped))

    def _survives(self, source: ShardKey) -> bool:
        """Whether a replay would find the replica as it is now, which an entry that shares its blocks relies on."""
        return source not in self._making and source not in self._past_log  # in this order: see ``making``

    # ---- changes

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        with self.making((key,)):
            self._create(key, data, offset_bytes, size_bytes, sparse=sparse, durable=durable)

    def _create(
        self, key: ShardKey, data: Buffer, offset_bytes: int, size_bytes: int, *, sparse: bool, durable: bool
    ) -> None:
        make = partial(self._checked.create, key, data, offset_bytes=offset_bytes, size_bytes=size_bytes, sparse=sparse)
        journal = self._journal_for_new(key) if sparse and len(data) <= COPY_BYTES_MAX else None
        if journal is None:
            self._make_anew(key, make, durable=durable)
            return
        add = partial(
            journal.add, JournalKind.STORE, key, bytes(data), offset=offset_bytes, create=True, size_bytes=size_bytes
        )
        if not journal.patches(key):
            make(durable=False)
            self._logged(key, add(), durable=durable)
            return
        # Any commit of the index can make the new replica durable, and a replay must not end with older changes of it.
        entry = add(applying=True)
        try:
            journal.commit(entry)
            make(durable=False)
        except StoreError:
            journal.applied(entry)
            self._void(key)  # the entry must not take effect later
            raise
        finally:
            journal.applied(entry)
        self._logged(key, entry, durable=durable)

    def try_create(self, checksums: Checksums, key: ShardKey, data: Buffer, offset: int, size: int) -> bool:
        """As ``Checksums.try_create``. The creation is logged."""
        journal = self._log.made if len(data) <= COPY_BYTES_MAX and self._logs_new(key) else None
        if journal is None or journal.patches(key):
            return False
        if not checksums.try_create(key, data, offset, size):
            return False
        if not journal.add(JournalKind.STORE, key, bytes(data), offset=offset, create=True, size_bytes=size):
            self._note_past(key)
        return True

    def try_share(self, checksums: Checksums, key: ShardKey, source: ShardKey, size: int, summary: int) -> bool:
        """As ``Checksums.try_share``. The creation is logged."""
        journal = self._log.made if self._survives(source) and self._logs_new(key) else None
        if journal is None or journal.mentions(key):
            return False
        if not checksums.try_share(key, source, size, summary):
            return False
        if not journal.add(JournalKind.SHARE, key, offset=source[0]):
            self._note_past(key)
        return True

    def _logs_new(self, key: ShardKey) -> bool:
        return self._commits is not None and self._log.of_copies and key.index == REPLICA

    def _journal_for_new(self, key: ShardKey) -> Journal | None:
        """The log, if it can make the creation of this shard durable."""
        return self._log.get(for_copies=True) if self._logs_new(key) else None

    def _logged(self, key: ShardKey, entry: int, *, durable: bool) -> None:
        """:param entry: the number of the change in the log, 0 if it has none."""
        if not entry:
            self._note_past(key)
        if durable:
            self.sync((key,))

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        @self.making((key,))
        def finish(*, durable: bool) -> None:
            source, engine = incoming.source, self._commits
            journal = None if source is None else self._journal_for_new(key)
            if (
                journal is None
                or source is None
                or not (engine and engine.can_share(key, source) and engine.is_new(key))
            ):
                self._make_anew(key, incoming.inner.finish, durable=durable)
                return
            self._void(key)
            incoming.inner.finish(durable=False)
            entry = journal.add(JournalKind.SHARE, key, offset=source.oid) if self._survives(source) else 0
            self._logged(key, entry, durable=durable)

        incoming = WrappedIncoming(self._checked.receive(key, size_bytes, sparse=sparse), finish)
        return incoming

    def _make_anew(self, key: ShardKey, make: Callable[..., None], *, durable: bool) -> None:
        if (
            key.index != REPLICA or self._commits is not None
        ):  # the commit of another shard can make a thin one durable at any moment
            self._void(key, gone=True)
        make(durable=durable)
        if key.index == REPLICA and not durable:
            self._note_past(key)
        self._forget_copy(key)

    def _logs(self, key: ShardKey) -> bool:
        return self._log.of_copies if key.index == REPLICA else self._log.synced

    def _forget_copy(self, key: ShardKey) -> None:
        """Voids the entries of a replica that has been replaced or removed.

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
            self._logged(key, journal.add(JournalKind.STORE, key, bytes(data), offset=offset_bytes), durable=durable)
            return
        self._checked.write(key, data, offset_bytes=offset_bytes, durable=durable and not logged)
        self._changed_past(key, logged=logged, durable=durable)

    def _changed_past(self, key: ShardKey, *, logged: bool, durable: bool) -> None:
        """Follows a change of a replica that is not logged. :param logged: the log has older changes of it."""
        if logged:
            self._log.flush_marks()  # no entry stands in for the mark of this change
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
        journal = self._log.made
        # A replay takes a missing replica for one that is yet to be shared, but its source may have changed by now.
        if key.index != REPLICA or (self._commits is not None and journal is not None and journal.patches(key)):
            self._void(key, gone=True)
        self._checked.remove(key)
        if key.index == REPLICA:
            self._note_past(key)
        self._forget_copy(key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        """Takes the steps of ``remove``, each with one flush or one append for all shards."""
        journal, after = self._log.made, set[ShardKey]()
        if journal is not None and not journal.failed:
            logged, thin = journal.mentioned(keys), self._commits is not None
            before = [key for key in logged if key.index != REPLICA or (thin and journal.patches(key))]
            after = set(logged).difference(before)
            dropped = [journal.drop_strip(key) for key in keys if key.index != REPLICA]
            if before and self._log.synced:
                self._checked.sync(before)
            _forget(journal, before, commit=any(dropped))
        self._checked.remove_many(keys)
        if self._log.of_copies:
            with self._past_lock:
                self._past_log.update((key, object()) for key in keys if key.index == REPLICA)
        if journal is not None:
            _forget(journal, sorted(after))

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
        log = self._log
        if not log.of_copies:
            log.flush_marks()
            self._checked.sync(keys)
            return
        changes = {key: self._past_log.get(key) for key in keys}
        past = [key for key, change in changes.items() if change is not None or key.index != REPLICA]
        journal = log.get(for_copies=True)
        if journal is None or not journal.commit():
            past = list(changes)
        if past:
            log.flush_marks()
            self._checked.sync(past)
            self._flushed(changes)

    @property
    def makes_durable(self) -> bool:
        """Whether one append makes the changes of many shards durable."""
        journal = self._log.made if self._log.of_copies else None
        return journal is not None and not journal.failed

    # ---- erasure-coded shards

    def write_strips(self, changes: Sequence[StripChange]) -> list[StoreError | None]:
        if self._log.get() is None:
            return [self._change(change, False) for change in changes]
        return super().write_strips(changes)

    def ready_for(self, changes: Sequence[StripChange]) -> bool:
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

    def _before_unjournaled(self, key: ShardKey) -> None:
        if self._log.synced and self._journal.mentions(key):
            self._checked.sync([key])
            self._journal.add(JournalKind.FORGET, key)  # is committed together with the undo entry

    def _redo(self, change: StripChange) -> bool:
        return self._log.synced and change.size_bytes <= REDO_BYTES_MAX

    def _change(self, change: StripChange, journaled: bool) -> StoreError | None:
        key = change.record.key
        try:
            self._apply(change, durable=self._log.synced and not journaled)
            if journaled and self._journal.failed:
                self._checked.sync([key])
        except StoreError as error:
            self._give_up(change)
            return error
        return None

    def _give_up(self, change: StripChange) -> None:
        if self._log.made is not None:
            super()._give_up(change)
        elif change.staged is not None:
            self._checked.unstage(change.staged)

    def meet_primary(self, primary: int, low_water: int) -> None:
        if self._log.get() is not None:
            super().meet_primary(primary, low_water)

    def keep_strip(self, oid: int, number: int) -> None:
        if self._log.get() is not None:
            super().keep_strip(oid, number)

    def doubt_strip(self, record: Record) -> None:
        if self._log.made is not None:
            super().doubt_strip(record)

    def drop_strip(self, key: ShardKey) -> None:
        if self._log.made is not None:
            super().drop_strip(key)

    def close(self) -> None:
        if self._log.made is None or self._log.made.gone:
            self._engine.release()
        self._checked.close()


def _forget(journal: Journal, keys: Sequence[ShardKey], *, commit: bool = False) -> None:
    for key in keys:
        journal.forget(key)
    if keys or commit:
        journal.commit()


def _flush_nothing(_: Iterable[ShardKey]) -> None:
    """Nothing is flushed."""
