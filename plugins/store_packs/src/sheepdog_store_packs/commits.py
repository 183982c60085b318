"""Makes the changes of one disk durable: first in the write log, and later in the packs, side files and index.

* ``sync`` appends all changes so far as one record, with one flush. Callers that arrive during an append share the next
  one. It then writes the held data to the packs. For the caller's large writes in place, it flushes the packs, and
  appends a record that says so.
* ``commit`` also writes the logged layouts to the index, after it has flushed the packs that they name.
* A *checkpoint* also saves the checksums and flushes all files, and then frees the records.

The index gets only what the log already has. So replaying all records over any state of the index since the last
checkpoint leads to the same result.

The locks are taken in this order: a family's, ``_appending``, ``_checkpointing``, ``_committing``, and ``lock``.
"""

from __future__ import annotations

import logging
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

from sheepdog.api import REPLICA, TYPE_BITS, Disk, StoreBusy, StoreError, StoreFull, is_full
from sheepdog_store_packs.alarm import Alarm
from sheepdog_store_packs.blocks import Blocks
from sheepdog_store_packs.changes import Batch, BlockChange, Kind, Pending
from sheepdog_store_packs.constants import BUSY, PACKS
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Changes, Index
from sheepdog_store_packs.kept_writes import KeptWrites
from sheepdog_store_packs.layout import LIVE
from sheepdog_store_packs.layout_table import LayoutTable, pack_row
from sheepdog_store_packs.log import Position, WriteLog
from sheepdog_store_packs.log_format import Header, pack_batch
from sheepdog_store_packs.records import Pack, State
from sheepdog_store_packs.writeback import write_gradually

logger = logging.getLogger(__name__)

PENDING_MANY = 1024  # with this many changed layouts, a commit starts in the background
PENDING_MAX = 4096  # with more, every change waits for a commit
UNSAVED_MANY = 1 << 17  # with this many checksums in memory, a checkpoint starts; with four times as many, appends wait
UNMARKED_MAX = 128  # changes whose objects the next start marks (``ChecksummedStore.cover_marks``)
UNLOGGED_SHARE = 8  # changes that no caller has synced may take this fraction of the log's size
HALF_FULL, NEARLY_FULL = 0.5, 0.75


class LoggedDisk(ABC):
    """The part of ``PackDisk`` that makes changes durable. That class opens the files."""

    files: PackFiles
    index: Index
    log: WriteLog
    blocks: Blocks

    def __init__(self, disk: Disk, *, durable: bool) -> None:
        """:param durable: changes survive a power loss. Otherwise they survive the process, and nothing is flushed."""
        self.disk = disk
        self.durable = durable
        self.directory = os.path.join(disk.path, PACKS)
        self.alarm = Alarm()
        self.table = LayoutTable()
        self.lock = threading.RLock()
        """Held while a layout or a table changes in memory, and never during I/O, because the event loop takes it."""
        self.flush_marks: Callable[[], None] = lambda: None
        self._appending = threading.RLock()
        self._checkpointing = threading.RLock()
        self._committing = threading.RLock()
        self._cleaning = False  # a thread makes a checkpoint
        self._stopped = self._closed = False
        self._unmarked = 0
        self.kept: KeptWrites | None = None
        """Exists while the disk takes the writes of write-back volumes."""
        self._reset()

    def _reset(self) -> None:
        self.pending = Pending()
        self.intents: dict[int, tuple[BlockChange, ...]] = {}
        """By oid, the large writes in place that are not flushed yet."""
        self._unapplied: list[BlockChange] = []  # logged
        self._applied = Position(0, 0)  # the packs have the data of all records up to here
        self._stalled = False  # the last attempt to log or apply changes has failed
        self._lengths: dict[int, int] = {}  # of the packs, as the index has them or is about to
        self._emptied: set[int] = set()  # packs that may have no slot left
        self._removed: set[int] = set()  # packs whose rows the next commit deletes
        self._slot_bytes: dict[int, int] = {}  # of the packs whose slots have not changed since they were measured
        self._state = State(0, 0)

    @abstractmethod
    def _header(self, former: Header) -> Header:
        """The header of the log with the present state of the disk."""

    def _check(self) -> None:
        if self._closed:
            raise StoreBusy(f"{self.disk.path} is no longer in use")
        if not self._stopped:
            self.alarm.check()

    def _log_trouble(self, error: OSError) -> StoreError:
        trouble = self.disk.trouble if is_full(error) or error.errno in BUSY else self.disk.lose
        return trouble(error, f"writing {self.log.path}")

    @contextmanager
    def without_commits(self) -> Iterator[None]:
        """Nothing is written to the index meanwhile."""
        with self._committing:
            yield

    @contextmanager
    def without_appends(self) -> Iterator[None]:
        """No change becomes durable meanwhile."""
        with self._appending:
            yield

    # ---- adding changes

    @property
    def backlog(self) -> bool:
        """Whether writers must wait: for a commit of too many pending layouts, or for the disk's repair."""
        return len(self.pending.shards) >= PENDING_MAX or bool(self.alarm.reason)

    @property
    def commit_wanted(self) -> bool:
        """Whether a commit should begin, before ``backlog`` makes the writers wait for one."""
        return len(self.pending.shards) >= PENDING_MANY and not self.alarm.reason

    @property
    def is_ready(self) -> bool:
        """Whether a small change can be added without waiting."""
        pending = self.pending
        if self._stalled or self.alarm.reason or len(pending.shards) >= PENDING_MAX:
            return False
        if self.durable:
            return pending.new_bytes * UNLOGGED_SHARE < self.log.capacity
        return self.log.fill < NEARLY_FULL  # the change is appended at once

    def make_room(self, oid: int) -> None:
        """Waits until a change of this object may be added.

        :raises StoreFull: earlier changes still wait for space. That does not apply to the objects of metadata.
        """
        if self._stalled or self.pending.new_bytes * UNLOGGED_SHARE >= self.log.capacity:
            self.sync()
            if self._stalled and not oid & TYPE_BITS:
                raise StoreFull(f"no space on {self.disk.path} for the writes in its log")

    def add_changes(self, changes: Iterable[BlockChange], *, flushed: bool = False) -> None:
        """Adds changes of blocks, which reads find from now on.

        :param flushed: the packs of the ``STORED`` ones are flushed already.
        """
        with self.lock:
            pending = self.pending
            for change in changes:
                pending.new.blocks.append(change)
                pending.new_bytes += len(change.data) + 4 * len(change.sums) + 32
                pending.is_new = True
                if change.sums:
                    self.blocks.add(change)
                    pending.oids.add(change.oid)
                if change.kind is Kind.INTENT:
                    self.intents[change.oid] = (*self.intents.get(change.oid, ()), change)
                elif change.kind is Kind.STORED and self.durable and not flushed:
                    pending.unflushed.add(change.slot >> 32)

    def copy_borrowed_data(self, oid: int) -> None:
        """Lets the caller of a large write that has failed reuse its buffer."""
        with self._appending:
            for change in self.intents.get(oid, ()):
                change.data = bytes(change.data)

    # ---- the log

    def has_unsynced(self, oids: Collection[int]) -> bool:
        """Whether ``sync`` has anything to do for these objects. Never waits."""
        with self.lock:
            return self.pending.has_unlogged(oids) or not self.intents.keys().isdisjoint(oids)

    def sync(self, oids: Collection[int] | None = None) -> bool:
        """Makes the changes of these objects durable, or all changes. Returns whether a further record follows them."""
        self.alarm.check()
        with self.lock:
            wanted = oids is None or self.pending.has_unlogged(oids)
            intents = self.intents
            large = (
                [one for oid in (intents if oids is None else oids) for one in intents.get(oid, ())] if intents else []
            )
        if wanted or large:
            with self._appending:
                # Another thread may have appended them meanwhile, and later changes need not be waited for.
                if oids is None or self.pending.has_unlogged(oids):
                    self._append()
                self._apply()
        if large:
            self._flush_intents(large)
        self.disk.refuse_if_lost()
        return bool(large)

    def confirm_log(self) -> None:
        """Flushes the end file, so that damage to the records so far cannot pass for an interrupted append."""
        if self.durable:
            with self._appending:
                self._check()
                try:
                    self.log.confirm()
                except OSError as error:
                    raise self._log_trouble(error) from error

    def confirm_shard(self, index: int) -> None:
        """Follows the ``sync`` of a change that core cannot repeat, if it is one of an erasure-coded shard.

        No replica could stand in for that shard, and a resync would compute the parity from it. So a further record
        or the end file vouches for the change.
        """
        if self.durable and index != REPLICA:
            with self._appending:
                number = self.log.position.number
                self._append()
                self._apply()
                if self.log.position.number == number:
                    self.confirm_log()

    def complete_writes(self, oid: int) -> None:
        """Flushes the object's large writes in flight, before a change that a crash must not keep without them."""
        if oid in self.intents:
            self.sync((oid,))

    def _append(self, *, urgent: bool = False) -> None:
        """:param urgent: the record may use the reserve of a full disk."""
        self._check()
        pending = self.pending
        if not (pending.is_new or self._stalled):
            return
        with self.lock:
            known, unflushed = self.files.packs, pending.unflushed
            packs = {pack: known[pack].length for pack in pending.new.packs if pack in known}
            batch, pending.unflushed = pending.capture(packs, self.files.end), set()
            if (kept := self.kept) is not None:
                kept.appending(self.log.position.number + 1)
        if not (batch.blocks or batch.has_rows):
            return
        try:
            self._write_record(batch, unflushed, urgent)
        except BaseException as error:
            with self.lock:
                pending.unflushed |= unflushed
                self._stalled = True
            if isinstance(error, OSError):
                raise self._log_trouble(error) from error
            raise
        number = self.log.position.number
        for change in batch.blocks:
            change.number = number
        self._unapplied += batch.blocks
        with self.lock:
            pending.appended()
            if kept is not None:
                kept.appended()

    def _write_record(self, batch: Batch, unflushed: set[int], urgent: bool) -> None:
        if unflushed:
            self.files.flush(unflushed)
        self._unmarked += len(batch.blocks) + len(batch.shards)
        marked = self._unmarked > UNMARKED_MAX
        if marked and self.durable:
            self.flush_marks()
        parts = pack_batch(batch)
        length = sum(map(len, parts))

        def append() -> bool:
            return self.log.append(parts, length, batch.end, marked=marked)

        if self.blocks.unsaved > 4 * UNSAVED_MANY:
            self.checkpoint()
        while not (self.index.reserve.use(append) if urgent else append()):
            self._make_log_room(length)
        if marked:
            self._unmarked = 0

    def _make_log_room(self, length: int) -> None:
        """Waits for a checkpoint, or makes one."""
        self._apply()
        before = self.log.header.first
        with self._checkpointing:
            if self.log.header.first == before:
                self.checkpoint()
                if not self.log.is_empty:
                    raise StoreFull(f"no space on {self.disk.path} for the writes in its log")
                self.log.restart(length)
                self._applied = self.log.position

    def _apply(self) -> None:
        """Writes the held data of all records to the packs. On a full disk, it stays held, and the log keeps it."""
        changes = self._unapplied
        if not changes and not self._stalled and self._applied is self.log.position:
            return
        try:
            self.blocks.write(changes)
        except BaseException as error:
            self._stalled = True
            if isinstance(error, StoreFull):
                return
            raise
        with self.lock:
            self.blocks.applied(changes)
            self._unapplied, self._applied = [], self.log.position
            self._stalled = bool(self.pending.unsent.blocks) or self.pending.unsent.has_rows
        if not self._cleaning and (self.log.fill > HALF_FULL or self.blocks.unsaved > UNSAVED_MANY):
            self._cleaning = True
            threading.Thread(target=self._clean, name="sheepdog-checkpoint", daemon=True).start()

    def _flush_intents(self, intents: Sequence[BlockChange]) -> None:
        if any(change.held for change in intents):
            raise StoreFull(f"no space on {self.disk.path} to overwrite {sum(one.length for one in intents)} bytes")
        if self.durable:
            self.files.flush({change.slot >> 32 for change in intents})
        with self.lock:
            for change in intents:
                if rest := tuple(one for one in self.intents.pop(change.oid, ()) if one is not change):
                    self.intents[change.oid] = rest
            self.add_changes(BlockChange(Kind.FLUSHED, 0, one.slot, one.first, 0, number=one.number) for one in intents)
            self.pending.oids.update(one.oid for one in intents)
        # Without that record, a replay would take later damage to an acknowledged write for a torn block.
        with self._appending:
            if self.pending.has_unlogged((intents[0].oid,)):
                self._append()
            self._apply()

    # ---- the index

    def commit(self) -> None:
        """Makes all changes so far durable, and writes the layouts to the index."""
        with self._appending:
            self._append(urgent=True)
            self._apply()
        self._commit_logged(self.durable)

    def _commit_logged(self, durable: bool, *, seal: bool = False) -> set[int]:
        """Returns the packs that it has flushed. :param seal: records the version of every pack that has changed."""
        with self._committing:
            self._check()
            files = self.files
            with self.lock:
                batch = self.pending.begin_commit()
                self._lengths |= batch.packs
                changed = batch.packs.keys() | (files.changed() if seal else ())
                packs = {
                    pack: files.packs[pack]._replace(length=self._lengths[pack])
                    for pack in sorted(changed)
                    if pack in files.packs and pack in self._lengths
                }
            if batch.has_rows or packs or (seal and (self._removed or files.commits < self._state.commits)):
                self._commit(batch, packs, durable)
            return set(packs) if durable else set()

    def _commit(self, batch: Batch, packs: dict[int, Pack], durable: bool) -> None:
        files, state = self.files, State(max(batch.end, self._state.end), self._state.commits + 1)
        self.disk.check()
        stamped = [pack for pack in packs if files.stamp(pack, state.commits) and durable]
        if durable:
            files.flush(packs)
        records: dict[int, Pack | None] = dict.fromkeys(self._removed) | packs
        records |= {pack: packs[pack]._replace(version=state.commits) for pack in stamped}
        self.index.commit(Changes(batch.shards, batch.slots, batch.due, records, state))
        packed = [(name, row and pack_row(row)) for name, row in batch.shards.items() if name.epoch == LIVE]
        with self.lock:
            for name, row in packed:
                self.table.put(name.oid, name.shard, row or None)
            self.pending.committed()
            self._state = state
            for pack in stamped:
                files.stamped(pack, state.commits)
        self._removed = set()
        for pack in {at >> 32 for at in batch.slots}:
            self._slot_bytes.pop(pack, None)
        freed = {at >> 32 for at, slot in batch.slots.items() if slot is None} | self._emptied
        self._emptied = freed & {state.end >> 32} - files.losses.keys()
        self._remove_if_empty(freed - self._emptied)
        if durable and not self.durable:
            self.index.flush()
        if durable:
            files.stamp_commits(state.commits)

    def _remove_if_empty(self, packs: set[int]) -> None:
        """Removes those of the packs that have no slot. None of them may get a new one."""
        empty = {pack for pack in packs & self.files.packs.keys() if not self.index.pack_in_use(pack)}
        with self.lock:
            empty -= {at >> 32 for at in self.pending.slots}
        # One damaged page can hide slots. Freed ones leave no data, so the costly second check is rarely needed.
        self.index.confirm_empty({pack for pack in empty if not self.files.is_blank(pack)})
        for pack in sorted(empty):
            with self.lock:
                if any(at >> 32 == pack for at in self.pending.slots):
                    continue
                self.files.retire(pack)
            self.files.remove(pack)
            self._removed.add(pack)

    def slot_bytes(self, count_max: int) -> dict[int, int]:
        """The sizes of the committed slots in each pack that gets no new ones, as far as they are known.

        :param count_max: of the packs that it measures now.
        """
        with self._committing:
            self._check()
            with self.lock:
                closed = sorted(pack for pack in self.files.packs if pack < self.files.end >> 32)
            known = self._slot_bytes = {pack: self._slot_bytes[pack] for pack in closed if pack in self._slot_bytes}
            for pack in [pack for pack in closed if pack not in known][:count_max]:
                known[pack] = self.index.slot_bytes(pack)
            return known.copy()

    # ---- checkpoints

    def _clean(self) -> None:
        """The thread of a checkpoint. After an error, the writer that finds the log full meets it again."""
        try:
            with suppress(StoreError):
                if self.durable:
                    write_gradually(self.files, self.blocks.changed_slots(), self._is_hurried)
                self.checkpoint()
        finally:
            self._cleaning = False

    def _is_hurried(self) -> bool:
        return self._closed or not HALF_FULL < self.log.fill < NEARLY_FULL

    def checkpoint(self, *, seal: bool = False) -> None:
        """Frees the records whose data the packs have.

        :param seal: flushes also if the disk is not durable, and records the version of every pack in the index.
        """
        with self._checkpointing:
            self._check()
            durable = self.durable or seal
            with self.lock:
                position, packs = self._applied, self.blocks.begin_checkpoint() | self.files.dirty()
            if self.durable and position.number >= self.log.header.first:
                self.flush_marks()  # the records that have stood in for them are about to go
            packs -= self._commit_logged(durable, seal=seal)
            if durable:
                self.files.flush(packs)
            self.blocks.save()  # only now, because the replay of an intent needs the old checksum of an old block
            if durable:
                self.files.side.flush()
            try:
                self.log.advance(position, self._header(self.log.header))
            except OSError as error:
                raise self._log_trouble(error) from error

    def seal(self) -> None:
        """Makes all writes so far durable without the log, also with ``-n``."""
        with self._appending:
            self._append(urgent=True)
            self._apply()
        self.checkpoint(seal=True)
