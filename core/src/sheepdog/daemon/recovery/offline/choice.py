"""Finds out which versions of an object's shards are the newest.

The directories count as the members of one further epoch, as if their nodes had been started together. The node's own
search (``fetch.Finder``) then walks back through the epochs, and asks the directories in place of the network.
"""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from typing import Any, NamedTuple, TypeVar, cast

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.stopped_disks import ShardVersion
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.objects.divergent import DivergentObjects
from sheepdog.daemon.objects.placement import Placement, ReplicaNodes
from sheepdog.daemon.recovery.asking import Answer
from sheepdog.daemon.recovery.fetch import Finder
from sheepdog.daemon.recovery.notes import Notes
from sheepdog.daemon.recovery.offline.ages import Ages, Source
from sheepdog.daemon.recovery.shared_state import SharedState
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.vdi_state import VdiState

T = TypeVar("T")

_NO_NODES = ReplicaNodes((), (), {}, -1, (), (), frozenset())


class Held(NamedTuple):
    """One version of a shard in one directory."""

    source: Source
    key: ShardKey
    version: ShardVersion
    last: int
    """It has all acknowledged writes up to the end of this epoch. It may have later ones."""


class Choice(NamedTuple):
    """All versions of all shards of an object, the newest first."""

    versions: list[Held]
    since: int | None
    """The object was not written after this epoch; ``None`` if the directories cannot show that of any version."""

    def is_newest(self, held: Held) -> bool:
        return self.since is not None and held.last >= self.since


class Chooser:
    """Chooses among the versions in some directories."""

    def __init__(self, ages: Ages) -> None:
        self._ages = ages
        ids = dict.fromkeys(one.id for one in ages.sources if one.dated and one.id is not None)
        self._state = state = SheepState(Node(NodeId.of("0.0.0.0", 0), 0, 0))
        state.epoch, state.ring = ages.epoch + 1, Ring(Node(one, 1, zone) for zone, one in enumerate(ids))
        unused = cast(Any, None)  # the network, the threads and their pace: ``_ask`` answers every question
        shared = SharedState(state, Notes(), DivergentObjects(), wildcard=False)
        self._finder = Finder(state, unused, unused, None, shared, unused, None, self._ring)
        self._clean = max(one.progress.clean_epoch for one in ages.sources)

    def unplaced(self, key: ShardKey) -> list[Held]:
        """The versions of a shard, the newest first, for a caller that does not know yet where it belongs."""
        return self._versions([key], None)

    def choose(self, oid: int, scheme: RedundancyScheme, owner: VdiState | None) -> Choice:
        """:param owner: the vid in the object's id; ``None`` if nothing is known of it."""
        placement = None
        if owner is not None:
            if self._state.vdis.get(owner.vid) is None:
                self._state.vdis.put(owner)
            placement = Placement(oid, self._state.vdis.placing, self._state.ring, _NO_NODES, scheme, 0, 0)
        indexes = (REPLICA,) if scheme.identical else range(scheme.shards)
        versions = self._versions([ShardKey(oid, index) for index in indexes], placement)
        if owner is not None and not scheme.identical:
            versions = [one for one in versions if one.last >= owner.coded_since]
        epoch, need = self._ages.epoch, scheme.shards_to_read
        if epoch and len({one.key for one in versions if one.last == epoch}) >= need:
            return Choice(versions, epoch)
        return Choice(versions, None if placement is None else self._search(oid, placement, need, versions))

    def _versions(self, keys: Sequence[ShardKey], placement: Placement | None) -> list[Held]:
        found = [
            Held(source, key, version, self._last(source, key, version, placement))
            for source in self._ages.sources
            for key in keys
            for version in source.node.versions.get(key, ())
        ]
        return sorted(found, key=lambda one: (-one.last, one.version.superseded, one.version.stale is not None))

    def _last(self, source: Source, key: ShardKey, version: ShardVersion, placement: Placement | None) -> int:
        if version.superseded:
            return 0
        if version.stale is not None:  # one that became stale within the node's last epoch has missed a part of it
            return min(version.stale, source.node.epoch - 1, source.valid_through)
        if source.progress.standby and is_data(key.oid):
            ring = self._ages.ring(source.progress.retired)
            if ring is None or placement is None or not _belongs(source, key, placement, ring, {}):
                return min(source.progress.standby, source.valid_through)  # it may be on standby
        if source.node.host is not None and source.progress.retired:
            # The node stopped before it marked stale the shards that these epochs exclude.
            for epoch, lowered in source.progress.unchecked(source.node.epoch + 1):
                ring = self._ages.ring(epoch)
                if ring is None or placement is None or not _belongs(source, key, placement, ring, lowered):
                    return min(epoch - 1, source.valid_through)
        return source.valid_through

    def _search(self, oid: int, placement: Placement, need: int, versions: Sequence[Held]) -> int | None:
        reached = 0

        async def ask(node: NodeId, key: ShardKey, _: Placement, epoch: int) -> Answer:
            nonlocal reached
            reached = epoch
            its = [one for one in versions if one.source.id == node and one.key == key]
            last = max((one.last for one in its), default=0)
            return Answer(b"" if last >= epoch else None, last, self._lossy(node, its))

        try:
            found = _finish(self._finder.find(oid, placement, need, 0, skip_own=False, ask=ask))
        except ObjectNotFound:
            return None
        return reached if len(found.parts) >= need and not found.doubtful else None

    def _lossy(self, node: NodeId, its: Sequence[Held]) -> int:
        """The last epoch for which the node's lack of a newer version than ``its`` proves nothing."""
        epoch = self._ages.epoch
        source = next((one for one in self._ages.sources if one.id == node and one.current), None)
        if source is None or source.node.problems or source.node.host is None or source.node.host.incomplete:
            return epoch
        if any(one.version.stale == epoch or not one.source.dated for one in its):
            return epoch
        return max(source.progress.lossy, self._clean)  # in a clean epoch, it should have had the shard

    async def _ring(self, epoch: int) -> Ring:
        if (ring := self._ages.ring(epoch)) is None:
            raise ObjectNotFound(f"epoch {epoch} is not logged, and may have had writes")
        return ring


def _belongs(source: Source, key: ShardKey, placement: Placement, ring: Ring, lowered: dict[int, int]) -> bool:
    if not placement.identical:
        return placement.positions_in(ring).get(key.index) == source.id
    copies = min(placement.copies, lowered.get(vid_of(key.oid), placement.copies))
    return source.id in placement.replica_nodes_in(ring, copies)


def _finish(search: Coroutine[Any, Any, T]) -> T:  # Any: it never yields
    """Runs a coroutine that waits for nothing."""
    try:
        search.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("the search has waited, although every answer is at hand")
