"""The object store contract (sync).

Core calls a store from the event loop for what the page cache can answer, and from worker threads for the rest. The
caller runs one mutator per key at a time; different keys run concurrently. A buffer is valid only during the call, so
the store copies what it needs longer. A store keeps no file of an object open between calls.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from sheepdog.contracts.incoming import Gathered, Incoming
from sheepdog.errors import ObjectNotFound, StoreError
from sheepdog.model.ids import REPLICA as REPLICA
from sheepdog.model.ids import ShardKey as ShardKey
from sheepdog.model.ids import index_of, is_inode
from sheepdog.model.node import NodeId

Buffer: TypeAlias = bytes | bytearray | memoryview
ZEROS_BYTES = 1 << 20  # written or compared at once where a store has no better way


class Usage(NamedTuple):
    """Bytes of a store or of one disk. ``weight_bytes`` is the size that was recorded when the disk was first used."""

    used_bytes: int
    free_bytes: int
    weight_bytes: int


@dataclass(frozen=True, slots=True)
class DiskInfo:
    """One disk directory of a store, in path order."""

    path: str
    usage: Usage


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """The options that ``sheep`` passes to a store plugin.

    :param disks: absolute paths of existing directories.
    :param direct_io: use O_DIRECT where offset and length allow it.
    :param replacing: the disks will be wiped. Otherwise a store that finds objects of another layout must raise
        ``ConfigError`` before it changes anything.
    :param node: set if vnodes belong to disks. The store must then place objects by the ``DiskRing`` of this node, so
        that the loss of a disk moves only that disk's objects.
    :param reserved_bytes: returns the space that the node holds for its own files on the file system of a disk. A store
        should count it as free when it records the disk's weight.
    :param durable: core flushes what must survive a power loss. Otherwise (``sheep -n``) it never flushes, and every
        change must survive the end of the process by itself.
    :param former: an open store on the same disks. The new store owns it from now on, serves its shards, and lists them
        as ``misplaced`` until ``relocate`` has copied them. Core passes it only to the store of thin clusters.
    :param converting: the cluster has been classic until now, so only ``former`` has shards.
    :param checksummed: puts core's checksums around a store of object files. A ``ChecksummedStore`` uses ``former``
        through it.
    :param saved_checksums: returns the block checksums that core has saved for a version of a shard, from its key, its
        epoch and its record (``ChecksumRecords``), if it has one. A store that has become a ``ChecksummedStore``
        imports them. Core removes its files at the first start at which ``imports_checksums`` is false.
    :param before_loss: the store calls it with the reason when it is being opened, before it gives up a damaged log or
        an unreadable file. It raises ``ConfigError`` if no other node could repair the loss, and the store then leaves
        those files as they are.
    :param log_torn: the store calls it when it is being opened, before it overwrites a last record that is not intact.
        That record may have been acknowledged, so core prefers the replicas of other nodes.
    :param has_marks: objects had writes in flight shortly before the node ended, so core will ask for
        ``ChecksummedStore.take_last_writes`` even if the store has nothing to replay (since API 1.6).
    """

    disks: tuple[str, ...]
    direct_io: bool = False
    replacing: bool = False
    node: NodeId | None = None
    reserved_bytes: Callable[[str], int] | None = None
    durable: bool = True
    former: ObjectStore | None = None
    converting: bool = False
    checksummed: Callable[[ObjectStore], ObjectStore] | None = None
    saved_checksums: Callable[[ShardKey, int | None, bytes | None], array[int] | None] | None = None
    before_loss: Callable[[str], None] | None = None
    log_torn: Callable[[], None] | None = None
    has_marks: bool = False


class Verified(NamedTuple):
    """The result of ``ObjectStore.verify``: the number of bytes, and whether all of them had checksums."""

    count: int  # type: ignore[assignment]  # hides tuple.count(), which means nothing here
    complete: bool


class Allocation(NamedTuple):
    """The space that one live shard takes. ``exclusive_bytes`` is the part that it shares with no other shard."""

    key: ShardKey
    used_bytes: int
    exclusive_bytes: int


class Staged(NamedTuple):
    """New content for a whole shard, prepared beside the live one.

    ``new`` and ``old`` identify the new content and the content that was live. They stay valid when the store is
    reopened.
    """

    key: ShardKey
    new: int
    old: int


class ObjectStore(ABC):
    """Stores the shards of one node. In this API a replica also counts as a shard.

    Any method may raise ``StoreDeviceError`` (a disk is failing; some bytes may have been written) or ``StoreBusy``
    (transient). A method that reads content may raise ``ShardCorrupt``.

    A store need not implement checksums, because core keeps them for every store. A store with its own checksums
    overrides ``verify`` and the methods after it, up to ``doubt``.
    """

    @property
    def flushes_apart(self) -> bool:
        """Whether several threads that each ``sync`` some shards finish sooner than one ``sync`` of all."""
        return True

    @abstractmethod
    def create(
        self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, sparse: bool, durable: bool
    ) -> None:
        """Creates or replaces a shard of ``size_bytes`` bytes, with ``data`` at ``offset_bytes`` and zeros elsewhere.

        Atomic: a crash leaves the old shard (or none) or the new one, never a part.

        :param data: 0 bytes or more; offset + len(data) <= size_bytes.
        :param sparse: zeros need not take space (inodes, ledgers); otherwise space is reserved where the disk can.
        :param durable: on return the shard survives power loss.
        :raises StoreFull: nothing changed.
        """

    def receive(self, key: ShardKey, size_bytes: int, *, sparse: bool) -> Incoming:
        """Starts a shard that arrives in chunks, and stays invisible until it is finished. Does not wait for a disk.

        A store overrides this to write the chunks as they arrive.

        :param sparse: as for ``create``.
        """
        return Gathered(self, key, size_bytes, sparse=sparse)

    @abstractmethod
    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, durable: bool) -> None:
        """Replaces bytes of an existing shard in place.

        :raises ObjectNotFound: no live shard under this key.
        :raises StoreFull: nothing was written.
        """

    def discard(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, durable: bool) -> None:
        """Zeroes a range of an existing shard, and frees its space if the store can.

        :raises ObjectNotFound: no live shard under this key.
        """
        zeros = memoryview(bytes(min(length_bytes, ZEROS_BYTES)))
        end = offset_bytes + length_bytes
        for at in range(offset_bytes, end, ZEROS_BYTES):
            self.write(key, zeros[: end - at], offset_bytes=at, durable=durable)

    def blank(self, key: ShardKey) -> bool:
        """Whether every byte of the live shard is zero. Reads no more than necessary.

        :raises ObjectNotFound: no live shard under this key.
        """
        buffer = memoryview(bytearray(ZEROS_BYTES))
        at = 0
        while count := self.read_into(key, buffer, offset_bytes=at):
            if bytes(buffer[:count]) != bytes(count):
                return False
            at += count
        return True

    @abstractmethod
    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        """Fills ``buffer`` from the live shard; returns the count read, short only at the end of the shard.

        :raises ObjectNotFound: no live shard under this key.
        """

    def try_read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int | None:
        """As ``read_into``, but returns ``None`` if that would need disk access.

        Called on the event loop and from worker threads. Must never block.
        """
        return None

    @abstractmethod
    def remove(self, key: ShardKey) -> None:
        """Removes the live shard. The removal is durable only after ``sync``.

        :raises ObjectNotFound: there was none.
        """

    def remove_many(self, keys: Sequence[ShardKey]) -> None:
        """As ``remove`` for each of these shards that exists. After an error, any of them may be gone.

        A store that commits each removal overrides this, so that they share one commit.
        """
        for key in keys:
            with suppress(ObjectNotFound):
                self.remove(key)

    @abstractmethod
    def exists(self, key: ShardKey) -> bool:
        """Whether the live shard exists. Checks the medium, not a cache of names."""

    def existing(self, keys: Sequence[ShardKey]) -> set[ShardKey]:
        """Those of the shards for which ``exists`` is true.

        A store with an index overrides this, so that they share a query.
        """
        return set(filter(self.exists, keys))

    def preload(self, keys: Sequence[ShardKey], *, epoch: int | None = None) -> None:
        """A hint that these live shards, or their stale versions of ``epoch``, are about to be used.

        They need not exist, and may change meanwhile. A store with an index looks them up with one query.
        """

    @abstractmethod
    def size(self, key: ShardKey) -> int:
        """The size of the live shard in bytes.

        :raises ObjectNotFound: there is none.
        """

    @abstractmethod
    def keys(self) -> Iterator[ShardKey]:
        """Every live shard, in ascending order of (oid, index)."""

    def inode_keys(self) -> Iterator[ShardKey]:
        """The keys of the live inodes. A store with an index overrides it, as each start calls it."""
        return (key for key in self.keys() if is_inode(key.oid) and not index_of(key.oid))

    @abstractmethod
    def stale_keys(self) -> Iterator[tuple[ShardKey, int]]:
        """Every (shard, epoch) in the stale area, in ascending order."""

    @abstractmethod
    def digest(self, key: ShardKey, *, epoch: int | None = None, cache: bool = False) -> bytes:
        """The SHA-1 (20 bytes) of the live shard, or of the stale version of ``epoch``.

        :param cache: the object is read-only, so the store may cache the digest.
        :raises ObjectNotFound: there is no such shard.
        """

    def extents(self, key: ShardKey, *, epoch: int | None = None) -> Sequence[tuple[int, int]]:
        """The (offset, length) of all ranges that may hold data, in ascending order.

        They describe the live shard, or the stale version of ``epoch``. The call must be quick and read no content. A
        store that knows its holes overrides it.

        :raises ObjectNotFound: there is none.
        """
        return ((0, self.size(key) if epoch is None else self.stale_size(key, epoch)),)

    @abstractmethod
    def retire(self, key: ShardKey, epoch: int) -> None:
        """Moves the live shard to the stale area under ``epoch``, replacing a version with the same name.

        :raises ObjectNotFound: no live shard.
        """

    @abstractmethod
    def revive(self, key: ShardKey, epoch: int) -> None:
        """Makes the stale version of ``epoch`` live, unless a live shard exists. It also stays in the stale area.

        :raises ObjectNotFound: no such stale version.
        """

    @abstractmethod
    def read_stale_into(self, key: ShardKey, epoch: int, buffer: memoryview, *, offset_bytes: int) -> int:
        """As ``read_into`` for the stale version of ``epoch``."""

    @abstractmethod
    def stale_size(self, key: ShardKey, epoch: int) -> int:
        """The size in bytes of the stale version of ``epoch``."""

    @abstractmethod
    def purge_stale(self) -> None:
        """Empties the stale area."""

    def drop_stale(self, key: ShardKey, epoch: int) -> None:
        """Asks the store to free that stale version now. A store may keep it until ``purge_stale``."""

    def drop_many_stale(self, versions: Sequence[tuple[ShardKey, int]]) -> None:
        """As ``drop_stale`` for each key and epoch. A store may override it to share commits."""
        for key, epoch in versions:
            self.drop_stale(key, epoch)

    def sync_stale(self) -> None:
        """Makes all earlier calls of ``retire`` and ``revive`` durable."""

    @abstractmethod
    def wipe(self) -> None:
        """Removes all shards, live and stale. Formatting calls this."""

    @abstractmethod
    def sync(self, keys: Iterable[ShardKey]) -> None:
        """Makes all writes to these keys durable, with at most one flush for each (group commit).

        For a removed key, it makes the removal durable.
        """

    def write_out(self, keys: Sequence[ShardKey], hurried: Callable[[], bool]) -> None:
        """A hint that a ``sync`` of these shards will follow in the background.

        A store whose flush would fill the disk's queue sends their changes gradually now, until ``hurried()``. It
        leaves any error to ``sync``.
        """

    @abstractmethod
    def usage(self) -> Usage:
        """Measures the usage of all disks together. May be slow, so it is not called on the event loop."""

    @abstractmethod
    def disks(self) -> tuple[DiskInfo, ...]:
        """The disks in use, in path order. A store without separate disks reports one, with its path.

        Never raises for a failing disk, but lists it with no used and no free space.
        """

    def weights(self) -> dict[str, int]:
        """The recorded size in bytes of each disk in use, in path order.

        Called on the event loop when a disk was added or removed. A store whose ``disks`` is slow overrides it.
        """
        return {disk.path: disk.usage.weight_bytes for disk in self.disks()}

    def misplaced(self) -> Iterable[ShardKey]:
        """The live shards that are on the wrong disk, because disks were added or removed.

        They stay usable until ``relocate`` moves them.
        """
        return ()

    def relocate(self, key: ShardKey) -> None:
        """Moves a misplaced shard to the right disk if there is space. A mutator. Does nothing for a missing shard."""
        self.exists(key)

    def add_disk(self, path: str) -> None:
        """Empties a directory and adds it as a disk.

        :raises StoreError: it is unusable or already in use; nothing changed.
        """
        raise StoreError(f"this store cannot take another disk: {path}")

    def remove_disk(self, path: str) -> None:
        """Stops using a disk. Its objects are not moved; recovery fetches them from other nodes.

        :raises StoreError: the store does not use that disk; nothing changed.
        """
        raise StoreError(f"this store has no disk {path}")

    @property
    def drains_disks(self) -> bool:
        """Whether the store has ``drain_disk`` and ``uses_disk``."""
        return False

    def drain_disk(self, path: str | None) -> None:
        """Places no shard on this disk any more, so that those on it are misplaced. ``None`` ends that.

        It replaces an earlier call, need not survive a restart, and has no effect while the store has no other disk.
        """
        raise StoreError("this store cannot drain a disk")

    def uses_disk(self, path: str) -> bool:
        """Whether any live shard or stale version is on the disk. If not, the moved ones are durable elsewhere."""
        return True

    def reweigh(self) -> Usage:
        """Measures and records the weights again, and returns the new usage."""
        return self.usage()

    # ---- thin shards and shared blocks; a store can share blocks in ``Incoming.take``

    def reserved(self, key: ShardKey, *, epoch: int | None = None) -> bool:
        """Whether the live shard, or its stale version of ``epoch``, has space for blocks that were never written.

        Recovery in a thin cluster then reserves the space for the new replica as well.
        """
        return False

    def unshared(self, key: ShardKey, other: ShardKey) -> Sequence[tuple[int, int]]:
        """The (offset, length) of ranges outside which two live shards are certainly equal, in ascending order.

        The call reads no content.

        :raises ObjectNotFound: one of them does not exist.
        """
        return ((0, max(self.size(key), self.size(other))),)

    def closest(self, key: ShardKey) -> ShardKey | None:
        """Another live shard that probably has much in common with ``key``, which need not exist.

        Recovery then fetches only the blocks that differ from it.
        """
        return None

    def allocations(self) -> Iterator[Allocation]:
        """The space of every live shard, in any order. May be slow, and the exclusive part may lag by minutes."""
        for key in self.keys():
            with suppress(ObjectNotFound):
                used = sum(length for _, length in self.extents(key))
                yield Allocation(key, used, used)

    # ---- atomic replacement of a shard's whole content

    def stage(self, key: ShardKey, data: Buffer, *, durable: bool) -> Staged | None:
        """Prepares ``data`` as the new whole content of the live shard, without changing the shard.

        Returns ``None`` if the caller must write in place instead: the store cannot stage, has no space, or the live
        shard is missing or has another size.

        :param durable: on return the staged content and its name survive power loss.
        """
        return None

    def unstage(self, staged: Staged) -> None:
        """Discards staged content. Harmless if it was already used or discarded."""

    def exchange(self, staged: Staged) -> None:
        """Makes the staged content live, and keeps the old content until ``release``. A quick mutator.

        It is atomic but not durable: until ``sync`` of the shard, a power loss leaves either version.

        :raises ObjectNotFound: no live shard under this key.
        :raises StoreBusy: the shard was replaced meanwhile; the staged content is discarded.
        """
        raise AssertionError(f"{staged} was not staged here")

    def put_back(self, key: ShardKey, old: int, *, durable: bool) -> bool:
        """Rolls back an exchange, unless that is done already. Returns False if ``old`` is not kept. A mutator.

        :raises ObjectNotFound: no live shard under this key.
        """
        return False

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None = None) -> None:
        """Frees the given contents that exchanges replaced (``old``), or all of them."""

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        """Replays exchanges after a crash, and returns the shards that it touched.

        Called before any other use of the store. If the new content of an exchange is not found, the exchange was done
        and the shard has been replaced since.

        :param exchanges: the last exchange of each shard, in order.
        :param kept: the old contents that ``put_back`` may still need.
        """
        return []

    # ---- checksums

    def verify(self, key: ShardKey, *, offset_bytes: int, length_bytes: int) -> Verified:
        """Verifies a range of the live shard against the checksums that the store has.

        The count is short only at the end of the shard. Blocks without checksums are not read.

        :raises ShardCorrupt: a checksum does not match.
        :raises ObjectNotFound: no live shard under this key.
        """
        return Verified(max(0, min(length_bytes, self.size(key) - offset_bytes)), False)

    def stored_digest(self, key: ShardKey) -> bytes:
        """The SHA-1 (20 bytes) of what is on the medium now, even if it is corrupt. Uses no cached digest."""
        return self.digest(key)

    def accept(self, key: ShardKey, digest: bytes) -> bool:
        """Computes new checksums for the live shard if it has this SHA-1, and returns whether it has.

        A mutator. The caller has compared the shard with those on other nodes.

        :raises ObjectNotFound: no live shard under this key.
        """
        return self.stored_digest(key) == digest

    def vouched(self, key: ShardKey, *, offset_bytes: int, length_bytes: int, epoch: int | None = None) -> bool:
        """Whether checksums cover this range of the live shard, or of the stale version of ``epoch``.

        The caller has just read the range; this call reads nothing.
        """
        return False

    def summary(self, key: ShardKey) -> int:
        """A 32-bit digest of the shard's checksums, or 0 if some are unknown. May block.

        :raises ObjectNotFound: no live shard under this key.
        """
        return 0

    def known(self, key: ShardKey) -> bool:
        """Whether the store has checksums of the live shard. A store without any returns True. May block."""
        return True

    def doubt(self, key: ShardKey) -> None:
        """Marks the shard that was just stored as unverified, so that it gets no checksums. A mutator."""

    def modified_ns(self, key: ShardKey, *, epoch: int | None = None) -> int | None:
        """The modification time of the live shard, or of the stale version of ``epoch``.

        It is in nanoseconds since 1970 by the medium's clock, or ``None`` if unknown, and includes changes by other
        programs. Marking the shard stale, reviving or moving it, and reopening the store do not change it.

        :raises ObjectNotFound: there is none.
        """
        return None

    def ready(self, key: ShardKey) -> bool:
        """Whether a small, non-durable change of the live shard could be made without waiting for a disk.

        The event loop makes such changes itself, and passes others to a worker thread. The result is only a hint.
        """
        return True

    def try_write(self, key: ShardKey, data: Buffer, *, offset_bytes: int) -> bool:
        """Writes without durability if that needs no disk wait. Otherwise changes nothing and returns False.

        Called on the event loop for every small write. A store overrides it to save the calls of ``ready`` and
        ``write``.
        """
        if not self.ready(key):
            return False
        self.write(key, data, offset_bytes=offset_bytes, durable=False)
        return True

    def upkeep(self) -> None:
        """Called every 30 s from a worker thread, so that the store can save what it holds only in memory."""

    def close(self) -> None:
        """Closes the store, and hands all written data to the operating system."""
