"""The data that the pages show, cached for all browsers.

Core queries the cluster at most once a second, however many browsers are open. The cost of listing all volumes grows
with their number, so the list is only refreshed after ``REST`` times as long as it took, or after an action on this
page.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import anyio
import anyio.abc

from sheepdog.api import ClusterState, FrontEndContext, Load, SheepdogError
from sheepdog_frontend_web.listing import Listing

logger = logging.getLogger(__name__)

STEP_S: Final = 2.0  # between samples of the load
SAMPLES: Final = 60
LISTING_S_MIN: Final = 3.0
REST: Final = 30  # times as long as a list took
PATIENCE_S: Final = 2.0  # how long a page waits for a new list
SPACE_WAIT_S: Final = 0.5  # the result of a longer measurement goes into the next list


type Loads = Mapping[str, Mapping[str, Load]]  # by member and kind


@dataclass(frozen=True, slots=True)
class Rates:
    """What clients do, per second."""

    reads: float = 0.0
    read_bytes: float = 0.0
    writes: float = 0.0
    written_bytes: float = 0.0


class Watch:
    """The cached volume list and load samples of one front end."""

    def __init__(self, context: FrontEndContext, tasks: anyio.abc.TaskGroup) -> None:
        self._context = context
        self._tasks = tasks
        self._clock = context.services.clock
        self._listing = Listing()
        self._listed_until = 0.0
        self._listing_now: anyio.Event | None = None  # set when the running refresh has ended
        self._lookers = 0
        self._wanted = anyio.Event()
        self.rates: deque[Rates] = deque(maxlen=SAMPLES)
        self.has_listed = False
        self.trouble = ""
        """Why the list of volumes is old; empty if it is not."""

    async def cluster(self) -> ClusterState:
        """The current state of the cluster."""
        return await self._context.overview.look()

    async def listing(self) -> Listing:
        """The list of volumes, refreshed if that is due. If the refresh takes too long, the previous list."""
        if self._clock.monotonic() >= self._listed_until and self._listing_now is None:
            self._listing_now = anyio.Event()
            self._tasks.start_soon(self._list, self._listing_now)
        if self._listing_now is not None:
            with anyio.move_on_after(PATIENCE_S):
                await self._listing_now.wait()
        return self._listing

    async def _list(self, listed: anyio.Event) -> None:
        began = self._clock.monotonic()
        self._listed_until = began + LISTING_S_MIN
        try:
            volumes = await self._context.volumes.list()
            listing = await self._context.services.executor.run(lambda: Listing(volumes))
            took_s = self._clock.monotonic() - began
            listing.space = await self._context.overview.space(wait_s=SPACE_WAIT_S)
        except SheepdogError as error:
            self.trouble = str(error)
        except Exception:  # an uncaught error would end the sheep
            logger.exception("the volumes cannot be listed")
            self.trouble = "see the log of the sheep for details"
        else:
            self._listing, self.trouble, self.has_listed = listing, "", True
            if self._listed_until:  # nothing has changed meanwhile
                self._listed_until = self._clock.monotonic() + max(LISTING_S_MIN, REST * took_s)
        finally:
            self._listing_now = None
            listed.set()

    def changed(self) -> None:
        """Marks the list of volumes as outdated."""
        self._listed_until = 0.0

    # ---- load

    @contextmanager
    def looking(self) -> Iterator[None]:
        """Registers an open page for the duration of the block, so that the load is sampled."""
        self._lookers += 1
        self._wanted.set()
        try:
            yield
        finally:
            self._lookers -= 1

    async def run(self) -> None:
        """Samples the load while a page is open, until cancelled."""
        while True:
            if not self._lookers:
                self._wanted = anyio.Event()
                await self._wanted.wait()
                self.rates.clear()
            before = await self._loads()
            began = self._clock.monotonic()
            while self._lookers:
                await anyio.sleep(STEP_S)
                after, now = await self._loads(), self._clock.monotonic()
                self.rates.append(_rates(before, after, max(now - began, 0.001)))
                before, began = after, now

    async def _loads(self) -> Loads:
        try:
            return {member.name: member.loads for member in (await self.cluster()).members if member.loads}
        except Exception:  # an uncaught error would end the sheep
            logger.exception("cannot read the load statistics")
            return {}


def _rates(before: Loads, after: Loads, seconds: float) -> Rates:
    """The summed rates of the members that are in both samples and have not restarted in between."""

    def grown(kind: str) -> tuple[float, float]:
        count = size = 0
        for name in before.keys() & after.keys():
            old, new = before[name].get(kind, Load()), after[name].get(kind, Load())
            if new.durations.count >= old.durations.count:
                count += new.durations.count - old.durations.count
                size += new.bytes - old.bytes
        return count / seconds, size / seconds

    return Rates(*grown("read"), *grown("write"))
