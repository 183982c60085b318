"""What ``dog cluster health`` says about absent hosts, a lost quorum, and zones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from typing import Any

from sheepdog.model.hosts import host_of
from sheepdog.model.node import default_zone, parse_address


def quorum_finding(down: Sequence[str], abstaining: Sequence[str], *, raft: bool) -> tuple[str, str]:
    """The finding and the advice for a cluster in which no node has a session with the cluster driver.

    :param abstaining: the nodes whose Raft voters have lost their logs.
    """
    text = "the cluster has no quorum" if raft else "the cluster driver has no quorum, or cannot be reached"
    if down:
        text += f": {', '.join(down)} {'is' if len(down) == 1 else 'are'} down or unreachable"
    if not raft:
        return text, "start the coordination service and the nodes that are down; see docs/cluster-drivers.md"
    if abstaining:
        text += f"{';' if down else ':'} the Raft log is lost on {', '.join(abstaining)}"
        return text, f"{'start the hosts that are down; ' * bool(down)}if this lasts: dog cluster restore-quorum"
    if not down:
        return text, "all nodes run; if this lasts, check the Raft port and the secret, and see docs/troubleshooting.md"
    return text, (
        "start the hosts that are down; if they are permanently lost: dog cluster restore-quorum "
        "(docs/runbooks.md#recover-from-a-lost-quorum)"
    )


def shared_zones(zones: Mapping[str, int]) -> Iterator[tuple[str, str]]:
    """The finding and the advice for hosts whose addresses give them the same default zone.

    :param zones: by the ``address:port`` of each node.
    """
    hosts: dict[int, set[str]] = {}
    for node, zone in zones.items():
        if ":" in (host := host_of(node)) and zone == default_zone(parse_address(host)):
            hosts.setdefault(zone, set()).add(host)
    for zone, sharing in hosts.items():
        if len(sharing) > 1:
            text = f"{', '.join(sorted(sharing))} share the zone {zone}, because their addresses end alike"
            yield (
                f"{text}, and keep one replica between them",
                "give each host its own zone in sheep.toml, one at a time",
            )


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


def drain_notices(answers: Mapping[str, Mapping[str, Any]]) -> Iterator[tuple[str, str]]:  # Any: as HEALTH says
    """The notice and the advice for each node or disk that is drained."""
    for name, health in answers.items():
        cancel = f"'dog node drain --cancel {name}'"
        text, advice = {
            "running": ("is being drained", "'dog cluster jobs' shows the progress"),
            "done": ("is drained, and stores nothing", f"'dog node remove {name}' removes it; {cancel} fills it again"),
            "suspended": ("is to be drained, but too few other zones are left", "start the nodes that are down"),
        }.get(health.get("drain", ""), ("", ""))
        if text:
            yield f"{name} {text}", advice
        if path := health.get("draining_disk"):
            yield f"{name}: disk {path} is being drained", "the node unplugs it afterwards"
