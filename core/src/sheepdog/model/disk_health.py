"""What ``dog cluster health`` says about a node that runs without its disks, or could not."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from sheepdog.model.absentees import IF_LOST
from sheepdog.model.drives import hardware_of
from sheepdog.model.hosts import host_of


def lacking_nodes(answers: Mapping[str, Mapping[str, Any]]) -> set[str]:  # Any: as HEALTH says
    """The nodes that run without their disks."""
    return {name for name, health in answers.items() if "lacks_disks" in health}


def awaited_disks(health: Mapping[str, Any], answers: Mapping[str, Mapping[str, Any]]) -> list[str]:  # Any: as above
    """The nodes for whose disks the cluster of a member that does not serve waits, if it waits for nothing else."""
    lacking = lacking_nodes(answers)
    awaited = {*health["awaited"], *lacking.intersection([health.get("node")])}
    return sorted(awaited) if health.get("admitted") and awaited <= lacking else []


def lacking_findings(
    answers: Mapping[str, Mapping[str, Any]],
    waits: Mapping[str, float],
    duration: Callable[[float], str],
    *,
    needed: bool,
) -> Iterator[tuple[str, str]]:  # Any: as HEALTH says
    """The finding and the advice for each of these nodes.

    :param waits: for how many more seconds the cluster postpones the rebuild of a node's data.
    :param duration: words for a number of seconds.
    :param needed: their disks may have data that no other disk has.
    """
    for name in sorted(lacking_nodes(answers)):
        health = answers[name]
        text = f"{name} stores nothing, because it has {'lost disks' if health['failed'] else 'no disk in use'}"
        advice = f"dog node md plug PATH -a {name}"
        if health["failed"]:
            advice = "the node takes a disk that comes back into use by itself"
            advice += "" if needed else "; replace one that is dead"
        if (left_s := health["lacks_disks"]) is not None:
            text += f"; it waits {duration(left_s)} more before it continues with its other disks"
            advice += "" if needed else f", or end the wait: dog node md unplug PATH -a {name}"
        elif name in waits:
            text += f"; the cluster waits {duration(max(waits[name], 0))} more before it rebuilds its data"
            advice += f"; 'dog node maintenance {name} off' starts the rebuild now"
        yield text, advice


def unit_notices(answers: Mapping[str, Mapping[str, Any]]) -> Iterator[tuple[str, str]]:  # Any: as HEALTH says
    """The notice and the advice for each host whose systemd unit is outdated."""
    units = {
        (host_of(name), *health["outdated_unit"]) for name, health in answers.items() if health.get("outdated_unit")
    }
    for host, unit, config in sorted(units):
        text = f"{host}: the unit {unit} is outdated, so the node may not outlive a data disk or get a late one"
        yield text, f"on that host: sheep update-service --config {shlex.quote(config)}, and restart the service"


def failed_disks(name: str, health: Mapping[str, Any], *, needed: bool) -> Iterator[tuple[str, str]]:  # Any: as above
    """The finding and the advice for each disk that the node has taken out. ``needed``: as in ``lacking_findings``."""
    hardware = hardware_of(health)
    for path, reason in health["failed"].items():
        text = f"{name}: disk {path} was removed: {reason}"
        text += f"; it was {hardware[path]}" if path in hardware else ""
        advice = f"put in a new drive, then on that host: dog node md replace {shlex.quote(path)} NEW"
        if needed:
            advice = f"it may have the only copy of data, so check its cable and its mount; {IF_LOST}"
        yield text, advice
