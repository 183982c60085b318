"""The features that a cluster may use only if all its members know them (docs/upgrade.md).

A change needs a feature if a node of the previous release would misread or ignore it in a way that endangers data. To
add one, name it in ``Feature`` and ``await features.require(feature)`` before the first use. Those of ``ALWAYS_ON``
need no such call.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

from sheepdog.errors import ProtocolError
from sheepdog.model.health import Member


class Feature(StrEnum):
    """The names are stored and exchanged, so they never change."""

    ATTACHMENTS = "attachments"
    CLASS_VACANCIES = "class-vacancies"
    DISK_CLASSES = "disk-classes"
    DRAIN = "drain"
    METADATA = "metadata"
    RECODING = "recoding"
    SHARES = "shares"
    SPENT_IDS = "spent-ids"
    STRIPE_UNITS = "stripe-units"
    TENANTS = "tenants"
    THIN = "thin"
    TRASH = "trash"
    VACANCIES = "vacancies"


KNOWN = frozenset(map(str, Feature))
"""The features of this release."""
ALWAYS_ON = frozenset({
    "attachments", "class-vacancies", "disk-classes", "drain", "metadata", "recoding", "shares", "spent-ids",
    "stripe-units", "tenants", "thin", "trash", "vacancies",
})  # fmt: skip
"""The features of release 1.5. Every member must know them, and a joiner switches them on in its cluster."""


def listed(names: Iterable[str]) -> str:
    """The names for a message."""
    return ", ".join(sorted(names))


def unpack_names(value: Any) -> frozenset[str]:  # Any: what CBOR carries
    """:raises ProtocolError: it is not a list of names."""
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise ProtocolError("a list of features is malformed")
    return frozenset(value)


class FeatureSet(NamedTuple):
    """The features of one cluster. Both sets only grow, so the union of what any nodes remember is right.

    :param on: every member must know these.
    :param allowed: those of the release that has formatted the cluster.
    """

    on: frozenset[str] = ALWAYS_ON
    allowed: frozenset[str] = frozenset()

    def merged(self, other: FeatureSet) -> FeatureSet:
        """The union of both."""
        return FeatureSet(self.on | other.on, self.allowed | other.allowed)

    def with_always_on(self) -> FeatureSet:
        """These features, and those that a stored cluster may still lack."""
        return self._replace(on=self.on | ALWAYS_ON)

    def pack(self) -> list[list[str]]:
        """For CBOR and JSON."""
        return [sorted(self.on), sorted(self.allowed)]

    @classmethod
    def unpack(cls, value: Any) -> FeatureSet:  # Any: what CBOR carries
        """Reads what ``pack`` made. ``None`` gives the default.

        :raises ProtocolError: it is something else.
        """
        match value:
            case None:
                return cls()
            case [on, allowed, *_]:
                return cls(unpack_names(on), unpack_names(allowed))
        raise ProtocolError("the features of a cluster are malformed")


@dataclass(frozen=True, slots=True)
class NodeVersion:
    """The release that a member runs.

    :param version: empty if it does not answer, or is too old to report it.
    :param features: those that its release knows; ``None`` if it does not answer.
    """

    name: str
    version: str
    features: tuple[str, ...] | None


def node_version(member: Member) -> NodeVersion:
    """What a member has said about its release in its health report."""
    if member.health is None:
        return NodeVersion(member.name, "", None)
    return NodeVersion(member.name, str(member.health.get("version", "")), tuple(member.health.get("knows", ())))


@dataclass(frozen=True, slots=True)
class Versions:
    """The state of an upgrade.

    :param on: the features that are switched on. A release that lacks one of them cannot join.
    :param ready: those that are off, and that all members know.
    :param waiting: those that are off, and that only some members know.
    :param can_go_back: no newer feature is on, so every node can still return to release 1.5.
    """

    nodes: tuple[NodeVersion, ...]
    on: tuple[str, ...]
    ready: tuple[str, ...]
    waiting: tuple[str, ...]
    can_go_back: bool

    @classmethod
    def of(cls, nodes: Iterable[NodeVersion], on: frozenset[str]) -> Versions:
        """Compares what the members know with the features that are on."""
        nodes = tuple(nodes)
        known = [frozenset(node.features or ()) for node in nodes]
        some = frozenset[str]().union(*known) - on
        ready = some.intersection(*known)
        return cls(nodes, tuple(sorted(on)), tuple(sorted(ready)), tuple(sorted(some - ready)), on <= ALWAYS_ON)

    @classmethod
    def unpack(cls, packed: Mapping[str, Any]) -> Versions:  # Any: what CBOR carries
        """Reads what ``dataclasses.asdict`` made."""
        nodes = (
            NodeVersion(one["name"], one["version"], None if one["features"] is None else tuple(one["features"]))
            for one in packed["nodes"]
        )
        return cls.of(nodes, frozenset(packed["on"]))
