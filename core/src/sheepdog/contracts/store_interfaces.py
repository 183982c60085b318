"""Optional interfaces that a store may implement beside ``ObjectStore``.

A store inherits from those that it supports. Core asks for an interface and never for a particular store, and does
without the feature if the store lacks it. The conformance kit checks each interface that the store has.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

from sheepdog.contracts.store import Buffer, ObjectStore, Verified
from sheepdog.errors import StoreDamaged
from sheepdog.model.ids import ShardKey

T = TypeVar("T")


class Lineage(Protocol):
    """How the volumes of a cluster are related. Thread-safe."""

    def placement_oid(self, oid: int) -> int:
        """The id by which the object is placed. It is the same for an object and its successors."""

    def relatives(self, vid: int) -> Mapping[int, int]:
        """The volume and those related to it by snapshots and clones, each with its distance."""


class BlockChecksums(Protocol):
    """The checksums that core keeps for each block of 4 KiB. The value 0 means unknown."""

    def of_version(self, key: ShardKey, epoch: int | None) -> array[int] | None:
        """The checksums of the live shard, or of its stale version of ``epoch``. Takes no lock, so may be outdated."""

    def of_blocks(self, blocks: memoryview) -> array[int]:
        """Computes the checksums of whole blocks."""


class BlockSharing(ObjectStore):
    """A store whose ``Incoming.take`` shares the blocks of the source instead of copying them.

    In a thin cluster, clones get overlays only with such a store. It also overrides ``unshared`` and ``allocations``.
    """

    @abstractmethod
    def can_share(self, key: ShardKey, source: ShardKey) -> bool:
        """Whether a copy of the live shard ``source`` under ``key`` would share its blocks. False if there is none."""

    def follow(self, lineage: Lineage) -> None:
        """Tells the store which volumes are related, so that it can keep their shards on one disk."""

    def use_checksums(self, checksums: BlockChecksums) -> None:
        """Offers core's checksums, with which the store can find equal blocks without reading them all."""


class DiskPlacement(ObjectStore):
    """A store that keeps shards on chosen disks. Only then can a node have disks of several classes."""

    @abstractmethod
    def choose_disks(self, disks_for: Callable[[int], tuple[str, ...]]) -> None:
        """From now on a shard belongs on one of ``disks_for(oid)``, or on any disk if none of those is in use.

        The answer may change at any time. A shard that is on another disk counts as ``misplaced``.
        """


class ChecksumRecords(ObjectStore):
    """A store that keeps core's checksums of each idle shard, so that the node needs no file for them.

    A record is opaque, and has a checksum of its own. It belongs to one version of a shard: ``retire``, ``revive`` and
    ``relocate`` preserve it, and a shard that is created or removed has none. Core durably drops the record before it
    changes the shard. The store may lose a record at any time, but must never return one that was dropped.
    """

    @abstractmethod
    def load_checksums(self, key: ShardKey, epoch: int | None) -> bytes | None:
        """The record of the live shard, or of the stale version of ``epoch``. ``BlockChecksums`` may call this."""

    def load_many_checksums(self, keys: Sequence[ShardKey]) -> dict[ShardKey, bytes]:
        """The records of those of the live shards that have one. A store may override this to use one query."""
        return {key: record for key in keys if (record := self.load_checksums(key, None)) is not None}

    @abstractmethod
    def save_checksums(self, key: ShardKey, epoch: int | None, record: bytes) -> bool:
        """Saves the record so that it survives the process. Returns False if there is no such version or no space."""

    def save_many_checksums(self, records: Mapping[ShardKey, bytes]) -> set[ShardKey]:
        """Saves records of live shards, and returns the keys of those it saved. A store may use one transaction."""
        return {key for key, record in records.items() if self.save_checksums(key, None, record)}

    @abstractmethod
    def drop_checksums(self, key: ShardKey, epoch: int | None) -> None:
        """Removes the record of that version. The removal survives the process."""

    def drop_many_checksums(self, keys: Sequence[ShardKey]) -> None:
        """As ``drop_checksums`` for live shards. A store may use one transaction."""
        for key in keys:
            self.drop_checksums(key, None)

    @abstractmethod
    def flush_checksums(self, *, saved: bool = False) -> None:
        """Makes all earlier drops of records durable. Cheap if none was dropped.

        :param saved: also make the saved records durable.
        """


class NewShard(NamedTuple):
    """A sparse shard with zeros between its ``pieces``, which are (offset, data) at multiples of 4 KiB."""

    key: ShardKey
    size_bytes: int
    pieces: Sequence[tuple[int, Buffer]]


class Damage(NamedTuple):
    """Damage on one disk that is not repaired yet.

    :param lost: how many replicas and shards are known to be lost. A damaged index may have had more.
    :param kept: the damaged files that the store has preserved.
    """

    disk: str
    reasons: tuple[str, ...]
    lost: int
    kept: tuple[str, ...]


class Integrity(ABC):
    """Finds damage in a store's own files, and confines it to the shards that it affects.

    A disk that meets damage raises ``StoreDamaged`` until core has called ``repair``, recorded any loss, and called
    ``resume``. Core runs one ``repair``, ``resume`` or ``release`` at a time.
    """

    @property
    @abstractmethod
    def alarmed(self) -> bool:
        """Whether a disk waits for ``repair``."""

    @property
    @abstractmethod
    def has_lost(self) -> bool:
        """Whether shards may be missing, and the cluster has not confirmed yet that it has them."""

    @property
    @abstractmethod
    def untidy(self) -> bool:
        """Whether all damage on a disk is resolved, so that ``release([])`` would free the remaining files."""

    @abstractmethod
    def verify(self, *, again: bool) -> None:
        """Reads all metadata, and marks each damaged disk as ``alarmed``.

        :param again: also reads what has been verified since the start.
        """

    @abstractmethod
    def repair(self) -> None:
        """Determines what the alarmed disks have lost, and hides those shards. Deletes nothing.

        :raises StoreDeviceError: a disk has too much damage.
        """

    @abstractmethod
    def resume(self) -> None:
        """Lets the repaired disks serve again."""

    @abstractmethod
    def keep(self, reason: str, paths: Sequence[str]) -> None:
        """Takes over the files of a damaged write log, and reports from now on that shards may be missing."""

    @abstractmethod
    def findings(self) -> list[Damage]:
        """The damage that is not released yet. Never waits."""

    @abstractmethod
    def release(self, findings: Iterable[Damage]) -> None:
        """Frees the lost shards and kept files of these findings, because the cluster needs none of them."""

    @property
    def is_outdated(self) -> bool:
        """Whether a log was damaged, so that any shard may lack writes. That outlasts a restart."""
        return False

    def clear_outdated(self) -> None:
        """Ends ``is_outdated``, because the node has marked all its shards stale."""

    def filesystems(self) -> dict[str, str]:
        """The type of each disk's file system, for health reports. Never waits."""
        return {}

    def repairing(self, work: Callable[[], T]) -> T:
        """Returns the result of ``work``, which it repeats after each repair. For a node that does not serve."""
        while True:
            self.repair()
            self.resume()
            with suppress(StoreDamaged):
                return work()


class SelfChecking(ObjectStore):
    """A store that verifies its own metadata. The scrub drives it, and health reports show what it finds."""

    @property
    @abstractmethod
    def integrity(self) -> Integrity:
        """The same object for as long as the store is open."""


class OrderedCommits(BlockSharing, SelfChecking):
    """A store whose new shards can share a group commit, so that a creation needs no flush of its own.

    The store promises two things. A creation is atomic across a power loss even if it is not durable. The creations
    and removals of shards that share blocks become durable in the order in which they were made.

    Core calls ``try_create`` and ``try_share`` only on a ``ChecksummedStore``.
    """

    @abstractmethod
    def serial(self, key: ShardKey) -> int | None:
        """A number that identifies the live shard from its creation on, also after a restart; ``None`` if unknown."""

    @abstractmethod
    def is_new(self, key: ShardKey) -> bool:
        """Whether there is no live shard, and none that a crash could bring back."""

    @abstractmethod
    def lacks(self, key: ShardKey) -> bool:
        """True if the shard is certainly new, as in ``is_new``. Never waits; False proves nothing."""

    @abstractmethod
    def try_create(self, key: ShardKey, data: Buffer, offset: int, size: int) -> bool:
        """As a sparse ``create`` that is not durable. Changes nothing and returns False if it would have to wait."""

    @abstractmethod
    def try_share(self, key: ShardKey, source: ShardKey) -> bool:
        """As ``try_create``, for a shard that the store lacks, and that shares all blocks of ``source``."""

    @property
    @abstractmethod
    def reclaim_wanted(self) -> bool:
        """Whether core should call ``reclaim`` soon. Never waits."""

    @abstractmethod
    def reclaim(self) -> None:
        """Does up to a second of background work, such as freeing the space of removed shards. One call at a time."""

    def confirm_synced(self) -> None:
        """From now on, the store notices if it loses a change that is durable now, even the last one.

        Core calls it before it gives up its own log entries for changes of erasure-coded shards.
        """

    @abstractmethod
    def replaying(self) -> AbstractContextManager[None]:
        """Core replays its log inside this context. Those writes were acknowledged, so they may use the last space."""


class LoggedWrite(NamedTuple):
    """A write or discard of consecutive blocks, as the log of a ``ChecksummedStore`` has it."""

    age: int
    """0 if the log had to replay it. Otherwise it grows with the number of writes that have followed."""
    first: int
    """The number of the first block."""
    sums: array[int]
    """The checksum of each block."""


class ChecksummedStore(OrderedCommits):
    """A store with its own block checksums and its own write log.

    Core adds no checksums to it, and logs only the undo records of erasure-coded shards. So every read raises
    ``ShardCorrupt`` instead of returning other bytes than were written, no crash makes an intact block look corrupt,
    and ``sync`` of many small changes is cheap. The store overrides the methods from ``verify`` to ``doubt``. A
    checksum is the low half of the XXH3-64 of a block of 4 KiB, because nodes compare their summaries.

    A method whose name begins with ``try_`` never waits. If it would have to, it changes nothing, and returns ``None``
    in place of a number, or False.
    """

    @abstractmethod
    def try_share(self, key: ShardKey, source: ShardKey, size_bytes: int | None = None) -> bool:
        """As in ``OrderedCommits``. It also returns False if the source does not have the given size."""

    @abstractmethod
    def try_summary(self, key: ShardKey) -> int | None:
        """As ``summary``. It also returns ``None`` if there is no such shard."""

    @abstractmethod
    def bad_blocks(self, key: ShardKey, *, epoch: int | None = None) -> dict[int, int]:
        """The stored checksum of each block that differs from it, by the block's number. Reads the whole version.

        It is 0 for an unreadable block whose checksum is unknown.

        The other blocks stay readable and writable, and a write of a whole bad block repairs it. Core takes any content
        with that checksum for the right one. So a write to a part of a bad block either raises ``ShardCorrupt``, or
        leaves it bad with another checksum. Core creates shards with bad blocks by ``Incoming.write_with_checksums``.

        :raises ObjectNotFound: there is no such version.
        """

    @abstractmethod
    def read_unverified(self, key: ShardKey, epoch: int | None, buffer: memoryview, *, offset_bytes: int) -> int:
        """As ``read_into``, or as ``read_stale_into`` with an epoch, but it also returns corrupt blocks."""

    def read_verified(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> Verified:
        """As ``read_into``, and it also says whether each block had a checksum (since API 1.6).

        Core reads for guests with it, so a store should override it to look the checksums up only once.
        """
        vouched = partial(self.vouched, key, offset_bytes=offset_bytes, length_bytes=len(buffer))
        before = vouched()
        return Verified(self.read_into(key, buffer, offset_bytes=offset_bytes), before and vouched())

    @abstractmethod
    def unknown_keys(self) -> Iterator[ShardKey]:
        """The live shards that are not ``known``. It reads nothing if the store knows that there are none."""

    @abstractmethod
    def forget_checksums(self) -> None:
        """Makes all checksums unknown, so that the scrub computes them again. Called before any other use."""

    @property
    def checksum_losses(self) -> int:
        """Changes when the store has lost checksums, so that core asks for ``unknown_keys`` again."""
        return 0

    @property
    def imports_checksums(self) -> bool:
        """Whether the store still needs ``StoreOptions.saved_checksums`` or ``StoreOptions.checksummed``."""
        return False

    @abstractmethod
    def create_batch(self, shards: Sequence[NewShard], verified: Set[ShardKey]) -> None:
        """Durably creates at most 256 shards that do not exist. Only the ``verified`` ones get checksums.

        :raises StoreFull: there is no space for a shard. Others may have been created, and are durable too.
        """

    @abstractmethod
    def read_batch(self, keys: Sequence[ShardKey], bytes_max: int) -> Iterator[NewShard | None]:
        """Yields the verified content of each live shard, or ``None`` to leave one out.

        It leaves out at least those that are corrupt, not ``known``, ``reserved``, or store more than ``bytes_max``.
        """

    @abstractmethod
    def cover_marks(self, flush_marks: Callable[[], None]) -> None:
        """Lets the end of the log stand in for the marks of changed objects, so that a write needs only one flush.

        A mark must be durable before its change is. The store may make a small number of changes durable without
        calling ``flush_marks`` first, if it then reports them as ``unmarked`` after a crash.
        """

    @abstractmethod
    def unmarked(self) -> Set[int]:
        """The objects that core must mark at the start: see ``cover_marks``. It includes interrupted changes."""

    def take_last_writes(self) -> Mapping[int, Sequence[LoggedWrite]]:
        """By oid, the last writes before a crash, the oldest first (since API 1.6). The store may then forget them.

        With them, core tells which of two different blocks is the newer one. It never waits.
        """
        return {}

    def keep(self, key: ShardKey, data: Buffer, offset: int) -> bool:
        """Lets the write that was just made to this replica survive the process, without a flush.

        Core calls it for write-back volumes, before any other change of the replica. It never waits. If it returns
        False, core syncs the write. A store that holds unsynced writes in its own memory must override it.
        """
        return True

    def by_disk(self, keys: Sequence[ShardKey]) -> list[Sequence[ShardKey]]:
        """Divides the keys into groups whose ``sync`` may run in parallel. There is at least one. Never waits."""
        return [keys]
