"""Runs the background work of the local store: its regular upkeep, and the steps that it asks for in between."""

from __future__ import annotations

import logging

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.errors import SheepdogError, StoreDamaged, StoreDeviceError

logger = logging.getLogger(__name__)

UPKEEP_S = 30.0


class Upkeep:
    """All methods are called on the event loop."""

    def __init__(self, shards: Shards, executor: Executor) -> None:
        self._shards = shards
        self._executor = executor
        self._reclaiming = False

    def tick(self) -> None:
        """Starts the next step if the store wants one. A timer calls this, so the disks rest between steps."""
        store = self._shards.store.checked
        if not self._reclaiming and store.reclaim_wanted:
            self._reclaiming = True
            self._shards.submit(store.reclaim, self._reclaimed)

    def _reclaimed(self, *_: object) -> None:
        self._reclaiming = False

    async def run(self) -> None:
        """Runs the upkeep until cancelled."""
        while True:
            await anyio.sleep(UPKEEP_S)
            try:
                await self._executor.run(self._shards.store.upkeep)
            except StoreDamaged:
                self._shards.damaged()
            except SheepdogError as error:
                if isinstance(error, StoreDeviceError) and error.path is not None:
                    self._shards.disk_failed(error)
                logger.warning("the upkeep of the store has failed: %s", error)
