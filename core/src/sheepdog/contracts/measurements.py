"""The metrics of a node, for front ends that show them on a web page or export them to Prometheus.

All metrics describe a single node. The reader combines those of several nodes, for example to get the load of the
cluster or to find a member that does not answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias


@dataclass(frozen=True, slots=True)
class Durations:
    """A histogram of durations."""

    counts: tuple[int, ...] = ()
    """``counts[k]`` counts durations from 2**(k-1) up to 2**k microseconds. The last bucket includes longer ones."""

    seconds: float = 0.0
    """The sum of all durations."""

    @property
    def count(self) -> int:
        """The number of durations."""
        return sum(self.counts)


@dataclass(frozen=True, slots=True)
class Load:
    """The completed client requests of one kind: ``read``, ``write`` or ``discard``."""

    durations: Durations = field(default_factory=Durations)
    """The time from receiving the whole request to sending the response."""

    bytes: int = 0
    failed: int = 0
    """The requests that failed. The other fields include them."""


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
    """The progress that ``dog node recovery`` and ``dog cluster health`` show."""

    active: bool = False
    unfinished: bool = False
    """Whether this node lacks objects, even if recovery is disabled or cannot proceed."""

    disabled: bool = False
    finished: int = 0
    """The recovered objects, out of ``total``."""

    total: int = 0


@dataclass(frozen=True, slots=True)
class ScrubProgress:
    """The progress of the current or last scrub. Times are seconds since 1970, or 0 for never."""

    running: bool = False
    started: float = 0.0
    finished: float = 0.0
    objects: int = 0
    total: int = 0
    bytes: int = 0
    found: int = 0
    """The number of corrupt shards, including those that were found outside the scrub."""

    repaired: int = 0
    unrepairable: int = 0


@dataclass(frozen=True, slots=True)
class DiskUse:
    """One directory for objects."""

    path: str
    size_bytes: int = 0
    free_bytes: int = 0
    failure: str = ""
    """Why the disk was removed; empty while it is in use."""
    hardware: str = ""
    """Its device, model and serial number, as far as they are known. Only ``Overview`` sets it."""


@dataclass(frozen=True, slots=True)
class Measurements:
    """The metrics of one node at one moment. Counters start at 0 when the node starts or is first measured."""

    node: str = ""
    """The node's ``address:port``."""

    version: str = ""
    time: float = 0.0
    """The host's time, in seconds since 1970."""

    status: str = ""
    """``OK``, ``WAIT``, ``SHUTDOWN`` or ``KILLED``."""

    serving: bool = False
    formatted: bool = False
    epoch: int = 0
    members: int = 0
    zones: int = 0
    """The number of zones with storage."""

    awaited: Sequence[str] = ()
    """The members of the last epoch for which the cluster is waiting."""

    short_volumes: int = 0
    """Volumes and snapshots that need more zones than there are."""

    loads: Mapping[str, Load] = field(default_factory=dict)
    """The client requests through this node by kind, over all protocols."""

    volumes: Mapping[str, Mapping[str, Load]] = field(default_factory=dict)
    """The same by volume name, including its snapshots.

    At most 256 volumes are tracked, and one that was idle for ten minutes may be evicted. The rest is counted under the
    empty name.
    """

    protocol: Mapping[str, ProtocolCounters] = field(default_factory=dict)
    """Request counters: ``clients`` for those from clients, and ``sheep`` for those from other nodes."""

    queues: Mapping[str, int] = field(default_factory=dict)
    """Current queue lengths.

    The keys are ``connections``, ``retries`` (requests waiting to be retried), ``limited`` (requests held by a volume's
    limit), ``changes`` (object changes in flight), ``tasks`` and ``tasks_waiting`` (running and queued control
    requests), and ``work`` (jobs for worker threads).
    """

    loop_delay: Durations = field(default_factory=Durations)
    """The lag of the event loop, sampled four times a second."""

    recovery: RecoveryProgress = field(default_factory=RecoveryProgress)
    scrub: ScrubProgress = field(default_factory=ScrubProgress)
    disks: Sequence[DiskUse] = ()
    driver: Mapping[str, Any] = field(default_factory=dict)  # Any: words and numbers
    """The status of the cluster driver. The keys depend on the driver."""

    stale: bool = False
    """Whether the disks or the driver took over a second to answer. Their data and ``short_volumes`` are then old."""

    last_good: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """``backup`` and ``mirror``: by volume, the time of its last good state, in seconds since 1970."""

    slow: Mapping[str, float] = field(default_factory=dict)
    """The nodes that answer this one much more slowly than the others do, with their latency in seconds."""


Measure: TypeAlias = Callable[[], Awaitable[Measurements]]
"""``await measure()`` returns the node's current metrics, within a second even under concurrent calls.

Volumes, durations and the lag of the event loop are measured from the first call on, so a front end that shows them
calls it when it starts.
"""


async def nothing_measured() -> Measurements:
    """Returns empty metrics. It is the default where there is no node, as in tests."""
    return Measurements()
