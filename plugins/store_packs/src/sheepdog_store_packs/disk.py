"""The layouts of one disk: a cache of the index, the changes that are not committed yet, and the group commit.

A change takes effect in memory at once. A commit flushes the packs that the pending changes name, and then writes all
of them in one transaction. Until then a crash returns the shards to their previous layouts, whose blocks are intact.

Everything that looks up or changes a layout holds the lock of its family (``lock_of``). Reads need no lock once the
layout is cached.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import TypeVar

from sheepdog.api import (
    TYPE_BITS,
    ConfigError,
    Disk,
    Reserve,
    StoreDamaged,
    StoreFull,
    check_access,
    file_io,
    filesystem_of,
    inaccessible,
    is_full,
    is_inaccessible,
)
from sheepdog_store_packs import salvage
from sheepdog_store_packs.alarm import Alarm
from sheepdog_store_packs.constants import DIRECTORY_MODE, PACKS
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import FILE, Changes, Index
from sheepdog_store_packs.layout import LIVE, Layout, Name, Row, lock_number
from sheepdog_store_packs.oid_filter import OidFilter
from sheepdog_store_packs.records import Pack, Slot, State, columns
from sheepdog_store_packs.sums import SumRecords

CACHE_BYTES = 32 << 20
"""For the layouts of one disk. That covers about 75 GiB of objects in use."""
PENDING_MANY = 1024  # with this many changed layouts, a commit starts in the background
PENDING_MAX = 4096  # with more, every change waits for a commit
LOCKS = 256
HAD_PACKS = "user.sheepdog.packs"  # an attribute of the disk's directory, which outlasts the packs
IN_USE = re.compile(r"[0-9a-f]{8}\.pack|(index|sums)\.db(-wal)?|sums\.end", re.ASCII)

K = TypeVar("K")
V = TypeVar("V")


def has_packs(disk: Disk) -> bool:
    return os.path.isdir(os.path.join(disk.path, PACKS))


def had_packs(disk: Disk) -> bool:
    with suppress(OSError):
        return HAD_PACKS in os.listxattr(disk.path)
    return False


def forget_packs(path: str) -> None:
    """Removes the attribute ``HAD_PACKS`` from a disk that was emptied on purpose."""
    with suppress(OSError):
        os.removexattr(path, HAD_PACKS)


def _check_access(directory: str) -> None:
    """:raises ConfigError: access to a file is denied, which the node would otherwise mistake for damage."""
    check_access([directory], os.O_RDONLY)
    with suppress(OSError):
        names = [name for name in sorted(os.listdir(directory)) if IN_USE.fullmatch(name)]
        check_access(os.path.join(directory, name) for name in names)


class PackDisk:
    """The packs and the index of one disk. Thread-safe under the rule in the module's docstring."""

    def __init__(self, disk: Disk, *, durable: bool, direct: bool) -> None:
        """Opens or creates the packs of the disk. Damage leaves the alarm raised.

        :param durable: a commit survives a power loss. Otherwise it only survives the process, and flushes nothing.
        :raises StoreError: the disk cannot be used.
        :raises ConfigError: a file is inaccessible, the index has a newer format, or there is no space to rewrite it.
        """
        self.disk = disk
        self.durable = durable
        self.directory = os.path.join(disk.path, PACKS)
        self.alarm = Alarm()
        self._direct = direct
        self.cache: dict[tuple[int, int, int], Layout] = {}
        """By name. A plain tuple is an equal key, and cheaper to make."""
        self.lost: dict[Name, int] = {}
        """The versions that have lost blocks, with their families. They have rows, but no lookup finds them."""
        self.reclaims = 0
        """Grows before blocks are freed or become writable. Readers check it."""
        self.refuses_when_full = True
        self.filesystem = filesystem_of(disk.path)
        self.punched: dict[int, int] = {}
        """On btrfs, the bytes that were punched out of each slot since it was rewritten (``rewriting``)."""
        self._cache_bytes = 0
        self._absent: set[Name] = set()  # versions that ``preload`` has not found, and that were not put since
        self._family_locks = tuple(threading.Lock() for _ in range(LOCKS))
        self.lock = threading.RLock()
        """Held briefly, while a layout changes in memory."""
        # A value is wrapped in a new tuple by each change, so that a commit can tell whether it has the last one.
        self._shards: dict[Name, tuple[Layout | None]] = {}
        self._slots: dict[int, tuple[Slot | None]] = {}
        self._due: dict[int, tuple[int | None]] = {}
        self._packs: set[int] = set()  # to be flushed before the next commit
        self._emptied: set[int] = set()  # packs that may have no slot left
        self._removed: set[int] = set()  # packs whose rows the next commit deletes
        self._writing: dict[Name, Row | None] = {}  # of the last commit that has begun, until it succeeds
        self._changed = self._committed = 0
        self._committing = threading.Lock()
        self._serial = 0
        self._next_oids: OidFilter | None = None  # while it is being filled
        disk.check()
        _check_access(self.directory)
        try:
            self._open(verify=False)
        except StoreDamaged:
            self.alarm = Alarm()
            self._open(verify=True)
        try:
            self.sums = SumRecords(disk, self.directory, durable=durable)
            if self._oids is not None:
                self.sums.clear()  # the index is empty
        except BaseException:
            self.files.close()
            self.index.close()
            raise
        self.index.reserve.fill()
        with suppress(OSError):
            os.setxattr(disk.path, HAD_PACKS, b"")

    def _open(self, *, verify: bool) -> None:
        disk, directory = self.disk, self.directory
        try:
            os.makedirs(directory, DIRECTORY_MODE, exist_ok=True)
            prepare = partial(salvage.prepare, directory, expected=had_packs(disk), verify=verify)
            self.verified = Reserve(directory).use(prepare)
            """The whole index has been verified since the start."""
            file_io.sync_directory(directory)
            file_io.sync_directory(disk.path)
        except OSError as error:
            if is_full(error) and os.path.exists(path := os.path.join(directory, FILE)):
                raise ConfigError(f"no space to rewrite {path}; free as much space as that file takes") from error
            if is_inaccessible(error) and not is_full(error) and os.path.exists(os.path.join(directory, FILE)):
                raise inaccessible(error, error.filename or directory) from error
            raise disk.trouble(error, f"opening {directory}") from error
        self.index = Index(disk, directory, self.alarm, durable=self.durable)
        try:
            self._load()
        except BaseException:
            self.index.close()
            raise

    def _load(self) -> None:
        state = self.index.state()
        self._commits = state.commits
        self.frozen = self.index.frozen()
        """The families whose blocks must not be freed, because the index has lost rows of them."""
        self.files = PackFiles(self.disk, self.directory, self.alarm, state, self.index.packs(), direct=self._direct)
        self._remove_if_empty(set(self.files.packs))
        self.files.check()
        self.files.remove_uncommitted(state)
        self._oids = OidFilter(0) if self.index.is_empty() else None

    def lock_of(self, number: int) -> threading.Lock:
        """The lock of a family, by its ``lock_number``."""
        return self._family_locks[number % LOCKS]

    def close(self) -> None:
        """Closes the disk, and drops the changes that are not committed."""
        with self._committing:
            self.files.close()
            self.index.close()
            self.sums.close()
            self.cache.clear()

    # ---- damage (see ``integrity``)

    @contextmanager
    def without_commits(self) -> Iterator[None]:
        with self._committing:
            yield

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """While this is entered, no layout is cached, in use or being committed. The alarm must be raised."""
        for _ in range(2):  # a change in flight may have cached its layout again
            with self.lock:
                self.cache.clear()
                self._absent.clear()
                self._cache_bytes = 0
                self.reclaims += 1
            for lock in self._family_locks:
                with lock:
                    pass
        with self._committing:
            yield

    def rewrite_index(self) -> None:
        """Replaces the index with a new database that has the trusted rows. The disk must be ``stopped``."""
        self.disk.check()
        with self.index.inspected() as found:
            state = None if found is None else found.state()
            source = found if state is not None and state.commits == self._commits else None
            try:
                os.makedirs(self.directory, DIRECTORY_MODE, exist_ok=True)
                trusted = self.index.reserve.use(
                    lambda: salvage.rewrite(self.directory, source, self.alarm.about_index)
                )
            except OSError as error:
                raise self.disk.lose(error, f"rewriting the index in {self.directory}") from error
        self.index.close()
        self.index = Index(self.disk, self.directory, self.alarm, durable=self.durable)
        self.alarm.about_index = ""
        self.frozen = self.index.frozen()
        with self.lock:
            if trusted:
                self._packs |= self.files.packs.keys()  # their rows are written again
                self._changed += 1
                return
            for pending in (self._shards, self._slots, self._due, self._packs, self._emptied, self._removed, self.lost):
                pending.clear()
            self._committed, self._writing = self._changed, {}
        self.files.close()
        self._load()

    # ---- lookups

    def find(self, name: Name) -> Layout | None:
        """The layout of that version, if the disk has it. The caller holds the family's lock."""
        self.alarm.check()
        layout = self.cache.get(name)
        if layout is None and name not in self.lost:
            pending = self._shards.get(name)
            if pending is not None:
                layout = pending[0]
            elif name not in self._absent and not self.lacks(name.oid) and (row := self.index.row(name)) is not None:
                layout = Layout.of(row)
            if layout is not None:
                with self.lock:
                    self._remember(name, layout)
        return layout

    def preload(self, names: Sequence[Name]) -> None:
        """Caches these versions, so that their next ``find`` probably needs no query. Takes no family's lock."""
        with self.lock:
            self.alarm.check()
            index, commits = self.index, self._commits
            names = [name for name in names if not (name in self.cache or name in self._shards or self.lacks(name.oid))]
        if not names:
            return
        layouts = {name: Layout.of(row) for name, row in index.rows(names).items()}
        with self.lock:
            # A change since the query is still pending, unless a commit or a repair has come between.
            if commits == self._commits and index is self.index and not self.alarm.reason:
                names = [one for one in names if not (one in self.cache or one in self._shards or one in self.lost)]
                self._absent = {name for name in names if name not in layouts}
                for name in names:
                    self._remember(name, layouts.get(name))

    def identify(self, names: Iterable[Name]) -> dict[Name, tuple[int, int]]:
        """The family and the serial of each of these versions that is on the disk, or is lost there. Takes no lock."""
        self.alarm.check()
        found, unknown = {}, []
        for name in names:
            pending = self._shards.get(name)  # before the query, so that no commit is missed
            if (layout := self.cache.get(name) if pending is None else pending[0]) is not None:
                found[name] = layout.family, layout.serial
            elif pending is None and not self.lacks(name.oid):
                unknown.append(name)
        return found | self.index.identify(unknown)

    def serial_of(self, name: Name) -> int | None:
        """The serial of the version, if the disk has it. The caller may hold any family's lock."""
        self.alarm.check()
        layout, lock = self.cache.get(name), self.lock_of(lock_number(name.oid))
        if layout is None:
            if not lock.acquire(blocking=False):
                return None if name in self.lost else self.identify([name]).get(name, (0, None))[1]
            try:
                layout = self.find(name)
            finally:
                lock.release()
        return None if layout is None else layout.serial

    def lacks(self, oid: int) -> bool:
        """True if the disk has no version of the object, committed or pending. Never waits; False proves nothing."""
        return self._oids is not None and oid not in self._oids

    def renew_filter(self) -> None:
        """Reads all names if ``lacks`` has no filter yet, or a crowded one. One call at a time."""
        if self._oids is not None and not self._oids.crowded:
            return
        self._next_oids = oids = OidFilter(self.index.count())
        try:
            for page in chain([list(map(columns, self.pending()))], self.index.pages()):
                with self.lock:
                    for low, _, high, _ in page:
                        oids.add(high << 32 | low)
            with self.lock:
                self._oids = oids
        finally:
            self._next_oids = None

    def _remember(self, name: Name, layout: Layout | None) -> None:
        if self.cache.get(name) is layout:
            return
        if layout is None:
            del self.cache[name]
            return
        self.cache[name] = layout
        self._cache_bytes += layout.memory_bytes
        if self._cache_bytes > CACHE_BYTES:
            # The oldest quarter goes at once, which keeps the cost for each layout constant.
            self._cache_bytes = sum(kept.memory_bytes for kept in self.cache.values())
            for oldest in list(self.cache)[:-1]:
                if self._cache_bytes <= CACHE_BYTES * 3 // 4:
                    break
                self._cache_bytes -= self.cache.pop(oldest).memory_bytes

    def pending(self) -> dict[Name, Layout | None]:
        """The changes that are not committed. Call it before a query of the index, so that none is missed."""
        with self.lock:
            return {name: layout for name, (layout,) in self._shards.items()}

    def being_committed(self) -> list[tuple[Name, Row]]:
        """What a running commit writes, which may be newer than the index and older than memory. As ``pending``."""
        return [(name, row) for name, row in self._writing.items() if row is not None]

    def pending_slots(self, family: int) -> dict[int, Slot | None]:
        with self.lock:
            return {at: slot for at, (slot,) in self._slots.items() if slot is None or slot.family == family}

    def families_with_new_slots(self) -> set[int]:
        """The families that have a slot with an uncommitted change."""
        with self.lock:
            return {slot.family for (slot,) in self._slots.values() if slot is not None}

    def changes(self) -> dict[Name, Layout | None]:
        """As ``pending``, with the lost versions as removed ones."""
        self.alarm.check()
        return self.pending() | dict.fromkeys(self.lost.copy())

    def names(self, *, live: bool) -> Iterator[Name]:
        """The live shards, or all other versions."""
        pending = self.changes()
        for name in self.index.names() if live else self.index.names_not_live():
            if name not in pending and (name.epoch == LIVE) == live:
                yield name
        yield from (name for name, layout in pending.items() if layout is not None and (name.epoch == LIVE) == live)

    # ---- changes, each with the family's lock

    def new_serial(self) -> int:
        with self.lock:
            self._serial = max(self._serial + 1, time.time_ns())
            return self._serial

    def new_slot(self, layout: Layout) -> int:
        """Adds a private layer to the layout, and returns its number."""
        with self.lock:  # a commit must know every slot below the end that it records
            slot = self.files.allocate(layout.size)
            self.note_slot(slot, Slot(layout.family, len(layout.layers) << 12, layout.reserved))
            layer = layout.add_layer(slot)
            layout.private |= {layer}
        return layer

    def check_room(self, name: Name, length: int) -> None:
        """:raises StoreFull: the disk is too full for ``length`` new bytes of a guest's data."""
        if self.refuses_when_full and not name.oid & TYPE_BITS and not self.files.has_room(length):
            raise StoreFull(f"no space on {self.disk.path} for {length} bytes more")

    def put(self, name: Name, layout: Layout | None, flush: Iterable[int] = ()) -> None:
        """Gives the name this layout, which may have been changed in place, or removes it with ``None``.

        :param flush: slots whose data must be durable before the layout is.
        """
        with self.lock:
            if layout is not None:
                layout.changes += 1
            if self.lost and name in self.lost:
                self.set_due(self.lost.pop(name), lock_number(name.oid))
            if name not in self._shards:
                self._absent.discard(name)
                for oids in (self._oids, self._next_oids):
                    if oids is not None:
                        oids.add(name.oid)
            self._shards[name] = (layout,)
            self._remember(name, layout)
            for slot in flush:
                self._packs.add(slot >> 32)
            self._changed += 1

    def punch(self, slot: int, first: int, end: int) -> None:
        """Frees a run of blocks in a slot that stays in use."""
        self.files.punch(slot + (first << 12), (end - first) << 12)
        if self.filesystem == "btrfs":
            self.punched[slot] = self.punched.get(slot, 0) + ((end - first) << 12)

    def note_slot(self, at: int, slot: Slot | None) -> None:
        with self.lock:
            if slot is None:
                self.punched.pop(at, None)
            self._slots[at] = (slot,)
            self._packs.add(at >> 32)
            self._changed += 1

    def set_due(self, family: int, lock: int | None) -> None:
        """Marks the family as due for a reclaim pass under the lock with that number. ``None`` clears the mark."""
        with self.lock:
            self._due[family] = (lock,)
            self._changed += 1

    # ---- commits

    @property
    def backlog(self) -> bool:
        """Whether writers must wait: for a commit of too many pending changes, or for the disk's repair."""
        return len(self._shards) >= PENDING_MAX or bool(self.alarm.reason)

    @property
    def commit_wanted(self) -> bool:
        """Whether a commit should begin, before ``backlog`` makes the writers wait for one."""
        return len(self._shards) >= PENDING_MANY and not self.alarm.reason

    def is_pending(self, name: Name) -> bool:
        return name in self._shards

    def sync(self, shards: Mapping[Name, Layout | None]) -> None:
        """Makes the data and the layouts of these shards durable."""
        self.alarm.check()
        with self.lock:
            packs = {one.slots[layer] >> 32 for one in shards.values() if one is not None for layer in one.private}
            pending = any(name in self._shards for name in shards)
            if pending:
                self._packs |= packs
                self._changed += 1
        if pending:
            self.commit()
        else:
            self.files.flush(packs)

    def seal(self) -> None:
        """Makes all writes so far durable, also with ``-n``, and records the version of every pack in the index."""
        with self.lock:
            changed = self.files.changed()
            self._packs |= changed
            self._changed += bool(changed or self._removed or self.files.commits < self._commits)
        self.commit(durable=True)

    def commit(self, *, durable: bool = False) -> None:
        """Commits all changes so far. Callers that arrive during a commit share the next one.

        :param durable: flush also if the disk is not durable.
        """
        wanted, durable = self._changed, durable or self.durable
        self.alarm.check()
        if self._committed >= wanted:
            return
        with self._committing:
            self.alarm.check()
            if self._committed < wanted:
                self._commit(durable)

    def commit_stopped(self) -> None:
        """As ``commit``, while the disk is ``stopped``."""
        if self._committed < self._changed:
            self._commit(self.durable)

    def _commit(self, durable: bool) -> None:
        files, number = self.files, self._commits + 1
        with self.lock:
            changed, end = self._changed, files.end
            shards, slots, due = dict(self._shards), dict(self._slots), dict(self._due)
            rows = {name: None if layout is None else layout.row() for name, (layout,) in shards.items()}
            packs = {pack: files.packs[pack] for pack in self._packs if pack in files.packs}
            self._packs, self._writing = set(), rows
        try:
            self.disk.check()
            stamped = [pack for pack in packs if files.stamp(pack, number) and durable]
            if durable:
                files.flush(packs)
            records: dict[int, Pack | None] = dict.fromkeys(self._removed) | packs
            records |= {pack: packs[pack]._replace(version=number) for pack in stamped}
            self.index.commit(Changes(rows, _unwrapped(slots), _unwrapped(due), records, State(end, number)))
        except BaseException:
            with self.lock:
                self._packs |= packs.keys()
            raise
        with self.lock:
            _drop_committed(self._shards, shards)
            _drop_committed(self._slots, slots)
            _drop_committed(self._due, due)
            self._committed, self._commits, self._writing = changed, number, {}
            for pack in stamped:
                files.stamped(pack, number)
        self._removed = set()
        freed = {at >> 32 for at, (slot,) in slots.items() if slot is None} | self._emptied
        self._emptied = freed & {end >> 32} - files.losses.keys()
        self._remove_if_empty(freed - self._emptied)
        if durable and not self.durable:
            self.index.flush()
        if durable:
            files.stamp_commits(number)

    def _remove_if_empty(self, packs: set[int]) -> None:
        """Removes those of the packs that have no slot. None of them may get a new one."""
        empty = {pack for pack in packs & self.files.packs.keys() if not self.index.pack_in_use(pack)}
        # One damaged page can hide slots. Freed ones leave no data, so the costly second check is rarely needed.
        self.index.confirm_empty({pack for pack in empty if not self.files.is_blank(pack)})
        for pack in sorted(empty):
            with self.lock:
                if any(at >> 32 == pack for at in self._slots):
                    continue
                self.files.retire(pack)
            self.files.remove(pack)
            self._removed.add(pack)


def _unwrapped(changes: Mapping[K, tuple[V]]) -> dict[K, V]:
    return {key: value for key, (value,) in changes.items()}


def _drop_committed(pending: dict[K, V], committed: Mapping[K, V]) -> None:
    for key, value in committed.items():
        if pending.get(key) is value:
            del pending[key]
