"""Decides whether some hosts together hold the newest version of every object.

An acknowledged change is on every replica node of the epoch in which it was made. It stays there until all members have
finished recovery in a later epoch. So it is enough to look at the epochs since the last clean one: in each of them,
every object must have had enough shards on the given hosts. Shards are in different zones, and any combination of zones
may occur, so the test counts zones and needs no list of objects.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from sheepdog.daemon.state import SheepState
from sheepdog.model.node import NodeId
from sheepdog.model.policy import data_strips
from sheepdog.model.ring import Ring

EPOCHS_MAX = 256  # a longer history is not examined


def redundancies(state: SheepState, disk_class: str = "") -> set[tuple[int, int]]:
    """(shards stored, shards needed to read) of the cluster's default and of every volume.

    :param disk_class: only of the volumes in that class, or the default if it has none.
    """
    kinds = {
        (volume.copies, volume.copy_policy)
        for volume in state.vdis.states()
        if not volume.deleted and (not disk_class or state.class_of(volume.vid) == disk_class)
    }
    if not (disk_class and kinds):
        kinds.add((state.copies, state.copy_policy))
    return {(copies, data_strips(policy) if policy else 1) for copies, policy in kinds if copies}


def class_widths(state: SheepState) -> dict[str, int]:
    """The zones that each disk class needs for its volumes. Classes without volumes are left out."""
    widths: dict[str, int] = {}
    for vid, (copies, _, _) in state.vdis.schemes.items() if state.ring.classes.sizes else ():
        if (name := state.class_of(vid)) and copies > widths.get(name, 0) and vid not in state.vdis.deleted:
            widths[name] = copies
    return widths


async def find_gap(
    epochs: range,
    ring_of: Callable[[int], Awaitable[Ring | None]],
    kinds: set[tuple[int, int]],
    has_data: Callable[[NodeId, int], bool],
) -> str | None:
    """Why the hosts may lack the newest version of an object; ``None`` if they have all of them.

    :param kinds: as ``redundancies`` returns them.
    :param has_data: whether a host can be counted on for what it stored in an epoch.
    """
    if len(epochs) > EPOCHS_MAX:
        return f"{len(epochs)} epochs would have to be examined"
    for epoch in reversed(epochs):
        ring = await ring_of(epoch)
        if ring is None:
            return f"the members of epoch {epoch} are not known"
        lacking = [node for node in ring.storage if not has_data(node.id, epoch)]
        zones = len({node.zone for node in lacking})
        for stored, needed in sorted(kinds):
            if zones and min(stored, ring.zones) - zones < needed:
                kind = f"{stored} {'copy' if stored == 1 else 'copies'}"
                if needed > 1:
                    kind = f"the erasure code {needed}:{stored - needed}"
                names = ", ".join(node.id.text for node in lacking)
                return f"volumes with {kind} need data that {names} stored in epoch {epoch}"
    return None
