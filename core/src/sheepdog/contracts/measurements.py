"""What a sheep counts and measures of itself, for front ends that show it: a page with the load, or Prometheus.

Everything is about one sheep. What has several sheep in it (how much the cluster serves, whether a member is silent) is
for whoever reads several.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias


@dataclass(frozen=True, slots=True)
class Durations:
    """How long things took, and how many there were."""

    counts: tuple[int, ...] = ()
    """``counts[k]`` took less than 2**k microseconds and no less than half of that; the last one has all above, too."""

    seconds: float = 0.0
    """All of them together."""

    @property
    def count(self) -> int:
        """How many there were."""
        return sum(self.counts)


@dataclass(frozen=True, slots=True)
class Load:
    """Requests of one kind that clients have had answered: ``read``, ``write`` or ``discard``."""

    durations: Durations = field(default_factory=Durations)
    """From the moment in which the sheep had the whole request to that of the answer."""

    bytes: int = 0
    failed: int = 0
    """Answered with an error. They count in everything else as well."""


@dataclass(frozen=True, slots=True)
class ProtocolCounters:
    """Requests by Sheepdog's own protocol since the start, as ``dog node stat`` shows them."""

    active: int = 0
    reads: int = 0
    writes: int = 0
    others: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class RecoveryProgress:
    """As ``dog node recovery`` and ``dog cluster health`` tell it."""

    active: bool = False
    unfinished: bool = False
    """Something is missing here, even if recovery is switched off or can do no more at present."""

    disabled: bool = False
    finished: int = 0
    """Objects, of ``total``."""

    total: int = 0


@dataclass(frozen=True, slots=True)
class ScrubProgress:
    """Of the last pass, or the one that runs. Times are seconds since 1970, 0 for never."""

    running: bool = False
    started: float = 0.0
    finished: float = 0.0
    objects: int = 0
    total: int = 0
    bytes: int = 0
    found: int = 0
    """Corrupt shards, with those that were met outside of the pass."""

    repaired: int = 0
    unrepairable: int = 0


@dataclass(frozen=True, slots=True)
class DiskUse:
    """One directory for objects."""

    path: str
    size_bytes: int = 0
    free_bytes: int = 0
    failure: str = ""
    """Why it was taken out; empty while it is used."""


@dataclass(frozen=True, slots=True)
class Measurements:
    """One sheep at one moment. What counts up begins with 0 when the sheep starts, or when it is first measured."""

    node: str = ""
    """``address:port``, by which the cluster knows it."""

    version: str = ""
    time: float = 0.0
    """Of the host's clock, in seconds since 1970."""

    status: str = ""
    """``OK``, ``WAIT``, ``SHUTDOWN`` or ``KILLED``."""

    serving: bool = False
    formatted: bool = False
    epoch: int = 0
    members: int = 0
    zones: int = 0
    """In which members have disks."""

    awaited: Sequence[str] = ()
    """Members of the last epoch without whom the cluster does not go on."""

    short_volumes: int = 0
    """Volumes and snapshots that need more zones than there are."""

    loads: Mapping[str, Load] = field(default_factory=dict)
    """By kind: what clients asked for through this sheep, by whatever protocol."""

    volumes: Mapping[str, Mapping[str, Load]] = field(default_factory=dict)
    """The same by the name of the volume, with its snapshots. At most 256 have a place of their own, and one that was
    idle for ten minutes loses it when others want it; what has none is under the empty name.
    """

    protocol: Mapping[str, ProtocolCounters] = field(default_factory=dict)
    """``clients``: from clients; ``sheep``: from other sheep."""

    queues: Mapping[str, int] = field(default_factory=dict)
    """How much there is now: ``connections``; ``retries``: requests that wait to be tried again; ``limited``: requests
    that wait because their volume has a limit; ``changes`` of objects under way; ``tasks``: control requests;
    ``tasks_waiting`` for others to end; ``work``: for the worker threads.
    """

    loop_delay: Durations = field(default_factory=Durations)
    """How much too late the event loop came to something, looked at four times a second."""

    recovery: RecoveryProgress = field(default_factory=RecoveryProgress)
    scrub: ScrubProgress = field(default_factory=ScrubProgress)
    disks: Sequence[DiskUse] = ()
    driver: Mapping[str, Any] = field(default_factory=dict)  # Any: words and numbers
    """What the cluster driver says of itself; each has its own words."""

    stale: bool = False
    """Disks or cluster driver did not answer within a second: what is said of them and of ``short_volumes`` is old."""

    last_good: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """``backup`` and ``mirror``: by volume, the time of its last good state, in seconds since 1970."""


Measure: TypeAlias = Callable[[], Awaitable[Measurements]]
"""``await measure()``: what the sheep says now. It takes a second at most, however many ask at once.

Volumes, durations and the delay of the event loop are measured from the first call on. A front end that shows them
calls it when it begins to serve.
"""


async def nothing_measured() -> Measurements:
    """Where there is no sheep, as in tests."""
    return Measurements()
