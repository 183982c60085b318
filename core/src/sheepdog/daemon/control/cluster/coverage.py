"""Decides whether some hosts together hold the newest version of every object.

An acknowledged change is on every replica node of the epoch in which it was made. It stays there until all members have
finished recovery in a later epoch. So it is enough to look at the epochs since the last clean one: in each of them,
every object must have had enough shards on the given hosts. Shards are in different zones, and any combination of zones
may occur, so the test counts zones. It thus also holds for objects that are yet to be written, and for volumes that
only absent hosts know. The census says which redundancies are in use.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence

from sheepdog.daemon.state import SheepState
from sheepdog.model.census import Census, RedundancyInUse
from sheepdog.model.node import Node, NodeId
from sheepdog.model.plural import plural
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import REPLICAS_MIN, follows_kept_ring

EPOCHS_MAX = 256  # a longer history is not examined


def redundancies(state: SheepState, census: Census | None = None, disk_class: str = "") -> list[RedundancyInUse]:
    """The redundancies of the objects that volumes refer to, the widest first, and the cluster's default.

    :param census: without a count, every vid counts whose objects a living volume may refer to.
    :param disk_class: only of the objects in that class, or the default if it has none.
    """
    if census is not None and census.counted:
        kinds = list(census.redundancies)
    else:
        table = state.vdis
        living = (one for one in table.states() if one.copies and (not one.deleted or table.may_live_on(one.vid)))
        declared = {(one.copies, one.copy_policy, state.class_of(one.vid)) for one in living}
        kinds = [RedundancyInUse(*kind) for kind in sorted(declared)]
    kinds = [kind for kind in kinds if disk_class in ("", kind.disk_class)]
    if state.copies and not (disk_class and kinds):
        kinds.append(RedundancyInUse(state.copies, state.copy_policy))
    return sorted(kinds, key=lambda kind: -kind.shards)


def in_the_way(kind: RedundancyInUse) -> str:
    """The end of a refusal, which names the volumes that have this redundancy."""
    return f" (this concerns {kind.volumes})" if kind.volumes.count else ""


def class_widths(state: SheepState) -> dict[str, int]:
    """The zones that each disk class needs for its volumes. Classes without volumes are left out."""
    widths: dict[str, int] = {}
    for vid, (copies, *_) in state.vdis.schemes.items() if state.ring.classes.sizes else ():
        if (name := state.class_of(vid)) and copies > widths.get(name, 0) and vid not in state.vdis.deleted:
            widths[name] = copies
    return widths


async def find_gap(
    epochs: Sequence[int],
    ring_of: Callable[[int], Awaitable[Ring | None]],
    kinds: Sequence[RedundancyInUse],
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
        for kind, nodes, shards in _guarantees(ring, kinds):
            lacking = [node for node in nodes if not has_data(node.id, epoch)]
            if lacking and shards - len({node.zone for node in lacking}) < kind.shards_to_read:
                what = f"the erasure code {kind.redundancy}" if kind.policy else plural(kind.shards, "copy", "copies")
                names = ", ".join(node.id.text for node in lacking)
                return f"volumes with {what} need data that {names} stored in epoch {epoch}{in_the_way(kind)}"
    return None


def _guarantees(ring: Ring, kinds: Sequence[RedundancyInUse]) -> Iterator[tuple[RedundancyInUse, Sequence[Node], int]]:
    """Each redundancy with the nodes that its objects were on in that epoch, and the fewest shards that one had."""
    for kind in sorted(kinds, key=lambda kind: kind.shards):
        yield kind, ring.storage, min(kind.shards, ring.zones)
        if follows_kept_ring(kind.policy, ring.kept_zones):
            positions = min(kind.shards, ring.kept_zones) - bool(ring.vacancies.vacant)
            yield kind, ring.vacancies.serving, max(positions, min(kind.shards, REPLICAS_MIN))
