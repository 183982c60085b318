"""The write cache of one replica node: writes to write-back volumes that are acknowledged and not durable yet.

A cached write goes into the store like any other, but its acknowledgement does not wait for the flush. The flush
follows when a client asks for it, after ``DIRTY_S``, or when enough writes have collected. There is one cache for all
volumes, as in a disk. Like that of a disk, it outlives the process (``ChecksummedStore.keep``), but not the power.

A crash can keep a cached write on one replica and lose it on another. An object is therefore cached only while a
durable *write intent* names it, and the intent is cleared only after the object has been flushed and idle for a while.
The first write to an object records the intent, and is durable itself. The next start resyncs all objects with intents.

The *verifier* is a number that changes whenever a start finds intents, that is, whenever cached writes may have been
lost. Gateways compare it to find out whether a flush still covers their writes (``objects.flushes``).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Protocol

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shards import Done, Shards
from sheepdog.errors import StoreError
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

DIRTY_S = 1.0  # until a flush starts by itself
DIRTY_BYTES = 16 << 20  # this many dirty bytes start one earlier
DIRTY_BYTES_MAX = 128 << 20  # beyond this, writes wait for the disk as on other volumes
WRITE_BYTES_MIN = 32 << 10  # a smaller write counts as this much, which bounds the queue of the log
IDLE_S = 60.0  # until an intent is cleared
INTENTS_MAX = 8192  # bounds the resync after a crash; writes to further objects are durable
_WORD = Struct("<Q")
INTENTS_BYTES = _WORD.size * (1 + INTENTS_MAX)


class IntentFile(Protocol):
    """The verifier, and then one slot for each intent: an oid, or 0. An intent never changes its slot, so a torn write
    of the file loses none that was durable."""

    def read_intents(self) -> bytes:
        """The data of the last ``write_intents``, or no bytes if there is none."""

    def write_intents(self, data: bytes) -> None:
        """Replaces the beginning of the file durably. Blocks.

        :raises StoreError: the write or the flush has failed.
        """


class WriteCache:
    """All methods but ``flush_left`` are called on the event loop."""

    def __init__(self, shards: Shards, file: IntentFile, start: int, now: float) -> None:
        """Takes over what the previous process left. Blocks if that one crashed.

        :param start: a number that grows with each start of the process.
        """
        self._shards = shards
        self._file = file
        self._sync_waiters: list[Done] = []  # of the sync that runs
        self._next_waiters: list[Done] = []
        self.flush_left(shards.store)
        self.restart(start, now)

    def _saved_words(self) -> list[int]:
        found = self._file.read_intents()[:INTENTS_BYTES]
        return [word for (word,) in _WORD.iter_unpack(found[: len(found) - len(found) % _WORD.size])] or [0]

    def flush_left(self, store: LocalStore) -> None:
        """Flushes the cached writes that a store from before a ``restart`` has left. Blocks.

        They are in the page cache, where a resync would take them for durable.
        """
        if not store.is_absent and (keys := [ShardKey(oid, REPLICA) for oid in self._saved_words()[1:] if oid]):
            logger.info("%d objects of write-back volumes may have lost unflushed writes", len(keys))
            try:
                store.engine.sync(keys)  # a new log does not know what its predecessor left unflushed
            except StoreError as error:
                logger.error("cannot flush the objects of write-back volumes: %s", error)

    def restart(self, start: int, now: float) -> None:
        """Forgets all but the intents on the disk, as a crash does. Other nodes notice that by the verifier."""
        self._now = now  # of the last tick
        words = self._saved_words()
        self._slots = {oid: slot for slot, oid in enumerate(words) if slot and oid}
        self._free = [slot for slot in range(INTENTS_MAX, 0, -1) if slot >= len(words) or not words[slot]]
        self._image = bytearray().join(map(_WORD.pack, words))  # of the file
        self.crashed = tuple(self._slots)
        """The objects whose replicas may differ because the previous process did not stop cleanly."""
        self.verifier = max(words[0] + 1, start) if self.crashed or not words[0] else words[0]
        _WORD.pack_into(self._image, 0, self.verifier)
        self._used: dict[int, float] = {}  # objects with durable intents -> when they were last written
        self._recording = list(self._slots)  # objects whose intents the next save makes durable
        self._unsaved = bool(self.crashed)
        self._saving = False
        self._dirty: dict[ShardKey, None] = {}
        self._dirty_bytes = 0
        self._dirty_since = 0.0
        self._syncing: dict[ShardKey, None] = {}
        self._syncing_bytes = 0
        self._expired_at = now
        waiters, self._sync_waiters, self._next_waiters = self._sync_waiters + self._next_waiters, [], []
        for done in waiters:
            done(Result.NETWORK_ERROR, None)

    # ---- writes

    def accepts(self, oid: int) -> bool:
        """Whether a write to the object may be cached now. If not, the caller makes it durable."""
        if oid in self._used:
            self._used[oid] = self._now
            return self._dirty_bytes + self._syncing_bytes < DIRTY_BYTES_MAX
        if oid not in self._slots and self._free and self._shards.durable:
            self._slots[oid] = slot = self._free.pop()
            self._set(slot, oid)
            self._recording.append(oid)
            self._save()
        return False

    def add(self, key: ShardKey, offset: int, data: Buffer, *, is_kept: bool = False) -> bool:
        """Records an accepted write that is in the store. Returns False if the caller has to make it durable."""
        assert key[0] in self._used, f"a cached write of oid={key[0]:016x} has no durable intent"
        if not (is_kept or self._shards.keep(key, offset, data)):
            return False
        if not self._dirty:
            self._dirty_since = self._now
        self._dirty[key] = None
        self._dirty_bytes += max(len(data), WRITE_BYTES_MIN)
        if self._dirty_bytes >= DIRTY_BYTES:
            self._sync()
        return True

    def write(self, key: ShardKey, offset: int, data: Buffer, done: Done) -> None:
        """As ``Shards.write``, for an accepted write."""
        shards = self._shards

        def written(result: int, is_kept: object) -> None:
            if result or (is_kept and self.add(key, offset, data, is_kept=True)):
                done(result, None)
            else:
                shards.commit(key, done)

        result = shards.try_write(key, offset, data)
        if result is None:
            shards.write_cached(key, offset, data, written)
        else:
            written(result, not result and shards.keep(key, offset, data))

    # ---- flushes

    def flush(self, done: Done) -> None:
        """Calls ``done(result, None)`` when all writes that were acknowledged so far are durable."""
        if self._dirty:
            self._next_waiters.append(done)
            self._sync()
        elif self._syncing:
            self._sync_waiters.append(done)
        else:
            done(0, None)

    def _sync(self) -> None:
        """Starts a flush unless one runs. It avoids the group commit, so durable writes do not queue behind it."""
        if self._syncing or not self._dirty:
            return
        self._syncing, self._dirty = self._dirty, {}
        self._syncing_bytes, self._dirty_bytes = self._dirty_bytes, 0
        self._sync_waiters, self._next_waiters = self._next_waiters, []
        self._shards.submit(partial(self._shards.store.sync, tuple(self._syncing)), self._synced)

    def _synced(self, result: int, _: object) -> None:
        if result:
            self._dirty |= self._syncing
            self._dirty_bytes += self._syncing_bytes
            self._dirty_since = self._now
        waiters, self._sync_waiters = self._sync_waiters, []
        self._syncing, self._syncing_bytes = {}, 0
        if self._next_waiters or (not result and self._dirty_bytes >= DIRTY_BYTES):
            self._sync()
        for done in waiters:
            done(result, None)

    @property
    def busy(self) -> bool:
        """Whether a flush is due soon."""
        return bool(self._dirty)

    def tick(self, now: float, divergent: Callable[[int], bool]) -> None:
        """Flushes what has been dirty for long enough, and clears the intents of idle objects.

        :param divergent: whether an object still awaits its resync. It keeps its intent until then.
        """
        self._now = now
        if now - self._dirty_since >= DIRTY_S:
            self._sync()
        if self._slots and now - self._expired_at >= IDLE_S / 10:
            self._expired_at = now
            self._clear([oid for oid, used in self._used.items() if now - used >= IDLE_S], divergent)
        self._save()

    def close(self, divergent: Callable[[int], bool], done: Done) -> None:
        """A clean stop: flushes, and clears the intents, so that the next start keeps the verifier.

        No write may follow. If anything fails, the intents stay and the next start resyncs the objects.
        """

        def flushed(result: int, _: object) -> None:
            if result or not self._slots:
                done(result, None)
                return
            self._used |= dict.fromkeys(self._slots, self._now)
            crashed = set(self.crashed)
            self._clear(list(self._slots), lambda oid: oid in crashed and divergent(oid))
            self._saving = True  # no later save
            self._shards.submit(partial(save, bytes(self._image)), done)

        def save(image: bytes) -> None:
            self._shards.before_flush()  # the ordinary marks take over for the writes that the stop has interrupted
            self._file.write_intents(image)

        self.flush(flushed)

    # ---- intents

    def _clear(self, oids: list[int], divergent: Callable[[int], bool]) -> None:
        for oid in oids:
            key = ShardKey(oid, REPLICA)
            if not (key in self._dirty or key in self._syncing or self._shards.busy(key) or divergent(oid)):
                del self._used[oid]
                self._free.append(slot := self._slots.pop(oid))
                self._set(slot, 0)

    def _set(self, slot: int, oid: int) -> None:
        self._image += bytes(max(0, _WORD.size * (slot + 1) - len(self._image)))
        _WORD.pack_into(self._image, _WORD.size * slot, oid)
        self._unsaved = True

    def _save(self) -> None:
        if self._saving or not self._unsaved:
            return
        self._saving, self._unsaved = True, False
        recorded, self._recording = self._recording, []

        def saved(result: int, _: object) -> None:
            if result:
                logger.error("cannot record write intents: writes to further objects wait for the disk until a restart")
                return
            self._saving = False
            self._used |= {oid: self._now for oid in recorded if oid in self._slots}
            self._save()

        self._shards.submit(partial(self._file.write_intents, bytes(self._image)), saved)
