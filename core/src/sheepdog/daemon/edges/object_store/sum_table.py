"""Holds the checksums of a store's live shards: in memory while they are in use, and on disk while they are idle.

A writer increments ``KnownSums.changes`` before and after a change, and calls ``begin`` if the shard may be idle.
``checksums`` describes the design.
"""

from __future__ import annotations

import logging
import threading
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import chain, islice

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.daemon.data.storage.block_sums import block_count
from sheepdog.daemon.edges.object_store.checksum_files import Saved
from sheepdog.daemon.edges.object_store.deleted_inodes import may_be_deleted, sums_of_deleted
from sheepdog.daemon.edges.object_store.known_sums import KnownSums
from sheepdog.daemon.edges.object_store.saved_sums import SavedSums
from sheepdog.errors import StoreError

logger = logging.getLogger(__name__)

CROWDED = 0.625  # of the memory; when changed shards take more, the oldest quarter of them is saved early
SAVED_AT_ONCE = 32  # shards in one transaction, for which the first reads and writes of others wait


class SumTable:
    """The checksums of one store. Thread-safe."""

    def __init__(self, engine: ObjectStore, files: SavedSums, memory_bytes_max: int) -> None:
        self.engine = engine
        self._files = files
        self._memory_bytes_max = memory_bytes_max
        self.memory_bytes = 0
        """The memory that the states in the table take."""
        self.lock = threading.RLock()
        """Guards the table and the saved checksums. The common case does not take it."""
        self.states: dict[ShardKey, KnownSums] = {}
        self.period = object()
        """The token of the current period. A shard that has changed in it is not idle until it ends."""
        self.distrust = False
        """If set, a shard that changes discards the checksums that it had on disk."""
        # Each state is in one of these, the oldest first. A plain dict is slow to find its first key after removals.
        self._changed: OrderedDict[ShardKey, KnownSums] = OrderedDict()
        self._resting: OrderedDict[ShardKey, KnownSums] = OrderedDict()

    # ---- in memory

    def _put(self, key: ShardKey, state: KnownSums) -> None:
        """Adds or replaces the state. The caller holds the lock."""
        self.forget(key)
        self.states[key] = self._resting[key] = state
        self.memory_bytes += state.memory_bytes
        self._trim(key)

    def _trim(self, key: ShardKey) -> None:
        """Evicts idle shards first, because evicting unsaved checksums loses them. The caller holds the lock."""
        while self.memory_bytes > self._memory_bytes_max and len(self.states) > 1:
            self.forget(next(other for other in chain(self._resting, self._changed) if other != key))

    def _note_change(self, key: ShardKey, state: KnownSums) -> None:
        """Counts the shard as changed. The caller holds the lock."""
        self._resting.pop(key, None)
        self._changed[key] = state

    def forget(self, key: ShardKey) -> None:
        """Drops the shard's state from memory."""
        with self.lock:
            state = self.states.pop(key, None)
            if state is not None:
                self.memory_bytes -= state.memory_bytes
                self._changed.pop(key, None)
                self._resting.pop(key, None)

    def forget_each(self, keys: Iterable[ShardKey]) -> None:
        with self.lock:
            for key in keys:
                if key in self.states:
                    self.forget(key)

    def forget_all(self) -> None:
        """Drops all checksums, in memory and on disk."""
        with self.lock:
            self._files.renew()
            for key in list(self.states):
                self.forget(key)

    def set_sums(self, key: ShardKey, state: KnownSums, sums: array[int] | None) -> None:
        """Sets the shard's checksums."""
        with self.lock:
            known = self.states.get(key) is state  # otherwise it was evicted, and its memory is not counted
            if known:
                self.memory_bytes -= state.memory_bytes
            state.sums = sums
            if known:
                self.memory_bytes += state.memory_bytes
                self._trim(key)

    def blank(self, key: ShardKey, state: KnownSums) -> array[int]:
        """Gives the shard an array of checksums that are all unknown."""
        sums = array("I", bytes(4 * block_count(state.size)))
        self.set_sums(key, state, sums)
        return sums

    def load(self, key: ShardKey) -> KnownSums:
        """The state of the live shard, which is loaded into memory if necessary.

        :raises ObjectNotFound: no live shard.
        """
        with self.lock:
            state = self.states.get(key)
            if state is None:
                found = self.saved(key)
                if found is not None:
                    state = KnownSums.of(found)
                else:
                    state = KnownSums(self.engine.size(key), None, saved=key in self._files.unreadable)
                self._put(key, state)
            return state

    # ---- on disk

    def saved(self, key: ShardKey, epoch: int | None = None) -> Saved | None:
        """The saved checksums of the live shard, or of the stale version of ``epoch``, if they are valid."""
        found = self._files.load(key, epoch)
        if found is None:
            return sums_of_deleted(self.engine, key, epoch)
        if epoch is None and self._needs_no_file(key, found):
            self._files.drop(key)  # release 0.1.0 has written it
            return found
        if not found.modified_ns:
            return found
        modified_ns = self.modified_ns(key, epoch)
        if not modified_ns or modified_ns == found.modified_ns or modified_ns >= self._files.started_ns:
            return found
        logger.info("oid=%016x was changed while the sheep was stopped: discarding its checksums", key.oid)
        self._files.drop(key, epoch)
        return None

    def modified_ns(self, key: ShardKey, epoch: int | None = None) -> int:
        """0 if the store does not know, or the shard or disk is missing. The next access reports that error."""
        try:
            return self.engine.modified_ns(key, epoch=epoch) or 0
        except StoreError:
            return 0

    def flush_data(self, keys: Sequence[ShardKey]) -> None:
        """Flushes the shards if writes are durable, so that their checksums may be saved."""
        if self._files.durable and keys:
            self.engine.sync(keys)

    def doubt(self, key: ShardKey) -> None:
        """Makes the shard's checksums unknown."""
        with self.lock:
            state = self.states.get(key)
            if state is not None:
                self._files.drop(key)
                state.saved = False
                self.set_sums(key, state, None)

    def learn(self, key: ShardKey, size: int, sums: array[int], modified_ns: int) -> None:
        """Sets and saves the checksums that were computed from the shard, which counts as idle."""
        with self.lock:
            self._files.drop(key)
            saved = Saved(size, sums, modified_ns)
            self._put(key, KnownSums(size, sums, saved=self._needs_no_file(key, saved) or self._files.save(key, saved)))

    # ---- changes

    def begin(self, key: ShardKey, state: KnownSums) -> None:
        """Ends the idle state of the shard, and durably drops its saved checksums. Its ``changes`` is odd."""
        with self.lock:
            if self.states.get(key) is not state:
                self._put(key, state)  # it was evicted, and a reader may have loaded it again
            if saved := state.saved:
                self._files.drop(key)
        if saved:
            self._files.flush()
        with self.lock:
            if saved:
                state.saved = False  # only now, so that the next change retries a failed drop or flush
                if self.distrust:
                    self.set_sums(key, state, None)
            state.period = self.period
            if self.states.get(key) is not state:
                self._put(key, state)  # it was evicted during the flush
            self._note_change(key, state)

    def hold(self, key: ShardKey) -> KnownSums | None:
        """Begins a change that replaces or removes the live shard, and returns its state, if it has one.

        Until the change ends, ``changes`` is odd, so a reader that finds a mismatch retries: the data may be new.
        """
        with self.lock:
            state = self.states.get(key)
            if state is None and self.saved(key) is not None:
                state = self.load(key)
            if state is not None:
                state.begin_change()
            return state

    def hold_all(self, keys: Iterable[ShardKey]) -> None:
        """As ``hold``, for shards that are about to be removed. It loads nothing, because no new data follows."""
        with self.lock:
            for key in keys:
                if (state := self.states.get(key)) is not None:
                    state.begin_change()

    def release(self, key: ShardKey, state: KnownSums) -> None:
        """Undoes ``hold``, because the shard stays as it was."""
        with self.lock:
            if self.states.get(key) is not state:
                self._put(key, state)
            if not state.saved:  # otherwise it is still idle, and its next change has to drop the saved sums
                state.period = self.period
                self._note_change(key, state)
        state.end_change()

    def drop_saved(self, key: ShardKey, state: KnownSums | None) -> None:
        """Durably drops the saved checksums of a shard that is held and has ``state``."""
        with self.lock:
            self._files.drop(key)
        self._files.flush()
        if state is not None:
            state.saved = False

    def replace(self, key: ShardKey, size: int, sums: array[int] | None) -> None:
        """Sets the state of a shard that has just been created or replaced."""
        state = KnownSums(size, sums, saved=False)
        with self.lock:
            state.period = self.period
            self._put(key, state)
            self._note_change(key, state)

    # ---- saving the checksums of idle shards

    @property
    def crowded(self) -> bool:
        """Whether so many shards have changed that some would be evicted before their sums are saved."""
        return self.memory_bytes * len(self._changed) > CROWDED * self._memory_bytes_max * len(self.states)

    def _oldest_changed(self, count: int | None = None) -> list[tuple[ShardKey, KnownSums]]:
        with self.lock:
            return list(islice(self._changed.items(), count))

    def rest_oldest(self) -> None:
        """Saves some of a crowded table, whether or not they have changed in the present period."""
        self._rest_all(self._oldest_changed(len(self._changed) // 4 + 1))

    def rest_idle(self) -> None:
        """Saves the checksums of the shards that have not changed in the current period."""
        self._rest_all([entry for entry in self._oldest_changed() if entry[1].period is not self.period])

    def rest_all(self) -> None:
        """Saves all checksums. No shard may change any more."""
        try:
            self._rest_all(self._oldest_changed())
        except StoreError as error:
            logger.warning("the most recent changes could not be flushed: %s", error)
            self.keep(self._oldest_changed())

    def _rest_all(self, shards: Iterable[tuple[ShardKey, KnownSums]]) -> None:
        """Flushes these shards and saves their checksums, except for those that change meanwhile."""
        noted = [(key, state, state.changes) for key, state in shards]
        # Some changes may be durable only in a journal, whose replay is not guaranteed.
        self.flush_data([key for key, _, _ in noted])
        for first in range(0, len(noted), SAVED_AT_ONCE):
            some = noted[first : first + SAVED_AT_ONCE]
            self.engine.preload([key for key, _, _ in some])
            self._rest(some)

    def _rest(self, shards: Iterable[tuple[ShardKey, KnownSums, int]], *, flushed: bool = True) -> None:
        """:param shards: each with its count of durable changes. Without ``flushed``, they may not be durable."""
        with self.lock:
            due: dict[ShardKey, Saved] = {}
            for key, state, changes in shards:
                if self._stop_changes(key, state, changes) and state.sums is not None:
                    state.saved = True  # at once, so that the event loop does not wait for the lock to change it
                    # No change is running, and a new one waits for the lock, so the time is that of the last change.
                    saved = Saved(state.size, state.sums, self.modified_ns(key) if flushed else 0)
                    if not (flushed and self._needs_no_file(key, saved)):
                        due[key] = saved
            for key in due.keys() - self._files.save_all(due):
                self.states[key].saved = False

    def _stop_changes(self, key: ShardKey, state: KnownSums, changes: int) -> bool:
        """Makes the shard idle, unless it has changed since the count ``changes``. The caller holds the lock."""
        if self.states.get(key) is not state:
            return False
        # A change first increments the count and then reads ``period``, and this does the reverse. So one of the two
        # sees the other: either the change finds the shard idle and waits for the lock, or it is seen here.
        period, state.period = state.period, None
        if changes & 1 or state.changes != changes:
            state.period = period
            return False
        self._changed.pop(key, None)
        self._resting[key] = state
        return True

    def _needs_no_file(self, key: ShardKey, what: Saved) -> bool:
        """Whether the live shard is a tombstone, whose checksums a reader computes from its content."""
        if not may_be_deleted(key, what.sums, what.size_bytes):
            return False
        found = sums_of_deleted(self.engine, key)
        return found is not None and found.sums == what.sums

    def keep(self, shards: Iterable[tuple[ShardKey, KnownSums]]) -> None:
        """Saves checksums without a flush, so that a read notices lost writes, even after the next start."""
        for key, state in shards:
            if not state.saved:
                self._rest([(key, state, state.changes)], flushed=False)
