"""The object store contract over the packs: creations, changes, stale versions and disks."""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from functools import partial

from sheepdog.api import (
    REPLICA,
    Buffer,
    DiskInfo,
    DiskPlacement,
    DiskSet,
    Incoming,
    Lineage,
    LoggedWrite,
    ObjectNotFound,
    ObjectStore,
    ShardCorrupt,
    ShardKey,
    Staged,
    StoreBusy,
    StoreError,
    StoreFull,
    StoreOptions,
    Usage,
    file_name,
    is_data,
    vid_of,
    without_slashes,
)
from sheepdog_store_packs import building, reading, verifying, writing
from sheepdog_store_packs.batches import PackedBatches
from sheepdog_store_packs.building import Content
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.disks import PackDisks
from sheepdog_store_packs.edges.importing import import_all
from sheepdog_store_packs.exchanges import Exchanges
from sheepdog_store_packs.incoming import IncomingShard, Pieces
from sheepdog_store_packs.integrity import PackIntegrity
from sheepdog_store_packs.layout import LIVE, Layout, Name, byte_ranges, lock_number, marked_runs
from sheepdog_store_packs.listings import PackedListings
from sheepdog_store_packs.relatives import relatives_of

logger = logging.getLogger(__name__)

SMALL_BLOCKS = 4  # of a replaced shard whose space can wait


class PackedStore(PackedBatches, PackedListings, DiskPlacement):
    """The store ``packs``."""

    def __init__(self, disks: DiskSet, options: StoreOptions, remove_disk: Callable[[str], None] | None = None) -> None:
        """Opens the packs on these disks, replays their logs, and completes the moves that a crash has interrupted.

        :param remove_disk: is called in place of ``disks.remove`` for a disk with unusable packs.
        :raises ConfigError: the packs of the only disk cannot be used.
        """
        self._disks = PackDisks(disks, options, remove_disk or disks.remove)
        with self._disks.opening():
            self._integrity = PackIntegrity(self._disks)
            self._unmarked = {oid for disk in self._disks.open for oid in disk.unmarked}
            for disk in self._disks.open:
                if disk.is_importing and options.saved_checksums is not None:
                    self.integrity.repairing(partial(import_all, disk, options.saved_checksums))
            self.integrity.repairing(self._disks.drop_doubles)
            self._exchanges = self.integrity.repairing(partial(Exchanges, self._disks))
            for disk in self._disks.open:
                self._repeat_kept_writes(disk)

    def _repeat_kept_writes(self, disk: PackDisk) -> None:
        """Restores the cached writes of a killed process. The caller's intents name their objects."""
        if disk.kept is None:
            return
        with self.replaying():
            for oid, offset, data in disk.kept.left():
                try:
                    if (found := self._disks.find(Name(oid, REPLICA))) is not None and found.disk is disk:
                        PackedStore.write(self, ShardKey(oid), data, offset_bytes=offset, durable=False)
                except StoreError as error:
                    logger.error("oid=%016x loses an unflushed write: %s", oid, error)
        with suppress(StoreError):  # the writes stay held, and the next flush meets the error
            disk.sync()

    @property
    def integrity(self) -> PackIntegrity:
        return self._integrity

    def follow(self, lineage: Lineage) -> None:
        self._disks.lineage = lineage

    def choose_disks(self, disks_for: Callable[[int], tuple[str, ...]]) -> None:
        self._disks.disks_for = disks_for

    def cover_marks(self, flush_marks: Callable[[], None]) -> None:
        self._disks.cover_marks(flush_marks)

    def unmarked(self) -> Set[int]:
        return self._unmarked

    def take_last_writes(self) -> Mapping[int, Sequence[LoggedWrite]]:
        writes: dict[int, list[LoggedWrite]] = {}
        for disk in self._disks.open:
            for oid, its in disk.last_writes.items():
                writes[oid] = sorted((*writes.get(oid, ()), *its), key=lambda one: -one.age)  # it may have moved
            disk.last_writes = {}
        return writes

    @contextmanager
    def replaying(self) -> Iterator[None]:
        for disk in self._disks.open:
            disk.replaying = True
        try:
            yield
        finally:
            for disk in self._disks.open:
                disk.replaying = False

    @property
    def reclaim_wanted(self) -> bool:
        return self._disks.has_work

    def reclaim(self) -> None:
        self._disks.work()

    # ---- new shards

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        assert 0 <= offset_bytes <= offset_bytes + len(data) <= size_bytes, (key, offset_bytes, len(data), size_bytes)
        compare = len(data) == size_bytes or key.index >= 0  # recovery sends a sparse erasure-coded shard without zeros
        self._create(key, Content(size_bytes, [(offset_bytes, memoryview(data))], not sparse), durable, compare=compare)

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> IncomingShard:
        def create(source: ShardKey | Pieces, sums: array[int] | None, durable: bool) -> None:
            if isinstance(source, ShardKey):
                self._share(key, source, durable)
            else:
                self._create(key, Content(size_bytes, source(), not sparse, sums), durable, compare=True)

        disk, can_share = self._disks.home_disk(key.oid), partial(self.can_share, key)
        return IncomingShard(self, disk, size_bytes, can_share=can_share, copy=self._copy, create=create)

    def _copy(self, source: ShardKey, target: Incoming) -> array[int] | None:
        """Writes the stored blocks of a live shard to ``target``, and returns the checksums of all blocks."""
        with self._locked(Name(*source)) as (disk, layout):
            sums = reading.all_checksums(disk, layout)
            for begin, length in byte_ranges(marked_runs(layout.layers), layout.size):
                for at in range(begin, begin + length, building.PART_BYTES):
                    part = memoryview(bytearray(min(building.PART_BYTES, begin + length - at)))
                    found = reading.load(disk, layout, part, at >> 12, reading.GIVE_UP)
                    assert found is not None, "a read that waits has a result"
                    sums[at >> 12 : (at >> 12) + len(found)] = found
                    target.write(part, offset_bytes=at)
            return sums

    def can_share(self, key: ShardKey, source: ShardKey) -> bool:
        found, home = self._disks.find(Name(*source)), self._disks.home_path
        related = lock_number(source.oid) == lock_number(key.oid) and source != key
        return found is not None and related and home(key.oid) in (found.disk.disk.path, home(source.oid))

    def is_new(self, key: ShardKey) -> bool:
        return not any(disk.is_pending(Name(*key)) for disk in self._disks.open) and not self.exists(key)

    def lacks(self, key: ShardKey) -> bool:
        return self._disks.lack(key[0])

    def try_create(self, key: ShardKey, data: Buffer, offset: int, size: int) -> bool:
        """As a sparse ``create`` that is not durable, if nothing has to wait.

        That is so if the data is small, and the store ``lacks`` the shard or has a small one whose layout is in memory.
        """
        disk, number = self._disks.ready_home(key[0]), lock_number(key[0])
        if disk is None or len(data) > writing.LOGGED_BYTES_MAX or not disk.lock_of(number).acquire(blocking=False):
            return False
        try:
            name = Name(*key)
            former = None if disk.lacks(key[0]) else disk.try_find(name)
            if former is None:
                ready = disk.lacks(key[0])
            else:
                ready = _is_small(former) and self._disks.reclaimer(disk).try_defer(former.family, number)
            return ready and building.build_small(disk, name, size, offset, memoryview(data), former)
        finally:
            disk.lock_of(number).release()

    def try_share(self, key: ShardKey, source: ShardKey, size_bytes: int | None = None) -> bool:
        disk, number = self._disks.ready_home(key[0]), lock_number(key[0])
        if disk is None or number != lock_number(source[0]) or not disk.lacks(key[0]):
            return False
        if not disk.lock_of(number).acquire(blocking=False):
            return False
        try:
            layout = None if source[0] in disk.intents else disk.try_find(name := Name(*source))
            if layout is None or size_bytes not in (None, layout.size):
                return False
            building.share(disk, Name(*key), name, layout, None)
            return True
        finally:
            disk.lock_of(number).release()

    def _create(self, key: ShardKey, content: Content, durable: bool, *, compare: bool) -> None:
        """:param compare: shares the blocks that related shards have."""
        name, disk = Name(*key), self._disks.home(key.oid)
        with self._creating(name, disk, durable) as former:
            relatives = self._relatives(disk, name, further=True) if compare and not content.reserve else ()
            building.build(disk, name, content, relatives=relatives, former=former, syncs=durable)

    def _relatives(self, disk: PackDisk, name: Name, *, further: bool) -> building.Relatives:
        if not is_data(name.oid):
            return ()
        return relatives_of(disk, name, self._disks.lineage.relatives(vid_of(name.oid)), further=further)

    def _share(self, key: ShardKey, source: ShardKey, durable: bool) -> None:
        assert lock_number(key.oid) == lock_number(source.oid), "shards that share blocks have one lock"
        while (found := self._disks.find(Name(*source))) is not None:
            with suppress(ObjectNotFound), self._creating(Name(*key), found.disk, durable) as former:
                if (layout := found.disk.find(Name(*source))) is None:
                    raise ObjectNotFound(f"{file_name(source)} has left its disk")
                building.share(found.disk, Name(*key), Name(*source), layout, former)
                return
        raise StoreBusy(f"{file_name(source)} was removed while it was copied")

    @contextmanager
    def _creating(self, name: Name, disk: PackDisk, durable: bool) -> Iterator[Layout | None]:
        """Yields the shard's layout on that disk, with the family's lock. Then removes what the new one replaces.

        Also after an error, the shard has one place. A write could otherwise go to the one that the next start removes.
        """
        old = self._disks.leaving(name, disk)
        with disk.lock_of(number := lock_number(name.oid)):
            disk.make_room(name.oid)
            former = disk.find(name)
            yield former
            try:
                if old is not None:
                    disk.sync((name.oid,))
            except StoreError:
                if building.roll_back(disk, name, former):
                    raise
        if old is not None:
            self._disks.supersede(name, old)
        if former is not None and _is_small(former):
            self._disks.reclaimer(disk).run_soon(former.family, number)
        elif former is not None:
            self._disks.reclaimer(disk).run([(former.family, number)])
        try:
            self._disks.remove(name, keep=disk)  # another disk may have lost it
            _changed(disk, name.oid, durable)
        except StoreError:
            if former is None and old is None:
                with disk.lock_of(number):
                    building.roll_back(disk, name)
            raise

    # ---- changes

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        name = Name(*key)
        with self._locked(name) as (disk, layout):
            disk.make_room(key.oid)
            syncs = durable or not disk.durable
            writing.write(disk, name, layout, memoryview(data), offset_bytes, syncs=syncs)
        try:
            is_confirmed = _changed(disk, key.oid, durable)
        except BaseException:
            disk.copy_borrowed_data(key.oid)
            raise
        if durable and not is_confirmed:
            disk.confirm_shard(key.index)

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        with self._locked(name := Name(*key)) as (disk, layout):
            writing.discard(disk, name, layout, offset_bytes, length_bytes)
        _changed(disk, key.oid, durable)
        if durable:
            disk.confirm_shard(key.index)

    def ready(self, key: ShardKey) -> bool:
        if (found := self._disks.try_find((key[0], key[1], LIVE))) is None:
            return False
        disk = found[0]
        return disk.is_ready and not (disk.files.punching or disk.lock_of(lock_number(key[0])).locked())

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        oid, name = key[0], (key[0], key[1], LIVE)
        if len(data) > writing.LOGGED_BYTES_MAX or (found := self._disks.try_find(name)) is None:
            return False
        disk, layout = found
        lock = disk.lock_of(lock_number(oid))
        if not disk.is_ready or not lock.acquire(blocking=False):
            return False
        try:
            view = memoryview(data)
            written = disk.cache.get(name) is layout and (
                writing.overwrite_small(disk, oid, layout, view, offset_bytes)
                or (
                    not disk.files.punching and writing.write(disk, Name(*name), layout, view, offset_bytes, wait=False)
                )
            )
        finally:
            lock.release()
        if written and not disk.durable:
            disk.sync((oid,))
        return written

    def keep(self, key: ShardKey, data: Buffer, offset: int) -> bool:
        oid = key[0]
        for disk in self._disks.open:
            if (oid, REPLICA, LIVE) in disk.cache:
                # The record of a large overwrite lacks its data, so it could not take the place of the copy.
                with disk.lock:
                    kept = None if oid in disk.intents else disk.kept or disk.begin_keeping()
                    return kept is not None and kept.add(oid, offset, data)
        return False

    def accept(self, key: ShardKey, digest: bytes) -> bool:
        with self._locked(name := Name(*key)) as (disk, layout):
            accepted = verifying.accept(disk, name, layout, digest)
        _changed(disk, key.oid, True)
        return accepted

    def doubt(self, key: ShardKey) -> None:
        with suppress(ObjectNotFound):
            with self._locked(name := Name(*key)) as (disk, layout):
                verifying.doubt(disk, name, layout)
            _changed(disk, key.oid, True)

    def forget_checksums(self) -> None:
        for disk in self._disks.open:
            self.integrity.repairing(disk.forget_checksums)

    def remove(self, key: ShardKey) -> None:
        if not self._disks.remove(Name(*key)):
            raise self._missing(key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        self._disks.remove_many([Name(*key) for key in keys])
        self._disks.set.check()

    # ---- flushes

    @property
    def flushes_apart(self) -> bool:
        return False

    def sync(self, keys: Iterable[ShardKey]) -> None:
        oids = [key[0] for key in keys]
        for disk in self._disks.open:
            disk.sync(oids)

    def by_disk(self, keys: Sequence[ShardKey]) -> list[Sequence[ShardKey]]:
        disks, groups = self._disks.open, dict[PackDisk, list[ShardKey]]()
        for key in keys if len(disks) > 1 else ():
            disk = next((disk for disk in disks if disk.has_unsynced((key[0],))), disks[0])
            groups.setdefault(disk, []).append(key)
        return [*groups.values()] or [keys]

    def sync_stale(self) -> None:
        for disk in self._disks.open:
            disk.sync()
        self.confirm_synced()  # or a shard that has missed changes could be live again

    def confirm_synced(self) -> None:
        for disk in self._disks.open:
            disk.confirm_log()

    # ---- shared blocks

    def unshared(self, key: ShardKey, other: ShardKey) -> Sequence[tuple[int, int]]:
        with self._disks.locked(Name(*key)) as found:
            if found is not None and lock_number(key.oid) == lock_number(other.oid):
                theirs = found.disk.find(Name(*other))
                if theirs is not None and theirs.size == found.layout.size:
                    return byte_ranges(found.layout.unshared(theirs), theirs.size)
        return ObjectStore.unshared(self, key, other)

    def closest(self, key: ShardKey) -> ShardKey | None:
        if not self._disks.open:
            return None
        disk = self._disks.home(key.oid)
        with disk.lock_of(lock_number(key.oid)):
            names = [relative.name for relative in self._relatives(disk, Name(*key), further=False)]
        return next((name.key for name in names if name.epoch == LIVE and name.key != key), None)

    # ---- the stale area

    def retire(self, key: ShardKey, epoch: int) -> None:
        live, stale = Name(*key), Name(*key, epoch)
        with self._locked(live) as (disk, layout):
            former = disk.find(stale)
            with disk.lock:
                building.replace(disk, stale, layout, former)
                building.replace(disk, live, None, None)
        self._disks.remove(stale, keep=disk)
        _changed(disk, key.oid, False)

    def revive(self, key: ShardKey, epoch: int) -> None:
        live, stale = Name(*key), Name(*key, epoch)
        if self.exists(key):
            self.stale_size(key, epoch)
            return
        with self._locked(stale) as (disk, layout):
            building.share(disk, live, stale, layout, None, reserved=layout.reserved)
        _changed(disk, key.oid, False)

    def drop_stale(self, key: ShardKey, epoch: int) -> None:
        self._disks.remove(Name(*key, epoch))

    def drop_many_stale(self, versions: Sequence[tuple[ShardKey, int]]) -> None:
        self._disks.remove_many([Name(*key, epoch) for key, epoch in versions])

    def purge_stale(self) -> None:
        for disk in self._disks.open:
            self._disks.remove_many([name for name in disk.names(live=False) if name.epoch > LIVE], only=disk)
            disk.commit()

    # ---- whole contents

    def stage(self, key: ShardKey, data: Buffer, *, durable: bool) -> Staged | None:
        return self._exchanges.stage(key, data, durable=durable)

    def unstage(self, staged: Staged) -> None:
        self._exchanges.unstage(staged)

    def exchange(self, staged: Staged) -> None:
        _changed(self._exchanges.exchange(staged), staged.key.oid, False)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        return self._exchanges.put_back(key, old)

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None = None) -> None:
        self._exchanges.release(versions)

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        return self._exchanges.finish(exchanges, kept)

    # ---- disks

    def relocate(self, key: ShardKey) -> None:
        found = self._disks.find(Name(*key))
        if found is not None and found.disk.disk.path == self._disks.home_path(key.oid):
            return
        with suppress(ObjectNotFound):
            incoming = self.receive(key, self.size(key), sparse=found is None or not found.layout.reserved)
            try:
                incoming.copy(key)
                incoming.finish(durable=True)
            except (StoreFull, ShardCorrupt) as error:
                logger.warning("%s stays where it is: %s", file_name(key), error)
            finally:
                incoming.discard()

    def usage(self) -> Usage:
        return self._disks.set.usage()

    def disks(self) -> tuple[DiskInfo, ...]:
        return self._disks.set.infos()

    def weights(self) -> dict[str, int]:
        return self._disks.set.weights()

    def reweigh(self) -> Usage:
        self._disks.set.reweigh()
        return self.usage()

    @property
    def drains_disks(self) -> bool:
        return True

    def drain_disk(self, path: str | None) -> None:
        self._disks.set.drain(path)

    def add_disk(self, path: str) -> None:
        self._disks.set.add(path)

    def remove_disk(self, path: str) -> None:
        self._disks.set.remove(path)
        self._disks.close(without_slashes(path))

    def uses_disk(self, path: str) -> bool:
        disks = (disk for disk in self._disks.open if disk.disk.path == without_slashes(path))
        return any(any(disk.names(live=live)) for disk in disks for live in (True, False))

    def wipe(self) -> None:
        for disk in self._disks.open:
            disk.end_keeping(if_idle=False)
        self._disks.close()
        self._wipe_disks()
        self._exchanges = Exchanges(self._disks)

    def _wipe_disks(self) -> None:
        for disk in self._disks.set.paths.disks:
            disk.wipe()

    def upkeep(self) -> None:
        self.integrity.check()
        self._exchanges.upkeep()
        for disk in self._disks.open:
            disk.seal()  # detects a failed writeback even if no client flushes
            self._disks.reclaimer(disk).run_due(self._disks.lineage.placement_oid)
            disk.renew_log()
            disk.end_keeping(if_idle=True)
            disk.files.close_idle()
            disk.index.reserve.fill()
            disk.renew_filter()

    def close(self) -> None:
        for disk in self._disks.open:
            try:
                self.integrity.repairing(disk.finish)
            except StoreError as error:
                logger.error("%s", error)
        self._disks.close()


def _changed(disk: PackDisk, oid: int, durable: bool) -> bool:
    """Follows a change, without the family's lock. With ``-n``, the log lets it survive the process.

    The result is that of ``PackDisk.sync``.
    """
    is_confirmed = (durable or not disk.durable) and disk.sync((oid,))
    if disk.backlog:
        disk.commit()
    return is_confirmed


def _is_small(layout: Layout) -> bool:
    return layout.used <= SMALL_BLOCKS and not layout.reserved
