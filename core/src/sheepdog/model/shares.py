"""The share of a tenant: how much it may use of the resources of the cluster (docs/tenants.md#the-share)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from sheepdog.errors import InvalidParameters

VOLUMES, SNAPSHOTS, JOBS, IDS, ROWS, BYTES = "volumes", "snapshots", "jobs", "ids", "rows", "bytes"
DEFAULTS = {VOLUMES: 5_000, SNAPSHOTS: 25_000, JOBS: 100, IDS: 1_000_000, ROWS: 100_000, BYTES: 4 << 20}
WORDS = {
    VOLUMES: "volumes",
    SNAPSHOTS: "snapshots",
    JOBS: "running jobs",
    IDS: "volume ids",
    ROWS: "rows of settings",
    BYTES: "bytes of settings",
}
LIMIT_MAX = 1 << 40
WARNING_PERCENT = 80


@dataclass(frozen=True, slots=True)
class Share:
    """A tenant's use of one resource that all callers share."""

    held: int
    """How many it has now. For volume ids, how many it has ever taken."""
    limit: int
    """How many it may have."""


def is_nearly_used(held: int, limit: int) -> bool:
    """Whether health warns."""
    return held > 0 and 100 * held >= WARNING_PERCENT * limit


def checked_share(limits: Mapping[str, int]) -> dict[str, int]:
    """The limits that replace defaults in a token.

    :raises InvalidParameters: a key or a number is invalid.
    """
    for key, limit in limits.items():
        if key not in DEFAULTS:
            raise InvalidParameters(f"{key!r:.40} is not part of a share: use {', '.join(DEFAULTS)}")
        if type(limit) is not int or not 0 <= limit <= LIMIT_MAX:
            raise InvalidParameters(f"the share of {WORDS[key]} is a number from 0 to {LIMIT_MAX}")
    return dict(limits)
