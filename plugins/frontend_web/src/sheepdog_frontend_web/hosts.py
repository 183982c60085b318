"""Shows the workers of a host as one, as long as they are in the same state."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from sheepdog.api import DiskUse, MemberState

_WORKER = re.compile(r"/worker\d+(?=(/obj)?\Z)")


def host_rows(members: Sequence[MemberState]) -> list[MemberState]:
    """The members, with one for all that have the same address, zone and state."""
    hosts: dict[str, list[MemberState]] = {}
    for member in members:
        hosts.setdefault(member.name.rpartition(":")[0], []).append(member)
    rows = []
    for its in hosts.values():
        alike = len({(one.zone, one.gateway, one.answers, one.serving, one.version) for one in its}) == 1
        rows += [_together(its)] if alike and len(its) > 1 else its
    return rows


def _together(members: Sequence[MemberState]) -> MemberState:
    first = members[0]
    disks: dict[tuple[str, str], DiskUse] = {}
    for disk in (disk for member in members for disk in member.disks):
        path = _WORKER.sub("", disk.path)
        so_far = disks.get((path, disk.failure)) or replace(disk, path=path, size_bytes=0, free_bytes=0)
        disks[path, disk.failure] = replace(
            so_far, size_bytes=so_far.size_bytes + disk.size_bytes, free_bytes=so_far.free_bytes + disk.free_bytes
        )
    recovery = first.recovery
    if active := [member.recovery for member in members if member.recovery.active]:
        recovery = replace(
            active[0], finished=sum(one.finished for one in active), total=sum(one.total for one in active)
        )
    return replace(
        first,
        name=", ".join([first.name, *(member.name.rpartition(":")[2] for member in members[1:])]),
        label=(first.label or first.name).rpartition(":")[0],
        disks=tuple(disks.values()),
        recovery=recovery,
    )
