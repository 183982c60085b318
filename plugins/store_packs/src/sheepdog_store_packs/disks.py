"""The packs on all disks of a node: which disk has a shard, and which one should."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import product
from typing import NamedTuple

from sheepdog.api import (
    INDEX_MASK,
    ConfigError,
    Disk,
    DiskSet,
    Lineage,
    ShardKey,
    StoreBusy,
    StoreError,
    StoreFull,
    StoreOptions,
)
from sheepdog_store_packs import building
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import LIVE, Layout, Name, lock_number
from sheepdog_store_packs.layout_table import TABLE_BYTES
from sheepdog_store_packs.reclaim import Reclaimer
from sheepdog_store_packs.records import name_of
from sheepdog_store_packs.restoring import NoSpaceToOpen, attribute_of, has_packs

logger = logging.getLogger(__name__)

REMOVED_AT_ONCE = 1024  # with one commit


class NoLineage:
    """Stands in until the node knows its cluster: no volume is related to another."""

    def placement_oid(self, oid: int) -> int:
        return oid

    def relatives(self, vid: int) -> Mapping[int, int]:
        return {vid: 0}


class Found(NamedTuple):
    """A version of a shard, and the disk that has it."""

    disk: PackDisk
    layout: Layout


class PackDisks:
    """The packs of all disks. Thread-safe."""

    def __init__(self, disks: DiskSet, options: StoreOptions, remove_disk: Callable[[str], None]) -> None:
        """Opens the packs that exist.

        :param remove_disk: is called for a disk with unusable packs.
        :raises ConfigError: no disk is left.
        """
        self.set = disks
        self._options = options
        self._flush_marks: Callable[[], None] = lambda: None
        self._lock = threading.Lock()
        self._reclaimers: dict[PackDisk, Reclaimer] = {}
        self.lineage: Lineage = NoLineage()
        self.disks_for: Callable[[int], tuple[str, ...]] = lambda _: ()
        self.open = tuple[PackDisk, ...]()
        self.moves = 0
        """Grows before a shard disappears from one place after it has appeared in another."""
        with self.opening():
            for disk in disks.paths.disks:
                try:
                    # If the node has used this store, a disk that has had packs must still have them.
                    if has_packs(disk) or (not options.replacing and attribute_of(disk.path) is not None):
                        self._add(disk)
                except StoreError as error:
                    if len(disks.paths.disks) == 1:
                        raise ConfigError(str(error)) from error
                    logger.error("%s", error)
                    remove_disk(disk.path)

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Closes all disks if the opening of the store fails. An open file would keep a dead disk mounted."""
        try:
            yield
        except BaseException:
            for disk in self.open:
                with suppress(StoreError, OSError):
                    self.close(disk.disk.path)
            raise

    def _add(self, directory: Disk) -> PackDisk:
        disk = PackDisk(directory, self._options)
        disk.flush_marks = self._flush_marks
        self._reclaimers[disk] = Reclaimer(disk)
        self.open += (disk,)
        for one in self.open:
            one.table.bytes_max = TABLE_BYTES // len(self.open)
        return disk

    def cover_marks(self, flush_marks: Callable[[], None]) -> None:
        """See ``ChecksummedStore``."""
        with self._lock:
            self._flush_marks = flush_marks
            for disk in self.open:
                disk.flush_marks = flush_marks

    # ---- background work

    @property
    def has_work(self) -> bool:
        """Whether ``work`` has anything to do. Never waits."""
        return bool(self._filling()) or any(reclaimer.wanted for reclaimer in list(self._reclaimers.values()))

    def work(self) -> None:
        """Does a step of each disk's work: freeing space, and filling its table."""
        for reclaimer in list(self._reclaimers.values()):
            if reclaimer.wanted:
                reclaimer.step()
        for disk in self._filling():
            disk.fill_table()

    def _filling(self) -> list[PackDisk]:
        return [disk for disk in self.open if disk.table.filled_to is not None and not disk.alarm.reason]

    # ---- the start and the end

    def drop_doubles(self) -> None:
        """Keeps only the newest version of a shard that a crashed move or a returning disk has left on two disks."""
        if len(self.open) < 2:
            return
        doubles: set[Name] = set()
        for disk in self.open:
            disk.commit()
        first = 0
        while first <= INDEX_MASK:
            end, seen = min(disk.index.page_end(first) or INDEX_MASK + 1 for disk in self.open), set[str]()
            for disk in self.open:
                texts = disk.index.live_texts(first, end)
                try:
                    for low, shard, high in (map(int, text.split(",")) for text in seen.intersection(texts)):
                        doubles.add(name_of(low, shard, high, LIVE))
                except ValueError:
                    raise disk.index.damaged("a number is none") from None
                seen.update(texts)
            first = end
        for name in sorted(doubles):
            serials = {
                disk: row.serial for disk in self.open if name not in disk.lost and (row := disk.index.row(name))
            }
            if len(serials) > 1:
                logger.warning("oid=%016x is on several disks; keeping the newest", name.oid)
                self.remove(name, keep=max(serials, key=serials.__getitem__))

    def close(self, path: str | None = None) -> None:
        """Closes one disk, or all, without a commit."""
        with self._lock:
            closing = [disk for disk in self.open if path in (None, disk.disk.path)]
            self.open = tuple(disk for disk in self.open if disk not in closing)
        for disk in closing:
            self._reclaimers.pop(disk, None)
            disk.close()

    def reclaimer(self, disk: PackDisk) -> Reclaimer:
        found = self._reclaimers.get(disk)
        if found is None:
            raise StoreBusy(f"{disk.disk.path} is no longer in use")
        return found

    # ---- where a shard belongs

    def home_disk(self, oid: int) -> Disk:
        return self.set.paths.disk_of(ShardKey(self.lineage.placement_oid(oid)), self.disks_for(oid))

    def home_path(self, oid: int) -> str:
        return self.home_disk(oid).path

    def home(self, oid: int) -> PackDisk:
        """The disk for a new shard. Its packs are created when they are first needed."""
        disk = self.home_disk(oid)
        for opened in self.open:
            if opened.disk is disk:
                return opened
        with self._lock:
            if disk not in self.set.paths.disks:
                raise StoreBusy(f"{disk.path} is no longer in use")
            found = next((opened for opened in self.open if opened.disk is disk), None)
            try:
                return found or self._add(disk)
            except NoSpaceToOpen as error:  # an earlier attempt has left an index
                raise StoreFull(str(error)) from error

    def ready_home(self, oid: int) -> PackDisk | None:
        """The disk for a new shard, if no other one has the object, and a change there needs no waiting."""
        if self._options.direct_io or not self._options.durable:
            return None
        home, found = self.home_disk(oid), None
        for disk in self.open:
            if disk.disk is home:
                found = disk
            elif not disk.lacks(oid):
                return None
        return None if found is None or not found.is_ready or found.files.punching else found

    # ---- where it is

    def lack(self, oid: int) -> bool:
        """As ``PackDisk.lacks``, for all disks."""
        return all(disk.lacks(oid) for disk in self.open)

    def cached(self, name: tuple[int, int, int]) -> tuple[PackDisk, Layout] | None:
        """The disk and the layout, if that is cached. Never waits; ``None`` proves nothing."""
        for disk in self.open:
            layout = disk.cache.get(name)
            if layout is not None:
                return disk, layout
        return None

    def try_find(self, name: tuple[int, int, int]) -> tuple[PackDisk, Layout] | None:
        """As ``PackDisk.try_find``, with the disk."""
        for disk in self.open:
            layout = disk.try_find(name)
            if layout is not None:
                return disk, layout
        return None

    @contextmanager
    def locked(self, name: Name) -> Iterator[Found | None]:
        """The version, if there is one, with the lock of its family."""
        while True:
            moves, cached = self.moves, self.cached(name)
            for disk in self.open if cached is None else (cached[0], *self.open):
                with disk.lock_of(lock_number(name.oid)):
                    layout = disk.find(name)
                    if layout is not None:
                        yield Found(disk, layout)
                        return
            if moves == self.moves:
                yield None
                return

    def find(self, name: Name) -> Found | None:
        if (cached := self.cached(name)) is not None:
            return Found(*cached)
        with self.locked(name) as found:
            return found

    def leaving(self, name: Name, target: PackDisk) -> Found | None:
        """The version, if another disk has it. Syncs that disk, whose log then has all changes of the version."""
        found = self.find(name) if len(self.open) > 1 else None
        if found is None or found.disk is target:
            return None
        found.disk.sync()
        return found

    def supersede(self, name: Name, old: Found) -> None:
        """Removes a version whose successor is durable on another disk. Also after an error, no lookup finds it."""
        (disk, layout), number = old, lock_number(name.oid)
        with disk.lock_of(number):
            self.moves += 1
            building.replace(disk, name, None, layout)
        self.reclaimer(disk).run([(layout.family, number)])

    def remove(self, name: Name, *, keep: PackDisk | None = None) -> bool:
        """Durably removes the version from all disks but ``keep``, and frees its space. Returns whether it existed."""
        removed = False
        for disk in self.open:
            if disk is not keep and (family := self.drop(disk, name, before=keep)) is not None:
                self.reclaimer(disk).run([family])
                removed = True
        return removed

    def remove_many(self, names: Sequence[Name], *, only: PackDisk | None = None) -> None:
        """As ``remove``, with few commits. The space of many versions may be freed later (``reclaim``).

        No other thread may be replacing these versions.
        """
        for disk, first in product(self.open if only is None else (only,), range(0, len(names), REMOVED_AT_ONCE)):
            families, found = {}, disk.identify(names[first : first + REMOVED_AT_ONCE])
            for name, (family, _) in found.items():
                families[family] = number = lock_number(name.oid)
                with disk.lock_of(number), disk.lock:
                    disk.put(name, None)
                    disk.set_due(family, number)
            if families:
                self.reclaimer(disk).run(sorted(families.items()), postpone=True)

    def drop(self, disk: PackDisk, name: Name, *, before: PackDisk | None = None) -> tuple[int, int] | None:
        """Removes the version from one disk, without a commit. Returns its family and lock number, if it was there.

        :param before: has the successor of this version, and makes it durable first.
        """
        number = lock_number(name.oid)
        with disk.lock_of(number):
            layout = disk.find(name)
            family = disk.lost.get(name) if layout is None else layout.family
            if family is None:
                return None
            if before is not None:
                before.sync()
                self.moves += 1
            building.replace(disk, name, None, layout)
            return family, number
