"""The metadata that accompanies copies of a volume: what a tenant has created, and what the operator has set."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, replace

from sheepdog.errors import ProtocolError
from sheepdog.model.rates import Rate

OWNERSHIP = "ownership"  # its key among the settings in a backup


def is_made_by_tenant(tenant_bytes: str | None) -> bool:
    """Whether a volume with this setting ``TENANT_BYTES`` was created by a tenant, so that all its bytes count."""
    return (tenant_bytes or "").startswith("0 ")


@dataclass(frozen=True, slots=True)
class Ownership:
    """The part of a volume that a tenant has made, as backups and mirrors carry it.

    :param low: with ``high``, the sizes between which its bytes count against a quota; ``None`` if none do.
    :param labels: the text of its setting ``TENANT_LABELS``, as ``cache`` is that of ``TENANT_CACHE``.
    :param tags: of the snapshots that a tenant has taken.
    """

    low: int | None = None
    high: int = 0
    labels: str = ""
    cache: str = ""
    tags: list[str] = field(default_factory=list)

    def pack(self) -> str:
        """Returns the text for a backup."""
        return json.dumps(asdict(self))

    @classmethod
    def unpack(cls, text: str) -> Ownership:
        """Parses the text from a backup, and ignores the fields of later releases.

        :raises ProtocolError: the text is invalid.
        """
        try:
            fields = json.loads(text)
            low = None if fields["low"] is None else int(fields["low"])
            tags = [str(tag) for tag in fields["tags"]]
            return cls(low, int(fields["high"]), str(fields["labels"]), str(fields["cache"]), tags)
        except (ValueError, TypeError, KeyError):
            raise ProtocolError(f"{text[:100]!r} is not a valid record of ownership") from None


@dataclass(frozen=True, slots=True)
class Restrictions:
    """What the operator has set on a volume, and what therefore binds the clones of its snapshots.

    :param write_through: the operator has switched a tenant's write-back caching off.
    """

    limit: Rate = field(default_factory=Rate)
    write_through: bool = False

    def __bool__(self) -> bool:
        return bool(self.limit or self.write_through)

    def joined(self, other: Restrictions) -> Restrictions:
        """The stricter of both in each respect."""
        return Restrictions(lower_rate(self.limit, other.limit), self.write_through or other.write_through)

    def pack(self, volume: str) -> str:
        """The text of the setting ``TENANT_RESTRICTED``, for a snapshot of the volume with that id."""
        return json.dumps([volume, self.limit.iops, self.limit.bandwidth, self.limit.burst_s, self.write_through])

    @classmethod
    def unpack(cls, text: str | None) -> tuple[str, Restrictions]:
        """Reverses ``pack``. Without a text there is no id and no restriction."""
        if text is None:
            return "", cls()
        volume, iops, bandwidth, burst_s, write_through, *_ = json.loads(text)
        return volume, cls(Rate(iops, bandwidth, burst_s), write_through)


def lower_rate(one: Rate, other: Rate) -> Rate:
    """The limit that satisfies both limits."""
    if not (one and other):
        return one or other
    return replace(
        one,
        iops=min(filter(None, (one.iops, other.iops)), default=0),
        bandwidth=min(filter(None, (one.bandwidth, other.bandwidth)), default=0),
        burst_s=min(one.burst_s, other.burst_s),
    )
