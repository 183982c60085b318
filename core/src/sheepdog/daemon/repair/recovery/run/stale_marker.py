"""Marks stale the live shards that belong to other nodes, or that have missed changes.

Epochs may follow each other faster than the node can scan its store. So it keeps the rings that it has not checked the
store against, and checks them in order (``decide.validity``). Until then, requests wait for every shard that one of
these rings excludes (``state``). The node saves how far it has checked, so that it can resume after a crash.

A tombstone never changes, so it stays live even when the node returns after a long absence, and deleted volumes cost
nothing then. If the cluster reports that the volume exists, its vid has been reused, and the node marks the tombstone
stale before it serves it. The same holds if the vid has been given another redundancy, because its inode records that
even after the deletion.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import TypeAlias

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.tombstones import read_tombstone
from sheepdog.daemon.repair.recovery.decide.validity import excluded_in, keeps_all
from sheepdog.daemon.repair.recovery.records.groups import Bitmaps, add_to, all_oids, bitmaps_of
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.fetch import RingOf
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import inode_oid, vid_of
from sheepdog.model.ring import Ring

logger = logging.getLogger(__name__)

# An epoch, its ring (None if that must be read from the epoch log), and the lowered replica counts by vid.
_Unchecked: TypeAlias = tuple[int, Ring | None, dict[int, int]]

AT_ONCE = 256  # objects that are checked without yielding, and marked stale together


@dataclass(eq=False, repr=False)
class StaleMarker:
    """Checks the store against each epoch, and marks stale the shards that did not belong here.

    :param _ring: returns the ring of an epoch, or ``None`` if no node knows it any more.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _index: StaleIndex
    _writer: ShardWriter
    _ring: RingOf

    def __post_init__(self) -> None:
        self._rings: list[_Unchecked] = []  # not checked yet
        self.handed: dict[tuple[int, int], Bitmaps] = {}
        """The shards that new epochs have marked stale during this membership, by their last epoch and their index."""
        self._checking = anyio.Lock(fast_acquire=True)
        self._causes = 0  # counts the causes for a check other than new epochs
        self._checked: tuple[int, Ring] | None = None  # that count at the start of the last check, and its newest ring
        self._final: frozenset[ShardKey] = frozenset()  # tombstones that ``retire_all`` has left live
        self._final_epoch = 0  # the epoch of that call

    def add(self, lowered: Mapping[int, int] | None = None, *, lifted: bool = False) -> None:
        """Queues the current ring for a check.

        :param lifted: the cause is a new epoch.
        :param lowered: by vid, a new and lower replica count. A surplus replica misses changes from now on, and must
            not count when the count is raised again.
        """
        state = self._state
        if not lifted:
            self._causes, self.handed = self._causes + 1, {}
        unchecked = (state.epoch, state.ring, dict(lowered or {}))
        if lowered is not None or not self._rings or self._rings[-1] != unchecked:
            self._rings.append(unchecked)
        if lowered is not None:
            self._shared.progress.lowered = _lowered(self._rings)
        self._tell()

    def _tell(self) -> None:
        self._shared.replicas.doubt(self._doubtful if len(self._rings) > 1 or self._given_again() else None)

    def standby_ended(self) -> None:
        """Makes the next check read the store, because the rings do not show the former standby shards."""
        self._checked = None

    @property
    def is_checked(self) -> bool:
        """Whether the store has been checked against all rings so far."""
        return not self._rings

    def missed(self, unchecked: Sequence[tuple[int, dict[int, int]]]) -> None:
        """Queues the epochs and lowered replica counts that were unchecked when the previous process ended."""
        self._rings, self._checked = [(epoch, None, lowered) for epoch, lowered in unchecked], None

    def clear(self) -> None:
        """Drops all pending checks."""
        self._rings, self._checked, self.handed = [], None, {}
        self._final = frozenset()
        self._tell()

    @property
    def blocks(self) -> bool:
        """Whether requests for some shards have to wait for ``check``."""
        return self._shards.gate is not None

    def _doubtful(self, key: ShardKey) -> bool:
        # The newest ring says where requests go; only those before it matter here.
        locator = self._placer.locator
        earlier = ((at, locator(ring, lowered) if ring else None) for at, ring, lowered in self._rings[:-1])
        return (key in self._final and not self._deleted(key)) or bool(excluded_in(key, earlier))

    async def check(self, lifted: bool) -> None:
        """Checks the store against all queued rings. Ends early if the node rejoins or the cluster is formatted.

        :param lifted: the newest ring began a new epoch, so the shards that it excludes were valid until the previous
            one.
        """
        async with self._checking:
            await self._check(lifted)

    async def _check(self, lifted: bool) -> None:
        final = self._final
        if outdated := self._given_again():
            await self._writer.in_queues(outdated, partial(self._retire, dict.fromkeys(outdated, self._final_epoch)))
        if self._final is final:  # otherwise this node has left and rejoined meanwhile
            self._final = frozenset()
        while self._rings:
            for at, (epoch, ring, lowered) in enumerate(self._rings):
                if ring is None:
                    known = await self._ring(epoch)
                    if at >= len(self._rings) or self._rings[at] != (epoch, None, lowered):
                        return
                    # If no node knows the epoch any more, the current ring stands in for it.
                    self._rings[at] = (epoch, known if known is not None else self._state.ring, lowered)
            if self._shared.replicas.standby_ends:
                self._tell()
                return  # ``catch_up`` comes first, in the recovery that is pending
            rings, causes = list(self._rings), self._causes
            sequence = [ring for _, ring, _ in rings if ring is not None]
            if not self._keeps_all(sequence):
                await self.retire(self._last_valid(rings, same_epoch=len(rings) == 1 and not lifted))
            # Save before the gate opens. Otherwise a restart would treat later writes as older than these rings.
            progress = self._shared.progress
            if self._rings[: len(rings)] == rings and (rings[-1][0] > progress.retired or progress.lowered):
                progress.retired = max(progress.retired, rings[-1][0])
                progress.lowered = _lowered(self._rings[len(rings) :])
                await self._shared.save()
            if self._rings[: len(rings)] != rings:
                return
            self._rings = self._rings[len(rings) :]
            self._checked = causes, sequence[-1]
            lifted = True
        self._tell()

    def _keeps_all(self, rings: Sequence[Ring]) -> bool:
        """Whether the rings alone show that all shards of the last check belong here in each of them."""
        state = self._state
        if self._checked is None or self._checked[0] != self._causes or not state.thin:
            return False
        policies = {state.copy_policy, *state.vdis.policies}
        return keeps_all(state.me.id, (self._checked[1], *rings), policies, state.widths)

    def _last_valid(self, rings: Sequence[_Unchecked], *, same_epoch: bool) -> Callable[[ShardKey], int | None]:
        """A function that gives the last epoch in which a shard belonged here, or ``None`` if it does in all rings."""
        locators = [(epoch, self._placer.locator(ring, lowered)) for epoch, ring, lowered in rings if ring is not None]
        assert len(locators) == len(rings), "all rings are known"
        handed, staged, standby = self.handed, self._shared.staged, self._shared.standby

        def last_valid(key: ShardKey) -> int | None:
            if not (epoch := excluded_in(key, locators)) or key in staged or key in standby:
                return None
            if same_epoch or epoch == 1:
                return epoch
            add_to(handed.setdefault((epoch - 1, key.index), {}), bitmaps_of([key.oid]))
            return epoch - 1

        return last_valid

    async def retire_unchecked(self, rings: Sequence[_Unchecked]) -> None:
        """Marks stale each live shard that one of these epochs excludes, with the epoch before that one.

        :raises SheepdogError: the work is not finished, and the caller must retry.
        """
        if rings:
            await self.retire(self._last_valid(rings, same_epoch=False))
            self.handed = {}

    async def retire_keys(self, keys: list[ShardKey], epoch: int) -> None:
        """Marks these shards stale under ``epoch``, if they are live. It does not flush that.

        :raises SheepdogError: the work is not finished, and the caller must retry.
        """
        await self._writer.in_queues(keys, partial(self._retire, dict.fromkeys(keys, epoch)))

    async def retire_changed(self, changed: Bitmaps, epoch: int, kept: Callable[[ShardKey], bool]) -> None:
        """Marks the live shards of these objects stale under ``epoch``, except the ``kept`` ones.

        :raises SheepdogError: the work is not finished, and the caller must retry.
        """
        state, store = self._state, self._shards.store
        # The volume may have had another redundancy when this node left, so the shard may have any index.
        widest = max(state.widths, default=0) if any((state.copy_policy, *state.vdis.policies)) else 0
        oids = all_oids(changed)
        while some := list(islice(oids, AT_ONCE)):
            keys = [ShardKey(oid, index) for oid in some for index in (REPLICA, *range(widest))]
            keys = [key for key in keys if not kept(key)]
            live = await self._executor.run(partial(store.existing, keys))
            if due := [key for key in keys if key in live or self._shards.busy(key)]:
                await self.retire_keys(due, epoch)
        await self._executor.run(store.sync_stale)

    async def retire_all(self, epoch: int) -> None:
        """Marks every live shard stale under ``epoch``, except tombstones.

        :raises SheepdogError: the work is not finished, and the caller must retry.
        """
        state, store = self._state, self._shards.store

        def find() -> frozenset[ShardKey]:
            keys = (ShardKey(inode_oid(vid)) for vid in deleted)
            return frozenset(key for key in keys if read_tombstone(store, key) is not None)

        # If the cluster reuses vids, no tombstone is final.
        deleted = [] if state.flags & ClusterFlag.RECYCLE_VID else list(state.vdis.tombstones())
        self._final, self._final_epoch = await self._executor.run(find), epoch
        await self.retire(lambda key: None if key in self._final else epoch)

    def _given_again(self) -> list[ShardKey]:
        return sorted(key for key in self._final if not self._deleted(key))

    def _deleted(self, key: ShardKey) -> bool:
        vid = vid_of(key.oid)
        known = self._state.vdis.get(vid)
        return vid in self._state.vdis.deleted and (known is None or (known.deleted and not known.revision))

    async def retire(self, last_valid: Callable[[ShardKey], int | None]) -> None:
        """Marks stale every live shard for which ``last_valid`` returns an epoch, under that epoch.

        :raises SheepdogError: the work is not finished, and the caller must retry.
        """
        # A shard that a worker is creating now belongs to an older epoch. Its queue makes the marking wait for that.
        busy = self._shards.changing()
        store = self._shards.store
        keys = chain(busy, await self._executor.run(lambda: list(store.keys())))
        while some := list(islice(keys, AT_ONCE)):
            due = {key: epoch for key in some if (epoch := last_valid(key)) is not None}
            if due:
                # A shard is served while it is live, so an error must leave the check unfinished.
                await self._writer.in_queues(list(due), partial(self._retire, due))
            await checkpoint()  # lets other tasks run
        await self._executor.run(store.sync_stale)  # before the caller records that this check is done

    def _retire(self, due: Mapping[ShardKey, int], keys: list[ShardKey]) -> None:
        if keys:
            self._shards.store.prepare_retiring(keys, due[keys[0]])
        for key in keys:
            self._index.retire(key, due[key])


def _lowered(rings: Sequence[_Unchecked]) -> list[list[int]]:
    """The lowered replica counts, in the form of ``Progress.lowered``."""
    return [[epoch, *one] for epoch, _, lowered in rings for one in lowered.items()]
