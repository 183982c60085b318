"""The hosts and disks for which the requests of guests wait, and what messages and health say about them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

NAMED_MAX = 5
IF_LOST = "for what is lost for good, see docs/faults.md#hosts-that-are-away"
"""Takes the place of every advice to give up a disk or a host, while that may lose data."""


class Absentee(NamedTuple):
    """A node that is down, one of its disks, or a member that has stepped aside or is catching up."""

    node: str
    disk: str = ""
    is_aside: bool = False

    def __str__(self) -> str:
        return f"the disk {self.disk} of {self.node}" if self.disk else self.node


def _named(things: Sequence[object]) -> str:
    more = f" and {len(things) - NAMED_MAX} more" if len(things) > NAMED_MAX else ""
    return ", ".join(map(str, things[:NAMED_MAX])) + more


def absentees_text(absentees: Sequence[Absentee]) -> str:
    """For the message of a request that does not wait."""
    return f"the data may be on {_named(absentees)}, which {'is' if len(absentees) == 1 else 'are'} away"


def waiting_findings(answers: Iterable[Mapping[str, Any]]) -> Iterator[tuple[str, str]]:  # Any: what CBOR carries
    """The finding and the advice about the guests that wait on the nodes with these reports."""
    waits = [(volume, its) for health in answers for volume, its in health.get("guests_wait", {}).items()]
    if absentees := sorted({Absentee(*one) for _, its in waits for one in its}):
        volumes = sorted({volume for volume, _ in waits})
        aside = [one.node for one in absentees if one.is_aside]
        advice = [f"'dog cluster sick-hosts --serve {node}' makes that host serve now" for node in aside[:NAMED_MAX]]
        if len(aside) < len(absentees):
            advice.insert(0, f"bring them back; {IF_LOST}")
        yield f"guests of {_named(volumes)} wait for data on {_named(absentees)}", "; ".join(advice)
