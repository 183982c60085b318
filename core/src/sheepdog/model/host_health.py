"""The words of ``dog cluster health`` about hosts that are absent because of their directories or an outage."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from math import ceil
from typing import Any


def waiting_advice(resume: Mapping[str, Any]) -> str:  # Any: as ``Resume.outlook`` says
    """What to do about a cluster that waits for members."""
    if "in_s" in resume:
        return f"the present hosts have all data, so the cluster resumes automatically in {ceil(resume['in_s'])} s"
    advice = "start them; if they are permanently lost, 'dog cluster recover force' resumes without them"
    return (
        f"{advice}. The cluster cannot resume automatically: {resume['obstacle']}" if "obstacle" in resume else advice
    )


def refused_hosts(answers: Iterable[Mapping[str, Any]]) -> Iterator[tuple[str, str]]:  # Any: as HEALTH says
    """The finding and the advice for each sheep that was refused for its directories."""
    reasons = {name: reason for answer in answers for name, reason in answer.get("refused", {}).items()}
    for name, reason in sorted(reasons.items()):
        finding, _, advice = reason.replace("\n", "; ").partition(". ")
        yield f"{name} does not start: {finding}", f"on that host: {advice}"
