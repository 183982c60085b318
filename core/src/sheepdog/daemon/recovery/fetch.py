"""Finds the newest version of one object among the live and stale shards of several epochs.

A change that was acknowledged in epoch e is on every replica node of that epoch. So the search walks back from the
current epoch, and asks the replica nodes of each. A node of epoch e answers with its live shard, or with a stale one
whose epoch is e or later, and the first answer is the newest version. The search may continue in an older epoch only if
the object was not changed in this one, which a node proves by being present and having no shard. If all replica nodes
of an epoch are absent, they may have newer data than any that can be found, so the result is *doubtful*: older versions
must be neither served nor deleted until one of these nodes returns. If the operator has removed them all, their writes
are given up and the search continues, unless it would mix shards from before and after them.

An epoch that no member has logged is doubtful in the same way while a member of the next one is absent: only absent
nodes took part in it then. This holds in a thin cluster, from the last clean epoch on.

A node that may have lost writes, for example with a damaged log, marks its shards stale under the current epoch. Such a
replica is used only if no other replica node has a live one.

In a clean epoch, each member has handed over all that it held before. So the search skips an older epoch if one of the
object's replica nodes in it was a member of a later clean epoch, even if that node is absent now. A version from that
time has been passed on, or belongs to an object that was removed since.

For an erasure-coded object, the same walk collects shards until it has enough (``need``), because shards from epochs
without a change fit together. But a node that died during a change may lack it, while the others have decided to keep
it (``objects.striped_undo``). So the search uses shards of nodes that have been absent since only if the others are not
enough, and then prefers the nodes that stayed longest. If there was such a decision, the node must show that it has the
change. Otherwise its shard would decode to garbage, so the object waits for another node.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery.asking import Answer, Asker, Base, Receive
from sheepdog.daemon.recovery.pace import Pace
from sheepdog.daemon.recovery.shared_state import SharedState
from sheepdog.daemon.recovery.versions import LIVE, VersionReader
from sheepdog.daemon.requests.peers import PeerPool
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.shards import Shards
from sheepdog.errors import TransportError
from sheepdog.model.ids import vid_of
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring

logger = logging.getLogger(__name__)

RINGS_MAX = 4096

# The ring of an epoch, or None if no member knows it. Raises TransportError if only a silent member may know it.
RingOf: TypeAlias = Callable[[int], Awaitable[Ring | None]]
MissedOf: TypeAlias = Callable[[int], Awaitable[tuple[int, set[NodeId]]]]  # as ``ShardUndo.missed``
Ask: TypeAlias = Callable[[NodeId, ShardKey, Placement, int], Awaitable[Answer]]


@dataclass(slots=True)
class Found:
    """The result of a search.

    :param parts: the content by shard index (``REPLICA`` for a replica).
    :param sources: by shard index, the node that has sent the part, and the epoch of its version.
    :param version: the epoch of the oldest version among the parts, or ``LIVE`` if all are live.
    :param doubtful: nodes that may have the object are absent or do not answer, or their shards are corrupt.
    :param corrupt: a shard was corrupt.
    :param removed: the object was removed after any version that may exist.
    :param since: the epoch that is in doubt. A version that was valid then or later is the newest one.
    :param own: the only part is this node's stale version of this epoch.
    :param vouched: the sources have verified the parts with their checksums.
    :param incoming: takes the place of the only part's content, if that was received into the store.
    :param sums: the block checksums of a replica, if they were computed during the transfer.
    :param reserved: a part had its space preallocated, in a thin cluster.
    :param passed_over: the search has skipped a node because it had been absent.
    """

    parts: dict[int, Buffer] = field(default_factory=dict)
    version: int = LIVE
    doubtful: bool = False
    corrupt: bool = False
    removed: bool = False
    since: int = 0
    own: int = 0
    vouched: bool = True
    incoming: Incoming | None = None
    sums: array[int] | None = None
    reserved: bool = False
    passed_over: bool = False
    sources: dict[int, tuple[NodeId, int]] = field(default_factory=dict)

    def add(self, index: int, node: NodeId, answer: Answer) -> None:
        """Adds the content of ``node``'s answer as a part."""
        assert answer.content is not None, "an answer without content is no part"
        assert index not in self.parts, "an older version would replace the part that was found first"
        self.parts[index], self.sources[index] = answer.content, (node, answer.version)
        self.incoming, self.sums = answer.incoming, answer.sums if index == REPLICA else None
        self.vouched = self.vouched and answer.vouched
        self.reserved = self.reserved or answer.reserved
        self.version = min(self.version, answer.version)


class Finder(Asker):
    """Searches for the newest shards of objects, on behalf of a recovering node."""

    def __init__(
        self,
        state: SheepState,
        peers: PeerPool,
        executor: Executor,
        reader: VersionReader | None,
        shared: SharedState,
        pace: Pace,
        shards: Shards | None,
        ring_of: RingOf,
        missed: MissedOf | None = None,
    ) -> None:
        """:param missed: ``None`` if the caller compares the undo records itself."""
        super().__init__(state, peers, executor, reader, shared, pace, shards)
        self._ring_of = ring_of
        self._missed = missed
        self._rings: dict[int, Ring] = {}
        self._unknown: dict[int, int] = {}  # for an epoch that no member knew, the epoch in which they were asked

    def forget_rings(self) -> None:
        """Clears the cache of rings, because the epoch log belongs to another cluster now, or has more epochs."""
        self._rings, self._unknown = {}, {}

    async def ring(self, epoch: int) -> Ring | None:
        """As ``RingOf``, with a cache."""
        now = self._state.epoch
        if epoch == now:
            return self._state.ring
        if epoch not in self._rings and self._unknown.get(epoch) != now:
            if len(self._rings) >= RINGS_MAX:
                self._rings = {}
            if (found := await self._ring_of(epoch)) is not None:
                self._rings[epoch] = found
            else:
                logger.warning("no member knows the members of epoch=%d", epoch)
                self._unknown[epoch] = now
        return self._rings.get(epoch)

    async def find(
        self,
        oid: int,
        placement: Placement,
        need: int,
        clean_epoch: int,
        *,
        skip_own: bool,
        live_only: bool = False,
        receive: Receive | None = None,
        base: Base | None = None,
        ask: Ask | None = None,
    ) -> Found:
        """Finds the newest ``need`` shards of the object: one replica, or that many erasure-coded shards.

        ``clean_epoch`` is the last clean epoch.

        :param skip_own: the local live shard is known to be missing.
        :param live_only: searches only the current epoch.
        :param receive: stores a large replica while it is received. The caller finishes or drops ``Found.incoming``.
        :param base: as for ``Asker.ask``.
        :param ask: fetches something that stands for a shard's content, such as its fingerprints.
        :raises TransportError: a node whose answer is needed does not answer now.
        :raises RequestError: OLD_NODE_VER, the epoch has changed.
        """
        ask = ask or partial(self.ask, receive=receive, base=base)
        walk = partial(self._walk, oid, placement, need, clean_epoch, skip_own, live_only, ask)
        epoch = self._state.epoch
        found = await walk(returned=placement.identical)
        if found.passed_over and len(found.parts) < need:
            self._still(epoch)
            found = await walk(returned=True, behind=await self._behind(oid))
        assert not (found.removed and found.parts), f"oid={oid:016x} would return after its removal"
        return found

    async def _behind(self, oid: int) -> dict[NodeId, int]:
        """The members that may lack a change which was kept in their absence, and the epoch of that decision."""
        epoch, having = await self._missed(oid) if self._missed is not None else (0, set())
        if not epoch:
            return {}
        if (ring := await self.ring(epoch)) is not None:
            having |= {node.id for node in ring.with_disks} - ring.vacancies.vacant
        return {node.id: epoch for node in self._state.ring.with_disks if node.id not in having}

    async def _walk(
        self,
        oid: int,
        placement: Placement,
        need: int,
        clean_epoch: int,
        skip_own: bool,
        live_only: bool,
        ask: Ask,
        *,
        returned: bool,
        behind: Mapping[NodeId, int] | None = None,
    ) -> Found:
        """As ``find``. Without ``returned``, nodes that have left and returned since an epoch count as absent.

        :param behind: nodes whose shards are not used for the epochs before these. That they lack one still counts.
        """
        state = self._state
        epoch = state.epoch
        away: dict[NodeId, int] = {}  # erasure coding only: the first epoch after ``older`` without that member
        replica = placement.scheme.identical
        present = {node.id for node in state.ring.with_disks}
        found = Found()
        newest: dict[tuple[NodeId, int], Answer] = {}  # the answers of nodes that had nothing for a later epoch
        trouble: TransportError | None = None
        fellows: set[NodeId] | None = None
        removed, later = 0, state.ring
        for older in range(epoch, epoch - 1 if live_only else self._coded_since(oid, placement) - 1, -1):
            ring = await self.ring(older)
            if ring is None:
                if older < clean_epoch or not self._lacks_member_of(later):
                    continue
                found.doubtful, found.since = True, found.since or older
                break
            positions, later = placement.positions_in(ring), ring
            replica_nodes = positions.values()
            if not replica and older < epoch:
                absent_then = present.difference(node.id for node in ring.with_disks) | ring.vacancies.vacant
                away |= dict.fromkeys(absent_then, older)
            if clean_epoch and older < clean_epoch and not found.parts:
                if fellows is None:
                    last = await self.ring(clean_epoch)
                    fellows = last.present if last is not None else set()
                clean_epoch_of = self._shared.progress.clean_epoch_of
                if any(node in fellows or clean_epoch_of.get(node.text, 0) > older for node in replica_nodes):
                    continue
            proved = len(replica_nodes) < need  # too few for any change of an erasure-coded object
            turns = sorted(positions.items(), key=lambda pair: -away.get(pair[1], epoch))
            for turn, (position, node) in enumerate(turns):
                index, is_deferred = REPLICA if replica else position, turn >= len(replica_nodes)
                if is_deferred and (trouble is not None or found.corrupt):
                    break  # a live replica may have newer data
                if node not in present or index in found.parts:
                    continue
                if node in away and not returned:
                    found.passed_over = True
                    continue
                if skip_own and older == epoch and node == state.me.id:
                    proved = proved or older > self._lossy()
                    continue
                self._still(epoch)
                answer = newest.get((node, index))
                if answer is None or answer.version >= older:
                    try:
                        answer = await ask(node, ShardKey(oid, index), placement, older)
                    except TransportError as error:
                        trouble = error
                        continue
                    newest[node, index] = answer
                    removed = max(removed, answer.removed)
                if behind and older < behind.get(node, 0) and (answer.content is not None or answer.corrupt):
                    found.doubtful, found.since = True, found.since or older
                    continue
                if answer.corrupt:
                    found.corrupt = True
                    found.since = found.since or older
                    continue
                if removed >= older:
                    self.drop(answer.incoming)
                    return Found(removed=True)
                is_doubted = replica and epoch <= answer.version < LIVE and not is_deferred
                if is_doubted and trouble is None and not found.corrupt:  # the only source need not send it twice
                    skipped = state.me.id if skip_own and older == epoch else None
                    is_doubted = any(other in present and other != skipped for _, other in turns[turn + 1 :])
                if answer.content is not None and is_doubted:
                    self.drop(answer.incoming)
                    turns.append((position, node))  # this node is asked again after the others
                elif answer.content is not None:
                    found.add(index, node, answer)
                    if len(found.parts) >= need:
                        return found
                    del newest[node, index]
                elif older > answer.lossy:
                    proved = True
            if replica_nodes and not proved:
                if trouble is not None:
                    break
                found.doubtful = True
                found.since = found.since or older
                absent = {node.text for node in replica_nodes if node not in present}
                if found.parts or found.corrupt or not absent or not absent <= self._shared.removed_nodes:
                    break
        if trouble is not None:
            raise trouble
        found.doubtful = found.doubtful or found.corrupt
        return found

    async def find_anywhere(self, oid: int, index: int, placement: Placement, *, since: int) -> Found:
        """The newest version of a shard that any member has, whether or not it ever belonged there.

        :param since: the version must have been valid in this epoch or later. With 0 any version counts, even if newer
            ones may have been lost.
        :raises TransportError: a member does not answer now, and may have the newest or the only version.
        :raises RequestError: OLD_NODE_VER, the epoch has changed.
        """
        key = ShardKey(oid, index)
        newest = 0
        sources: list[NodeId] = []  # the nodes that have the newest version
        epoch = self._state.epoch
        for node in self._state.ring.with_disks:
            self._still(epoch)
            answer = await self.ask(node.id, key, placement, 1, length=0)
            if answer.version < self._coded_since(oid, placement):
                continue
            if since and not await self._moved_here(node.id, answer.version, since):
                continue
            if answer.version > newest:
                newest, sources = answer.version, []
            if newest and answer.version == newest:
                sources.append(node.id)
        found = Found()
        for source in sources:
            self._still(epoch)
            answer = await self.ask(source, key, placement, 1)
            if answer.corrupt:
                found.corrupt = True
            elif answer.content is not None:
                logger.warning("took oid=%016x from node=%s, epoch=%d", oid, source.text, answer.version)
                found.parts[index] = answer.content
                found.vouched = answer.vouched
                found.version = answer.version
                if source == self._state.me.id and answer.version != LIVE:
                    found.own = answer.version
                break
        return found

    def _lacks_member_of(self, ring: Ring) -> bool:
        """Whether a thin cluster waits for a member of that ring, which may know the epochs before it."""
        absent = {node.id.text for node in ring.nodes}.difference(node.id.text for node in self._state.members)
        return self._state.thin and not absent <= self._shared.removed_nodes

    def _coded_since(self, oid: int, placement: Placement) -> int:
        """The first epoch whose shards fit the present ones."""
        known = None if placement.identical else self._state.vdis.get(vid_of(oid))
        return max(known.coded_since, 1) if known is not None else 1

    async def _moved_here(self, node: NodeId, version: int, since: int) -> bool:
        """Whether the stale version on ``node`` is from epoch ``since`` or later, when it was no member.

        That happens if the node had another address. If it was a member under its current address, the search through
        the epochs has already asked it, and any other version that it has did not belong to it any more.
        """
        if not since <= version < LIVE:
            return False
        ring = await self.ring(version)
        return ring is not None and all(member.id != node for member in ring.nodes)


def indexes(placement: Placement) -> Sequence[int]:
    """The shard indexes of an object on its current replica nodes, in their order."""
    return (REPLICA,) * len(placement.positions) if placement.scheme.identical else tuple(placement.positions)
