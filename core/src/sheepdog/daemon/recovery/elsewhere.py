"""Searches for shards on nodes that the epoch log does not name for them.

The search through the epochs asks only an object's former replica nodes. It fails if a node has a new address, or the
operator has moved disks or files: those nodes are then absent or do not know the object, while some member has a stale
version. The last epoch in which that version was valid decides whether it may be used:

* If the replica nodes of an epoch are absent, they may have changed the object then. A version that was valid in that
  epoch or later has these changes. An older one lacks them, and only a node started with ``-W`` accepts it.
* If no node can have changed the object and a volume references it, the newest version is right, whatever its epoch. An
  object that no volume references may have been removed, and is not recovered.
"""

from __future__ import annotations

from sheepdog.contracts.store import REPLICA
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery.decide.answers import Found
from sheepdog.daemon.recovery.fetch import Finder
from sheepdog.daemon.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.recovery.shared_state import SharedState


async def search_elsewhere(
    oid: int,
    placement: Placement,
    need: int,
    found: Found,
    finder: Finder,
    shared: SharedState,
    references: ReferenceChecker,
) -> Found:
    """Searches all members for the ``need`` shards that ``found`` lacks. Returns ``found`` if it finds none.

    :raises SheepdogError: as ``Finder.find_anywhere``.
    """
    since = 0
    if not shared.wildcard:
        if found.doubtful:
            since = found.since
        elif found.removed or not await references.named(oid):
            return found
    if placement.identical:
        anywhere = await finder.find_anywhere(oid, REPLICA, placement, since=since)
        return anywhere if anywhere.parts else found  # keeps the doubt of the first search
    for index in range(placement.scheme.shards):
        if index not in found.parts and len(found.parts) < need:
            shard = await finder.find_anywhere(oid, index, placement, since=since)
            found.parts.update(shard.parts)
            found.version = min(found.version, shard.version)
    return found
