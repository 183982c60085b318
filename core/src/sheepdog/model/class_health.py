"""What ``dog cluster health`` and ``dog cluster jobs`` say about disk classes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from sheepdog.model.disk_classes import ANY
from sheepdog.model.plural import plural

Answers = Mapping[str, Mapping[str, Any]]  # Any: as HEALTH says, by node


def move_id(epoch: int) -> str:
    """The id of the job of the move that began with that epoch."""
    return f"move-{epoch}"


def move_text(volume: bytes, disk_class: str) -> str:
    """The description of a move's job."""
    return f"move of {volume.decode(errors='replace')} to class {disk_class or ANY}"


def unfinished_moves(answers: Answers) -> dict[str, str]:
    """The description of each unfinished move, by id.

    A move has finished when any member knows that its epoch or a later one is clean.
    """
    clean_epoch = max((health["recovery"].get("clean_epoch", 0) for health in answers.values()), default=0)
    moves = sorted({tuple(move) for health in answers.values() for move in health.get("moves", ())})
    return {move_id(epoch): move_text(volume, name) for epoch, volume, name in moves if epoch > clean_epoch}


def class_findings(answers: Answers) -> Iterator[tuple[str, str]]:
    """The finding and the advice for data that is not on the disks of its class."""
    serving = {node: health for node, health in answers.items() if health["serving"]}
    newest = max(serving.values(), key=lambda health: health["epoch"], default={})
    for name, (zones, needed) in sorted(newest.get("class_zones", {}).items()):
        if zones < needed:
            yield (
                f"the disk class {name} has {plural(zones, 'zone')}, and its volumes need {needed}",
                f"start the hosts that are down, add disks of class {name}, or move the volumes with 'dog vdi move'",
            )
    for node, health in serving.items():
        if count := health["recovery"].get("misplaced"):
            yield (
                f"{node} could not move {plural(count, 'object')} to the right disk",
                "its log says why; add a disk with 'dog node md plug', or make room and restart the node",
            )
