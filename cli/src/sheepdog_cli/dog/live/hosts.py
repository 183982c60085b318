"""The state of each node, including those that are absent."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.model.health import Facts, Member, missed, serving
from sheepdog_cli.dog.live.sampling import Sample


@dataclass(frozen=True, slots=True)
class Host:
    """One node.

    :param state: ``up``; ``waiting`` if it answers and does not serve; ``silent`` if it is a member and does not
        answer; ``down`` if it is no member any more; ``unknown`` if it does not report its health.
    :param notes: such as ``draining``.
    :param fill: of its fullest disk, from 0 to 1.
    """

    name: str
    hostname: str
    zone: int | None
    state: str
    notes: tuple[str, ...]
    size_bytes: int = 0
    used_bytes: int = 0
    fill: float = 0.0


def hosts_of(sample: Sample, facts: Facts) -> list[Host]:
    """The members, and then the nodes that have left or are awaited."""
    reports = [member.health for member in serving(sample.members) or sample.members if member.health]
    maintained = {name for health in reports for name in health.get("maintenance", ())}
    zones = {node.id.text: node.zone for node in sample.nodes}
    hosts = {
        member.name: _host(member, sample, zones.get(member.name), maintained=member.name in maintained)
        for member in sample.members
    }
    absent = [name for name, _ in missed(facts)] + [name for health in reports for name in health["awaited"]]
    for name in absent + sample.names.recorded:
        notes = ("in maintenance",) * (name in maintained)
        hosts.setdefault(name, Host(name, sample.names.hostname(name), None, "down", notes))
    return list(hosts.values())


def _host(member: Member, sample: Sample, zone: int | None, *, maintained: bool) -> Host:
    health = member.health or {}
    state = "silent" if member.health is None else "unknown" if not health else "up" if health["serving"] else "waiting"
    notes = {
        "no quorum": health.get("driver", {}).get("state") == "no quorum",
        "no session with the cluster driver": health.get("driver") == {} and not health.get("admitted", True),
        "gateway": any(node.gateway for node in sample.nodes if node.id.text == member.name),
        "in maintenance": maintained,
        "draining": health.get("drain") in ("running", "suspended") or health.get("draining_disk"),
        "drained": health.get("drain") == "done",
        "recovering": health.get("recovery", {}).get("active"),
        "disk failed": health.get("failed"),
    }
    disks = health.get("disks", {}).values()
    return Host(
        member.name,
        sample.names.hostname(member.name),
        health.get("zone", zone),
        state,
        tuple(note for note, applies in notes.items() if applies),
        sum(size for size, _ in disks),
        sum(size - free for size, free in disks),
        max((1 - free / size for size, free in disks if size), default=0.0),
    )
