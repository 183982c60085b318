"""The state of the cluster, for front ends that show it: members, disks, recovery, epochs and problems."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sheepdog.contracts.measurements import DiskUse, Load, RecoveryProgress
from sheepdog.model.attachments import Attachments
from sheepdog.model.census import Census
from sheepdog.model.health import Problem, outline


@dataclass(frozen=True, slots=True)
class MemberState:
    """A member's report about itself. A member that does not answer has only a name and a zone."""

    name: str
    """Address and port, as dog writes them."""
    zone: int
    gateway: bool = False
    """Whether it is a gateway-only node, which stores nothing."""
    answers: bool = False
    serving: bool = False
    version: str = ""
    disks: tuple[DiskUse, ...] = ()
    recovery: RecoveryProgress = field(default_factory=RecoveryProgress)
    loads: Mapping[str, Load] = field(default_factory=dict)
    """``Measurements.loads`` of that node; empty if it has not reported them."""
    label: str = ""
    """Its display name: the name of its host if that is known and unique, otherwise ``name``."""
    zone_label: str = ""
    """The host whose default zone it is in, or else the number of its zone."""


@dataclass(frozen=True, slots=True)
class AbsentNode:
    """A node that was a member and has not come back."""

    name: str
    """Address and port, as dog writes them."""
    since: float = 0.0
    """When it left, in seconds since 1970; 0 if the cluster is waiting for it after an outage."""
    label: str = ""
    """As in ``MemberState``."""


@dataclass(frozen=True, slots=True)
class JobState:
    """An unfinished job, such as a move, a drain, a backup or an import."""

    what: str
    who: str
    began: float
    """Seconds since 1970."""
    unit: str
    """``bytes``, or the name of another unit."""
    done: int
    total: int
    """0 while it is unknown."""
    id: str = ""
    """For ``Orders.cancel_job``."""
    state: str = "running"
    """``waiting``, ``running``, or ``failed`` until the cluster retries it."""
    reason: str = ""
    """Why it waits or has failed."""


@dataclass(frozen=True, slots=True)
class EpochState:
    """One epoch: a period with the same members."""

    epoch: int
    began: float
    """Seconds since 1970."""
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The cluster as this sheep saw it at ``time``."""

    time: float = 0.0
    """Seconds since 1970."""
    epoch: int = 0
    """0: the cluster is not formatted, or this sheep has not found it yet."""
    serving: bool = False
    """Whether volumes can be read and written through this node."""
    health: str = "broken"
    """``healthy``, ``degraded`` or ``broken``, as ``dog cluster health`` says."""
    problems: tuple[Problem, ...] = ()
    """The problems that ``dog cluster health`` reports, the worst first."""
    members: tuple[MemberState, ...] = ()
    """The members, ordered by address."""
    copies: str = ""
    """The default redundancy: ``3``, or ``4:2`` for an erasure code."""
    freeing: int = 0
    """The number of deleted volumes whose space has not been freed yet."""
    freed: tuple[int, int] = (0, 0)
    """(freed objects, all objects) of the volumes that are being freed now."""
    jobs: tuple[JobState, ...] = ()
    """The jobs of external programs that ``dog cluster jobs`` lists, the oldest first."""
    absent: tuple[AbsentNode, ...] = ()
    """The nodes that left during the last 256 epochs, or that the cluster waits for."""
    census: Census = field(default_factory=Census)
    """How many of the referenced objects have all their shards, without details per volume."""

    def findings(self) -> list[tuple[int, str, tuple[str, ...], str]]:
        """Each problem for display: its severity, its text, its consequences and the advice."""
        return list(outline(self.problems))


@dataclass(frozen=True, slots=True)
class VolumeSpace:
    """The space of a volume or snapshot in a thin cluster, for one copy and without parity."""

    name: str
    snap_id: int
    """0 for a working volume."""
    real_bytes: int
    """The stored blocks that it refers to, including those that it shares with other volumes and snapshots."""
    exclusive_bytes: int | None = None
    """What deleting only this volume or snapshot would free; ``None`` if that is unknown."""


class Overview:
    """Reports the state of the cluster. This base class has no cluster; core passes a working subclass."""

    async def look(self) -> ClusterState:
        """Returns the current state. It asks all members, and waits at most 5 s for the slowest.

        The first call in a large cluster may wait 12 s more for the census.

        The result is cached for a second, so frequent calls are cheap. It never raises, even without a cluster.
        """
        return ClusterState()

    async def history(self, count: int) -> Sequence[EpochState]:
        """Returns up to ``count`` epochs, the newest first; fewer if no node has the older ones."""
        return ()

    async def space(self, *, wait_s: float) -> Mapping[int, VolumeSpace]:
        """Returns the space of the volumes and snapshots by vid, without those for which it is unknown.

        The result is empty in a classic cluster. It is cached, and a call starts a new measurement when one is due.

        :param wait_s: how long to wait for that measurement, at most 10 s. After that the call returns the previous
            result, unless it is several minutes out of date. An unresponsive node adds up to 2 s.
        """
        return {}

    def attachments(self, name: str) -> Attachments | None:
        """Returns the attachments of a working volume, or ``None`` if it is unrestricted.

        It asks no other node, so a call for each listed volume is cheap.
        """
        return None
