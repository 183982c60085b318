"""Brings the standby shards of this node up to date, block by block, while no guest waits for them.

In each *round*, the node asks all serving nodes which blocks have changed (``block_record``), and copies those. A
shard that has changed as a whole is marked stale and fetched again. The rounds get shorter, and continue until the
kept ring ends. In that epoch, requests for the standby shards wait for one last round. That round marks the changed
erasure-coded shards stale, because their sources are changing places. The primaries then resync them by block.

Every acknowledged change alters shards in two zones, so the records of one zone may be missing. With more, or after a
restart, the node marks all its standby shards stale. A source that fails may have had a write that no other node has,
so the node repeats what it has copied since that source's last answer.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import anyio

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.runtime.awaiting import for_each
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.peer_queries import SHARDS_MAX, Ask
from sheepdog.daemon.repair.recovery.records.block_record import WHOLE, Changes, add_changes
from sheepdog.daemon.repair.recovery.records.change_sources import ChangeSources
from sheepdog.daemon.repair.recovery.run.passes import Passes
from sheepdog.daemon.repair.recovery.run.stale_marker import StaleMarker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.state import LAST_ROUND, OUTSIDE, STANDBY
from sheepdog.daemon.repair.recovery.transfer.block_copier import BlockCopier
from sheepdog.daemon.repair.recovery.transfer.fetch import RingOf
from sheepdog.daemon.repair.recovery.transfer.missing import ROOM_RETRY_S, Missing
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError, StoreFull
from sheepdog.model.ring import Ring
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

PAUSE_S = 0.1  # between two rounds
RETRY_S = 1.0
SHORT_S = 0.25  # after a round as short as this, the node is ready to serve
SHRUNK = 0.9  # or if it is no shorter than this part of the one before: guests write as fast as the node copies
ROUNDS_MAX = 8  # or after so many
BATCH_BLOCKS = 256  # that are copied at once
LAST_BLOCKS_MAX = 4096  # that requests wait for; with more, replicas are marked stale, and fetched when they are needed
PARALLEL = 2  # fetches of whole replicas


@dataclass(eq=False, repr=False)
class CatchUp:
    """Begins, maintains and ends the ``Standby`` of one node.

    :param _ring_of: returns ``None`` if the epoch is unknown, and raises nothing.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _executor: Executor
    _clock: Clock
    _spawn: Spawn
    _ask: Ask
    _marker: StaleMarker
    _copier: BlockCopier
    _missing: Missing
    _passes: Passes
    _ring_of: RingOf
    _make_room: Callable[[], Awaitable[bool]]

    def __post_init__(self) -> None:
        self._standby, self._replicas = self._shared.standby, self._shared.replicas
        self._sources: ChangeSources | None = None
        self._behind: Changes = {}  # the changes that have been asked for, and are not applied yet
        self._lacking: list[ShardKey] = []  # the shards that those changes have left to be fetched
        self._working = anyio.Lock(fast_acquire=True)
        self._following = False
        self._rounds_left = 0
        self._round_s = math.inf  # the duration of the last round, if the node had all its objects then
        self.lacks_room = False
        """The last round has found no space. The node is not ready then, however long that takes."""

    @property
    def is_ready(self) -> bool:
        """Whether a last round would be short, or as short as it can get. A sick node will serve nothing."""
        return not self._standby or not self._rounds_left or self._is_sick() or self._state.lacks_disks

    # ---- the beginning

    def keep(self, valid: int, since: int, recent: Iterable[int], zones: int) -> None:
        """Puts all shards on standby, on a node that has returned or is sick. The caller saves the progress.

        :param valid: the last epoch in which the node has served them.
        :param since: the records have to cover the epochs after this one.
        :param recent: the objects in which they may have changes that no other node has.
        :param zones: of the kept ring.
        """
        self._begin(valid, None, zones, ChangeSources(self._state, self._ask, since))
        self._behind = dict.fromkeys(recent, WHOLE)

    def _begin(self, valid: int, ring: Ring | None, zones: int, sources: ChangeSources) -> None:
        assert valid > 0, "a restart would not know that the shards are on standby"
        progress = self._shared.notes.progress
        progress.standby, progress.standby_zones = valid, zones
        self._sources, self._behind, self._rounds_left = sources, {}, ROUNDS_MAX
        self._round_s = math.inf
        self._standby.begin(ring, zones)
        if self._replicas.now not in OUTSIDE:  # a node that returns gets that state when it joins
            self._replicas.move(STANDBY, "the node is sick" if self._is_sick() else "the node prepares for new shards")

    async def begin(self) -> bool:
        """Makes sure that the changes of replicas which are fetched from now on are followed. False means retry."""
        async with self._working:
            state, standby = self._state, self._standby
            if not standby and state.ring.vacancies.kept:
                ring, sources = state.ring, ChangeSources(state, self._ask, 0)
                if not await sources.pull(lambda _: None) or ring is not state.ring or not state.serving:
                    return False
                self._begin(state.epoch - 1, ring, ring.kept_zones, sources)
                await self._shared.save()
            self._follow_soon()
            return self._replicas.follows

    def recall(self) -> None:
        """Takes over what an earlier process has left on standby."""
        if self._shared.notes.progress.standby and not self._standby:
            self._sources = None
            self._standby.begin(None, self._shared.notes.progress.standby_zones)
            self._replicas.lose_standby("the node has restarted during a standby")

    # ---- rounds

    async def prepare(self) -> None:
        """Marks the replicas stale that have changed as a whole, so that recovery lists them, and starts the rounds."""
        if self._may_follow():
            async with self._working:
                if self._may_follow() and await self._pull():
                    await self._apply([oid for oid, blocks in self._behind.items() if blocks == WHOLE])
                    self._lacking = []
            self._follow_soon()

    def _may_follow(self) -> bool:
        return self._replicas.follows and not self._is_sick()

    def _is_sick(self) -> bool:
        return self._state.me.id in self._state.ring.vacancies.sick

    def _follow_soon(self) -> None:
        if self._may_follow() and not self._following:
            self._following = True
            self._spawn(self._follow)

    async def _follow(self) -> None:
        try:
            while self._may_follow():
                try:
                    if self.lacks_room:
                        await self._make_room()
                    await self._round()
                    self.lacks_room = False
                except SheepdogError as error:
                    logger.info("catching up will be retried: %s", error)
                    self.lacks_room = error.result == Result.NO_SPACE
                    # The last round can do without the blocks of a silent node, but not without space.
                    self._rounds_left = ROUNDS_MAX if self.lacks_room else max(self._rounds_left - 1, 0)
                    self._round_s = math.inf
                    await anyio.sleep(ROOM_RETRY_S if self.lacks_room else RETRY_S)
                await anyio.sleep(PAUSE_S)
        finally:
            self._following = self.lacks_room = False

    async def _round(self) -> None:
        began_s = self._clock.monotonic()
        async with self._working:
            if not self._may_follow() or not await self._pull():
                self._rounds_left = 0  # more rounds are of no use
                return
            await self._apply(list(self._behind))
        missing, self._lacking = dict.fromkeys([*self._lacking, *self._missing.no_room]), []
        wanted = (key for key in missing if key not in self._missing.todo and self._shared.takes(key))
        await for_each(wanted, self._missing.bring, at_once=PARALLEL)
        if any(key not in self._missing.todo and self._shared.takes(key) for key in self._missing.no_room):
            raise StoreFull("no space for the standby shards")
        before_s, self._round_s = self._round_s, self._clock.monotonic() - began_s
        if self._passes.is_running:  # its fetches hold changes back, and take a part of the allowed rate
            self._rounds_left, self._round_s = ROUNDS_MAX, math.inf
        else:
            self._rounds_left = max(self._rounds_left - 1, 0) if SHORT_S <= self._round_s < SHRUNK * before_s else 0

    async def _pull(self) -> bool:
        """Adds the new changes to ``_behind``. False if too many records are missing."""
        sources, standby, add = self._sources, self._standby, partial(add_changes, self._behind)
        if sources is None:
            return False
        copied, arriving = standby.take_copied(), [key for key in self._shards.changing() if key in standby]
        is_complete = await sources.pull(add)
        if sources.lacks_source:
            add([*copied.items(), *standby.take_copied().items(), *((key.oid, WHOLE) for key in arriving)])
        return is_complete

    async def _apply(self, oids: Sequence[int], *, last: bool = False) -> None:
        """Applies the changes of these objects, and adds to ``_lacking``.

        :param last: nothing is left for another round.
        """
        assert self._working.locked(), "two rounds could apply the changes of one block in the wrong order"
        behind, shards, standby = self._behind, self._shards, self._standby
        blocks_left = LAST_BLOCKS_MAX
        for batch in _batches(oids, behind):
            if not last and not self._may_follow():
                break
            keys = [key for oid in batch for key in standby.keys_of(oid)]
            # A fetch that is under way may have read the shard before the change.
            busy = {key for key in keys if shards.busy(key) or (not last and self._is_being_fetched(key))}
            here = await self._executor.run(partial(shards.store.existing, keys))
            here, later = (here | busy, set()) if last else (here - busy, busy)
            patchable = (key for key in keys if key in here and (key.index == REPLICA or not last))
            patches = {key: behind[key.oid] for key in patchable if behind[key.oid] != WHOLE}
            blocks_left -= sum(blocks.bit_count() for blocks in patches.values()) if last else 0
            patched = await self._copier.copy(patches, urgent=last) if blocks_left >= 0 else set()
            for key in patched:
                standby.copied(key, patches[key])
            if outdated := [key for key in keys if key in here and key not in patched]:
                await self._marker.retire_keys(outdated, self._shared.notes.progress.standby)
            done = [key for key in keys if key not in later and key not in patched]
            self._lacking += (key for key in done if key in here or behind[key.oid] == WHOLE)
            for oid in set(batch).difference(key.oid for key in later):
                del behind[oid]

    def _is_being_fetched(self, key: ShardKey) -> bool:
        return key in self._passes.batched or self._missing.under_way(key)

    # ---- the end

    async def finish(self) -> None:
        """Ends a standby that is due. Its replicas are then stale, or have all writes of the epochs before this one.

        :raises SheepdogError: the work is not finished, and the caller must retry.
        """
        state, replicas = self._state, self._replicas
        if not replicas.standby_ends:
            return
        async with self._working:
            if not self._replicas.standby_ends:
                return
            if all(node.id != state.me.id for node in state.ring.storage):
                replicas.lose_standby("the node has no positions")
            elif replicas.now is LAST_ROUND and await self._pull():
                await self._apply(list(self._behind), last=True)
            else:
                replicas.lose_standby("the records of several zones are missing")
            await self._end()

    async def give_up(self) -> None:
        """Marks all standby shards stale, on a node that is no member.

        :raises SheepdogError: as ``finish``.
        """
        async with self._working:
            self.recall()
            if self._standby:
                self._replicas.lose_standby("the node has been absent")
                await self._end()

    async def _end(self) -> None:
        standby, progress = self._standby, self._shared.notes.progress
        if self._replicas.now is not LAST_ROUND:
            if self._sources is None:  # an earlier process has begun the standby
                if (ring := await self._ring_of(progress.retired)) is not None:
                    standby.begin(ring, progress.standby_zones)
                else:  # replicas that it has served may then get too old an epoch
                    progress.lose(self._state.epoch)
            logger.info("the standby shards may have missed any write, and are compared with the others")
            await self._marker.retire(lambda key: progress.standby if key in standby else None)
        else:
            assert not self._behind, f"standby shards would serve without the changes of {len(self._behind)} objects"
            await self._executor.run(self._shards.store.sync_stale)
        progress.standby = 0
        await self._shared.save()
        self._sources, self._behind, self._lacking = None, {}, []
        self._marker.standby_ended()
        self._replicas.end_standby()


def _batches(oids: Sequence[int], changes: Changes) -> Iterator[list[int]]:
    """Divides the objects so that each batch has about ``BATCH_BLOCKS`` changed blocks."""
    batch, count = list[int](), 0
    for oid in oids:
        batch.append(oid)
        count += max(changes[oid], 0).bit_count()
        if count >= BATCH_BLOCKS or len(batch) == SHARDS_MAX:
            yield batch
            batch, count = [], 0
    if batch:
        yield batch
