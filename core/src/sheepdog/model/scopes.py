"""The part of a cluster that a restricted caller of the management API may see and change."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from sheepdog.errors import ProtocolError
from sheepdog.model.labels import matches


@dataclass(frozen=True, slots=True)
class Scope:
    """The volumes that meet all conditions, with their snapshots (since API 1.2). The default is the whole cluster.

    :param prefix: the name begins with it.
    :param labels: the volume has them. New volumes get them, and the caller cannot change them.
    :param names: the name is one of these; ``None`` for any.
    :param quota_bytes: the limit of the sizes of all volumes and snapshots together; ``None`` for no limit.
    """

    prefix: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    names: frozenset[str] | None = None
    quota_bytes: int | None = None

    @property
    def restricted(self) -> bool:
        """Whether it is less than the whole cluster."""
        return self != Scope()

    def allows_name(self, name: str) -> bool:
        """Whether a volume of that name can be in the scope."""
        return name.startswith(self.prefix) and (self.names is None or name in self.names)

    def contains(self, name: str, labels: Mapping[str, str]) -> bool:
        """Whether the volume with that name and these labels is in the scope."""
        return self.allows_name(name) and matches(labels, self.labels)

    def pack(self) -> list[Any]:  # Any: what CBOR carries
        """Returns the form for a management command."""
        names = None if self.names is None else sorted(map(_encoded, self.names))
        return [_encoded(self.prefix), dict(self.labels), names, self.quota_bytes]

    @classmethod
    def unpack(cls, value: object) -> Scope:
        """Reverses ``pack``. ``None`` is the whole cluster.

        :raises ProtocolError: the value is not a scope.
        """
        match value:
            case None:
                return cls()
            case [bytes(prefix), dict(labels), list() | None as names, int() | None as quota] if all(
                isinstance(name, bytes) for name in names or ()
            ):
                return cls(_decoded(prefix), labels, None if names is None else frozenset(map(_decoded, names)), quota)
        raise ProtocolError(f"{value!r:.100} is not a valid scope")


def _encoded(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


def _decoded(name: bytes) -> str:
    return name.decode("utf-8", "surrogateescape")
