"""Holds the state that the parts of recovery share: why this node recovers, and how far it has come."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple

import anyio

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Awaited, Spawn
from sheepdog.daemon.repair.recovery.disputed import DisputedObjects
from sheepdog.daemon.repair.recovery.peer_queries import Ask
from sheepdog.daemon.repair.recovery.records.notes import Notes, Progress
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex, VersionReader
from sheepdog.daemon.repair.recovery.run.allowance import Allowances
from sheepdog.daemon.repair.recovery.run.pace import Pace
from sheepdog.daemon.repair.recovery.standby import Standby
from sheepdog.daemon.repair.recovery.state import Replicas
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.repair.recovery.unproven import UnprovenReplicas
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError
from sheepdog.model.ring import Ring

PREPARING, RECOVERING, NOTIFYING = 0, 1, 2
logger = logging.getLogger(__name__)

RETRY_S = 1.0
PARALLEL_PER_DISK = 4  # objects, each of which is fetched piece by piece
PIECES_SPARE = 2  # pieces in flight, besides one for every second object; the others are being written


class Cause(NamedTuple):
    """A reason to recover.

    :param lifted: it is a new epoch.
    """

    old_ring: Ring
    lifted: bool


class Causes:
    """The causes for recovery on one node. A new cause replaces the running recovery."""

    def __init__(self) -> None:
        self.pending: Cause | None = None
        """The cause that the background task has yet to handle."""
        self.doubts = 1
        """Counts the events after which more may be missing than a membership change explains."""
        self.doubts_listed = 0
        """That count when the current list was made."""
        self.doubts_over = 0
        """That count when the last complete recovery made its list."""
        self._wake = anyio.Event()

    def add(self, old_ring: Ring, lifted: bool) -> None:
        """Makes the cause pending, merged with one that is pending already."""
        self.doubts += not lifted
        self.pending = Cause(old_ring, lifted or (self.pending is not None and self.pending.lifted))

    def replaced(self) -> bool:
        """Whether a newer cause than that of the running recovery is pending."""
        return self.pending is not None

    @property
    def lacking(self) -> bool:
        """Whether more may be missing here than the last membership change explains."""
        return self.doubts > self.doubts_over

    def wake(self) -> None:
        """Has the background task check its conditions again."""
        self._wake.set()

    async def wait(self) -> None:
        """Returns when ``wake`` has been called since the last ``rearm``."""
        await self._wake.wait()

    def rearm(self) -> None:
        """Forgets the calls of ``wake`` so far."""
        self._wake = anyio.Event()


@dataclass(slots=True)
class RunState:
    """The state of the current recovery.

    :param total: the number of shards that it has listed.
    :param held: some node lacks the space for its objects (``Lister.overfull``).
    :param waiting_for: the absent nodes, while only deferred shards are left.
    :param deleted_meanwhile: a volume was deleted during this recovery.
    :param gap: why it has ended without an announcement (``absent_data``).
    """

    active: bool = False
    phase: int = PREPARING
    total: int = 0
    held: bool = False
    waiting_for: tuple[Awaited, ...] = ()
    deleted_meanwhile: bool = False
    gap: str | None = None

    def begin(self) -> None:
        """Starts a recovery, which replaces a running one."""
        self.active, self.phase, self.held, self.waiting_for, self.gap = True, PREPARING, False, (), None


class StagedShards:
    """The shards that ``staging`` has written here for a later redundancy. Recovery does not mark them stale."""

    def __init__(self) -> None:
        self.by_move: dict[str, dict[ShardKey, bool]] = {}
        """By the token of each move, its shards, and whether each is stored completely."""

    def __contains__(self, key: ShardKey) -> bool:
        return any(key in keys for keys in self.by_move.values())


@dataclass(eq=False, repr=False)
class SharedState:
    """What all parts of one node's recovery use, and their state for the current epoch and the earlier ones.

    :param wildcard: the first recovery accepts the newest version on any member, even if it is doubtful.
    :param is_gateway: the node never has disks, and ``shards`` has an absent store.
    :param requests: as for ``Pace``.
    :param awaited_disks: the ids of the absent disks that the operator has not given up.
    """

    state: SheepState
    shards: Shards
    placer: Placer
    peers: PeerPool
    executor: Executor
    batcher: Batcher
    clock: Clock
    spawn: Spawn
    ask: Ask
    notes: Notes
    divergent: DivergentObjects
    wildcard: bool = False
    is_gateway: bool = False
    requests: Callable[[], int] = int
    disks: int = 1
    awaited_disks: Callable[[], Collection[str]] = tuple

    def __post_init__(self) -> None:
        self.parallel = PARALLEL_PER_DISK * max(1, self.disks)
        rate = Allowances(self.state, self.clock, self.ask, self.spawn).lowest
        self.pace = Pace(self.clock, self.requests, PIECES_SPARE + self.parallel // 2, rate)
        self.index = StaleIndex(lambda: self.shards.store)
        self.reader = VersionReader(lambda: self.shards.store, self.index)
        self.writer = ShardWriter(self.state, self.shards, self.batcher)
        self.disputed = DisputedObjects(self.state, self.placer, self.divergent, self.ask, self.spawn)
        self.unproven = UnprovenReplicas(self.shards, self.placer, self.divergent, self.disputed)
        self.progress = Progress()  # becomes ``notes.progress`` once that is known to belong to this cluster
        self.removed_nodes = frozenset[str]()
        """The addresses of the nodes that the operator has removed. Recovery does not wait for their shards."""
        self.generation = 0
        """Grows whenever a shard that is being fetched may no longer belong here."""
        self.staged = StagedShards()
        self.standby = Standby(self.state)
        self.replicas = Replicas(self.state, self.shards, self.standby)
        self._resynced: set[int] = set()  # objects that were resynced in ``_resynced_epoch``
        self._resynced_epoch = 0
        self._intact_epoch = 0

    @property
    def has_disks(self) -> bool:
        """False on a gateway, and while a storage node lacks its disks."""
        return not (self.is_gateway or self.state.lacks_disks)

    @property
    def awaits_disk(self) -> bool:
        """Whether an absent disk may return with shards that the cluster needs."""
        absent = self.progress.absent
        return bool(absent) and not absent.keys().isdisjoint(self.awaited_disks())

    def takes(self, key: ShardKey) -> bool:
        """Whether a shard that is fetched now is put on standby."""
        return self.replicas.follows and key in self.standby and self.standby.wanted(key.oid) == key.index

    def recovery_begins(self, before: Ring, *, is_new_epoch: bool) -> None:
        """:param is_new_epoch: nothing but a change of the members is the cause."""
        epoch = self.state.epoch
        self.generation += 1
        complete = self._intact_epoch if before.vacancies.kept else self.progress.clean_epoch
        self._intact_epoch = epoch if is_new_epoch and self.state.ring.kept_zones and complete == epoch - 1 else 0

    def is_kept_ring_intact(self) -> bool:
        """See ``objects.missing.Recovery``."""
        return self._intact_epoch == self.state.epoch

    async def save(self) -> None:
        """Makes the progress durable, and retries for as long as the disk refuses it."""
        failure = ""
        while True:
            try:
                return await self.executor.run(self.notes.save)
            except ConfigError as error:
                if str(error) != failure:
                    logger.error("%s; recovery waits until it can", error)
                failure = str(error)
            await anyio.sleep(RETRY_S)

    def removed_in(self, oid: int) -> int:
        """The epoch in which the object was removed, or 0 if no removal is recorded."""
        return self.notes.removed.get(oid, 0)

    def removed_here(self, oid: int) -> bool:
        """Whether the object was removed from this node in the current epoch."""
        return self.removed_in(oid) >= self.state.epoch

    def resynced(self, oid: int) -> None:
        """Records that all nodes of the object have their shards in the current epoch."""
        if self._resynced_epoch != self.state.epoch:
            self._resynced_epoch = self.state.epoch
            self._resynced = set()
        self._resynced.add(oid)

    def needs_resync(self, oid: int) -> bool:
        """Whether shards of the object may be missing or divergent, so that a write must resync it first."""
        epoch = self.state.epoch
        if oid in self.divergent.oids:
            return True
        return self.progress.clean_epoch != epoch and not (self._resynced_epoch == epoch and oid in self._resynced)
