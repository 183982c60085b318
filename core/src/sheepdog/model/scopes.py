"""The part of a cluster that a restricted caller of the management API may see and change."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from sheepdog.errors import ProtocolError
from sheepdog.model.arguments import listed
from sheepdog.model.labels import LABELS_MAX, matches
from sheepdog.model.rates import PER_SECOND_MAX
from sheepdog.model.settings import NAME_BYTES_MAX

NAMES_MAX = 10_000
CHOICES_MAX = 32


@dataclass(frozen=True, slots=True)
class Scope:
    """The volumes that meet all conditions, with their snapshots. The default is the whole cluster.

    :param prefix: the name begins with it.
    :param labels: the volume has them. New volumes get them, and the caller cannot change them.
    :param names: the name is one of these; ``None`` for any.
    :param quota_bytes: limits the sizes of the volumes and snapshots that tenants have made in it, with those in the
        trash; ``None`` for no limit.
    :param iops_max: new volumes get this limit, and the caller cannot raise it; 0 for none.
    :param bandwidth_max: likewise, in bytes per second.
    :param redundancies: those that new volumes may have, such as ``3`` or ``4:2``; empty for any.
    :param disk_classes: likewise; ``any`` stands for no class.
    """

    prefix: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    names: frozenset[str] | None = None
    quota_bytes: int | None = None
    iops_max: int = 0
    bandwidth_max: int = 0
    redundancies: tuple[str, ...] = ()
    disk_classes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.names is not None:
            object.__setattr__(self, "names", frozenset(listed(self.names)))
        object.__setattr__(self, "redundancies", tuple(listed(self.redundancies)))
        object.__setattr__(self, "disk_classes", tuple(listed(self.disk_classes)))

    @property
    def restricted(self) -> bool:
        """Whether it is less than the whole cluster."""
        return self != _WHOLE

    def allows_name(self, name: str) -> bool:
        """Whether a volume of that name can be in the scope."""
        return name.startswith(self.prefix) and (self.names is None or name in self.names)

    def contains(self, name: str, labels: Mapping[str, str]) -> bool:
        """Whether the volume with that name and these labels is in the scope."""
        return self.allows_name(name) and matches(labels, self.labels)

    def is_within(self, other: Scope) -> bool:
        """Whether every volume that can be in this scope is in the other one too."""
        named = other.names is None or (self.names is not None and self.names <= other.names)
        return named and self.prefix.startswith(other.prefix) and matches(self.labels, other.labels)

    @property
    def key(self) -> str:
        """A text that is equal for scopes that select volumes by the same conditions."""
        names = None if self.names is None else sorted(self.names)
        return json.dumps([self.prefix, dict(self.labels), names], sort_keys=True, separators=(",", ":"))

    @classmethod
    def from_key(cls, key: str) -> Scope:
        """The scope with those conditions, and without limits."""
        prefix, labels, names = json.loads(key)
        return cls(str(prefix), {name: str(value) for name, value in dict(labels).items()}, names)

    def pack(self) -> list[Any]:  # Any: what CBOR carries
        """Returns the form for a management command. A node that could not enforce all of it refuses it."""
        names = None if self.names is None else sorted(map(encode_text, self.names))
        terms = [self.iops_max, self.bandwidth_max, list(self.redundancies), list(self.disk_classes)]
        return [encode_text(self.prefix), dict(self.labels), names, self.quota_bytes, *(terms if any(terms) else ())]

    @classmethod
    def unpack(cls, value: object) -> Scope:
        """Reverses ``pack``. ``None`` is the whole cluster.

        :raises ProtocolError: the value is not a scope.
        """
        match [*value, 0, 0, [], []] if isinstance(value, list) and len(value) == 4 else value:
            case None:
                return _WHOLE
            case [
                bytes(prefix), dict(labels), list() | None as names, int() | None as quota,
                int(iops), int(bandwidth), list(redundancies), list(classes),
            ] if (
                len(prefix) <= NAME_BYTES_MAX and len(labels) <= LABELS_MAX and len(names or ()) <= NAMES_MAX
                and max(len(redundancies), len(classes)) <= CHOICES_MAX
                and min(iops, bandwidth) >= 0 and max(iops, bandwidth) <= PER_SECOND_MAX
                and all(isinstance(name, bytes) for name in names or ())
                and all(isinstance(text, str) for text in (*labels, *labels.values(), *redundancies, *classes))
            ):  # fmt: skip
                chosen = None if names is None else frozenset(map(_decoded, names))
                return cls(
                    _decoded(prefix), labels, chosen, quota, iops, bandwidth, tuple(redundancies), tuple(classes)
                )
        raise ProtocolError("the scope of the command is not valid")


_WHOLE = Scope()


def encode_text(name: str) -> bytes:
    """The bytes of a name or path that need not be UTF-8. Unlike ``encode_name``, it has no limits."""
    return name.encode("utf-8", "surrogateescape")


def _decoded(name: bytes) -> str:
    return name.decode("utf-8", "surrogateescape")
