"""The hosts and disks for which the requests of guests wait, and what messages and health say about them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

NAMED_MAX = 5


class Absentee(NamedTuple):
    """A node that is down, one of its disks, or a member that has stepped aside or is catching up."""

    node: str
    disk: str = ""
    is_aside: bool = False

    def __str__(self) -> str:
        return f"the disk {self.disk} of {self.node}" if self.disk else self.node

    @property
    def remedy(self) -> str:
        """The command that ends the wait for it."""
        if self.is_aside:
            return f"dog cluster sick-hosts --serve {self.node}"
        return f"dog node md unplug -a {self.node} {self.disk}" if self.disk else f"dog node remove --lost {self.node}"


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
        lost = [one.remedy for one in absentees if not one.is_aside][:NAMED_MAX]
        aside = [one.remedy for one in absentees if one.is_aside][:NAMED_MAX]
        advice = [f"'{remedy}' makes that host serve now" for remedy in aside]
        if lost:
            give_up = " or ".join(f"'{remedy}'" for remedy in lost)
            advice.insert(0, f"bring them back; {give_up} gives one up, and guests then get errors for what is lost")
        yield f"guests of {_named(volumes)} wait for data on {_named(absentees)}", "; ".join(advice)
