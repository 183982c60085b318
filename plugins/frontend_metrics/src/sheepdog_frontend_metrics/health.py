"""Caches the cluster's health, as ``dog cluster health`` reports it, for the scrapes.

A health check queries all members, and Prometheus scrapes every sheep. So each sheep polls on its own schedule, at an
interval that grows with the cluster. Each member then gets about one query a second in total, however large the cluster
is. Scrapes get the cached result, and polling stops when there has been no scrape for a while.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import anyio

from sheepdog.api import ClusterState, Overview

PACE_S: Final = 5.0  # the shortest interval between polls
EACH_S: Final = 1.0  # the interval per member, if that is longer
OLD: Final = 3  # a result stays valid for this many intervals
SCRAPED_S: Final = 300.0  # polling continues for this long after the last scrape


class HealthWatch:
    """Polls the cluster's health for one metrics port."""

    def __init__(self, overview: Overview, now: Callable[[], float]) -> None:
        """:param now: a monotonic clock in seconds."""
        self._overview = overview
        self._now = now
        self._last: tuple[float, ClusterState] | None = None
        self._scraped = now()
        self._wanted = anyio.Event()

    def state(self) -> ClusterState | None:
        """The cached state, or ``None`` if it is missing or too old. The call resumes the polling."""
        self._scraped = self._now()
        self._wanted.set()
        if self._last is None:
            return None
        seen, state = self._last
        return state if self._now() - seen < OLD * _pace_s(state) else None

    async def run(self) -> None:
        """Polls until cancelled."""
        while True:
            if self._now() - self._scraped > SCRAPED_S:
                self._wanted = anyio.Event()
                await self._wanted.wait()
            state = await self._overview.look()
            self._last = self._now(), state
            await anyio.sleep(_pace_s(state))


def _pace_s(state: ClusterState) -> float:
    return max(PACE_S, EACH_S * len(state.members))
