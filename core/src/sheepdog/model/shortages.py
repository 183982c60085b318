"""What ``dog cluster health`` says about the resources that a node needs to store the next epoch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from sheepdog.model.sizes import format_size

DESCRIPTORS, INODES, BYTES = "descriptors", "inodes", "bytes"

# A resource is short if less than both of these is left: a share of all, and an amount.
_LEAST = {DESCRIPTORS: (0.25, 8192), INODES: (0.1, 10_000), BYTES: (0.1, 256 << 20)}


class Shortage(NamedTuple):
    """How much is left of one resource. ``path`` is on its file system, if it has one."""

    kind: str
    path: str
    left: int
    total: int

    @property
    def is_urgent(self) -> bool:
        """Whether health should warn."""
        share, amount = _LEAST[self.kind]
        return self.left < min(share * self.total, amount)


def shortage_findings(answers: Mapping[str, Mapping[str, Any]]) -> Iterator[tuple[str, str]]:  # Any: as HEALTH says
    """The finding and the advice for each shortage that a node reports."""
    for node, health in answers.items():
        for kind, path, left, total in health.get("shortages", ()):
            if kind == DESCRIPTORS:
                advice = (
                    "close idle clients, or raise LimitNOFILE of the service; it refuses connections near the limit"
                )
                yield f"{node} has {left} of {total} file descriptors left", advice
            else:
                amount = f"{left} inodes" if kind == INODES else format_size(left)
                yield f"{node}: the file system of {path} has {amount} left", "delete files of other programs there"
