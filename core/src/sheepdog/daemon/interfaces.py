"""What the control plane needs from the rest of the daemon, and nothing more.

The data path implements these; the tests of the control plane bring their own. So neither imports the other.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

from sheepdog.contracts.modules.hosts import Awaited as Awaited
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ObjectStore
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
    """

    async def read(self, oid: int, offset: int, length: int) -> Buffer:
        """``length`` bytes; what lies behind the stored size reads as zeros."""

    async def write(self, oid: int, offset: int, data: Buffer, *, host: str | None = None) -> None:
        """Every current holder has the data. Inside an inode's map, references that are replaced are dropped.

        :param host: as ``Client.host``, if a client asked for this change of a volume's data. Attachments apply then.
        """

    async def create(
        self, oid: int, offset: int, data: Buffer, cow_oid: int = 0, copies: int = 0, policy: int = 0
    ) -> None:
        """The object exists at full size with ``data`` at ``offset`` and zeros (or ``cow_oid``'s bytes) elsewhere."""

    async def remove(self, oid: int, *, host: str | None = None) -> None:
        """No holder has the object. ``host`` is as in ``write``."""


class PeerCaller(Protocol):
    """Requests to other sheep."""

    async def call(self, node: NodeId, request: Request) -> Response:
        """The answer, whatever its result. The request gets its version here, and the flag and length of its body.

        :raises TransportError: there was none; the request may have been carried out.
        """


class Gateway(Protocol):
    """The data path of this sheep as far as the control plane must wait for it."""

    async def drain(self, vid: int) -> None:
        """Every write to data objects of ``vid`` that was under way here at the call is complete or refused."""

    async def fence(self, vid: int) -> None:
        """Every change of the volume that was sent to this sheep before the call has ended, or never arrives."""

    async def flush(self, vid: int) -> None:
        """The acknowledged writes to a write-back volume are durable, as far as the nodes can make them so."""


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
        """More may be missing here than what came with the last change of members."""

    @property
    def divergent(self) -> bool:
        """Some objects are marked for resync."""

    @property
    def clean_epoch(self) -> int:
        """The newest epoch in which all members finished recovery, as far as this sheep knows."""

    def status(self) -> RecoveryStatus:
        """Where the current recovery stands."""

    def membership_changed(self, old_ring: Ring, lifted: bool) -> None:
        """Recovery towards ``state.ring`` starts, or the running one is replaced.

        :param old_ring: where objects were before; the same as the new one when nothing moved (unclean restart).
        :param lifted: a new epoch began, so completion must be announced.
        """

    def resumed(self) -> None:
        """The cluster continues in its epoch after a clean shutdown, so there is nothing to recover."""

    def copies_changed(self, vid: int, before: int, after: int) -> None:
        """A volume has another number of copies, which recovery brings about."""

    def volume_deleted(self) -> None:
        """A volume is deleted for good: what it may have left behind is to be removed."""

    async def retire_all(self, epoch: int) -> None:
        """Every live shard of this sheep that may be outdated is in the stale area of ``epoch``."""

    async def retire_outdated(self, epoch: int, members: Sequence[Node], joined: int = 0) -> None:
        """As ``retire_all`` after an absence, but the shards stay live of which the others know that they are current.

        :param members: those of ``epoch`` or of a later one.
        :param joined: the epoch in which this sheep is a member again; 0 before the join.
        """

    async def note_retired(self, epoch: int) -> None:
        """Before this sheep serves: if it has marked shards stale for that, no epoch up to this one needs a check.

        :raises ConfigError: that cannot be stored.
        """

    async def answer(self, question: dict[str, Any]) -> dict[str, Any]:  # Any: what CBOR carries
        """Serves a node that asks for the record of changes, or about a batch of shards."""

    async def data_lost(self, epoch: int) -> None:
        """Before this sheep serves: it is on record that objects which it stored up to ``epoch`` may be gone.

        :raises ConfigError: that cannot be stored.
        """

    def disks_changed(self) -> None:
        """A disk came or went: objects are to be looked for anew."""

    def lost_disk(self) -> None:
        """As ``disks_changed``, and what was on the disk is gone: that it is missing proves nothing any more."""

    def enabled_changed(self) -> None:
        """``state.recovery_disabled`` has changed."""

    def maintenance_changed(self, nodes: Sequence[Awaited], ended: str) -> None:
        """These nodes are in maintenance now.

        :param ended: the name of a node whose maintenance was just switched off. If it is absent, that also ends its
            grace period.
        """

    def completed(self, epoch: int, node: NodeId) -> None:
        """``node`` announced that its recovery to ``epoch`` is complete."""

    def reset(self) -> None:
        """The cluster was formatted: nothing is left to recover and no epoch was gathered yet."""

    async def cleanup(self) -> None:
        """The stale area of this sheep is emptied, as far as no other sheep needs what is in it.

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
        """The config file holds ``config``."""

    def epochs(self) -> Sequence[int]:
        """Numbers of all epoch files, ascending."""

    def read_epoch(self, epoch: int) -> EpochRecord | None:
        """One epoch file, ``None`` when it is missing or damaged."""

    def write_epoch(self, epoch: int, record: EpochRecord) -> None:
        """The epoch file holds ``record``."""

    def remove_epochs(self, after: int = 0) -> None:
        """No epoch file with a number above ``after`` is left."""

    def read_known_volumes(self) -> bytes:
        """What was written by ``write_known_volumes``, maybe without its end; empty for nothing."""

    def write_known_volumes(self, data: bytes, *, more: bool) -> None:
        """``data`` stands behind what was written before (``more``), or in its place."""

    def read_codings(self) -> bytes:
        """What was written by ``write_codings``; empty for nothing."""

    def write_codings(self, data: bytes) -> None:
        """``data`` takes the place of what was written before."""

    def read_features(self) -> bytes:
        """What was written by ``write_features``; empty for nothing."""

    def write_features(self, data: bytes) -> None:
        """``data`` takes the place of what was written before."""

    def read_settings(self) -> bytes:
        """What was written by ``write_settings``; empty for nothing."""

    def write_settings(self, data: bytes) -> None:
        """``data`` takes the place of what was written before."""

    def remove_settings(self) -> None:
        """Nothing that ``write_settings``, ``write_codings`` and ``write_known_volumes`` have written is left."""

    def read_metadata(self) -> Sequence[bytes]:
        """What was written by ``write_metadata``, as each copy of the file has it."""

    def write_metadata(self, data: bytes, *, more: bool) -> None:
        """``data`` follows what was written before (``more``), or takes its place. A failure leaves a damaged end."""


class Statistics(Protocol):
    """Counters of STAT."""

    def counters(self) -> Sequence[int]:
        """The 15 numbers of STAT in wire order."""


class Backend(Protocol):
    """The storage of this sheep. A gateway has no store, but it has config and epoch files."""

    @property
    def store(self) -> ObjectStore | None:
        """The store in use; ``None`` on a gateway and before the first format."""

    @property
    def failed(self) -> Mapping[str, str]:
        """Disks that were taken out since the start, by path, and why."""

    @property
    def store_names(self) -> Sequence[str]:
        """Names of all stores that this sheep could use, in the order GET_STORE_LIST shows them."""

    @property
    def storedir(self) -> StoreDirectory:
        """Config and epoch files."""

    @property
    def executor(self) -> Executor:
        """For everything of the store that may block."""

    @property
    def recovery(self) -> Recovery:
        """The recovery of this sheep."""

    @property
    def stats(self) -> Statistics:
        """Counters."""

    async def use(self, work: Callable[[ObjectStore], T]) -> T:
        """``work(store)`` on a worker thread; again without the disk that failed in it, as long as one is left.

        What it finds corrupt is reported.

        :raises StoreError: what ``work`` raised. Not to be called on a gateway.
        """

    async def switch(self, store_name: str) -> None:
        """A store of that name is in use and holds nothing. A no-op on gateways.

        :raises RequestError: NO_STORE; nothing changed.
        """

    def lacks_packs(self, store_name: str) -> bool:
        """Whether this sheep would need the plugin ``packs`` in a thin cluster with that store, and lacks it."""

    async def convert(self) -> None:
        """Lets the packs take over from a classic store if the cluster is thin. Stops the sheep if they cannot."""

    async def plug(self, path: str, disk_class: str | None = None) -> None:
        """The directory takes its share of the objects; recovery was told.

        :param disk_class: replaces the detected one, also after a restart.
        :raises StoreError: nothing changed, or the disk is in use and only its class could not be recorded.
        """

    async def drain_disk(self, path: str | None) -> None:
        """Recovery moves the shards of that disk to the others, and no new one is put there. ``None`` ends that.

        :raises StoreError: the store cannot do that.
        """

    async def unplug(self, path: str) -> None:
        """The directory is not used any more; recovery was told. The sheep leaves when it was the last.

        :raises StoreError: nothing changed.
        """


class Lifecycle(Protocol):
    """The end of the process, in order."""

    def stop(self, exit_code: int, reason: str) -> None:
        """Listening ends, requests in flight are finished, the cluster is left, then the process exits. Returns at
        once."""


Spawn: TypeAlias = Callable[..., None]
"""``spawn(async_function, *args)``: a task in a group that outlives connections."""

Work: TypeAlias = Callable[[], Awaitable[None]]
