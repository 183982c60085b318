"""Follows the setting that makes a volume write-back (``dog vdi cache``), and tells the data path.

A client may flush through another sheep than it wrote through. So every sheep must forward flushes of a volume before
any sheep caches its writes, and until all sheep have stopped caching them.
"""

from __future__ import annotations

import logging

import anyio

from sheepdog.daemon.control.cluster.barrier import PATIENCE_S, Barrier
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.settings import CACHE, WRITE_BACK

logger = logging.getLogger(__name__)

RETRY_S = 1.0


class CacheModes:
    """Keeps ``cached_volumes`` and ``flushed_volumes`` of the sheep's state."""

    def __init__(self, state: SheepState, settings: Settings, barrier: Barrier, spawn: Spawn) -> None:
        self._state = state
        self._settings = settings
        self._barrier = barrier
        self._spawn = spawn
        self._enabling: set[bytes] = set()  # wait for the next barrier
        self._awaiting: set[bytes] = set()  # wait for the barrier that runs
        self._disabled: dict[bytes, object] = {}  # with a token of their last change
        self._running = False
        settings.follow(CACHE, self._changed)

    def _changed(self, changed: bytes | None) -> None:
        state = self._state
        names = [changed] if changed is not None else sorted({*self._settings.of(CACHE), *state.flushed_volumes})
        for name in names:
            if self._settings.text(CACHE, name) == WRITE_BACK:
                self._disabled.pop(name, None)
                state.flushed_volumes.add(name)
                self._enabling.add(name)
            elif name in state.flushed_volumes:
                for volumes in (state.cached_volumes, self._enabling, self._awaiting):
                    volumes.discard(name)
                self._disabled[name] = token = object()
                self._spawn(self._stop_flushing, name, token)
        if self._enabling and not self._running:
            self._running = True
            self._spawn(self._enable)

    async def _enable(self) -> None:
        while self._enabling or self._awaiting:
            self._awaiting |= self._enabling
            self._enabling = set()
            try:
                if self._state.serving and not self._state.joining:
                    await self._barrier.confirm()
                    self._state.cached_volumes.update(self._awaiting)
                    self._awaiting = set()
                    continue
            except SheepdogError as error:
                logger.debug("write-back caching has to wait: %s", error)
            await anyio.sleep(RETRY_S)
        self._running = False

    async def _stop_flushing(self, name: bytes, token: object) -> None:
        await anyio.sleep(PATIENCE_S)  # as long as a barrier waits for a member that lags
        if self._disabled.get(name) is token:
            del self._disabled[name]
            self._state.flushed_volumes.discard(name)
