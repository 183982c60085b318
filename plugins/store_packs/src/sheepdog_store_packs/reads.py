"""The methods of ``PackedStore`` that look up, read and verify one shard."""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from sheepdog.api import (
    CLOSED,
    ChecksummedStore,
    DirectFiles,
    FileRange,
    Handle,
    ObjectNotFound,
    ShardCorrupt,
    ShardKey,
    StoreBusy,
    StoreError,
    Ticket,
    Verified,
    file_name,
    held,
    summary_of,
)
from sheepdog_store_packs import reading, verifying
from sheepdog_store_packs.checksums import UNKNOWN, are_known, checksums_of_zeros
from sheepdog_store_packs.constants import BLOCK_BYTES, INSIDE, OFFSET_MASK, block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.disks import Found, PackDisks
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, Name, byte_ranges, marked_runs


def name_of_version(key: ShardKey, epoch: int | None) -> Name:
    return Name(*key, LIVE if epoch is None else epoch)


class PackedReads(ChecksummedStore, DirectFiles):
    """``PackedStore`` sets the attribute."""

    _disks: PackDisks

    # ---- finding a shard

    def _missing(self, key: ShardKey) -> ObjectNotFound:
        self._disks.set.check()
        return ObjectNotFound(f"no object {file_name(key)}")

    def _find(self, name: Name) -> Found:
        """:raises ObjectNotFound: the packs have no such version."""
        if (found := self._disks.find(name)) is None:
            raise self._missing(name.key)
        return found

    @contextmanager
    def _locked(self, name: Name) -> Iterator[Found]:
        """As ``_find``, with the lock of the family."""
        with self._disks.locked(name) as found:
            if found is None:
                raise self._missing(name.key)
            yield found

    def exists(self, key: ShardKey) -> bool:
        try:
            self.size(key)
        except ObjectNotFound:
            return False
        return True

    def size(self, key: ShardKey) -> int:
        disk, layout = self._find(Name(*key))
        disk.disk.check()
        return layout.size

    def stale_size(self, key: ShardKey, epoch: int) -> int:
        return self._find(Name(*key, epoch)).layout.size

    def serial(self, key: ShardKey) -> int | None:
        found = self._disks.find(Name(*key))
        return None if found is None else found.layout.serial

    def modified_ns(self, key: ShardKey, *, epoch: int | None = None) -> int | None:
        self._find(name_of_version(key, epoch))
        return None

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        layout = self._find(name_of_version(key, epoch)).layout
        return byte_ranges(marked_runs(bytes(layout.layers)), layout.size)

    def reserved(self, key: ShardKey, *, epoch: int | None = None) -> bool:
        found = self._disks.find(name_of_version(key, epoch))
        return found is not None and found.layout.reserved

    # ---- reads

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._read(key, None, buffer, offset_bytes, verify=True)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._read(key, epoch, buffer, offset_bytes, verify=True)

    def read_unverified(self, key: ShardKey, epoch: int | None, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._read(key, epoch, buffer, offset_bytes, verify=False)

    def read_verified(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> Verified:
        disk, layout = self._find(name := name_of_version(key, None))
        count = _read_unlocked(disk, name, layout, buffer, offset_bytes, True, True, strict=True)
        return self._read_locked(key, None, buffer, offset_bytes, True) if count is None else Verified(count, True)

    def _read(self, key: ShardKey, epoch: int | None, buffer: memoryview, offset: int, *, verify: bool) -> int:
        name = name_of_version(key, epoch)
        disk, layout = self._find(name)
        count = _read_unlocked(disk, name, layout, buffer, offset, True, verify)
        return self._read_locked(key, epoch, buffer, offset, verify).count if count is None else count

    def _read_locked(self, key: ShardKey, epoch: int | None, buffer: memoryview, offset: int, verify: bool) -> Verified:
        with self._locked(name_of_version(key, epoch)) as (disk, layout):
            try:
                count = reading.read(disk, layout, buffer, offset, verify=verify)
            except reading.BadBlock as error:
                raise ShardCorrupt(key.oid, key.index, str(error), epoch=epoch) from None
            assert count is not None, "a read that waits under the lock has a result"
            sums = reading.checksums(disk, layout, offset >> 12, block_count(offset + count))
        return Verified(count, sums is not None and are_known(sums))

    def try_read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int | None:
        name = (key[0], key[1], LIVE)
        for disk in self._disks.open:
            if (layout := disk.try_find(name)) is not None:
                return _read_unlocked(disk, name, layout, buffer, offset_bytes, False, True)
        return None

    def locate(
        self, key: ShardKey, offset: int, length: int
    ) -> tuple[tuple[tuple[Ticket, bytearray, int], ...], bytearray, bytearray] | None:
        # No change has to be excluded while core reads. Data that has the checksums of this moment, or later ones, is
        # the content of that time, and freed blocks have no checksums.
        name = (key[0], key[1], LIVE)
        for disk in self._disks.open:
            if (layout := disk.try_find(name)) is not None:
                break
        else:
            return None
        if (offset | length) & INSIDE or not 0 < length <= layout.size - offset:
            return None
        first, end, layers = offset >> 12, offset + length >> 12, layout.layers
        layer = layers[first]
        if layer == HOLE or (length > BLOCK_BYTES and layers.count(layer, first, end) < end - first):
            return None
        slot = layout.slots[layer]
        changes = disk.blocks.unapplied.get(slot, ())
        if changes and any(one.first < end and first < one.first + len(one.sums) for one in changes):
            return None
        if (file := disk.files.file_to_read(slot >> 32)) is None:
            return None
        data = bytearray(length)
        read = file, data, (slot & OFFSET_MASK) + offset
        if recent := disk.blocks.recent(slot, first, end, ()):
            if len(recent) < end - first:
                return None
            return (read,), data, bytearray(array("I", map(recent.__getitem__, range(first, end))))
        side = disk.files.side.locate(slot + offset, end - first)
        return None if side is None else ((read, side), data, side[1])

    def open_file(self, key: ShardKey, *, writing: bool) -> Handle:
        return CLOSED

    def file_range(self, key: ShardKey, offset: int, length: int) -> FileRange | None:
        return None

    def blank(self, key: ShardKey) -> bool:
        with self._locked(Name(*key)) as (disk, layout):
            sums, zeros = reading.all_checksums(disk, layout), checksums_of_zeros(layout.size)
        if sums != zeros and any(one not in (zero, 0, UNKNOWN) for one, zero in zip(sums, zeros, strict=True)):
            return False  # even if the disk shows zeros
        return not any(held(self, key))

    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        return self._digest(key, epoch, verify=True)

    def stored_digest(self, key: ShardKey) -> bytes:
        return self._digest(key, None, verify=False)

    def _digest(self, key: ShardKey, epoch: int | None, *, verify: bool) -> bytes:
        sha1, at = hashlib.sha1(usedforsecurity=False), 0
        buffer = memoryview(bytearray(min(self._find(name_of_version(key, epoch)).layout.size, verifying.PART_BYTES)))
        read = partial(self._read, key, epoch, buffer, verify=verify)
        while count := read(at):
            sha1.update(buffer[:count])
            at += count
        return sha1.digest()

    # ---- checksums

    def verify(self, key: ShardKey, *, offset_bytes: int, length_bytes: int) -> Verified:
        count = self._read(key, None, memoryview(bytearray(length_bytes)), offset_bytes, verify=True)
        return Verified(count, self.vouched(key, offset_bytes=offset_bytes, length_bytes=count))

    def vouched(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, epoch: int | None = None) -> bool:
        if (found := self._disks.find(name_of_version(key, epoch))) is None:
            return False
        sums = reading.checksums(*found, offset_bytes >> 12, block_count(offset_bytes + length_bytes))
        return sums is not None and are_known(sums)

    def summary(self, key: ShardKey) -> int:
        with self._locked(Name(*key)) as found:
            sums = reading.all_checksums(*found)
        return summary_of(sums) if are_known(sums) else 0

    def try_summary(self, key: ShardKey) -> int | None:
        if (found := self._disks.try_find((key[0], key[1], LIVE))) is None:
            return None
        disk, layout = found
        reclaims, changes = disk.reclaims, layout.changes
        with suppress(StoreError):
            sums = reading.checksums(disk, layout, 0, len(layout.layers), wait=False)
            if sums is not None and (disk.reclaims, layout.changes) == (reclaims, changes):
                return summary_of(sums) if are_known(sums) else 0
        return None

    def known(self, key: ShardKey) -> bool:
        with suppress(ObjectNotFound), self._locked(Name(*key)) as found:
            return are_known(reading.all_checksums(*found))
        return False

    @property
    def checksum_losses(self) -> int:
        return sum(disk.files.side.losses for disk in self._disks.open)

    def unknown_keys(self) -> Iterator[ShardKey]:
        for disk in self._disks.open:
            doubts, complete = disk.doubts, True
            for name in disk.names(live=True) if disk.may_lack_checksums else ():
                if not PackedReads.known(self, name.key) and self._disks.find(name) is not None:
                    complete = False
                    yield name.key
            if complete:
                disk.confirm_checksums(doubts)

    def bad_blocks(self, key: ShardKey, *, epoch: int | None = None) -> dict[int, int]:
        with self._locked(name_of_version(key, epoch)) as found:
            return verifying.bad_blocks(*found)


def _read_unlocked(
    disk: PackDisk,
    name: tuple[int, int, int],
    layout: Layout,
    buffer: memoryview,
    offset: int,
    wait: bool,
    verify: bool,
    *,
    strict: bool = False,
) -> int | None:
    """``None`` also if a block seems corrupt, or if blocks of the layout may have been freed during the read."""
    reclaims, changes = disk.reclaims, layout.changes
    if disk.cache.get(name) is not layout:
        return None
    try:
        count = reading.read(disk, layout, buffer, offset, wait=wait, verify=verify, strict=strict)
    except reading.BadBlock:
        return None
    except StoreBusy:
        if disk.cache.get(name) is layout and layout.changes == changes:
            raise
        return None  # its blocks have moved, and their pack is removed
    if disk.reclaims != reclaims and (layout.changes != changes or disk.cache.get(name) is not layout):
        return None
    return count
