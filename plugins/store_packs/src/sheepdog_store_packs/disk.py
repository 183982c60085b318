"""The layouts of one disk: their lookup, and their changes in memory.

A change takes effect in memory at once, and ``commits`` makes it durable. Until then a crash returns the shard to its
previous layout, whose blocks are intact. A lookup tries a small cache, the pending changes, the ``layout_table`` and
the index, in this order.

Everything that changes a layout, or queries the index for one, holds the lock of its family (``lock_of``). Reads need
no lock once the layout is cached.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, islice

from sheepdog.api import TYPE_BITS, Disk, StoreFull, StoreOptions, filesystem_of
from sheepdog_store_packs import salvage
from sheepdog_store_packs.changes import BlockChange, Kind
from sheepdog_store_packs.constants import DIRECTORY_MODE
from sheepdog_store_packs.index import Index, unreadable_file
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, Name, Row, lock_number
from sheepdog_store_packs.layout_table import pack_row
from sheepdog_store_packs.oid_filter import OidFilter
from sheepdog_store_packs.records import Slot, columns
from sheepdog_store_packs.restoring import OpenedDisk

CACHE_BYTES = 8 << 20
"""For the layouts of one disk that are ready for use. That covers about 20 GiB of objects."""
LOCKS = 256
TABLE_PAGES = 16  # of the index, in one step
SERVED = ("fuse", "nfs", "cifs", "smb", "ceph", "9p", "virtiofs")  # the beginnings of types of file systems


class PackDisk(OpenedDisk):
    """The packs, the log and the index of one disk. Thread-safe under the rule in the module's docstring."""

    def __init__(self, disk: Disk, options: StoreOptions) -> None:
        self.cache: dict[tuple[int, int, int], Layout] = {}
        """By name. A plain tuple is an equal key, and cheaper to make."""
        self.lost: dict[Name, int] = {}
        """The versions that have lost blocks, with their families. They have rows, but no lookup finds them."""
        self.reclaims = 0
        """Grows before blocks are freed or become writable. Readers check it."""
        self.replaying = False
        self.filesystem = filesystem_of(disk.path)
        self.punched: dict[int, int] = {}
        """On btrfs, the bytes that were punched out of each slot since it was rewritten (``rewriting``)."""
        self._cache_bytes = 0
        self._absent: set[Name] = set()  # versions that ``preload`` has not found, and that were not put since
        self._family_locks = tuple(threading.Lock() for _ in range(LOCKS))
        self._serial = 0
        self._oids: OidFilter | None = None
        self._next_oids: OidFilter | None = None  # while it is being filled
        self._filtering = threading.Lock()
        super().__init__(disk, options)

    def _load(self) -> None:
        super()._load()
        self._oids = None
        if self.index.is_empty():
            self.table.filled_to, self._oids = None, OidFilter(0)
            for name in self.pending.shards:
                self._oids.add(name.oid)
        self._is_loaded = True

    def lock_of(self, number: int) -> threading.Lock:
        """The lock of a family, by its ``lock_number``."""
        return self._family_locks[number % LOCKS]

    def close(self) -> None:
        super().close()
        with self.lock:
            self.cache.clear()
            self.table.clear()

    # ---- damage (see ``integrity``)

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """While this is entered, only the caller uses the disk, and no layout is cached. The alarm must be raised."""
        for _ in range(2):  # a change in flight may have cached its layout again
            with self.lock:
                self.cache.clear()
                self._absent.clear()
                self._cache_bytes = 0
                self.reclaims += 1
            for lock in self._family_locks:
                with lock:
                    pass
        with self._appending, self._checkpointing, self._committing:
            self._stopped = True
            try:
                yield
            finally:
                self._stopped = False

    def rewrite_index(self) -> None:
        """Replaces the index with a new database that has the trusted rows, while ``stopped``. ``reload`` follows."""
        self.disk.check()
        unreadable_file(self.directory)  # waits for a passing error to end
        with self.index.inspected() as found:
            state = None if found is None else found.state()
            source = found if state is not None and state.commits == self._state.commits else None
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
                self.table.clear()
                self._note_packs(self.files.packs)  # their rows are written again
                return
            self.lost.clear()
        self._is_loaded = False

    def reload(self) -> None:
        """Reads the disk's state again after the loss of its index, also after an attempt that has failed."""
        if not self._is_loaded:
            self.files.close()
            self._load()

    # ---- lookups

    def find(self, name: Name) -> Layout | None:
        """The layout of that version, if the disk has it. The caller holds the family's lock."""
        self.alarm.check()
        layout = self.cache.get(name)
        if layout is not None or name in self.lost:
            return layout
        with self.lock:
            if (layout := self._recall(name)) is not None or name in self.pending.shards or name in self._absent:
                return layout
        if self.lacks(name.oid) or (row := self.index.row(name)) is None:
            return None
        with self.lock:
            self._remember(name, layout := Layout.of(row))
        return layout

    def try_find(self, name: tuple[int, int, int]) -> Layout | None:
        """The layout, if its blocks can be used without a query. Needs no family's lock; ``None`` proves nothing."""
        layout = self.cache.get(name)
        if layout is None:
            with self.lock:
                layout = None if self.alarm.reason or name in self.lost else self._recall(name)
        return layout

    def _recall(self, name: tuple[int, int, int]) -> Layout | None:
        """Caches the layout if it is in memory. The caller holds the lock."""
        layout = self.cache.get(name)
        if layout is None:
            if name in self.pending.shards:
                layout = self.pending.shards[Name(*name)]
            elif name[2] == LIVE:
                layout = self.table.get(name[0], name[1])
            if layout is not None:
                self._remember(name, layout)
        return layout

    def preload(self, names: Sequence[Name]) -> None:
        """Caches these versions, so that their next ``find`` probably needs no query. Takes no family's lock."""
        with self.lock:
            self.alarm.check()
            index, state, pending = self.index, self._state, self.pending
            names = [
                name for name in names if not (name in pending.shards or name in self.lost or self.lacks(name.oid))
            ]
            names = [name for name in names if self._recall(name) is None]
        if not names:
            return
        layouts = {name: Layout.of(row) for name, row in index.rows(names).items()}
        with self.lock:
            # A change since the query is still pending, unless a commit or a repair has come between.
            if state is self._state and index is self.index and not self.alarm.reason:
                names = [one for one in names if not (one in self.cache or one in pending.shards or one in self.lost)]
                self._absent = {name for name in names if name not in layouts}
                for name in names:
                    self._remember(name, layouts.get(name))

    def identify(self, names: Iterable[Name]) -> dict[Name, tuple[int, int]]:
        """The family and the serial of each of these versions that is on the disk, or is lost there. Takes no lock."""
        self.alarm.check()
        found, unknown = {}, []
        for name in names:
            layout = self.pending.shards.get(name, _UNCHANGED)  # before the query, so that no commit is missed
            if layout is _UNCHANGED and (layout := self.cache.get(name)) is None and not self.lacks(name.oid):
                unknown.append(name)
            elif layout is not None:
                found[name] = layout.family, layout.serial
        return found | self.index.identify(unknown)

    def lacks(self, oid: int) -> bool:
        """True if the disk has no version of the object, committed or pending. Never waits; False proves nothing."""
        return self._oids is not None and oid not in self._oids

    def renew_filter(self) -> None:
        """Reads all names if ``lacks`` has no filter yet, or a crowded one."""
        with self._filtering:
            if self._oids is not None and not self._oids.crowded:
                return
            self._next_oids = oids = OidFilter(self.index.count())
            try:
                for page in chain([list(map(columns, self.pending_shards()))], self.index.pages()):
                    with self.lock:
                        for low, _, high, _ in page:
                            oids.add(high << 32 | low)
                with self.lock:
                    self._oids = oids
            finally:
                self._next_oids = None

    def fill_table(self) -> None:
        """Reads the next rows of the index into the table. After the last ones, it builds the filter too."""
        table = self.table
        for _ in range(TABLE_PAGES):
            with self._committing:  # a commit would put newer rows in first
                self._check()
                if table.filled_to is None:
                    break
                last, rows = self.index.live_rows(table.filled_to)
                packed = [(name, pack_row(row)) for name, row in rows]
                with self.lock:
                    for name, row in packed:
                        table.put(name.oid, name.shard, row)
                    table.filled_to = None if table.is_full else last
        if table.filled_to is None:
            self.renew_filter()

    def _remember(self, name: tuple[int, int, int], layout: Layout | None) -> None:
        cache = self.cache
        if cache.get(name) is layout:
            return
        if layout is None:
            del cache[name]
            return
        cache[name] = layout
        self._cache_bytes += layout.memory_bytes
        if self._cache_bytes > CACHE_BYTES:
            # The older half goes at once, which keeps the cost for each layout constant.
            for oldest in list(islice(cache, len(cache) // 2)):
                if oldest != name:
                    del cache[oldest]
            self._cache_bytes = sum(kept.memory_bytes for kept in cache.values())

    def pending_shards(self) -> dict[Name, Layout | None]:
        """The changes that the index lacks. Call it before a query of the index, so that none is missed."""
        with self.lock:
            return self.pending.shards.copy()

    def earlier_rows(self) -> list[tuple[Name, Row]]:
        """The layouts that may be newer than the index and older than memory. As ``pending_shards``."""
        with self.lock:
            return self.pending.earlier_rows()

    def pending_slots(self, family: int) -> dict[int, Slot | None]:
        with self.lock:
            return {at: slot for at, slot in self.pending.slots.items() if slot is None or slot.family == family}

    def families_with_new_slots(self) -> set[int]:
        """The families that have a slot with an uncommitted change."""
        with self.lock:
            return {slot.family for slot in self.pending.slots.values() if slot is not None}

    def changes(self) -> dict[Name, Layout | None]:
        """As ``pending_shards``, with the lost versions as removed ones."""
        self.alarm.check()
        return self.pending_shards() | dict.fromkeys(self.lost.copy())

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

    def new_slot(self, layout: Layout, due: int | None = None) -> int:
        """Adds a private layer to the layout, and returns its number. The caller must not hold ``lock``.

        :param due: the number of the family's lock, if the log may get the slot before the layout. The family is then
            due, so that a crash does not leak the slot.
        """
        while not (layer := self.try_new_slot(layout, due)):
            self.files.grow(layout.size, self.lock, lambda pack: self._note_packs((pack,)))
        return layer

    def try_new_slot(self, layout: Layout, due: int | None = None) -> int:
        """As ``new_slot``, if no file has to change for it. Otherwise returns ``HOLE``."""
        with self.lock:  # a record must know every slot below the end that it has
            if (slot := self.files.allocate(layout.size)) is None:
                return HOLE
            if due is not None:
                self.set_due(layout.family, due)
            self.note_slot(slot, Slot(layout.family, len(layout.layers) << 12, layout.reserved))
            layer = layout.add_layer(slot)
            layout.private |= {layer}
        return layer

    def may_hold_new_blocks(self) -> bool:
        """Whether there is so much room that new blocks need not take their space before they are acknowledged.

        The event loop asks, so the answer is no if the file system would have to ask a server.
        """
        return not self.filesystem.startswith(SERVED) and self.files.has_room(self.log.capacity)

    def check_room(self, name: Name, length: int) -> None:
        """:raises StoreFull: the disk is too full for ``length`` new bytes of a guest's data."""
        if not self.replaying and not name.oid & TYPE_BITS and not self.files.has_room(length):
            raise StoreFull(f"no space on {self.disk.path} for {length} bytes more")

    def put(self, name: Name, layout: Layout | None, flush: Iterable[int] = ()) -> None:
        """Gives the name this layout, which may have been changed in place, or removes it with ``None``.

        :param flush: slots whose data must be in the packs before the layout is in the index.
        """
        with self.lock:
            pending = self.pending
            if layout is not None:
                layout.changes += 1
            if self.lost and name in self.lost:
                self.set_due(self.lost.pop(name), lock_number(name.oid))
            if name not in pending.shards:
                self._absent.discard(name)
                for oids in (self._oids, self._next_oids):
                    if oids is not None:
                        oids.add(name.oid)
            pending.shards[name], pending.new.shards[name], pending.is_new = layout, None, True
            pending.oids.add(name.oid)
            self._remember(name, layout)
            for slot in flush:
                pending.new.packs[slot >> 32] = 0

    def _note_packs(self, packs: Iterable[int]) -> None:
        self.pending.new.packs |= dict.fromkeys(packs, 0)
        self.pending.is_new = True

    def log_punch(self, slot: int, first: int, end: int) -> None:
        """Tells a replay to free this run of blocks, instead of writing its earlier data."""
        self.add_changes((BlockChange(Kind.PUNCH, 0, slot, first, end - first << 12),))

    def punch(self, slot: int, first: int, end: int) -> None:
        """Frees a run of blocks in a slot that stays in use."""
        self.files.punch(slot + (first << 12), (end - first) << 12)
        if self.filesystem == "btrfs":
            self.punched[slot] = self.punched.get(slot, 0) + ((end - first) << 12)

    def note_slot(self, at: int, slot: Slot | None) -> None:
        with self.lock:
            pending = self.pending
            pending.slots[at] = pending.new.slots[at] = slot
            pending.new.packs[at >> 32], pending.is_new = 0, True

    def drop_slot(self, at: int, size: int) -> None:
        """Removes a slot whose space is freed."""
        with self.lock:
            self.punched.pop(at, None)
            self.blocks.forget(at)
            self.log_punch(at, 0, size >> 12)
            self.note_slot(at, None)

    def set_due(self, family: int, lock: int | None) -> None:
        """Marks the family as due for a reclaim pass under the lock with that number. ``None`` clears the mark."""
        with self.lock:
            self.pending.new.due[family], self.pending.is_new = lock, True

    def is_pending(self, name: Name) -> bool:
        return name in self.pending.shards


_UNCHANGED = Layout(0, 0, 0)
