"""The write journal (``-j``), which makes all waiting small writes durable with one sequential write.

The logs of the local store build on it (``write_log``). Every change is applied in memory and appended to the
journal, and is durable when its entry is. The first thread that commits writes the entries of all concurrent changes
with one ``O_DSYNC`` write (group commit). When one of the two files is full, the other takes over, and a *cleaner*
thread flushes the shards that the full one names, and then empties it. A writer that needs that file sooner waits.

The entries of one shard are in the order of its changes, because a shard has one writer at a time. A write in place is
applied first, and journaled then. A creation is journaled first, because a new file whose name survives a power loss
without its data would look like an object. The journal file with that entry is not emptied until the shard is created.

A change of an erasure-coded shard that may have to be rolled back is journaled first, together with
its undo record. One write makes both durable before the shard is touched. When the other file takes over, it begins
with all undo state that is still needed (``undo_memory``). Without ``-j``, ``small_writes`` logs these changes.

When a shard is marked stale or revived, an entry cancels the replay of its earlier ones. If the journal cannot be
written, the node flushes all shards, removes the files and continues without it. While a disk refuses that flush, the
files may have the only copy of some writes. They stay, and no change is acknowledged until the disk is removed, or the
next start replays them.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import TypeAlias

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.storage.journal_files import JOURNAL, JournalFile, Left, file_paths
from sheepdog.daemon.data.storage.log_ends import LogEnds
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record, UndoMemory, pack_known
from sheepdog.errors import ConfigError, StoreDeviceError, StoreError
from sheepdog.model.journal_entry import JournalEntry, JournalKind, entry_bytes
from sheepdog.toolkit.directories import is_directory

logger = logging.getLogger(__name__)

RETRY_S = 0.1  # after a disk refused to flush
DEFAULT_SHIFT = 22  # of object sizes
_UNFLUSHED = frozenset({JournalKind.STORE, JournalKind.REMOVE, JournalKind.UNDO, JournalKind.SHARE})
# If one node lacks such an entry, all others roll its write back, even an acknowledged one.
_DECISIVE = frozenset({JournalKind.UNDO, JournalKind.DONE})
_CHANGES = _UNFLUSHED | {JournalKind.FORGET}
_key_of = tuple.__new__  # costs a third of the generated constructor
_META_BYTES = 4096  # an upper limit for the size of a record without the old bytes
PENDING_MAX = 1024  # uncommitted entries for which no request waits

WriteOut: TypeAlias = Callable[[Sequence[ShardKey], Callable[[], bool]], None]
"""As ``ObjectStore.write_out``."""


class Journal:
    """The two files, and the entries that wait to be written. Thread-safe; ``add`` never waits for a disk."""

    def __init__(
        self,
        directory: str,
        size_bytes: int,
        *,
        name: str = JOURNAL,
        synced: bool = True,
        left: Left | None = None,
        ends: LogEnds | None = None,
    ) -> None:
        """Creates both files, empty except for the undo state in ``left``.

        :param name: the common beginning of the files' names.
        :param synced: entries survive power loss. Otherwise they survive only the end of the process.
        :param left: the state that the replay of the same files has found.
        :param ends: the record of how far the files reach.
        :raises ConfigError: the directory is missing or has no space for them, or its disk fails.
        """
        if not is_directory(directory):
            raise ConfigError(f"the journal directory {directory} does not exist")
        left = left or Left()
        self._undo = self._collecting(left.undo)
        self._ends = ends = ends or LogEnds(directory, name)
        self._first_place = left.first
        # The number of the last entry. Starting from the clock keeps it apart from those of logs that are gone.
        self._number = max(left.number, ends.highest, time.time_ns() if ends.wanted() else 0)
        replayed = self._number
        ends.emptying((0, 1))
        self._active = 0
        self.synced = synced
        self.failed = False
        self.gone = False  # no file is left that could be replayed
        self.entry_bytes_max = size_bytes // 2
        self._lock = threading.RLock()  # guards the following fields; held briefly
        self._news = threading.Condition(self._lock)  # is waited for only while a file is full
        self._pending: list[JournalEntry] = []
        self._writing: list[JournalEntry] = []  # taken from the pending ones, and perhaps in no file's keys yet
        self._applying: set[int] = set()  # entries whose change is not made yet
        self._full: JournalFile | None = None  # waits to be emptied
        self._cleaner: threading.Thread | None = None  # set while the thread runs
        self._trouble: StoreError | None = None  # why the full file cannot be emptied for now
        self._broken: OSError | None = None  # why it can never be emptied
        self._unsafe: set[ShardKey] | None = None  # to be flushed before the files are given up
        self._io = threading.RLock()  # held by the thread that writes; taken before ``_lock``
        self._durable = 0  # entries up to this number are on stable storage
        self._flush_store: Callable[[Iterable[ShardKey]], None] = lambda _: None
        self._write_out: WriteOut | None = None
        paths = file_paths(directory, name)
        zeroed = name == JOURNAL  # the original may replay this journal
        self._files = [JournalFile(paths[left.first], size_bytes // 2, synced=synced, zeroed=zeroed)]
        try:
            self._carry(self._files[0])  # before the other file, which has the same undo state, is overwritten
        except OSError as error:
            self._files[0].close()
            raise ConfigError(f"cannot write the journal file {paths[left.first]} ({error.strerror})") from error
        try:
            self._files.append(JournalFile(paths[1 - left.first], size_bytes // 2, synced=synced, zeroed=zeroed))
        except ConfigError:
            if self._undo.records or self._undo.marks or self._undo.missed:  # the first file has that state now
                self._files[0].close()
            else:
                self._remove_files()
            raise
        ends.obsolete_up_to(replayed)

    @property
    def made(self) -> Journal:
        """Returns this journal, for the protocol ``Log``. A ``SmallWriteLog`` may have none yet."""
        return self

    def _place(self, file: JournalFile) -> int:
        """The number in the file's name."""
        return self._first_place ^ (file is not self._files[0])

    def _clear(self, file: JournalFile) -> None:
        self._ends.emptying((self._place(file),), file.last_number)
        file.clear()

    def serve(self, flush_store: Callable[[Iterable[ShardKey]], None], write_out: WriteOut | None = None) -> None:
        """Sets ``flush_store``, which must make all applied changes of the given shards durable."""
        self._flush_store, self._write_out = flush_store, write_out

    @staticmethod
    def _collecting(undo: UndoMemory) -> UndoMemory:
        made = undo.copy()
        made.freed = []
        return made

    # ---- adding

    def add(
        self,
        kind: JournalKind,
        key: ShardKey,
        data: Buffer = b"",
        *,
        offset: int = 0,
        create: bool = False,
        size_bytes: int = 0,
        applying: bool = False,
    ) -> int:
        """Queues an entry, and returns its number, or 0 if the journal has failed. ``data`` must not change now.

        :param applying: the change is still to be made, and the caller calls ``applied`` afterwards. Until then it must
            not commit a later entry, which may need the file that has this one.
        """
        with self._lock:
            if self.failed:
                return 0
            self._number = number = self._number + 1
            self._pending.append(JournalEntry(kind, key[0], offset, data, create, key[1], True, size_bytes, number))
            if applying:
                self._applying.add(number)
            return number

    def forget(self, key: ShardKey) -> None:
        """Adds an entry that cancels the replay of the shard's earlier ones, once it is durable.

        The shard must be flushed, removed or stale. It need not be flushed again before the files are emptied.
        """
        with self._lock:
            for file in self._files:
                file.keys.discard(key)
            self.add(JournalKind.FORGET, key)

    def applied(self, *numbers: int) -> None:
        """Records that the changes of these entries, which were added with ``applying``, have been made."""
        with self._lock:
            self._applying.difference_update(numbers)
            if self._full is not None:
                self._news.notify_all()

    def takes_together(self, changes: Sequence[CodedChange]) -> bool:
        """Whether one ``add_coded`` may get all these changes.

        Their entries must fit into the half of a file that ``_carry`` leaves free. Otherwise they could fill both
        files, and their commit would wait for the first, which is not emptied until the changes are made.
        """
        length = sum(entry_bytes(one.record.size_bytes + one.size_bytes + _META_BYTES) for one in changes)
        return length <= self.entry_bytes_max // 2

    def add_coded(self, changes: Sequence[CodedChange], redos: Sequence[bool]) -> list[int]:
        """Adds undo entries for erasure-coded shards, and returns their numbers, or 0 for a change without one.

        With ``redo``, an entry also has the new data. The caller calls ``applied`` when it has made the changes. The
        entries are consecutive, so their commit never waits for the caller's own changes (see ``takes_together``).
        """
        numbers = []
        with self._lock:
            for change, redo in zip(changes, redos, strict=True):
                length = entry_bytes(change.record.size_bytes + change.size_bytes + _META_BYTES)
                if self.failed or length > self.entry_bytes_max:
                    numbers.append(0)
                    continue
                record = change.record if change.record.whole == redo else change.record._replace(whole=redo)
                self._undo.note(record, change.low_water)
                exchange = change.staged is not None
                data = record.pack(change.low_water, change.pieces if redo else (), redo=exchange)
                numbers.append(self.add(JournalKind.UNDO, record.key, data, applying=True))
        return numbers

    def freed(self) -> list[tuple[ShardKey, int]]:
        """Returns the old contents that the store may release once the entries so far are durable."""
        with self._lock:
            self._undo.drop_complete_exchanges()
            freed, self._undo.freed = self._undo.freed or [], []
            return freed

    def not_yet(self, freed: Iterable[tuple[ShardKey, int]]) -> None:
        """Undoes a call of ``freed`` whose entries were not written, so that the next call returns these again."""
        with self._lock:
            self._undo.freed = [*(self._undo.freed or ()), *freed]

    def finish_change(self, record: Record) -> int:
        """Logs that a change whose entry has no new data is complete, and returns the number of the entry."""
        with self._lock:
            self._undo.finish(record.key, record.number)
            return self.add(JournalKind.DONE, record.key, offset=record.number)

    def doubt_change(self, record: Record) -> int:
        """Logs that a rollback begins, so the shard may have only a part of the change. Returns the entry number."""
        with self._lock:
            self._undo.doubt(record.key, record.number)
            return self.add(JournalKind.DONE, record.key, offset=record.number, create=True)

    def meet_primary(self, primary: int, low_water: int) -> None:
        """Logs the low-water mark of a primary that is about to send changes of erasure-coded shards."""
        with self._lock:
            self._undo.mark(primary, low_water)
            self.add(JournalKind.COMPLETE, ShardKey(0), pack_known({primary: low_water}, {}))

    def keep_change(self, oid: int, number: int, missed_in: int = 0) -> None:
        """Logs the decision that this change of an erasure-coded object stays, as in ``UndoMemory.keep``."""
        with self._lock:
            self._undo.keep(oid, number, missed_in)
            missed = {oid: self._undo.missed[oid]} if missed_in else None
            self.add(JournalKind.COMPLETE, ShardKey(0), pack_known({}, {oid: number}, missed))

    def rolled_back(self, oid: int, missed_in: int) -> None:
        """Logs a rollback that a node has missed, as in ``UndoMemory.rolled_back``."""
        with self._lock:
            missed = {oid: self._undo.rolled_back(oid, missed_in)}
            self.add(JournalKind.COMPLETE, ShardKey(0), pack_known({}, {}, missed))

    def forget_missed(self, clean_epoch: int) -> None:
        """As ``UndoMemory.forget_missed``. It logs nothing, because a decision that a replay restores is harmless."""
        with self._lock:
            self._undo.forget_missed(clean_epoch)

    def drop_undo(self, key: ShardKey) -> int:
        """Drops the undo record of the shard. Returns the number of the entry, or 0 if it had no record."""
        with self._lock:
            record = self._undo.records.get(key.oid)
            if record is None or record.key != key:
                return 0
            self._undo.drop(key.oid)
            return self.add(JournalKind.DROPPED, key)

    def undo(self) -> UndoMemory:
        """A copy of the undo state."""
        with self._lock:
            return self._undo.copy()

    def mentions(self, key: ShardKey) -> bool:
        """Whether a replay would touch the shard."""
        with self._lock:
            oid, index = key
            for entry in chain(self._writing, self._pending):
                if entry.oid == oid and entry.index == index and entry.kind in _CHANGES:
                    return True
            return key in self._files[0].keys or key in self._files[1].keys

    def mentioned(self, keys: Iterable[ShardKey]) -> list[ShardKey]:
        """Those of the shards that a replay would touch."""
        with self._lock:
            waiting = {(one.oid, one.index) for one in chain(self._writing, self._pending) if one.kind in _CHANGES}
            return [key for key in keys if key in waiting or key in self._files[0].keys or key in self._files[1].keys]

    @property
    def pending(self) -> int:
        """The number of entries that are not written yet."""
        return len(self._pending)

    # ---- writing

    def commit(self, number: int | None = None) -> bool:
        """Makes the entries up to ``number`` (by default all) durable. Returns False if the journal has failed.

        :raises StoreError: a disk refuses the flush that would make room in the journal, or has lost data that only the
            journal has. The call may be repeated.
        """
        if number is None:
            number = self._number
        while True:
            with self._io:
                if self.failed:
                    return False
                if isinstance(self._trouble, StoreDeviceError):
                    trouble, self._trouble = self._trouble, None  # the cleaner sets it again while it persists
                    raise trouble
                if self._unsafe is not None:
                    self._give_up()
                    return False
                if number <= self._durable:
                    return True
                with self._lock:
                    batch, self._pending = self._pending, []
                    self._writing = batch
                try:
                    if self._broken is not None:
                        raise self._broken
                    if self._write(batch):
                        return True
                except OSError as error:
                    self._fail(error, batch)
                    return False
                finally:
                    self._writing = []
            # Wait without ``_io``. Other threads need it to commit, before they make changes that the full file awaits.
            with self._lock, suppress(OSError):  # the next writer takes a broken journal out of use
                try:
                    self._wait_clean(number)
                except StoreError:
                    # The owner of the data gets the error, and may then reuse its buffer.
                    self._pending = [replace(entry, data=bytes(entry.data)) for entry in self._pending]
                    raise

    def ready(self, length: int) -> bool:
        """Whether a ``commit`` with ``length`` more bytes would wait for no other thread."""
        if not self._io.acquire(blocking=False):
            return False
        try:
            with self._lock:
                length += sum(map(len, self._pending))
                usable = not self.failed and self._broken is None and self._unsafe is None and self._trouble is None
                return usable and self._files[self._active].room_for(length)
        finally:
            self._io.release()

    def _write(self, batch: list[JournalEntry]) -> bool:
        """Writes the entries. Returns False if some are pending again because both files are full."""
        done = 0
        while done < len(batch):
            file = self._files[self._active]
            buffers: list[Buffer] = []
            length = 0
            first = done
            keys: list[ShardKey] = []
            while done < len(batch):
                entry = batch[done]
                size = entry_bytes(len(entry.data))
                if not file.room_for(length + size):
                    break
                before, behind = entry.pack_around(file.use)
                buffers += (before, entry.data, behind)
                length += size
                if entry.kind in _UNFLUSHED:
                    keys.append(_key_of(ShardKey, (entry.oid, entry.index)))
                done += 1
            if buffers:
                file.append(buffers, length)
                if self.synced:  # otherwise a power loss could leave the record ahead of the file
                    confirms = any(entry.kind in _DECISIVE for entry in batch[first:done])
                    self._ends.appended(self._place(file), batch[done - 1].number, confirms=confirms)
                with self._lock:
                    file.keys.update(keys)
                    file.last_number = self._durable = batch[done - 1].number
                    if self._full is not None:
                        self._news.notify_all()
            if done < len(batch):
                assert done > first or file.end, f"an entry of {len(batch[done])} bytes fits no journal file"
                if not self._switch():
                    with self._lock:
                        self._pending[:0] = batch[done:]
                    return False
        return True

    def _carry(self, file: JournalFile) -> None:
        """Writes the undo state at the start of an empty file, so that the other one may be emptied."""
        buffers: list[Buffer] = []
        length = 0
        left_out = 0
        with self._lock:
            # The record of a pending change says that the shard has it, which only the change's own entry makes true.
            unwritten = (entry for entry in chain(self._writing, self._pending) if entry.number > self._durable)
            pending = {entry.oid for entry in unwritten if entry.kind is JournalKind.UNDO}
            known = list(self._undo.snapshot(without=pending))
            needed = sum(entry_bytes(len(data)) for _, _, data in known)
            # At least half of the file stays free for new entries.
            room = needed if file.grow(max(file.size_bytes, 2 * needed)) else file.size_bytes // 2
            for kind, key, data in known:
                if length + entry_bytes(len(data)) > room:
                    left_out += 1
                    continue
                self._number = number = self._number + 1
                entry = JournalEntry(kind, key.oid, 0, data, False, key.index, True, 0, number)
                before, behind = entry.pack_around(file.use)
                buffers += (before, data, behind)
                length += len(entry)
        if left_out:
            logger.warning(
                "journal: shard writes in progress that could not be rolled back after a crash: %d", left_out
            )
        if buffers:
            file.append(buffers, length)

    def _switch(self) -> bool:
        """Switches to the other file, and starts to empty this one. Returns False if the other is not empty yet.

        The caller holds ``_io``.
        """
        with self._lock:
            if self._full is not None:
                return False
        self._carry(self._files[1 - self._active])  # before the cleaner can erase the only copy of that state
        with self._lock:
            self._full = self._files[self._active]
            self._active = 1 - self._active
            if self._cleaner is None or not self._cleaner.is_alive():
                self._cleaner = threading.Thread(target=self._clean, name="sheepdog-journal", daemon=True)
                self._cleaner.start()
            self._news.notify_all()
            return True

    def _may_empty(self) -> bool:
        """Whether all changes in the full file are made, or it need not be emptied. The caller holds the lock."""
        file = self._full
        return file is None or self.failed or all(number > file.last_number for number in self._applying)

    def _newer_keys(self) -> list[ShardKey]:
        with self._lock:
            return sorted(self._files[self._active].keys)

    def _is_hurried(self) -> bool:
        """Whether writers will soon need the full file, so that the cleaner must hurry."""
        file = self._files[self._active]
        return self.failed or not file.room_for(file.size_bytes // 2)

    def _is_closed(self) -> bool:
        return self.failed

    def _clean(self) -> None:
        """The cleaner thread, which empties the full file and then ends."""
        while True:
            with self._lock:
                while not self._may_empty():
                    self._news.wait()
                file = self._full
                if file is None or self.failed:
                    self._cleaner = None
                    return
                keys = sorted(file.keys)
            if self._write_out is not None and self._trouble is None:
                self._write_out(keys, self._is_hurried)
                self._write_out(self._newer_keys(), self._is_hurried)  # the flush would write their pages too
            try:
                self._flush_store(keys)
            except StoreError as error:
                if self._trouble is None:
                    logger.error("journal: %s", error)
                with self._lock:
                    self._trouble = error
                    self._news.notify_all()
                    self._news.wait(RETRY_S)
                continue
            if self._is_closed():
                continue  # it was closed while a disk hung, and the files may belong to a successor by now
            try:
                self._clear(file)
            except OSError as error:
                with self._lock:
                    self._broken = error  # the next writer takes the journal out of use
                    self._cleaner = None
                    self._news.notify_all()
                return
            with self._lock:
                self._full = None
                self._trouble = None
                self._cleaner = (
                    None  # the thread runs for another moment, in which a waiting writer may fill the next file
                )
                self._news.notify_all()
                return

    def _fail(self, error: OSError, batch: Iterable[JournalEntry]) -> None:
        """Takes the journal out of use. All shards are flushed, and no entry can be replayed over later writes."""
        logger.error("journal: %s; continuing without a journal", error)
        with self._lock:
            self._unsafe = {key for file in self._files for key in file.keys}
            self._pending[:0] = batch
            self._full = None
            self._news.notify_all()
        self._give_up()

    def _give_up(self) -> None:
        """Flushes all shards, and removes the files.

        :raises StoreError: a disk refuses the flush. The files stay, and the caller must retry.
        """
        with self._lock:
            assert self._unsafe is not None, "the journal failed"
            changes = (entry for entry in self._pending if entry.kind in _CHANGES)
            self._unsafe.update(ShardKey(entry.oid, entry.index) for entry in changes)
            self._pending = []
            keys = sorted(self._unsafe)
        self._flush_store(keys)
        with self._lock:
            self.failed = True
            self._news.notify_all()
        self._remove_files()

    # ---- the end

    def empty(self) -> None:
        """Flushes all changes to the shards themselves, and empties the files.

        :raises StoreError: a disk has refused the flush, and the journal still has the changes.
        """
        while self.commit():
            with self._io:
                with self._lock:
                    waiting = self._full is not None
                if not waiting:
                    file = self._files[self._active]
                    self._flush_store(sorted(file.keys))
                    try:
                        self._clear(file)
                    except OSError as error:
                        self._fail(error, ())
                    return
            try:
                with self._lock:  # without ``_io``, see ``commit``
                    self._wait_clean()
            except OSError as error:
                with self._io:
                    self._fail(error, ())
                return

    def reset(self) -> None:
        """Discards all entries, because the store was wiped."""
        with self._io:
            with self._lock:
                self._pending = []
                self._undo = self._collecting(UndoMemory())
                for file in self._files:
                    file.keys.clear()
            if self.failed:
                return
            try:
                with self._lock:
                    self._wait_clean()
                self._clear(self._files[self._active])
            except OSError as error:
                self._fail(error, ())

    def _wait_clean(self, number: int | None = None) -> None:
        """Waits until no file is full, or that entry is durable. The caller holds the lock, which this releases."""
        while self._full is not None and (number is None or number > self._durable):
            if self._broken is not None:
                raise self._broken
            if self._trouble is not None:
                trouble, self._trouble = self._trouble, None
                raise trouble
            self._news.wait()

    def finish(self, *, keeps_marks: bool = False) -> None:
        """Flushes all shards at a clean stop, and removes the files unless a rollback or a rebuild needs them.

        :param keeps_marks: they also stay as proof that a change which was under way has not arrived here.
        """
        undo = self.undo()
        is_needed = bool(undo.missed) or any(record.undoing for record in undo.records.values())
        try:
            if keep := is_needed or bool(keeps_marks and undo.marks):
                self._keep_only_undo()
            else:
                self.empty()
        except (StoreError, OSError) as error:
            logger.error("journal: %s; keeping its files until the next start", error)
            keep = is_needed = True
        is_sound = not self.failed
        self.close(remove=not keep)
        if keep and is_sound and not is_needed:  # the loss of these files would lose no write
            self._ends.emptying((0, 1))
            self._ends.closed()

    def _keep_only_undo(self) -> None:
        """As ``empty``, but the files keep the undo state at every moment."""
        if not self.commit():
            return
        with self._lock:
            self._wait_clean()
        with self._io:
            self._switch()
        with self._lock:
            self._wait_clean()

    def close(self, *, remove: bool) -> None:
        """Closes the files.

        :param remove: also removes them, which is safe after ``empty``.
        """
        with self._io:
            if self.failed:
                return
            with self._lock:
                self.failed = True
                self._news.notify_all()
            if remove:
                logger.info("cleaning journal file")
                self._remove_files()
            else:
                for file in self._files:
                    file.close()
        cleaner = self._cleaner
        if cleaner is not None:
            cleaner.join()  # otherwise it could empty a file that a successor is already reading

    def _remove_files(self) -> None:
        self.gone = True
        self._ends.emptying((0, 1), max(file.last_number for file in self._files))
        # The older file first: a replay of it alone would undo the changes of the newer one.
        for file in self._files if self._active else reversed(self._files):
            try:
                file.remove()
            except OSError as error:
                self.gone = False
                logger.error("the journal file %s cannot be removed (%s)", file.path, error.strerror)
        if self.gone:
            self._ends.closed()
