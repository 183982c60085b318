"""Finds out which versions of an object's shards are the newest.

The directories count as the members of one further epoch, as if their nodes had been started together. The node's own
search (``decide.newest``) then walks back through the epochs, and asks the directories in place of the network.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.stopped_disks import ShardVersion
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.repair.recovery.decide.answers import Answer
from sheepdog.daemon.repair.recovery.decide.newest import AskRing, AskShard, Search
from sheepdog.daemon.repair.recovery.decide.validity import Locate, excluded_in, index_on
from sheepdog.daemon.repair.recovery.offline.ages import Ages, Source
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.vdi_state import VdiState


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
        self._ring, self._table = Ring(Node(one, 1, zone) for zone, one in enumerate(ids)), VdiTable()
        self._clean = max(one.progress.clean_epoch for one in ages.sources)

    def unplaced(self, key: ShardKey) -> list[Held]:
        """The versions of a shard, the newest first, for a caller that does not know yet where it belongs."""
        return self._versions([key], None)

    def choose(self, oid: int, scheme: RedundancyScheme, owner: VdiState | None) -> Choice:
        """:param owner: the vid in the object's id; ``None`` if nothing is known of it."""
        if owner is not None and self._table.get(owner.vid) is None:
            self._table.put(owner)
        indexes = (REPLICA,) if scheme.identical else range(scheme.shards)
        versions = self._versions([ShardKey(oid, index) for index in indexes], None if owner is None else scheme)
        if owner is not None and not scheme.identical:
            versions = [one for one in versions if one.last >= owner.coded_since]
        epoch, need = self._ages.epoch, scheme.shards_to_read
        if epoch and len({one.key for one in versions if one.last == epoch}) >= need:
            return Choice(versions, epoch)
        return Choice(versions, None if owner is None else self._search(oid, scheme, owner, versions))

    def _versions(self, keys: Sequence[ShardKey], scheme: RedundancyScheme | None) -> list[Held]:
        found = [
            Held(source, key, version, self._last(source, key, version, scheme))
            for source in self._ages.sources
            for key in keys
            for version in source.node.versions.get(key, ())
        ]
        return sorted(found, key=lambda one: (-one.last, one.version.superseded, one.version.stale is not None))

    def _last(self, source: Source, key: ShardKey, version: ShardVersion, scheme: RedundancyScheme | None) -> int:
        if version.superseded:
            return 0
        if version.stale is not None:  # one that became stale within the node's last epoch has missed a part of it
            return min(version.stale, source.node.epoch - 1, source.valid_through)
        progress = source.progress

        def locator(epoch: int, lowered: dict[int, int]) -> Locate | None:
            if (ring := self._ages.ring(epoch)) is None or scheme is None:
                return None
            copies = min(scheme.shards, lowered.get(vid_of(key.oid), scheme.shards) if scheme.identical else 32)
            return partial(index_on, source.id, self._table.placing, ring, copies, scheme.policy)

        # It may be on standby, or its node has stopped before it marked stale the shards that some epochs exclude.
        epochs = (
            [(progress.standby + 1, locator(progress.retired, {}))] if progress.standby and is_data(key.oid) else []
        )
        if source.node.host is not None and progress.retired:
            epochs += [(one, locator(one, lowered)) for one, lowered in progress.unchecked(source.node.epoch + 1)]
        return min(epoch - 1, source.valid_through) if (epoch := excluded_in(key, epochs)) else source.valid_through

    def _search(self, oid: int, scheme: RedundancyScheme, owner: VdiState, versions: Sequence[Held]) -> int | None:
        """The epoch in which the search finds enough shards; ``None`` if it does not, or meets an unknown epoch."""

        def positions_in(ring: Ring) -> dict[int, NodeId]:
            return {at: one.id for at, one in self._table.placing.positions_of(ring, oid, scheme.shards, scheme.policy)}

        now, need, first = self._ages.epoch + 1, scheme.shards_to_read, 1 if scheme.identical else owner.coded_since
        steps, reached = Search(now, self._ring, positions_in, scheme.identical, need, max(first, 1)).steps(), 0
        try:
            question = next(steps)
            while True:
                if isinstance(question, AskShard):
                    node, index, reached = question
                    its = [one for one in versions if one.source.id == node and one.key.index == index]
                    last = max((one.last for one in its), default=0)
                    question = steps.send(Answer(b"" if last >= reached else None, last, self._lossy(node, its)))
                elif not isinstance(question, AskRing):
                    question = steps.send({})  # no record of changes is left, and ``stripes`` compares the undo records
                elif ring := self._ring if question.epoch == now else self._ages.ring(question.epoch):
                    question = steps.send(ring)
                else:
                    return None
        except StopIteration as end:
            return reached if len(end.value.parts) >= need and not end.value.doubtful else None

    def _lossy(self, node: NodeId, its: Sequence[Held]) -> int:
        """The last epoch for which the node's lack of a newer version than ``its`` proves nothing."""
        epoch = self._ages.epoch
        source = next((one for one in self._ages.sources if one.id == node and one.current), None)
        if source is None or source.node.problems or source.node.host is None or source.node.host.incomplete:
            return epoch
        if any(one.version.stale == epoch or not one.source.dated for one in its):
            return epoch
        return max(source.progress.lossy, self._clean)  # in a clean epoch, it should have had the shard
