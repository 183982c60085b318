"""What ``dog cluster health`` says about file systems, and about the files of thin stores."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from os import fsdecode
from typing import Any

from sheepdog.model.plural import plural
from sheepdog.model.sizes import format_size

Answers = Mapping[str, Mapping[str, Any]]  # Any: as HEALTH says, by node

COPY_ON_WRITE = {
    "btrfs": "on which overwrites need free space, and overwritten blocks may stay allocated",
    "zfs": "on which overwrites need free space, and discards smaller than a record may free nothing",
}
"""File systems on which a thin store may take more space than it reports, and why."""
COPY_ON_WRITE_ADVICE = "keep a fifth of the disk free, or use ext4 or XFS (docs/thin.md)"

VOLATILE = {
    "tmpfs": "which is in memory and loses all data at a reboot",
    "ramfs": "which is in memory and loses all data at a reboot",
    "overlay": "which usually loses all data with its container",
}
"""File systems that are not stable storage, and why."""
VOLATILE_ADVICE = "use a disk with ext4 or XFS for data that you need"


def filesystem_warning(disks: str, filesystem: str) -> tuple[str, str] | None:
    """The finding and the advice for such a file system; ``None`` for any other."""
    why = (COPY_ON_WRITE | VOLATILE).get(filesystem)
    advice = VOLATILE_ADVICE if filesystem in VOLATILE else COPY_ON_WRITE_ADVICE
    return None if why is None else (f"the file system of {disks} is {filesystem}, {why}", advice)


def filesystem_notices(answers: Answers) -> Iterator[tuple[str, str]]:
    """One notice and its advice for each such file system that the cluster uses, and for each that can grow."""
    for filesystem in (*VOLATILE, *COPY_ON_WRITE):
        disks = [
            f"{path} on {node}"
            for node, health in answers.items()
            for path, its in (health.get("volatile", {}) | health.get("copy_on_write", {})).items()
            if its == filesystem
        ]
        others = f" and of {plural(len(disks) - 1, 'other disk')}" if len(disks) > 1 else ""
        if disks and (warning := filesystem_warning(disks[0] + others, filesystem)):
            yield warning
    for node, health in answers.items():
        for path, unused in health.get("grown", {}).items():
            yield (
                f"{node}: the file system of disk {path} leaves about {format_size(unused)} of its device unused",
                "on that host: dog node md grow. If you have made the file system yourself, grow it first",
            )


def damage_findings(answers: Answers) -> Iterator[tuple[str, str]]:
    """The finding and the advice for each disk with damage that is not repaired yet."""
    for node, health in answers.items():
        volumes = ", ".join(map(fsdecode, health.get("store_lacks", ())))
        for disk in health.get("store_damage", ()):
            parts = list(disk["reasons"]) or [f"the index of {disk['disk']} does not account for all its packs"]
            if disk["lost"]:
                parts.append(f"{plural(disk['lost'], 'replica is', 'replicas are')} lost")
            if disk["kept"]:
                parts.append(f"{plural(disk['kept'], 'file is', 'files are')} kept aside")
            advice = "no action is needed: the node rebuilds what it has lost, and then removes the damaged files"
            if volumes:
                parts.append(f"no node has all data of {volumes}")
                advice = (
                    "start the nodes that are down. Otherwise stop this node and put the right file back, or save what "
                    "is readable with 'dog store export' and then delete those volumes"
                )
            yield f"{node} has a damaged store: {'; '.join(parts)}", advice
