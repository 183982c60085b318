"""What the pages show, looked up once for all who look.

The cluster is asked at most once a second by core, however many want to know. A list of all volumes costs more the more
there are, so it is made anew only after ``REST`` times as long as it took, or after an order that was given here.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TypeAlias

import anyio
import anyio.abc

from sheepdog.api import ClusterState, FrontEndContext, Load, SheepdogError
from sheepdog_frontend_web.listing import Listing

logger = logging.getLogger(__name__)

STEP_S: Final = 2.0  # between two looks at the load
SAMPLES: Final = 60
LISTING_S_MIN: Final = 3.0
REST: Final = 30  # times as long as a list took
PATIENCE_S: Final = 2.0  # of a page that waits for a new list
SPACE_WAIT_S: Final = 0.5  # the result of a longer measurement goes into the next list


Loads: TypeAlias = Mapping[str, Mapping[str, Load]]  # by member and kind


@dataclass(frozen=True, slots=True)
class Rates:
    """What clients do, per second."""

    reads: float = 0.0
    read_bytes: float = 0.0
    writes: float = 0.0
    written_bytes: float = 0.0


class Watch:
    """Of one page."""

    def __init__(self, context: FrontEndContext, tasks: anyio.abc.TaskGroup) -> None:
        self._context = context
        self._tasks = tasks
        self._clock = context.services.clock
        self._listing = Listing()
        self._listed_until = 0.0
        self._listing_now: anyio.Event | None = None  # set when the list that is being made is there
        self._lookers = 0
        self._wanted = anyio.Event()
        self.rates: deque[Rates] = deque(maxlen=SAMPLES)
        self.has_listed = False
        self.trouble = ""
        """Why the list of volumes is old; empty if it is not."""

    async def cluster(self) -> ClusterState:
        """How it is now."""
        return await self._context.overview.look()

    async def listing(self) -> Listing:
        """The volumes, a moment old at the most as a rule. What cannot be had soon is as it was last."""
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
        except Exception:  # what ends here would end the sheep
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
        """The volumes are others now."""
        self._listed_until = 0.0

    # ---- load

    @contextmanager
    def looking(self) -> Iterator[None]:
        """Somebody looks inside the block, so the load is measured."""
        self._lookers += 1
        self._wanted.set()
        try:
            yield
        finally:
            self._lookers -= 1

    async def run(self) -> None:
        """Measures while somebody looks, until cancelled."""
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
        except Exception:  # what ends here would end the sheep
            logger.exception("cannot read the load statistics")
            return {}


def _rates(before: Loads, after: Loads, seconds: float) -> Rates:
    """Of all who were there both times, and have not started anew in between."""

    def grown(kind: str) -> tuple[float, float]:
        count = size = 0
        for name in before.keys() & after.keys():
            old, new = before[name].get(kind, Load()), after[name].get(kind, Load())
            if new.durations.count >= old.durations.count:
                count += new.durations.count - old.durations.count
                size += new.bytes - old.bytes
        return count / seconds, size / seconds

    return Rates(*grown("read"), *grown("write"))
