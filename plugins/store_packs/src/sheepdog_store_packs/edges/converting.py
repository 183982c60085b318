"""The store of a node that still has object files, because its cluster was classic.

It creates all shards in packs, and serves the files until ``relocate`` has moved them. If a crash leaves a shard in
both forms, the one in the packs is newer. Core keeps the checksums of the files. Once the files are gone, the next
start opens a plain ``PackedStore``.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, filterfalse

from sheepdog.api import (
    Allocation,
    Buffer,
    ChecksummedStore,
    FileStore,
    Incoming,
    ObjectNotFound,
    ShardCorrupt,
    ShardKey,
    Staged,
    StoreOptions,
    Usage,
    Verified,
    held,
    in_order,
    without_slashes,
)
from sheepdog_store_packs.checksums import UNKNOWN
from sheepdog_store_packs.constants import BLOCK_BYTES, block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.layout import Layout, Name
from sheepdog_store_packs.listings import KeyList
from sheepdog_store_packs.reads import name_of_version
from sheepdog_store_packs.store import PackedStore

NO_CONTENT = 1  # a checksum that stands for none


class ConvertingStore(PackedStore):
    """Answers each call from the packs, or else from the files."""

    def __init__(self, files: FileStore, options: StoreOptions) -> None:
        """Takes over ``files``, which continues to own the disks."""
        super().__init__(files.disk_set, options, files.remove_disk)
        self._unchecked = files
        self._files = files if options.checksummed is None else options.checksummed(files)
        self._flush_marks: Callable[[], None] = lambda: None
        with self._disks.opening():
            self.integrity.repairing(self._finish_moves)

    def _finish_moves(self) -> None:
        for key in self._files.keys() if self._disks.open else ():
            if self._is_packed(key):
                self._remove_file(key)

    def _is_packed(self, key: ShardKey, epoch: int | None = None) -> bool:
        return self._disks.find(name_of_version(key, epoch)) is not None

    def _either[T](self, packed: Callable[..., T], file: Callable[..., T], *arguments: object, **options: object) -> T:
        """Calls ``packed``, and ``file`` if the packs lack the shard. Repeats that after a concurrent move."""
        while True:
            moves = self._disks.moves
            try:
                return packed(*arguments, **options)
            except ObjectNotFound:
                pass
            try:
                return file(*arguments, **options)
            except ObjectNotFound:
                if moves == self._disks.moves:
                    raise

    def _remove_file(self, key: ShardKey) -> None:
        self._disks.moves += 1
        self._files.remove(key)
        self._files.sync([key])

    # ---- lookups and reads

    def size(self, key: ShardKey) -> int:
        return self._either(super().size, self._files.size, key)

    def stale_size(self, key: ShardKey, epoch: int) -> int:
        return self._either(super().stale_size, self._files.stale_size, key, epoch)

    def modified_ns(self, key: ShardKey, *, epoch: int | None = None) -> int | None:
        return self._either(super().modified_ns, self._files.modified_ns, key, epoch=epoch)

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        return self._either(super().extents, self._files.extents, key, epoch=epoch)

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._either(super().read_into, self._files.read_into, key, buffer, offset_bytes=offset_bytes)

    def read_verified(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> Verified:
        file = partial(ChecksummedStore.read_verified, self)
        return self._either(super().read_verified, file, key, buffer, offset_bytes=offset_bytes)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        packed, file = super().read_stale_into, self._files.read_stale_into
        return self._either(packed, file, key, epoch, buffer, offset_bytes=offset_bytes)

    def read_unverified(self, key: ShardKey, epoch: int | None, buffer: memoryview, *, offset_bytes: int) -> int:
        files = self._unchecked
        file = partial(files.read_into, key) if epoch is None else partial(files.read_stale_into, key, epoch)
        return self._either(partial(super().read_unverified, key, epoch), file, buffer, offset_bytes=offset_bytes)

    def try_read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int | None:
        if self._disks.cached(Name(*key)) is not None:
            return super().try_read_into(key, buffer, offset_bytes=offset_bytes)
        try:
            return self._files.try_read_into(key, buffer, offset_bytes=offset_bytes)
        except ObjectNotFound:
            return None  # the packs may have it

    def blank(self, key: ShardKey) -> bool:
        return self._either(super().blank, self._files.blank, key)

    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        return self._either(super().digest, self._files.digest, key, epoch=epoch, cache=cache)

    def stored_digest(self, key: ShardKey) -> bytes:
        return self._either(super().stored_digest, self._files.stored_digest, key)

    # ---- checksums

    def verify(self, key: ShardKey, *, offset_bytes: int, length_bytes: int) -> Verified:
        return self._either(
            super().verify, self._files.verify, key, offset_bytes=offset_bytes, length_bytes=length_bytes
        )

    def vouched(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, epoch: int | None = None) -> bool:
        vouched = super().vouched if self._is_packed(key, epoch) else self._files.vouched
        return vouched(key, offset_bytes=offset_bytes, length_bytes=length_bytes, epoch=epoch)

    def summary(self, key: ShardKey) -> int:
        return self._either(super().summary, self._files.summary, key)

    def known(self, key: ShardKey) -> bool:
        return super().known(key) if self._is_packed(key) else self._files.known(key)

    def unknown_keys(self) -> Iterator[ShardKey]:
        return chain(filterfalse(self._files.known, self._files.keys()), super().unknown_keys())

    def bad_blocks(self, key: ShardKey, *, epoch: int | None = None) -> dict[int, int]:
        return self._either(super().bad_blocks, self._bad_blocks_of_file, key, epoch=epoch)

    def _bad_blocks_of_file(self, key: ShardKey, *, epoch: int | None) -> dict[int, int]:
        """The former store does not tell its checksums, so these match no content."""
        files, block, bad = self._files, memoryview(bytearray(BLOCK_BYTES)), {}
        read = partial(files.read_into, key) if epoch is None else partial(files.read_stale_into, key, epoch)
        for number in range(block_count(files.size(key) if epoch is None else files.stale_size(key, epoch))):
            try:
                read(block, offset_bytes=number << 12)
            except ShardCorrupt:
                bad[number] = NO_CONTENT
        return bad

    def accept(self, key: ShardKey, digest: bytes) -> bool:
        return self._either(super().accept, self._files.accept, key, digest)

    def doubt(self, key: ShardKey) -> None:
        (super().doubt if self._is_packed(key) else self._files.doubt)(key)

    @property
    def imports_checksums(self) -> bool:
        return True

    # ---- listings

    def keys(self) -> Iterator[ShardKey]:
        moves, found = self._disks.moves, KeyList()
        found.add(self._files.keys())
        return iter(self._add_keys(found, moves))

    def existing(self, keys: Sequence[ShardKey]) -> set[ShardKey]:
        return self._files.existing(keys) | super().existing(keys)  # in the order in which a shard moves

    def inode_keys(self) -> Iterator[ShardKey]:
        return in_order({*self._files.inode_keys(), *super().inode_keys()})

    def stale_keys(self) -> Iterator[tuple[ShardKey, int]]:
        return in_order({*self._files.stale_keys(), *super().stale_keys()})

    def allocations(self) -> Iterator[Allocation]:
        return chain(self._files.allocations(), super().allocations())

    def misplaced(self) -> Iterable[ShardKey]:
        return sorted({*self._files.keys(), *super().misplaced()})

    # ---- new shards

    def lacks(self, key: ShardKey) -> bool:
        return False

    def try_create(self, key: ShardKey, data: Buffer, offset: int, size: int) -> bool:
        return False

    def try_share(self, key: ShardKey, source: ShardKey, size_bytes: int | None = None) -> bool:
        return False

    def _copy(self, source: ShardKey, target: Incoming) -> array[int] | None:
        return self._either(super()._copy, self._copy_file, source, target)

    def _copy_file(self, source: ShardKey, target: Incoming) -> array[int] | None:
        """:raises ShardCorrupt: the file differs from its checksums."""
        size = self._files.size(source)
        for offset, data in held(self._files, source):
            target.write(data, offset_bytes=offset)
        verified = self._files is self._unchecked or self._files.vouched(source, offset_bytes=0, length_bytes=size)
        return None if verified else array("I", (UNKNOWN,)) * block_count(size)

    @contextmanager
    def _creating(self, name: Name, disk: PackDisk, durable: bool) -> Iterator[Layout | None]:
        in_file = self._files.exists(name.key)
        try:
            with super()._creating(name, disk, durable or in_file) as former:
                yield former
        finally:
            if in_file and self._is_packed(name.key) and not disk.pending.is_unlogged(name):
                self._remove_file(name.key)

    # ---- changes

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        self._either(
            super().write, self._marked(self._files.write), key, data, offset_bytes=offset_bytes, durable=durable
        )

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        packed, file = super().discard, self._marked(self._files.discard)
        self._either(packed, file, key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=durable)

    def _marked(self, change: Callable[..., None]) -> Callable[..., None]:
        """A change of a file, for whose mark no log stands in."""

        def marked(*arguments: object, durable: bool, **options: object) -> None:
            if durable:
                self._flush_marks()
            change(*arguments, durable=durable, **options)

        return marked

    def cover_marks(self, flush_marks: Callable[[], None]) -> None:
        super().cover_marks(flush_marks)
        self._flush_marks = flush_marks

    def sync(self, keys: Iterable[ShardKey]) -> None:
        keys = tuple(keys)
        super().sync(keys)
        if files := list(filterfalse(self._is_packed, keys)):
            self._flush_marks()
            self._files.sync(files)

    def remove(self, key: ShardKey) -> None:
        self._either(super().remove, self._files.remove, key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        super().remove_many(keys)
        self._files.remove_many(keys)

    # ---- the stale area and whole contents

    def retire(self, key: ShardKey, epoch: int) -> None:
        if self._is_packed(key):
            super().retire(key, epoch)
            self._files.drop_stale(key, epoch)
        else:
            self._files.retire(key, epoch)
            self._disks.remove(Name(*key, epoch))

    def revive(self, key: ShardKey, epoch: int) -> None:
        (super().revive if self._is_packed(key) or self._is_packed(key, epoch) else self._files.revive)(key, epoch)

    def sync_stale(self) -> None:
        super().sync_stale()
        self._files.sync_stale()

    def drop_stale(self, key: ShardKey, epoch: int) -> None:
        super().drop_stale(key, epoch)
        self._files.drop_stale(key, epoch)

    def drop_many_stale(self, versions: Sequence[tuple[ShardKey, int]]) -> None:
        super().drop_many_stale(versions)
        self._files.drop_many_stale(versions)

    def purge_stale(self) -> None:
        super().purge_stale()
        self._files.purge_stale()

    def unstage(self, staged: Staged) -> None:
        super().unstage(staged)
        self._files.unstage(staged)

    def exchange(self, staged: Staged) -> None:
        # Only a call from before the conversion has staged a file.
        (self._files.exchange if self._files.exists(staged.key) else super().exchange)(staged)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        return self._either(super().put_back, self._files.put_back, key, old, durable=durable)

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None = None) -> None:
        versions = None if versions is None else list(versions)
        super().release(versions)
        self._files.release(versions)

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        kept = list(kept)
        return sorted({*super().finish_exchanges(exchanges, kept), *self._files.finish_exchanges(exchanges, kept)})

    # ---- disks

    def reweigh(self) -> Usage:
        return self._files.reweigh()

    def drain_disk(self, path: str | None) -> None:
        self._files.drain_disk(path)

    def add_disk(self, path: str) -> None:
        self._files.add_disk(path)

    def remove_disk(self, path: str) -> None:
        self._files.remove_disk(path)
        self._disks.close(without_slashes(path))

    def uses_disk(self, path: str) -> bool:
        return super().uses_disk(path) or self._files.uses_disk(path)

    def _wipe_disks(self) -> None:
        self._files.wipe()

    def upkeep(self) -> None:
        super().upkeep()
        self._files.upkeep()

    def close(self) -> None:
        super().close()
        self._files.close()
