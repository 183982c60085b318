"""What the control plane needs from the rest of the daemon, and nothing more.

The data path implements these; the tests of the control plane bring their own. So neither imports the other.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

from sheepdog.contracts.modules.hosts import Awaited as Awaited
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.errors import SheepdogError
from sheepdog.model.clusterinfo import DiskConfig
from sheepdog.model.epochs import EpochRecord
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring
from sheepdog.wire.header import Request, Response

T = TypeVar("T")
Buffer: TypeAlias = bytes | bytearray | memoryview


class Objects(Protocol):
    """Object I/O through the gateway of this sheep: placed, replicated, retried over epoch changes.

    All raise the error of the result that a client would get: ``ObjectNotFound``, ``StoreFull``, ``Halted``, ...
    A read or write of an object that may be on hosts or disks which are away raises ``ObjectAbsent``.
    """

    async def read(self, oid: int, offset: int, length: int) -> Buffer:
        """Returns ``length`` bytes. Bytes beyond the stored size read as zeros."""

    async def write(self, oid: int, offset: int, data: Buffer, *, host: str | None = None) -> None:
        """Writes to all current replica nodes. A write to a block map drops the references that it replaces.

        :param host: as ``Client.host``, if a client asked for this change of a volume's data. Attachments apply then.
        """

    async def create(
        self, oid: int, offset: int, data: Buffer, cow_oid: int = 0, copies: int = 0, policy: int = 0
    ) -> None:
        """Creates the object at full size, with ``data`` at ``offset`` and zeros (or ``cow_oid``'s bytes) elsewhere."""

    async def remove(self, oid: int, *, host: str | None = None) -> None:
        """Removes the object from all its nodes. ``host`` is as in ``write``."""


class Absences:
    """Tells what is absent for now from what does not exist. This base class knows of nothing that is away."""

    async def certain(self, oid: int, request: Callable[[], Awaitable[T]]) -> T:
        """Makes a read or write of the object, and repeats it if a new epoch puts an ``ObjectNotFound`` in doubt.

        :raises ObjectNotFound: the object does not exist, not on absent hosts or disks either.
        :raises ObjectAbsent: it may.
        """
        return await request()

    async def explained(self, error: SheepdogError) -> SheepdogError:
        """``ObjectAbsent`` in place of an error about data that should exist, if a guest would wait for that data."""
        return error

    async def attributes(self, numbers: Collection[int]) -> dict[int, str]:
        """The hashes of those names whose attributes cannot all be listed now, each with ``SheepdogError.absent``."""
        return {}


class PeerCaller(Protocol):
    """Requests to other sheep."""

    async def call(self, node: NodeId, request: Request) -> Response:
        """The answer, whatever its result. The request gets its version here, and the flag and length of its body.

        :raises TransportError: there was none; the request may have been carried out.
        """


class Gateway(Protocol):
    """The data path of this sheep as far as the control plane must wait for it."""

    async def drain(self, vid: int) -> int:
        """Waits for the writes to data objects of ``vid`` that are now in flight through this sheep.

        Returns a result code. After an error, a write may still be applied or rolled back.
        """

    async def fence(self, vid: int) -> None:
        """Waits until each change of the volume that was sent to this sheep has ended, or can no longer arrive."""

    async def flush(self, vid: int) -> int:
        """Makes the acknowledged writes to a write-back volume durable. Returns a result code."""


@dataclass(frozen=True, slots=True)
class RecoveryStatus:
    """What STAT_RECOVERY shows. ``phase``: 0 preparing the list, 1 recovering, 2 notifying.

    ``unfinished``: something is still missing here, even if recovery is switched off or can do no more at present.
    ``awaited``: all that is left to do waits for these absent nodes.
    ``misplaced``: the shards that the last recovery could not move to the disk where they belong.
    ``paused``: what is left to do would fill a disk, and no object lacks a shard through a failure.
    ``received_bytes``: what this recovery has fetched from other nodes.
    """

    in_recovery: bool = False
    phase: int = 0
    finished: int = 0
    total: int = 0
    unfinished: bool = False
    awaited: tuple[Awaited, ...] = ()
    misplaced: int = 0
    paused: bool = False
    received_bytes: int = 0


class Recovery(Protocol):
    """Brings data back to full redundancy. None of the synchronous calls waits for anything."""

    @property
    def lacking(self) -> bool:
        """Whether more may be missing here than the last membership change explains."""

    @property
    def divergent(self) -> bool:
        """Whether some objects are marked for resync."""

    @property
    def clean_epoch(self) -> int:
        """The newest epoch in which all members finished recovery, as far as this sheep knows."""

    @property
    def has_lost_disk(self) -> bool:
        """Whether this node has lost a disk, and has not finished a recovery since."""

    @property
    def is_filled(self) -> bool:
        """Whether all members are ready for the end of the epoch's kept ring."""

    def status(self) -> RecoveryStatus:
        """The progress of the current recovery."""

    def membership_changed(self, old_ring: Ring, lifted: bool) -> None:
        """Starts recovery towards ``state.ring``, and replaces a running one.

        :param old_ring: where objects were before; the same as the new one when nothing moved (unclean restart).
        :param lifted: a new epoch began, so completion must be announced.
        """

    def resumed(self) -> None:
        """The cluster continues in its epoch after a clean shutdown, so there is nothing to recover."""

    def copies_changed(self, vid: int, before: int, after: int) -> None:
        """Starts to give a volume's objects their new number of replicas."""

    async def note_lowered(self, copies: Mapping[int, int]) -> None:
        """Records durably, by vid, the lower replica counts from now on, which a later count would hide."""

    def volume_deleted(self) -> None:
        """Removes what a permanently deleted volume may have left behind."""

    def whole(self) -> bool:
        """Whether the current epoch is clean, and this node is neither recovering nor missing a shard."""

    async def vids_with_objects(self) -> set[int]:
        """The vids of which any member has a live or stale object other than the inode.

        :raises RequestError: the epoch ended before all had answered.
        """

    def vids_spent(self, vids: set[int]) -> None:
        """Removes the local objects of these vids, once all members have stored that they are spent."""

    async def retire_all(self, epoch: int) -> None:
        """Marks every live shard that may be outdated as stale in ``epoch``."""

    async def retire_outdated(self, epoch: int, members: Sequence[Node], joined: int = 0) -> None:
        """As ``retire_all`` after an absence, but keeps the shards live that the others know to be current.

        :param members: those of ``epoch`` or of a later one.
        :param joined: the epoch in which this sheep is a member again; 0 before the join.
        """

    async def note_retired(self, epoch: int) -> None:
        """Before this sheep serves: if it has marked shards stale for that, no epoch up to this one needs a check.

        :raises ConfigError: that cannot be stored.
        """

    async def answer(self, question: dict[str, Any]) -> dict[str, Any]:  # Any: what CBOR carries
        """Serves a node that asks for the record of changes, or about a batch of shards."""

    async def data_lost(self, epoch: int, *, lacks_writes: bool = False) -> None:
        """Records, before this sheep serves, that objects which it stored up to ``epoch`` may be gone.

        :param lacks_writes: those that are left may also lack acknowledged writes.
        :raises ConfigError: that cannot be stored.
        """

    async def disks_in_use(self, ids: Collection[str], *, have_all: bool) -> None:
        """Records, before this sheep serves, that these disks are not absent.

        :param have_all: those that were absent have all that they had, so their absence has lost nothing.
        :raises ConfigError: that cannot be stored.
        """

    def disks_changed(self) -> None:
        """Checks all objects again, because a disk was added or removed."""

    def drained_disk(self, path: str) -> None:
        """As ``disks_changed``, when a disk without any shard was removed. That is no loss."""

    def lost_disk(self) -> None:
        """As ``disks_changed``, when the disk's data is lost. A missing shard then proves nothing any more."""

    def enabled_changed(self) -> None:
        """``state.recovery_disabled`` has changed."""

    def maintenance_changed(self, nodes: Sequence[Awaited], ended: str) -> None:
        """These nodes are in maintenance now.

        :param ended: the name of a node whose maintenance was just switched off. If it is absent, that also ends its
            grace period.
        """

    def completed(self, epoch: int, node: NodeId) -> None:
        """``node`` announced that its recovery to ``epoch`` is complete."""

    def withdrawn(self, epoch: int, node: NodeId) -> None:
        """``node`` has taken that back, because it has run out of space before the end of the epoch's kept ring."""

    def reset(self) -> None:
        """Forgets all pending work and the last clean epoch, because the cluster was formatted."""

    async def cleanup(self) -> None:
        """Removes the stale shards of this sheep that no other sheep needs.

        :raises RequestError: NODE_IN_RECOVERY.
        """

    def throttle(self) -> tuple[int, int, bool]:
        """(objects, milliseconds, on)."""

    def set_throttle(self, count: int, interval_ms: int, on: bool) -> None:
        """At most ``count`` objects start per ``interval_ms``; ``on`` False lifts the limit."""


class StoreDirectory(Protocol):
    """Config and epoch files (sync, durable when they return). Called from worker threads."""

    def reserved_bytes(self, disk: str) -> int:
        """The space that the sheep holds for its own files on the file system of that disk."""

    def read_config(self) -> DiskConfig | None:
        """The config file, ``None`` before the first format."""

    def write_config(self, config: DiskConfig) -> None:
        """Writes the config file."""

    def epochs(self) -> Sequence[int]:
        """Numbers of all epoch files, ascending."""

    def read_epoch(self, epoch: int) -> EpochRecord | None:
        """One epoch file, ``None`` when it is missing or damaged."""

    def write_epoch(self, epoch: int, record: EpochRecord) -> None:
        """Writes one epoch file."""

    def remove_epochs(self, after: int = 0) -> None:
        """Removes the epoch files with a number above ``after``."""

    def read_features(self) -> bytes:
        """What was written by ``write_features``; empty for nothing."""

    def write_features(self, data: bytes) -> None:
        """Replaces the file's content with ``data``."""

    def read_metadata(self) -> Sequence[bytes]:
        """What was written by ``write_metadata``, as each copy of the file has it."""

    def write_metadata(self, data: bytes, *, more: bool) -> None:
        """Appends ``data`` to the file (``more``), or replaces its content. A failure leaves a damaged end."""


class Statistics(Protocol):
    """Counters of STAT."""

    def counters(self) -> Sequence[int]:
        """The 15 numbers of STAT in wire order."""


class Backend(Protocol):
    """The storage of this sheep. A gateway has no store, but it has config and epoch files."""

    @property
    def store(self) -> ObjectStore | None:
        """The store in use; ``None`` on a gateway, without disks, and before the first format."""

    @property
    def failed(self) -> Mapping[str, str]:
        """Disks that were taken out since the start, by path, and why."""

    def paths(self) -> Sequence[str]:
        """The disks in use. It does not block."""

    @property
    def store_names(self) -> Sequence[str]:
        """Names of all stores that this sheep could use, in the order GET_STORE_LIST shows them."""

    @property
    def storedir(self) -> StoreDirectory:
        """Config and epoch files."""

    @property
    def executor(self) -> Executor:
        """For the base directory, and for long computations."""

    @property
    def store_executor(self) -> Executor:
        """For everything of the store that may block. It raises ``StoreDeviceError`` if the node loses its disks."""

    @property
    def outlives_disks(self) -> bool:
        """Whether the sheep keeps running without its disks."""

    @property
    def recovery(self) -> Recovery:
        """The recovery of this sheep."""

    @property
    def stats(self) -> Statistics:
        """Counters."""

    async def use(self, work: Callable[[ObjectStore], T]) -> T:
        """Runs ``work(store)`` on a worker thread, and reports the corruption that it finds.

        If a disk fails, the work is repeated without that disk, as long as one is left.

        :raises StoreError: what ``work`` raised. Not to be called on a gateway.
        """

    async def changes_ended(self, key: ShardKey) -> None:
        """See ``ShardQueues.changes_ended``."""

    async def switch(self, store_name: str) -> None:
        """Switches to an empty store of that name. It does nothing on a gateway.

        :raises RequestError: NO_STORE; nothing changed.
        """

    def lacks_packs(self, store_name: str) -> bool:
        """Whether this sheep would need the plugin ``packs`` in a thin cluster with that store, and lacks it."""

    async def convert(self) -> None:
        """Lets the packs take over from a classic store if the cluster is thin. Stops the sheep if they cannot."""

    async def plug(self, path: str, disk_class: str | None = None) -> None:
        """Adds the directory as a disk, and tells recovery.

        :param disk_class: replaces the detected one, also after a restart.
        :raises StoreError: nothing changed, or the disk is in use and only its class could not be recorded.
        """

    async def drain_disk(self, path: str | None) -> None:
        """Recovery moves the shards of that disk to the others, and no new one is put there. ``None`` ends that.

        :raises StoreError: the store cannot do that.
        """

    async def unplug(self, path: str) -> None:
        """Removes the disk, and tells recovery. The sheep leaves the cluster if it was the last one.

        :raises StoreError: nothing changed.
        """


class Lifecycle(Protocol):
    """Shuts the process down cleanly."""

    def stop(self, exit_code: int, reason: str) -> None:
        """Starts the shutdown, and returns at once.

        The sheep stops listening, finishes the requests in flight, leaves the cluster, and exits.
        """


Spawn: TypeAlias = Callable[..., None]
"""``spawn(async_function, *args)``: a task in a group that outlives connections."""

Work: TypeAlias = Callable[[], Awaitable[None]]
