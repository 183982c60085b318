"""Keeps guests from blocks that have lost their checksums, until the other nodes have confirmed them.

The damage that costs a disk a file of checksums may also have changed its data. So a read that meets a block without a
checksum fails, and the object is compared at once (``repair``). The reader turns to another replica, or repeats the
read. The comparison repairs the shard or gives it checksums. If it can do neither, the shard is served as it is.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.scrub.repair import Repairs
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError

logger = logging.getLogger(__name__)

COMPARED_MAX = 1 << 16  # shards that are served without checksums; beyond that, all are compared again


@dataclass(eq=False, repr=False)
class UnverifiedShards:
    """The shards of one node whose readers wait for a comparison."""

    _state: SheepState
    _shards: Shards
    _placer: Placer
    _repairs: Repairs
    _executor: Executor

    def __post_init__(self) -> None:
        self._due: dict[ShardKey, None] = {}
        self._added = anyio.Event()
        self._ring = self._state.ring
        self._state.observe(self._state_changed)

    def _state_changed(self) -> None:
        if self._state.ring is not self._ring:  # a new member may decide what the others could not
            self._ring = self._state.ring
            self._shards.compared.clear()

    def withholds(self, key: ShardKey) -> bool:
        """See ``ShardObservers.unverified``."""
        placement = self._placer.placement(key.oid)
        if is_due := placement.local and bool(placement.others):
            self._due[key] = None
            self._added.set()
        return is_due

    async def run(self) -> None:
        """Has the objects compared one after the other, until cancelled."""
        while True:
            await self._added.wait()
            self._added = anyio.Event()
            for key in list(self._due):
                await self._compare(key)
                del self._due[key]

    async def _compare(self, key: ShardKey) -> None:
        ring, compared = self._state.ring, self._shards.compared
        try:
            await self._repairs.compare(key.oid)
        except SheepdogError as error:
            if error.result in RETRYABLE:
                return  # the next read asks again
            logger.warning("oid=%016x lacks checksums, and cannot be compared: %s", key.oid, error)
        with suppress(SheepdogError):  # the next read meets the same error
            if not await self._executor.run(partial(self._shards.store.known, key)) and ring is self._state.ring:
                if len(compared) >= COMPARED_MAX:
                    compared.clear()
                compared.add(key)
