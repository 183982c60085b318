"""The object store contract over packs and files together.

The store creates all shards in packs. A file store owns the disks, and has the object files that are left from before
a conversion until ``relocate`` has moved them. If a crash leaves a shard in both forms, the one in the packs is newer.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import TypeVar

from sheepdog.api import (
    CLOSED,
    BlockChecksums,
    Buffer,
    DirectFiles,
    DiskInfo,
    DiskPlacement,
    FileRange,
    FileStore,
    Handle,
    Incoming,
    Lineage,
    ObjectNotFound,
    ObjectStore,
    OrderedCommits,
    ShardCorrupt,
    ShardKey,
    Staged,
    StoreBusy,
    StoreError,
    StoreFull,
    StoreOptions,
    Ticket,
    Usage,
    file_name,
    held,
    is_data,
    vid_of,
    without_slashes,
)
from sheepdog_store_packs import building, transfers
from sheepdog_store_packs.batches import PackedBatches
from sheepdog_store_packs.constants import PACKS
from sheepdog_store_packs.disk import PackDisk, forget_packs
from sheepdog_store_packs.disks import Found, PackDisks
from sheepdog_store_packs.exchanges import Exchanges
from sheepdog_store_packs.files import OFFSET_MASK
from sheepdog_store_packs.incoming import IncomingShard, Pieces
from sheepdog_store_packs.integrity import PackIntegrity
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, Name, byte_ranges, lock_number, marked_runs
from sheepdog_store_packs.listings import PackedListings
from sheepdog_store_packs.relatives import relatives_of

logger = logging.getLogger(__name__)

T = TypeVar("T")

LOOKED_UP_SINGLY_MAX = 32  # for more shards, one query finds those that are on a disk
SMALL_BLOCKS = 4  # of a replaced shard whose space can wait


class PackedStore(PackedBatches, PackedListings, OrderedCommits, DiskPlacement, DirectFiles):
    """The store ``packs``, with all optional interfaces."""

    def __init__(self, files: FileStore, options: StoreOptions) -> None:
        """Opens the packs on the disks of ``files``, and completes the moves that a crash has interrupted.

        :raises ConfigError: the packs of the only disk cannot be used.
        """
        self.files = files
        if options.converting:
            for path in files.weights():
                if not os.path.isdir(os.path.join(path, PACKS)):
                    forget_packs(path)  # the disk may have been part of another cluster
        super().__init__(
            PackDisks(files, durable=options.durable, direct=options.direct_io, used_before=not options.replacing)
        )
        self._integrity = PackIntegrity(self._disks)
        self._checksums: BlockChecksums | None = None
        # During a conversion, a call that is still running in the former store may create a file.
        self._has_files = options.converting or any(chain(files.keys(), files.stale_keys()))
        self.integrity.repairing(self._finish_moves)
        self._exchanges = self.integrity.repairing(partial(Exchanges, self._disks))

    @property
    def integrity(self) -> PackIntegrity:
        return self._integrity

    def _finish_moves(self) -> None:
        self._disks.drop_doubles()
        if self._disks.open and self._has_files:
            for key in self.files.keys():  # noqa: SIM118  a store is no mapping
                if self._disks.find(Name(*key)) is not None:
                    self._remove_file(key)

    def follow(self, lineage: Lineage) -> None:
        self._disks.lineage = lineage

    def use_checksums(self, checksums: BlockChecksums) -> None:
        self._checksums = checksums

    def choose_disks(self, disks_for: Callable[[int], tuple[str, ...]]) -> None:
        self._disks.disks_for = disks_for

    @contextmanager
    def replaying(self) -> Iterator[None]:
        for disk in self._disks.open:
            disk.refuses_when_full = False
        try:
            yield
        finally:
            for disk in self._disks.open:
                disk.refuses_when_full = True

    @property
    def flushes_apart(self) -> bool:
        return self._has_files or len(self._disks.open) > 1

    # ---- finding a shard

    def _use(self, name: Name, packed: Callable[[Found], T], file: Callable[[], T], *, locked: bool = False) -> T:
        """The result of ``packed`` or of ``file``, according to where the version is."""
        disks = self._disks
        while True:
            moves = disks.moves
            if locked and disks.open:
                with disks.locked(name) as found:
                    if found is not None:
                        return packed(found)
            elif disks.open and (found := disks.find(name)) is not None:
                return packed(found)
            try:
                if self._has_files:
                    return file()
                for disk in self.files.paths.disks:
                    disk.check()
                raise ObjectNotFound(f"no object {file_name(name.key)}")
            except ObjectNotFound:
                if moves == disks.moves:
                    raise

    def _changed(self, disk: PackDisk, name: Name, durable: bool) -> None:
        """Called after a change, without the family's lock."""
        if durable:
            disk.sync({name: self._layout_on(disk, name)})
        elif not disk.durable or disk.backlog:
            disk.commit()

    @staticmethod
    def _layout_on(disk: PackDisk, name: Name) -> Layout | None:
        if (layout := disk.cache.get(name)) is not None:
            return layout
        with disk.lock_of(lock_number(name.oid)):
            return disk.find(name)

    def exists(self, key: ShardKey) -> bool:
        try:
            self.size(key)
        except ObjectNotFound:
            return False
        return True

    def size(self, key: ShardKey) -> int:
        def packed(found: Found) -> int:
            found.disk.disk.check()
            return found.layout.size

        return self._use(Name(*key), packed, partial(self.files.size, key))

    def serial(self, key: ShardKey) -> int | None:
        found = self._disks.find(Name(*key))
        return None if found is None else found.layout.serial

    def stale_size(self, key: ShardKey, epoch: int) -> int:
        return self._use(Name(*key, epoch), lambda found: found.layout.size, partial(self.files.stale_size, key, epoch))

    def modified_ns(self, key: ShardKey, *, epoch: int | None = None) -> int | None:
        return self._use(_name(key, epoch), lambda _: None, partial(self.files.modified_ns, key, epoch=epoch))

    # ---- new shards

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        assert 0 <= offset_bytes <= offset_bytes + len(data) <= size_bytes, (key, offset_bytes, len(data), size_bytes)
        pieces = partial(iter, [(offset_bytes, memoryview(data))])
        compare = len(data) == size_bytes or key.index >= 0  # recovery sends a sparse erasure-coded shard without zeros
        self._create(key, size_bytes, pieces, durable, reserve=not sparse, compare=compare)

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        return self._receive(key, size_bytes, reserve=not sparse)

    def _receive(self, key: ShardKey, size_bytes: int, *, reserve: bool, moves: bool = False) -> IncomingShard:
        def create(content: ShardKey | Pieces, durable: bool) -> None:
            if isinstance(content, ShardKey):
                self._share(key, content, durable)
            else:
                self._create(key, size_bytes, content, durable, reserve=reserve, compare=True, moves=moves)

        disk = self._disks.home_disk(key.oid)
        return IncomingShard(self, disk, size_bytes, can_share=partial(self.can_share, key), create=create)

    def can_share(self, key: ShardKey, source: ShardKey) -> bool:
        found, home = self._disks.find(Name(*source)), self._disks.home_path
        related = lock_number(source.oid) == lock_number(key.oid) and source != key
        return found is not None and related and home(key.oid) in (found.disk.disk.path, home(source.oid))

    def is_new(self, key: ShardKey) -> bool:
        return not any(disk.is_pending(Name(*key)) for disk in self._disks.open) and not self.exists(key)

    def lacks(self, key: ShardKey) -> bool:
        return not self._has_files and self._disks.lack(key[0])

    def try_create(self, key: ShardKey, data: Buffer, offset: int, size: int) -> bool:
        """As a sparse ``create`` that is not durable, if nothing has to wait.

        That is so if the store ``lacks`` the shard, or has a small one whose layout is cached.
        """
        disk, number = None if self._has_files else self._disks.ready_home(key[0]), lock_number(key[0])
        if disk is None or not (lock := disk.lock_of(number)).acquire(blocking=False):
            return False
        try:
            name = Name(*key)
            former = disk.cache.get(name)
            if former is None:
                ready = disk.lacks(key[0])
            else:
                ready = _is_small(former) and self._disks.reclaimer(disk).try_defer(former.family, number)
            if ready:
                building.build_small(disk, name, size, offset, memoryview(data), former)
            return ready
        finally:
            lock.release()

    @property
    def reclaim_wanted(self) -> bool:
        return any(reclaimer.wanted for reclaimer in self._disks.reclaimers())

    def reclaim(self) -> None:
        for reclaimer in self._disks.reclaimers():
            reclaimer.step()

    def try_share(self, key: ShardKey, source: ShardKey) -> bool:
        disk, number = None if self._has_files else self._disks.ready_home(key[0]), lock_number(key[0])
        if disk is None or number != lock_number(source[0]) or not disk.lacks(key[0]):
            return False
        if not disk.lock_of(number).acquire(blocking=False):
            return False
        try:
            name = Name(*source)
            if (layout := disk.cache.get(name)) is not None:
                building.share(disk, Name(*key), name, layout, None)
            return layout is not None
        finally:
            disk.lock_of(number).release()

    def _create(
        self,
        key: ShardKey,
        size: int,
        pieces: Pieces,
        durable: bool,
        *,
        reserve: bool,
        compare: bool,
        moves: bool = False,
    ) -> None:
        """:param moves: the shard has this content on another disk."""
        name, disk = Name(*key), self._disks.home(key.oid)
        with self._creating(name, disk, durable) as former:
            relatives = self._relatives(disk, name, self._checksums) if compare and not reserve else ()
            building.build(disk, name, size, pieces(), reserve=reserve, relatives=relatives, former=former)
            if moves:
                self._carry_checksums(key, None, disk)

    def _relatives(self, disk: PackDisk, name: Name, checksums: BlockChecksums | None = None) -> building.Relatives:
        if not is_data(name.oid):
            return ()
        return relatives_of(disk, name, self._disks.lineage.relatives(vid_of(name.oid)), checksums)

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
        old, in_file = self._disks.leaving(name, disk), self._has_files and self.files.exists(name.key)
        with disk.lock_of(number := lock_number(name.oid)):
            former = disk.find(name)
            yield former
            try:
                if old is not None or in_file:
                    disk.commit()
            except StoreError:
                if building.take_back(disk, name, former):
                    raise
        if in_file:
            self._remove_file(name.key)
        if old is not None:
            self._disks.supersede(name, old)
        if former is not None and _is_small(former):
            self._disks.reclaimer(disk).run_soon(former.family, number)
        elif former is not None:
            self._disks.reclaimer(disk).run([(former.family, number)])
        try:
            self._disks.remove(name, keep=disk)  # another disk may have lost it
            self._changed(disk, name, durable)
        except StoreError:
            if former is None and old is None and not in_file:
                with disk.lock_of(number):
                    building.take_back(disk, name)
            raise

    def _remove_file(self, key: ShardKey) -> None:
        self._disks.moves += 1
        self.files.remove(key)
        self.files.sync([key])

    # ---- changes

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        name = Name(*key)
        self._change(
            name,
            lambda found: transfers.write(found.disk, name, found.layout, memoryview(data), offset_bytes),
            partial(self.files.write, key, data, offset_bytes=offset_bytes, durable=durable),
            durable,
        )

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        name = Name(*key)
        self._change(
            name,
            lambda found: transfers.discard(found.disk, name, found.layout, offset_bytes, length_bytes),
            partial(self.files.discard, key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=durable),
            durable,
        )

    def _change(self, name: Name, packed: Callable[[Found], None], file: Callable[[], None], durable: bool) -> None:
        def change(found: Found) -> PackDisk:
            packed(found)
            return found.disk

        if (disk := self._use(name, change, file, locked=True)) is not None:
            self._changed(disk, name, durable)

    def ready(self, key: ShardKey) -> bool:
        if not self._disks.open:
            return self.files.ready(key)
        if (cached := self._disks.cached((*key, LIVE))) is None:
            return False
        disk = cached[0]
        return disk.durable and not (disk.backlog or disk.files.punching or disk.lock_of(lock_number(key[0])).locked())

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        if not self._disks.open:
            return self.files.try_write(key, data, offset_bytes=offset_bytes)
        name = (key[0], key[1], LIVE)
        cached = self._disks.cached(name)
        if cached is None:
            return self.is_file(key) and self.files.try_write(key, data, offset_bytes=offset_bytes)
        disk, layout = cached
        lock = disk.lock_of(lock_number(key[0]))
        if disk.files.punching or not lock.acquire(blocking=False):
            return False
        try:
            if disk.cache.get(name) is not layout:
                return False
            if transfers.write_in_place(disk, layout, memoryview(data), offset_bytes):
                return True
            if not disk.durable or disk.backlog:
                return False
            transfers.write(disk, Name(*name), layout, memoryview(data), offset_bytes)
            return True
        finally:
            lock.release()

    def is_file(self, key: ShardKey) -> bool:
        """Whether the live shard may be used as an object file. Does not wait for the index."""
        return not self._disks.open or (self._has_files and os.path.exists(self.files.paths[key]))

    def open_file(self, key: ShardKey, *, writing: bool) -> Handle:
        return self.files.open_file(key, writing=writing) if self._has_files else CLOSED

    def file_range(self, key: ShardKey, offset: int, length: int) -> FileRange | None:
        return self.files.file_range(key, offset, length) if self.is_file(key) else None

    def remove(self, key: ShardKey) -> None:
        if not self._disks.remove(Name(*key)):
            self._use(Name(*key), lambda _: None, partial(self.files.remove, key))

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        self._disks.remove_many([Name(*key) for key in keys])
        if self._has_files:
            self.files.remove_many(keys)
        else:
            for disk in self.files.paths.disks:
                disk.check()

    def sync(self, keys: Iterable[ShardKey]) -> None:
        keys = tuple(keys)
        packed: set[ShardKey] = set()
        for disk in self._disks.open:
            names = [Name(*key) for key in keys if key not in packed]
            found = disk.identify(names) if len(names) > LOOKED_UP_SINGLY_MAX else names
            here = {name: self._layout_on(disk, name) if name in found else None for name in names}
            packed.update(name.key for name, layout in here.items() if layout is not None)
            disk.sync(here)
        if self._has_files:
            self.files.sync(key for key in keys if key not in packed)

    # ---- reads

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        file = partial(self.files.read_into, key, buffer, offset_bytes=offset_bytes)
        return self._read(Name(*key), buffer, offset_bytes, file)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        file = partial(self.files.read_stale_into, key, epoch, buffer, offset_bytes=offset_bytes)
        return self._read(Name(*key, epoch), buffer, offset_bytes, file)

    def _read(self, name: Name, buffer: memoryview, offset: int, file: Callable[[], int]) -> int:
        count = self._use(name, partial(_read_unlocked, name, buffer, offset, True), file)
        if count is None:
            count = self._use(name, lambda found: transfers.read(*found, buffer, offset), file, locked=True)
        assert count is not None, "a read that waits under the lock cannot be in vain"
        return count

    def try_read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int | None:
        name = (key[0], key[1], LIVE)
        cached = self._disks.cached(name)
        try:
            if cached is not None:
                return _read_unlocked(name, buffer, offset_bytes, False, cached)
            return self.files.try_read_into(key, buffer, offset_bytes=offset_bytes) if self._has_files else None
        except ObjectNotFound:
            if self._disks.open:
                return None  # the index may have it
            raise

    def place_of(self, key: ShardKey, offset: int, length: int) -> tuple[Ticket, int] | None:
        if (cached := self._disks.cached((key[0], key[1], LIVE))) is None:
            return None
        disk, layout = cached
        layers = layout.layers[offset >> 12 : ((offset + length - 1) >> 12) + 1]
        if not layers or layers[0] == HOLE or layers.count(layers[0]) < len(layers):
            return None
        slot = layout.slots[layers[0]]
        try:
            return disk.files.ticket(slot >> 32), (slot & OFFSET_MASK) + offset
        except StoreError:
            return None

    def blank(self, key: ShardKey) -> bool:
        return self._use(Name(*key), lambda _: not any(held(self, key)), partial(self.files.blank, key))

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        def packed(found: Found) -> Sequence[tuple[int, int]]:
            return byte_ranges(marked_runs(bytes(found.layout.layers)), found.layout.size)

        return self._use(_name(key, epoch), packed, partial(self.files.extents, key, epoch=epoch))

    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        read = partial(self.read_into, key) if epoch is None else partial(self.read_stale_into, key, epoch)

        def packed(found: Found) -> bytes:
            sha1 = hashlib.sha1(usedforsecurity=False)
            buffer = memoryview(bytearray(min(found.layout.size, building.PART_BYTES)))
            at = 0
            while count := read(buffer, offset_bytes=at):
                sha1.update(buffer[:count])
                at += count
            return sha1.digest()

        return self._use(_name(key, epoch), packed, partial(self.files.digest, key, epoch=epoch, cache=cache))

    # ---- shared blocks

    def reserved(self, key: ShardKey, *, epoch: int | None = None) -> bool:
        found = self._disks.find(_name(key, epoch))
        return found is not None and found.layout.reserved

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
            names = [relative.name for relative in self._relatives(disk, Name(*key))]
        return next((name.key for name in names if name.epoch == LIVE and name.key != key), None)

    # ---- the stale area

    def retire(self, key: ShardKey, epoch: int) -> None:
        live, stale = Name(*key), Name(*key, epoch)

        def packed(found: Found) -> PackDisk:
            disk, former = found.disk, found.disk.find(stale)
            with disk.lock:
                building.replace(disk, stale, found.layout, former)
                building.replace(disk, live, None, None)
            return disk

        disk: PackDisk | None = self._use(live, packed, partial(self.files.retire, key, epoch), locked=True)
        self._disks.remove(stale, keep=disk)
        if disk is not None:
            if self._has_files:
                self.files.drop_stale(key, epoch)
            self._changed(disk, stale, False)

    def sync_stale(self) -> None:
        for disk in self._disks.open:
            disk.commit()
        self.files.sync_stale()

    def revive(self, key: ShardKey, epoch: int) -> None:
        live, stale = Name(*key), Name(*key, epoch)

        def packed(found: Found) -> PackDisk:
            building.share(found.disk, live, stale, found.layout, None, reserved=found.layout.reserved)
            self._carry_checksums(key, epoch, found.disk)
            return found.disk

        if self._disks.open and self.exists(key):
            self.stale_size(key, epoch)
        elif (disk := self._use(stale, packed, partial(self.files.revive, key, epoch), locked=True)) is not None:
            self._changed(disk, live, False)

    def drop_stale(self, key: ShardKey, epoch: int) -> None:
        self._disks.remove(Name(*key, epoch))
        if self._has_files:
            self.files.drop_stale(key, epoch)

    def drop_many_stale(self, versions: Sequence[tuple[ShardKey, int]]) -> None:
        self._disks.remove_many([Name(*key, epoch) for key, epoch in versions])
        if self._has_files:
            self.files.drop_many_stale(versions)

    def purge_stale(self) -> None:
        for disk in self._disks.open:
            self._disks.remove_many([name for name in disk.names(live=False) if name.epoch > LIVE], only=disk)
            disk.commit()
        self.files.purge_stale()

    # ---- whole contents

    def stage(self, key: ShardKey, data: Buffer, *, durable: bool) -> Staged | None:
        return self._exchanges.stage(key, data, durable=durable)  # a file that awaits conversion is written in place

    def unstage(self, staged: Staged) -> None:
        self._exchanges.unstage(staged)
        self.files.unstage(staged)

    def exchange(self, staged: Staged) -> None:
        if self.is_file(staged.key):
            self.files.exchange(staged)
        else:
            self._changed(self._exchanges.exchange(staged), Name(*staged.key), False)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        file = partial(self.files.put_back, key, old, durable=durable)
        return self._use(Name(*key), lambda _: self._exchanges.put_back(key, old), file)

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None = None) -> None:
        versions = None if versions is None else list(versions)
        self._exchanges.release(versions)
        self.files.release(versions)

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        kept = list(kept)
        return sorted({*self._exchanges.finish(exchanges, kept), *self.files.finish_exchanges(exchanges, kept)})

    # ---- disks

    def relocate(self, key: ShardKey) -> None:
        found = self._disks.find(Name(*key))
        if found is not None and found.disk.disk.path == self._disks.home_path(key.oid):
            return
        with suppress(ObjectNotFound):
            reserve = found is not None and found.layout.reserved
            incoming = self._receive(key, self.size(key), reserve=reserve, moves=True)
            try:
                incoming.copy(key)
                incoming.finish(durable=True)
            except (StoreFull, ShardCorrupt) as error:
                logger.warning("%s stays where it is: %s", file_name(key), error)
            finally:
                incoming.discard()

    def usage(self) -> Usage:
        return self.files.usage()

    def disks(self) -> tuple[DiskInfo, ...]:
        return self.files.disks()

    def weights(self) -> dict[str, int]:
        return self.files.weights()

    def reweigh(self) -> Usage:
        return self.files.reweigh()

    @property
    def drains_disks(self) -> bool:
        return True

    def drain_disk(self, path: str | None) -> None:
        self.files.drain_disk(path)

    def add_disk(self, path: str) -> None:
        self.files.add_disk(path)

    def remove_disk(self, path: str) -> None:
        self.files.remove_disk(path)
        self._disks.close(without_slashes(path))

    def uses_disk(self, path: str) -> bool:
        for disk in self._disks.open:
            if disk.disk.path == without_slashes(path) and any(any(disk.names(live=live)) for live in (True, False)):
                return True
        return self.files.uses_disk(path)

    def wipe(self) -> None:
        self._disks.close()
        self.files.wipe()
        self._exchanges = Exchanges(self._disks)
        self._has_files = False

    def upkeep(self) -> None:
        self.integrity.check()
        self._exchanges.upkeep()
        for disk in self._disks.open:
            disk.seal()  # detects a failed writeback even if no client flushes
            self._disks.reclaimer(disk).run_due(self._disks.lineage.placement_oid)
            disk.files.close_idle()
            disk.sums.upkeep()
            disk.index.reserve.fill()
            disk.renew_filter()
        self.files.upkeep()

    def close(self) -> None:
        for disk in self._disks.open:
            try:
                self.integrity.repairing(partial(_finish, disk))
            except StoreError as error:
                logger.error("%s", error)
        self._disks.close()
        self.files.close()


def _finish(disk: PackDisk) -> None:
    with disk.without_commits():
        disk.index.check_files()  # the open connections may have the last copy of a deleted index
    disk.seal()


def _is_small(layout: Layout) -> bool:
    return layout.used <= SMALL_BLOCKS and not layout.reserved


def _name(key: ShardKey, epoch: int | None) -> Name:
    return Name(*key, LIVE if epoch is None else epoch)


def _read_unlocked(
    name: tuple[int, int, int], buffer: memoryview, offset: int, wait: bool, found: tuple[PackDisk, Layout]
) -> int | None:
    """``None`` also if blocks of the layout may have been freed during the read."""
    disk, layout = found
    reclaims, changes = disk.reclaims, layout.changes
    if disk.cache.get(name) is not layout:
        return None
    count = transfers.read(disk, layout, buffer, offset, wait=wait)
    if disk.reclaims != reclaims and (layout.changes != changes or disk.cache.get(name) is not layout):
        return None
    return count
