"""What the management API returns, and how a caller names a volume or snapshot.

Names and tags are text. Bytes that are not UTF-8 appear as surrogate escapes. Sizes are those that a guest sees, and
times are seconds since 1970.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Generic, Literal, TypeAlias, TypeVar

from sheepdog.model import labels
from sheepdog.model.attachments import Attachments
from sheepdog.model.census import ObjectCounts
from sheepdog.model.rates import Rate, unpack_rate
from sheepdog.model.retention import Retention
from sheepdog.model.settings import ATTACHED, CACHE, DETAILS, IDENTITY, INCOMPLETE, LABELS, LIMIT, WRITE_BACK
from sheepdog.toolkit.volume_info import decode_name

T = TypeVar("T")
Fields: TypeAlias = dict[str, Any]  # Any: what CBOR carries
State: TypeAlias = Literal["available", "incomplete", "unavailable"]


@dataclass(frozen=True, slots=True)
class ById:
    """Names a volume or snapshot by its stable id."""

    id: str


@dataclass(frozen=True, slots=True)
class Volume:
    """A working volume."""

    id: str
    """Stays the same through snapshots, rollbacks and renames. No other volume ever gets it."""
    name: str
    state: State
    """``incomplete`` while a restore, import or mirror fills it. ``unavailable`` while no node with its inode is
    present; its sizes are 0 then."""
    reason: str
    """Why it is incomplete; otherwise empty."""
    size_bytes: int
    object_bytes: int
    redundancy: str
    """``3`` for three replicas, ``4:2`` for an erasure code."""
    encrypted: bool
    key_missing: bool
    """Whether it is encrypted, and the node that answered has no key for it."""
    hyper: bool
    vid: int
    """The number that the classic protocol uses. Each snapshot and rollback changes it."""
    parent_vid: int
    """The vid of the snapshot that it continues; 0 for none."""
    next_snapshot: int
    """The number that its next snapshot gets."""
    since: float
    """When it was created, or when its newest snapshot was taken."""
    allocated_bytes: int | None
    """The size of its own objects, without redundancy; ``None`` if they were not counted."""
    shared_bytes: int | None
    """The size of the objects that it shares with its ancestors. If both are 0, it holds no data."""
    labels: dict[str, str]
    limits: Rate
    write_back: bool
    attachments: Attachments | None
    """``None`` if every host may write to it."""
    disk_class: str = ""
    """The class of the disks that store its data, or that it is moving to; empty for any disk."""
    warning: str = ""
    """Why it cannot be written with the present zones; empty if it can."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot. It can outlive its volume, and a clone can outlive it."""

    id: str
    """Stays the same through renames. No other snapshot ever gets it."""
    volume: str
    """The name of its volume."""
    tag: str
    number: int
    """Counts the snapshots of one name from 1."""
    state: State
    size_bytes: int
    object_bytes: int
    redundancy: str
    encrypted: bool
    key_missing: bool
    vid: int
    parent_vid: int
    taken: float
    allocated_bytes: int | None
    shared_bytes: int | None
    next_vid: int = field(default=0, compare=False)
    """The new vid of the working volume. Only the call that has taken the snapshot knows it; otherwise it is 0."""
    disk_class: str = ""
    volume_id: str = field(default="", compare=False)
    """The id of the volume that has its name now. Empty if there is none, or the node cannot tell."""


VolumeRef: TypeAlias = str | ById | Volume
"""A volume by its name, by its id, or by a record, which counts as its id."""
SnapshotRef: TypeAlias = tuple[str, str | int] | ById | Snapshot
"""A snapshot by the name of its volume with its tag or number, by its id, or by a record, which counts as its id."""


@dataclass(frozen=True, slots=True)
class Page(Generic[T]):
    """A part of a list."""

    items: list[T]
    next: str | None
    """Pass it as ``after`` to get the next page; ``None`` on the last page."""


@dataclass(frozen=True, slots=True)
class Job:
    """Long work in the cluster. ``get_job`` returns its present state, and ``wait`` waits for its end."""

    id: str
    what: str
    finished: bool
    done: int = 0
    total: int = 0
    """0 while it is unknown."""
    unit: str = "objects"
    who: str = ""
    began: float = 0.0
    """0 if it is unknown."""
    state: str = ""
    """``waiting``, ``running``, ``done``, ``failed`` or ``cancelled``. The cluster retries its own work after a
    failure, so such a job is not ``finished``."""
    reason: str = ""
    """Why it waits, has failed or was cancelled."""

    def __post_init__(self) -> None:
        if not self.state:
            object.__setattr__(self, "state", "done" if self.finished else "running")


@dataclass(frozen=True, slots=True)
class Rollback:
    """The result of a rollback."""

    vid: int
    """The new vid of the volume."""
    old_passphrases: bool
    """Whether the volume is encrypted and now opens with the passphrases that it had at the time of the snapshot."""
    job: Job
    """Frees what was written after the snapshot."""


@dataclass(frozen=True, slots=True)
class Extent:
    """Bytes that may differ between two snapshots. With ``zero``, they read as zeros in the newer one."""

    offset: int
    length: int
    zero: bool


@dataclass(frozen=True, slots=True)
class Usage:
    """Where volumes are in use."""

    hosts: dict[int, list[str]]
    """By vid, the hosts on which a client has the volume open or locked. Unused volumes are left out."""
    silent: list[str]
    """The members that did not report their clients, so that ``hosts`` may be incomplete."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """Snapshots that the cluster takes, or a command that it runs."""

    name: str
    """For snapshots, the name of the volume, a pattern of names, or ``--label`` with the labels."""
    kind: Literal["snapshots", "command"]
    every: str
    """``hourly``, ``daily``, ``weekly``, ``monthly``, ``yearly``, or a number of seconds."""
    command: str
    labels: dict[str, str]
    keep: Retention
    together: bool
    skip_missed: bool
    last: float
    """When the last successful run was due; 0 if there was none."""
    next: float
    error: str
    """Why the last run failed; empty if it did not."""
    ended: float
    """When the last run ended."""
    by_tenant: bool = False
    """Whether a caller with a restricted scope has made it."""


@dataclass(frozen=True, slots=True)
class Disk:
    """A directory in which a node stores objects."""

    path: str
    size_bytes: int
    free_bytes: int
    failure: str
    """Why it is out of use; empty if it works."""


@dataclass(frozen=True, slots=True)
class Node:
    """A member of the cluster, or a former member that has not come back."""

    name: str
    """Its address and port."""
    state: Literal["serving", "waiting", "silent", "absent"]
    zone: int | None
    """``None`` if it is absent."""
    gateway: bool
    version: str
    disks: list[Disk]
    recovering: bool
    absent_since: float
    """0 if it is a member, or if the cluster waits for it after an outage."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One result of a health check."""

    severity: int
    """0 for a notice, 1 if the cluster is degraded, 2 if it is broken."""
    about: str
    """One word for programs, such as ``disk``."""
    text: str
    advice: str


@dataclass(frozen=True, slots=True)
class Health:
    """The state of the cluster, as ``dog cluster health`` judges it."""

    state: Literal["healthy", "degraded", "broken"]
    problems: list[Finding]
    """The worst first."""
    serving: bool
    """Whether volumes can be used through the node that answered."""
    epoch: int
    redundancy: str
    """The default for new volumes; empty before the cluster is formatted."""
    size_bytes: int
    """The size of all working disks, before redundancy."""
    free_bytes: int
    objects: ObjectCounts | None = None
    """The census of the objects that volumes and snapshots refer to; ``None`` if there is none at present."""


@dataclass(frozen=True, slots=True)
class SavedState:
    """The newest state of a volume that is safe elsewhere."""

    time: float
    """When the volume was in that state, by the clock of the program that saved it."""
    where: str


@dataclass(frozen=True, slots=True)
class VolumeDetails:
    """All that the cluster knows about one volume."""

    volume: Volume
    """Its ``redundancy`` is the declared one, which new writes get."""
    real_bytes: int | None
    """The stored blocks that it refers to, for one copy; ``None`` in a classic cluster, and while it is unknown."""
    exclusive_bytes: int | None
    """What deleting it would free, without its snapshots."""
    objects: ObjectCounts | None
    """The census of the objects that it refers to; ``None`` if there is none at present."""
    redundancies: dict[str, int]
    """How many of those objects really have each redundancy."""
    parent: str | None
    """The volume that it was cloned from. If that snapshot is gone, the nearest one above it that still exists."""
    parent_snapshot: int | None
    """The number of that snapshot."""
    snapshots: list[Snapshot]
    jobs: list[Job]
    backup: SavedState | None
    mirror: SavedState | None


def _stored(row: Fields) -> Fields:
    """The fields that volumes and snapshots have in common."""
    return {
        "size_bytes": row["size"], "object_bytes": row["object"], "redundancy": row["redundancy"],
        "encrypted": row["encrypted"], "key_missing": row["locked"], "vid": row["vid"], "parent_vid": row["parent"],
        "allocated_bytes": row["own"], "shared_bytes": row["shared"], "disk_class": row.get("class", ""),
    }  # fmt: skip


def volume_of(row: Fields) -> Volume:
    """The volume in an answer of the sheep."""
    settings = row["settings"]
    return Volume(
        id=settings[IDENTITY],
        name=decode_name(row["name"]),
        state="unavailable" if row["unavailable"] else "incomplete" if INCOMPLETE in settings else "available",
        reason=settings.get(INCOMPLETE, "").partition(DETAILS)[0],
        hyper=row["hyper"],
        next_snapshot=row["number"],
        since=row["since"],
        labels=labels.unpack(settings.get(LABELS)),
        limits=unpack_rate(settings.get(LIMIT)),
        write_back=settings.get(CACHE) == WRITE_BACK,
        attachments=Attachments.unpack(settings[ATTACHED]) if ATTACHED in settings else None,
        warning=row.get("warning", ""),
        **_stored(row),
    )


def snapshot_of(row: Fields) -> Snapshot:
    """The snapshot in an answer of the sheep."""
    return Snapshot(
        id=row["identity"],
        volume=decode_name(row["name"]),
        tag=decode_name(row["tag"]),
        number=row["number"],
        state="unavailable" if row["unavailable"] else "available",
        taken=row["since"],
        next_vid=row.get("successor", 0),
        volume_id=row.get("volume", ""),
        **_stored(row),
    )
