"""The background task of recovery, which takes each cause through the phases and retries after errors."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import anyio

from sheepdog.daemon.recovery.completion import Completion
from sheepdog.daemon.recovery.fetch_loop import FetchLoop
from sheepdog.daemon.recovery.missing import Missing
from sheepdog.daemon.recovery.planner import Planner
from sheepdog.daemon.recovery.run_state import RECOVERING, Causes, RunState
from sheepdog.daemon.recovery.shared_state import Part
from sheepdog.daemon.recovery.stale_marker import StaleMarker
from sheepdog.errors import SheepdogError, StoreDeviceError

logger = logging.getLogger(__name__)

RETRY_S = 0.5


@dataclass(eq=False, repr=False)
class Runner(Part):
    """Runs the recoveries of one node, one at a time."""

    _causes: Causes
    _run: RunState
    _planner: Planner
    _fetch_loop: FetchLoop
    _completion: Completion
    _missing: Missing

    async def run(self) -> None:
        """Recovers whenever there is a cause, until cancelled."""
        causes = self._causes
        while True:
            if causes.pending is None:
                await causes.wait()
            causes.rearm()
            while causes.pending is not None:
                cause, causes.pending = causes.pending, None
                if not await self._try(partial(self._planner.prepare, cause)):
                    await anyio.sleep(RETRY_S)
                    if not causes.replaced():
                        causes.pending = cause
            if self._run.active and self._run.phase == RECOVERING:
                await self._fetch_loop.fetch_all()
                if not causes.replaced() and not self._missing.todo and not await self._try(self._completion.finish):
                    causes.wake()

    async def open_gate(self, marker: StaleMarker) -> None:
        """Checks the store if ``run`` is late, because the replaced recovery may be waiting for a gated shard."""
        await anyio.sleep(RETRY_S)
        while (cause := self._causes.pending) is not None and marker.blocks:
            await self._try(partial(self._planner.check_store, cause.lifted))
            await anyio.sleep(RETRY_S)

    async def _try(self, step: Callable[[], Awaitable[bool | None]]) -> bool:
        """The result of ``step()``, or False after an error, which this method handles as far as it can."""
        try:
            return bool(await step())
        except StoreDeviceError as error:
            await self._writer.disk_failed(error)
        except SheepdogError as error:
            logger.warning("recovery will retry: %s", error)
            await anyio.sleep(RETRY_S)
        return False
