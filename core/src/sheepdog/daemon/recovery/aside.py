"""Sets aside what this sheep holds and should not: objects that belong elsewhere, or that missed changes.

A live shard counts as valid for as long as it belonged here in every epoch. When epochs follow each other faster than
the store can be gone through, a shard may have belonged here, then not, then again: it missed the changes of the
epoch in between. So the rings that the store was not checked against yet are kept, and checked one after the other;
until that is done the gate of ``Shards`` is closed for every shard that one of them excludes. How far the checks came
is noted on disk, because a killed sheep must go on there. The same goes for a volume that has fewer copies for a while:
what excludes a shard then is the ring together with that number.

One thing does not miss changes: the inode of a deleted volume, which says so for ever. It stays live also when this
sheep comes back after a long time, so that deleted volumes cost nothing then. Should the cluster say that the volume
lives, its number was given to another one, and the inode is set aside before anybody is served from it. The same holds
if the vid has been given another redundancy, because its inode records that even after the deletion.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import chain, islice, pairwise
from typing import TypeAlias

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.objects.placement import Placer
from sheepdog.daemon.recovery.fetch import RingOf
from sheepdog.daemon.recovery.groups import Bitmaps, add_to, all_oids, bitmaps_of
from sheepdog.daemon.recovery.standing import Standing
from sheepdog.daemon.recovery.versions import StaleIndex
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.deleted_inodes import sums_of_deleted
from sheepdog.daemon.storage.shards import Shards
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import inode_oid, vid_of
from sheepdog.model.moves import moves
from sheepdog.model.ring import Ring

logger = logging.getLogger(__name__)

# an epoch; its ring, None: to be read from the log; vid -> fewer copies of a volume than before
_Unchecked: TypeAlias = tuple[int, Ring | None, dict[int, int]]

InLanes: TypeAlias = Callable[[list[ShardKey], Callable[[list[ShardKey]], object]], Awaitable[None]]
AT_ONCE = 256  # objects that are looked at without a break, and set aside together


class Aside:
    """What of the store was checked against which epochs."""

    def __init__(
        self,
        state: SheepState,
        standing: Standing,
        shards: Shards,
        placer: Placer,
        executor: Executor,
        index: StaleIndex,
        ring: RingOf,
        in_lanes: InLanes,
    ) -> None:
        """
        :param ring: the ring of an epoch, ``None`` when nobody knows it any more.
        :param in_lanes: runs work as a change of these shards, after those that were made before.
        """
        self._state = state
        self._standing = standing
        self._shards = shards
        self._placer = placer
        self._executor = executor
        self._index = index
        self._ring = ring
        self._in_lanes = in_lanes
        self.staged: Callable[[ShardKey], bool] = lambda key: False  # such a shard stays (``staging``)
        self._rings: list[_Unchecked] = []  # not checked yet
        self.handed: dict[tuple[int, int], Bitmaps] = {}
        """The shards that new epochs have marked stale during this membership, by their last epoch and their index."""
        self._checking = anyio.Lock(fast_acquire=True)
        self._causes = 0  # counts those for a check that are not new epochs
        self._checked: tuple[int, Ring] | None = None  # that count when the last check began, and its newest ring
        self._final: frozenset[ShardKey] = frozenset()  # inodes of deleted volumes that stayed when all else left
        self._final_epoch = 0  # then

    def add(self, lowered: tuple[int, int] | None = None, *, lifted: bool = False) -> None:
        """The present ring is to be checked, too.

        :param lifted: the cause is a new epoch.
        :param lowered: a volume, and how many copies it has now: fewer than before. A shard that has missed changes
            since must not count when the number is raised again.
        """
        state = self._state
        if not lifted:
            self._causes, self.handed = self._causes + 1, {}
        unchecked = (state.epoch, state.ring, {} if lowered is None else dict((lowered,)))
        if lowered is not None or not self._rings or self._rings[-1] != unchecked:
            self._rings.append(unchecked)
        if lowered is not None:
            self._standing.progress.lowered = _lowered(self._rings)
        if len(self._rings) > 1 or self._given_again():
            self._shards.gate = self._doubtful

    def missed(self, unchecked: Sequence[tuple[int, dict[int, int]]]) -> None:
        """Epochs and lowered replica counts that were not acted upon before the process ended."""
        self._rings, self._checked = [(epoch, None, lowered) for epoch, lowered in unchecked], None

    def clear(self) -> None:
        """There is nothing to be checked."""
        self._rings, self._checked, self.handed = [], None, {}
        self._final = frozenset()
        self._shards.gate = None

    @property
    def blocks(self) -> bool:
        """Whether requests for some shards have to wait for ``check``."""
        return self._shards.gate is not None

    def _doubtful(self, key: ShardKey) -> bool:
        if key in self._final and not self._deleted(key):
            return True
        # The newest ring says where requests go; only those before it matter here.
        return any(
            ring is None or self._placer.locator(ring, lowered)(key.oid) != key.index
            for _, ring, lowered in self._rings[:-1]
        )

    async def check(self, lifted: bool) -> None:
        """All rings are checked, unless another join or a format comes between.

        :param lifted: the newest of them began with a change of members, so what leaves was valid until the one before.
        """
        async with self._checking:
            await self._check(lifted)

    async def _check(self, lifted: bool) -> None:
        final = self._final
        if outdated := self._given_again():
            await self._in_lanes(outdated, partial(self._retire, dict.fromkeys(outdated, self._final_epoch)))
        if self._final is final:  # else we left and came again meanwhile
            self._final = frozenset()
        while self._rings:
            for at, (epoch, ring, lowered) in enumerate(self._rings):
                if ring is None:
                    known = await self._ring(epoch)
                    if at >= len(self._rings) or self._rings[at] != (epoch, None, lowered):
                        return
                    # Of an epoch that nobody knows any more nothing can be said.
                    self._rings[at] = (epoch, known if known is not None else self._state.ring, lowered)
            rings, causes = list(self._rings), self._causes
            sequence = [ring for _, ring, _ in rings if ring is not None]
            if not self._keeps_all(sequence):
                await self.retire(self._last_valid(rings, same_epoch=len(rings) == 1 and not lifted))
            # Before the gate opens: a restart would take what is written from then on for older than these rings.
            progress = self._standing.progress
            if self._rings[: len(rings)] == rings and (rings[-1][0] > progress.retired or progress.lowered):
                progress.retired = max(progress.retired, rings[-1][0])
                progress.lowered = _lowered(self._rings[len(rings) :])
                await self._standing.save(self._executor)
            if self._rings[: len(rings)] != rings:
                return
            self._rings = self._rings[len(rings) :]
            self._checked = causes, sequence[-1]
            lifted = True
        self._shards.gate = None

    def _keeps_all(self, rings: Sequence[Ring]) -> bool:
        """Whether the rings alone show that all shards of the last check belong here in each of them."""
        state, me = self._state, self._state.me.id
        if self._checked is None or self._checked[0] != self._causes or not state.thin:
            return False
        coded = any((state.copy_policy, *state.vdis.policies))
        for before, now in pairwise((self._checked[1], *rings)):
            # An epoch with the same storage nodes may have changed the redundancy of a volume.
            moved = None if before.places is now.places else moves(before, now, state.widths)
            if moved is None or any(
                me in old and (me not in new or (coded and old.index(me) != new.index(me))) for old, new in moved
            ):
                return False
        return True

    def _last_valid(self, rings: Sequence[_Unchecked], *, same_epoch: bool) -> Callable[[ShardKey], int | None]:
        """A function that gives the last epoch in which a shard belonged here, or ``None`` if it does in all rings."""
        locators = [(epoch, self._placer.locator(ring, lowered)) for epoch, ring, lowered in rings if ring is not None]
        assert len(locators) == len(rings), "all rings are known"
        handed = self.handed

        def last_valid(key: ShardKey) -> int | None:
            for epoch, locate in locators:
                if locate(key.oid) != key.index and not self.staged(key):
                    if same_epoch or epoch == 1:
                        return epoch
                    add_to(handed.setdefault((epoch - 1, key.index), {}), bitmaps_of([key.oid]))
                    return epoch - 1
            return None

        return last_valid

    async def retire_unchecked(self, rings: Sequence[_Unchecked]) -> None:
        """The live shards that did not belong here in one of these epochs are marked stale under the one before.

        :raises SheepdogError: not yet; to be tried again.
        """
        if rings:
            await self.retire(self._last_valid(rings, same_epoch=False))
            self.handed = {}

    async def retire_changed(self, changed: Bitmaps, epoch: int) -> None:
        """The live shards of these objects are marked stale under ``epoch``.

        :raises SheepdogError: not yet; to be tried again.
        """
        state, store = self._state, self._shards.store
        # The volume may have had another redundancy when this node left, so the shard may have any index.
        widest = max(state.widths, default=0) if any((state.copy_policy, *state.vdis.policies)) else 0
        oids = all_oids(changed)
        while some := list(islice(oids, AT_ONCE)):
            keys = [ShardKey(oid, index) for oid in some for index in (REPLICA, *range(widest))]
            live = await self._executor.run(partial(store.existing, keys))
            due = dict.fromkeys((key for key in keys if key in live or self._shards.busy(key)), epoch)
            if due:
                await self._in_lanes(list(due), partial(self._retire, due))
        await self._executor.run(store.sync_stale)

    async def retire_all(self, epoch: int) -> None:
        """Every live shard is set aside under ``epoch``, but for inodes that say that their volume is deleted.

        :raises SheepdogError: not yet; to be tried again.
        """
        state, store = self._state, self._shards.store

        def find() -> frozenset[ShardKey]:
            keys = (ShardKey(inode_oid(vid)) for vid in deleted)
            return frozenset(key for key in keys if sums_of_deleted(store, key) is not None)

        # With recycling a number is given again, and nothing is final.
        deleted = [] if state.flags & ClusterFlag.RECYCLE_VID else list(state.vdis.deleted)
        self._final, self._final_epoch = await self._executor.run(find), epoch
        await self.retire(lambda key: None if key in self._final else epoch)

    def _given_again(self) -> list[ShardKey]:
        return sorted(key for key in self._final if not self._deleted(key))

    def _deleted(self, key: ShardKey) -> bool:
        vid = vid_of(key.oid)
        known = self._state.vdis.get(vid)
        return vid in self._state.vdis.deleted and (known is None or (known.deleted and not known.revision))

    async def retire(self, last_valid: Callable[[ShardKey], int | None]) -> None:
        """Every live shard for which ``last_valid`` names an epoch is set aside under it.

        :raises SheepdogError: not yet; to be tried again.
        """
        # What a worker is making at this moment belongs to an older epoch; setting aside waits behind it in its lane.
        busy = self._shards.changing()
        store = self._shards.store
        keys = chain(busy, await self._executor.run(lambda: list(store.keys())))
        while some := list(islice(keys, AT_ONCE)):
            due = {key: epoch for key in some if (epoch := last_valid(key)) is not None}
            if due:
                # As long as one is live it would be served, so an error ends the check before it is over.
                await self._in_lanes(list(due), partial(self._retire, due))
            await checkpoint()  # others get their turn
        await self._executor.run(store.sync_stale)  # the caller notes that this check is done

    def _retire(self, due: Mapping[ShardKey, int], keys: list[ShardKey]) -> None:
        if keys:
            self._shards.store.prepare_retiring(keys, due[keys[0]])
        for key in keys:
            self._index.retire(key, due[key])


def _lowered(rings: Sequence[_Unchecked]) -> list[list[int]]:
    """As ``Progress.lowered``."""
    return [[epoch, *one] for epoch, _, lowered in rings for one in lowered.items()]
