"""The base of the stores that add something to another one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Allocation, Buffer, DiskInfo, ObjectStore, ShardKey, Staged, Usage, Verified


class ForwardingStore(ObjectStore):
    """Passes each call on: to ``_logged`` if a write log has to know it, and otherwise to ``_inner``."""

    _inner: ObjectStore
    _logged: ObjectStore

    # ---- changes that a write log has to know

    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        self._logged.create(key, data, offset_bytes=offset_bytes, size_bytes=size_bytes, sparse=sparse, durable=durable)

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        return self._logged.receive(key, size_bytes, sparse=sparse)

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        self._logged.write(key, data, offset_bytes=offset_bytes, durable=durable)

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        self._logged.discard(key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=durable)

    def remove(self, key: ShardKey) -> None:
        self._logged.remove(key)

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        self._logged.remove_many(keys)

    def retire(self, key: ShardKey, epoch: int) -> None:
        self._logged.retire(key, epoch)

    def revive(self, key: ShardKey, epoch: int) -> None:
        self._logged.revive(key, epoch)

    def sync_stale(self) -> None:
        self._logged.sync_stale()

    def wipe(self) -> None:
        self._logged.wipe()

    def sync(self, keys: Iterable[ShardKey]) -> None:
        self._logged.sync(keys)

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        return self._logged.put_back(key, old, durable=durable)

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        return self._logged.try_write(key, data, offset_bytes=offset_bytes)

    def close(self) -> None:
        self._logged.close()

    # ---- the other calls

    @property
    def flushes_apart(self) -> bool:
        return self._inner.flushes_apart

    def blank(self, key: ShardKey) -> bool:
        return self._inner.blank(key)

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._inner.read_into(key, buffer, offset_bytes=offset_bytes)

    def try_read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int | None:
        return self._inner.try_read_into(key, buffer, offset_bytes=offset_bytes)

    def exists(self, key: ShardKey) -> bool:
        return self._inner.exists(key)

    def existing(self, keys: Sequence[ShardKey]) -> set[ShardKey]:
        return self._inner.existing(keys)

    def preload(self, keys: Sequence[ShardKey], *, epoch: int | None = None) -> None:
        self._inner.preload(keys, epoch=epoch)

    def size(self, key: ShardKey) -> int:
        return self._inner.size(key)

    def keys(self) -> Iterator[ShardKey]:
        return self._inner.keys()

    def inode_keys(self) -> Iterator[ShardKey]:
        return self._inner.inode_keys()

    def stale_keys(self) -> Iterator[tuple[ShardKey, int]]:
        return self._inner.stale_keys()

    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        return self._inner.digest(key, epoch=epoch, cache=cache)

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        return self._inner.extents(key, epoch=epoch)

    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        return self._inner.read_stale_into(key, epoch, buffer, offset_bytes=offset_bytes)

    def stale_size(self, key: ShardKey, epoch: int) -> int:
        return self._inner.stale_size(key, epoch)

    def purge_stale(self) -> None:
        self._inner.purge_stale()

    def drop_stale(self, key: ShardKey, epoch: int) -> None:
        self._inner.drop_stale(key, epoch)

    def drop_many_stale(self, versions: Sequence[tuple[ShardKey, int]]) -> None:
        self._inner.drop_many_stale(versions)

    def write_out(self, keys: Sequence[ShardKey], hurried: Callable[[], bool]) -> None:
        self._inner.write_out(keys, hurried)

    def usage(self) -> Usage:
        return self._inner.usage()

    def disks(self) -> tuple[DiskInfo, ...]:
        return self._inner.disks()

    def weights(self) -> dict[str, int]:
        return self._inner.weights()

    def misplaced(self) -> Iterable[ShardKey]:
        return self._inner.misplaced()

    def relocate(self, key: ShardKey) -> None:
        self._inner.relocate(key)

    def add_disk(self, path: str) -> None:
        self._inner.add_disk(path)

    def remove_disk(self, path: str) -> None:
        self._inner.remove_disk(path)

    @property
    def drains_disks(self) -> bool:
        return self._inner.drains_disks

    def drain_disk(self, path: str | None) -> None:
        self._inner.drain_disk(path)

    def uses_disk(self, path: str) -> bool:
        return self._inner.uses_disk(path)

    def reweigh(self) -> Usage:
        return self._inner.reweigh()

    def reserved(self, key: ShardKey, *, epoch: int | None = None) -> bool:
        return self._inner.reserved(key, epoch=epoch)

    def unshared(self, key: ShardKey, other: ShardKey) -> Sequence[tuple[int, int]]:
        return self._inner.unshared(key, other)

    def closest(self, key: ShardKey) -> ShardKey | None:
        return self._inner.closest(key)

    def allocations(self) -> Iterator[Allocation]:
        return self._inner.allocations()

    def stage(self, key: ShardKey, data: Buffer, *, durable: bool) -> Staged | None:
        return self._inner.stage(key, data, durable=durable)

    def unstage(self, staged: Staged) -> None:
        self._inner.unstage(staged)

    def exchange(self, staged: Staged) -> None:
        self._inner.exchange(staged)

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None = None) -> None:
        self._inner.release(versions)

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        return self._inner.finish_exchanges(exchanges, kept)

    def verify(self, key: ShardKey, *, offset_bytes: int, length_bytes: int) -> Verified:
        return self._inner.verify(key, offset_bytes=offset_bytes, length_bytes=length_bytes)

    def stored_digest(self, key: ShardKey) -> bytes:
        return self._inner.stored_digest(key)

    def accept(self, key: ShardKey, digest: bytes) -> bool:
        return self._inner.accept(key, digest)

    def vouched(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, epoch: int | None = None) -> bool:
        return self._inner.vouched(key, offset_bytes=offset_bytes, length_bytes=length_bytes, epoch=epoch)

    def summary(self, key: ShardKey) -> int:
        return self._inner.summary(key)

    def known(self, key: ShardKey) -> bool:
        return self._inner.known(key)

    def doubt(self, key: ShardKey) -> None:
        self._inner.doubt(key)

    def modified_ns(self, key: ShardKey, *, epoch: int | None = None) -> int | None:
        return self._inner.modified_ns(key, epoch=epoch)

    def ready(self, key: ShardKey) -> bool:
        return self._inner.ready(key)

    def upkeep(self) -> None:
        self._inner.upkeep()
