"""The result of a census: how many of the objects that volumes refer to have all their shards (docs/census.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Literal

from sheepdog.model.hosts import from_fields
from sheepdog.model.policy import data_shards, redundancy_text

CENSUS_PAGE_VOLUMES = 400  # in one answer
NAMED_MAX = 5  # volumes in one sentence


@dataclass(frozen=True, slots=True)
class ObjectCounts:
    """Objects by their condition. Each object counts in exactly one field."""

    complete: int = 0
    """All their replicas or shards are on the nodes where they belong."""
    misplaced: int = 0
    """All their replicas or shards exist, but some have yet to reach their nodes."""
    degraded: int = 0
    """They can be read, but have fewer replicas or shards than their redundancy asks for."""
    unreadable: int = 0
    """The members have too few current replicas or shards to read them."""

    @property
    def total(self) -> int:
        """The number of all these objects."""
        return self.complete + self.misplaced + self.degraded + self.unreadable

    def __add__(self, other: ObjectCounts) -> ObjectCounts:
        return ObjectCounts(
            self.complete + other.complete,
            self.misplaced + other.misplaced,
            self.degraded + other.degraded,
            self.unreadable + other.unreadable,
        )


@dataclass(frozen=True, slots=True)
class VolumeCensus:
    """The objects that one volume or snapshot refers to, including its inode and those that it shares."""

    vid: int
    name: str
    """For a volume in the trash, the name that it had."""
    snapshot: int
    """The number of the snapshot; 0 for a volume."""
    trashed: bool
    objects: ObjectCounts
    redundancies: Mapping[str, int]
    """How many of the objects have each redundancy, such as ``3`` or ``4:2``."""

    @property
    def label(self) -> str:
        """Its name for messages."""
        name = self.name or f"vid {self.vid:x}"
        return f"{name} (in the trash)" if self.trashed else f"{name}@{self.snapshot}" if self.snapshot else name


@dataclass(frozen=True, slots=True)
class Affected:
    """The volumes and snapshots that a finding affects."""

    count: int = 0
    labels: Sequence[str] = ()
    """The first five of them, with the volumes before the snapshots."""

    def __str__(self) -> str:
        more = self.count - len(self.labels)
        return ", ".join(self.labels) + (f" and {more} more" if more else "")


@dataclass(frozen=True, slots=True)
class RedundancyInUse:
    """A redundancy that referenced objects have, in one disk class."""

    shards: int
    """The number of replicas or shards, and so of the zones that it needs."""
    policy: int
    """The erasure policy byte; 0 for replicas."""
    disk_class: str = ""
    volumes: Affected = Affected()

    @property
    def shards_to_read(self) -> int:
        """The number of replicas or shards that suffice to read an object."""
        return data_shards(self.policy)

    @property
    def redundancy(self) -> str:
        """``3`` for three replicas, ``4:2`` for an erasure code."""
        return redundancy_text(self.shards, self.policy)


@dataclass(frozen=True, slots=True)
class Census:
    """What the members store, compared with what the volumes and snapshots refer to."""

    state: Literal["counted", "counting"] = "counting"
    """The other fields are valid only with ``counted``."""
    reason: str = ""
    """Why there is no count."""
    epoch: int = 0
    objects: ObjectCounts = ObjectCounts()
    """The counts for the whole cluster. An object that several volumes share counts once."""
    affected: Mapping[str, Affected] = field(default_factory=dict)
    """By ``misplaced``, ``degraded`` and ``unreadable``, the volumes and snapshots that have such objects."""
    redundancies: Sequence[RedundancyInUse] = ()
    widths: Mapping[int, int] = field(default_factory=dict)
    """By a number of zones, how many volumes and snapshots need that many."""
    silent: Sequence[str] = ()
    """The members that did not answer. Their shards are not counted."""
    volumes: Sequence[VolumeCensus] = ()
    """The volumes and snapshots that the caller asked for, ordered by vid."""

    @property
    def counted(self) -> bool:
        """Whether there is a count."""
        return self.state == "counted"

    def pack(self) -> dict[str, Any]:  # Any: what CBOR carries
        """The fields of a message. Names travel as bytes, because they need not be UTF-8."""
        packed: dict[str, Any] = _convert(asdict(self), str, lambda text: text.encode("utf-8", "surrogateescape"))
        return packed

    @classmethod
    def unpack(cls, packed: Mapping[str, Any]) -> Census:  # Any: as above
        """Reads what ``pack`` made, and skips the fields of later releases."""
        fields = _convert(dict(packed), bytes, lambda data: data.decode("utf-8", "surrogateescape"))

        def affected(one: Mapping[str, Any]) -> Affected:  # Any: as above
            return Affected(one["count"], tuple(one["labels"]))

        return replace(
            from_fields(cls, fields),
            objects=from_fields(ObjectCounts, fields["objects"]),
            affected={word: affected(one) for word, one in fields["affected"].items()},
            redundancies=tuple(
                from_fields(RedundancyInUse, one | {"volumes": affected(one["volumes"])})
                for one in fields["redundancies"]
            ),
            silent=tuple(fields["silent"]),
            volumes=tuple(
                from_fields(VolumeCensus, one | {"objects": from_fields(ObjectCounts, one["objects"])})
                for one in fields["volumes"]
            ),
        )


def _convert(value: Any, kind: type, change: Any) -> Any:  # Any: nested maps and lists; a function of that kind
    if isinstance(value, dict):
        return {key: _convert(one, kind, change) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_convert(one, kind, change) for one in value]
    return change(value) if isinstance(value, kind) else value
