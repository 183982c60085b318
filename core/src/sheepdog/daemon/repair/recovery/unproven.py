"""Keeps a node whose write log was torn from overruling the replicas of other nodes.

After a power loss, a last record that is not intact was almost always interrupted, and never acknowledged. But it may
also have been acknowledged and then damaged, and the node cannot tell which objects it has changed. Its replicas are
therefore *unproven*:

* As the primary, it serves no read of an object before it has resynced that object. Readers turn to the next replica.
* In that resync the next verified replica wins, so the readers see no change.
* To a node that fetches the object, it presents its replica as stale in the current epoch, so that others come first.

The other nodes have marked the objects of that record, and an epoch becomes clean only after their resync. That ends
the doubt. A node that returns to a running cluster has none, because it marks stale whatever has changed lately.
"""

from __future__ import annotations

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.disputed import DisputedObjects


class UnprovenReplicas:
    """Contains the objects whose local replica may lack an acknowledged write."""

    def __init__(self, shards: Shards, placer: Placer, divergent: DivergentObjects, disputed: DisputedObjects) -> None:
        self._disputed = disputed
        self._shards = shards
        self._placer = placer
        self._divergent = divergent
        self._proven: set[int] | None = None  # ``None`` if all are

    def __contains__(self, oid: int) -> bool:
        return self._proven is not None and oid not in self._proven

    def doubt_all(self, doubts: bool) -> None:
        """Begins or ends the doubt. It follows the beginning and the end of a dispute too."""
        self._proven = set() if doubts else None
        self._shards.withholds = self._withholds if doubts or self._disputed.is_on else None
        self._shards.is_unproven = doubts

    def resynced(self, oid: int) -> None:
        """Records that the local replica has won a resync, or was replaced in one."""
        self._disputed.decide(oid)
        if self._proven is not None:
            self._proven.add(oid)

    def _withholds(self, key: ShardKey) -> bool:
        """If so, it has the object resynced."""
        if self._disputed.withholds(key):
            return True
        if key.index != REPLICA or key.oid not in self:
            return False
        placement = self._placer.placement(key.oid)
        if withheld := placement.here and bool(placement.others):
            self._divergent.oids[key.oid] = None
        return withheld
