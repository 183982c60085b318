"""Deletes stale shards that no object needs any more.

A clean epoch only says that every member has finished its own list. So before this node deletes the last version that
it has of a shard, it asks the object's replica nodes for theirs. It keeps the shard while a volume refers to the object
and one of them lacks its own or knows it to be damaged, or there are too few of them to read the object. No data is
read for this. The check uses neither the census nor the admission checks of drains and moves, so a mistake in those
cannot lose data.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.runtime.awaiting import for_each
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.decide.answers import LIVE
from sheepdog.daemon.repair.recovery.peer_queries import SHARDS_MAX
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.batches import Batches
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder, indexes
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError

logger = logging.getLogger(__name__)

PARALLEL = 8  # objects that are asked about at a time
RETRY_S = 1.0
RETRY_S_MAX = 300.0


@dataclass(eq=False, repr=False)
class Purger:
    """Empties the stale area of one node."""

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _index: StaleIndex
    _finder: Finder
    _references: ReferenceChecker
    _batches: Batches

    def __post_init__(self) -> None:
        self._purges = 0

    async def purge(self, generation: int, again: bool) -> None:
        """Deletes the stale shards that are not needed, and retries the others until a new recovery or purge begins.

        :param again: the epoch was clean before. A node may have restarted or changed its disks since, and may still
            look for objects without the other members knowing.
        """
        self._purges += 1
        number, pause_s = self._purges, RETRY_S

        def due() -> bool:
            return generation == self._shared.generation

        def scan() -> tuple[set[ShardKey], set[ShardKey]]:
            """All stale shards, and those of them to ask about."""
            stale = self._index.keys()
            return stale, stale if again else set(self._index.without_live_shard())

        while due() and number == self._purges:
            try:
                stale, keys = await self._executor.run(scan)
                keys |= self._shards.suspects(stale)  # a damaged live shard does not replace a stale one
                kept = await self._needed(keys, generation, recovered=not again)
                await self._executor.run(partial(self._index.purge, due, kept))
            except SheepdogError as error:
                logger.info("keeping the stale objects: %s", error)
            else:
                if not kept:
                    return
                logger.info("keeping stale objects that their replica nodes lack or have damaged: %d", len(kept))
            await anyio.sleep(pause_s)
            pause_s = min(2 * pause_s, RETRY_S_MAX)

    async def make_room(self) -> bool:
        """Deletes the stale shards that are not needed, in an epoch that is not clean. Returns whether there were any.

        This is for a disk that is full of stale shards, on which recovery could not end otherwise.
        """
        generation = self._shared.generation
        keys = await self._executor.run(self._index.keys)
        unneeded = {key.oid for key in keys} - await self._needed(keys, generation, recovered=False)
        dropped = await self._executor.run(
            partial(self._index.drop, lambda: generation == self._shared.generation, unneeded)
        )
        if dropped:
            logger.info("freed space by removing unneeded stale objects: %d", dropped)
        return dropped > 0

    async def _needed(self, keys: Collection[ShardKey], generation: int, *, recovered: bool) -> set[int]:
        """The objects of which these stale shards may still be needed.

        :param recovered: all members have just finished recovery.
        """
        needed: set[int] = set()
        ordered, complete = sorted(keys), set[int]()
        for first in range(0, len(ordered), SHARDS_MAX):
            if self._batches.usable and generation == self._shared.generation:
                complete |= await self._batches.complete(ordered[first : first + SHARDS_MAX])

        async def check(key: ShardKey) -> None:
            try:
                if generation != self._shared.generation or await self._is_needed(key, recovered):
                    needed.add(key.oid)
            except SheepdogError as error:
                logger.debug("oid=%016x is kept: %s", key.oid, error)
                needed.add(key.oid)

        await for_each((key for key in ordered if key.oid not in complete), check, at_once=min(PARALLEL, len(keys)))
        return needed

    async def _is_needed(self, key: ShardKey, recovered: bool) -> bool:
        """:raises SheepdogError: a replica node does not answer, or a block map cannot be read."""
        placement, live, removed = self._placer.placement(key.oid), 0, self._shared.removed_in(key.oid)
        for node, index in zip(placement.replica_nodes, indexes(placement), strict=True):
            answer = await self._finder.ask(node, ShardKey(key.oid, index), placement, self._state.epoch, length=0)
            if answer.version == LIVE and not answer.is_intact:
                return await self._references.in_use(key.oid)
            live, removed = live + (answer.version == LIVE), max(removed, answer.removed)
        enough_nodes = len(placement.replica_nodes) >= placement.scheme.shards_to_read
        if enough_nodes and live == len(placement.replica_nodes):
            return False
        if enough_nodes and not live and recovered and self._placer.has_form(key):
            # Recovery has found that the object was removed. Only a block map can contradict that.
            return await self._references.named(key.oid)
        if self._shared.progress.clean_epoch != self._state.epoch:
            version = await self._executor.run(partial(self._index.newest, key))
            if removed < version and self._references.may_be_new(key.oid, version):
                return True  # recovery has yet to fetch it, and its map entry may still be on the way
        return await self._references.in_use(key.oid)
