"""Empties the stale area when nobody needs it any more.

When every member has announced for an epoch that it has everything, what was set aside goes at once: that is what the
announcements are for. Within that epoch a sheep may recover again, because it was restarted or its disks changed, and
then find or set aside objects that others lack: all sheep were killed and what one of them had was moved by hand, or
a disk of another sheep was put in. The other members have no cause to announce anything, so each object is asked for.
"""

from __future__ import annotations

import logging
from functools import partial

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.objects.placement import Placer
from sheepdog.daemon.recovery.fetch import Finder, indexes
from sheepdog.daemon.recovery.standing import Standing
from sheepdog.daemon.recovery.versions import LIVE, StaleIndex
from sheepdog.daemon.recovery.wanted import Wanted
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)


class Purger:
    """Of the store of one sheep."""

    def __init__(
        self,
        state: SheepState,
        placer: Placer,
        executor: Executor,
        index: StaleIndex,
        finder: Finder,
        standing: Standing,
        wanted: Wanted,
    ) -> None:
        self._state = state
        self._placer = placer
        self._executor = executor
        self._index = index
        self._finder = finder
        self._wanted = wanted
        self._standing = standing

    async def purge(self, generation: int) -> None:
        """What was set aside goes, unless another change has begun since: it sets aside what must not go yet.

        Recovery does not look at shards of a former redundancy, so its end does not prove that they have a successor.
        """
        keys = await self._executor.run(self._index.keys) if self._state.thin else ()
        await self._purge_if_whole({key.oid for key in keys if not self._placer.has_form(key)}, generation)

    async def purge_unneeded(self, generation: int) -> None:
        """As ``purge``, if every object that somebody wants is live at all its holders.

        If not, or if one of them does not answer, everything is kept until this is called again, at the latest at the
        end of the next epoch's recovery.
        """
        await self._purge_if_whole(await self._executor.run(self._index.oids), generation)

    async def _purge_if_whole(self, oids: set[int], generation: int) -> None:
        for oid in sorted(oids):
            if self._standing.generation != generation:
                return
            try:
                lacking = await self._lacking(oid)
                if lacking is None or not await self._wanted.in_use(oid):
                    continue
            except SheepdogError as error:
                logger.info("keeping the stale objects: %s", error)
                return
            logger.info("keeping the stale objects: node=%s does not have oid=%016x", lacking.text, oid)
            return
        await self._executor.run(lambda: self._index.purge(lambda: generation == self._standing.generation))

    async def make_room(self) -> bool:
        """Nothing is kept of objects that nobody wants, or that all their holders have; says whether there was any.

        For a disk that is full of what was set aside: recovery, after whose end all of that goes, would not end.
        """
        dropped = 0
        for oid in sorted(await self._executor.run(self._index.oids)):
            try:
                if await self._lacking(oid) is None or not await self._wanted.in_use(oid):
                    dropped += await self._executor.run(partial(self._index.drop, oid))
            except SheepdogError as error:
                logger.info("oid=%016x is kept: %s", oid, error)
        if dropped:
            logger.info("freed space by removing unneeded stale objects: %d", dropped)
        return dropped > 0

    async def _lacking(self, oid: int) -> NodeId | None:
        """A holder without its live shard of the object.

        :raises SheepdogError: one does not answer.
        """
        placement = self._placer.placement(oid)
        for node, index in zip(placement.holders, indexes(placement), strict=True):
            answer = await self._finder.ask(node, ShardKey(oid, index), placement, self._state.epoch, length=0)
            if answer.version != LIVE:
                return node
        return None
