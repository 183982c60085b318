"""Finding the newest version of one object among live and set-aside copies of several epochs.

A change that was acknowledged in epoch e is on every holder of that epoch. So the search walks from the present epoch
back, asking the holders of each. A holder of epoch e answers with its live copy, or with a set-aside one whose epoch
is e or later; the first answer is the newest version there is. Going on to an older epoch is right only if nothing
was changed in this one, and that is proved by a holder that is present and has no copy of it. When all holders of an
epoch are absent they may have newer data than anything that can be found, so the search ends in doubt: what is older
must not be served, and must not be cleaned up, until one of them is back. If the operator has removed
them all, their writes are given up and the search goes on, unless it would mix shards from before and after them.

When all members of an epoch have recovered, each has handed over whatever it held before. So the search skips an older
epoch if one of the object's holders in it was a member of such an epoch later, even if that node is absent now: a
version from then has been passed on, or belongs to an object that was removed since.

For erasure-coded objects the same walk collects strips until they suffice (``need``): strips of epochs in which
nothing was changed fit together. But a holder that died during a change may lack it, while the others have decided
without it that it stays (``objects.striped_undo``). So strips of holders that were away since are taken only if the
others do not suffice, and of those first that stayed longest.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery.asking import Answer, Asker, Base, Receive
from sheepdog.daemon.recovery.pace import Pace
from sheepdog.daemon.recovery.standing import Standing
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

RingOf: TypeAlias = Callable[[int], Awaitable[Ring | None]]  # of an epoch; None when nobody knows it
Ask: TypeAlias = Callable[[NodeId, ShardKey, Placement, int], Awaitable[Answer]]


@dataclass(slots=True)
class Found:
    """What a search came to.

    :param parts: strip index (``REPLICA`` for a whole copy) -> content.
    :param sources: strip index -> the node that has given the part, and the epoch of its version.
    :param version: epoch of the oldest version among the parts, ``LIVE`` when all are live at present holders.
    :param doubtful: holders that may have the object are absent; or they do not answer now (``trouble``); or what they
        have is corrupt.
    :param corrupt: some of it is.
    :param removed: it was removed after any version that there may be.
    :param since: the epoch that the doubt is about: what was valid then, or later, is the newest there is.
    :param own: the one part is our own, and was set aside in this epoch.
    :param vouched: where the parts come from, checksums say that they are what was stored.
    :param incoming: what was received into the store already, instead of the content of the one part.
    :param sums: of the blocks of a whole copy, if they were made on its way.
    :param reserved: a part had all its space, in a thin cluster.
    :param passed_over: a holder that was away was not asked.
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
        """The answer of ``node`` has a part."""
        assert answer.content is not None, "an answer without content is no part"
        self.parts[index], self.sources[index] = answer.content, (node, answer.version)
        self.incoming, self.sums = answer.incoming, answer.sums if index == REPLICA else None
        self.vouched = self.vouched and answer.vouched
        self.reserved = self.reserved or answer.reserved
        self.version = min(self.version, answer.version)


class Finder(Asker):
    """Searches for a sheep that recovers."""

    def __init__(
        self,
        state: SheepState,
        peers: PeerPool,
        executor: Executor,
        reader: VersionReader | None,
        standing: Standing,
        pace: Pace,
        shards: Shards | None,
        ring_of: RingOf,
    ) -> None:
        super().__init__(state, peers, executor, reader, standing, pace, shards)
        self._ring_of = ring_of
        self._rings: dict[int, Ring | None] = {}

    def forget_rings(self) -> None:
        """The log of epochs is that of another cluster now, or more of it can be known."""
        self._rings = {}

    async def ring(self, epoch: int) -> Ring | None:
        """The ring of an epoch; remembered."""
        if epoch == self._state.epoch:
            return self._state.ring
        if epoch not in self._rings:
            if len(self._rings) >= RINGS_MAX:
                self._rings = {}
            found = await self._ring_of(epoch)
            if found is None:
                logger.warning("epoch=%d is unknown here, clients may see old data", epoch)
            self._rings[epoch] = found
        return self._rings[epoch]

    async def find(
        self,
        oid: int,
        placement: Placement,
        need: int,
        gathered: int,
        *,
        skip_own: bool,
        live_only: bool = False,
        receive: Receive | None = None,
        base: Base | None = None,
        ask: Ask | None = None,
    ) -> Found:
        """The newest ``need`` shards of the object (1 whole copy, or so many strips).

        :param gathered: the last epoch to which every member had recovered.
        :param skip_own: our live shard is known to be missing.
        :param live_only: only what the present holders have.
        :param receive: how a large copy gets into the store while it is received. The caller finishes or drops it.
        :param base: as for ``Asker.ask``.
        :param ask: gets something else than the content of a shard, which then stands for it.
        :raises TransportError: a holder that matters does not answer now.
        :raises RequestError: OLD_NODE_VER, the epoch moved on.
        """
        ask = ask or partial(self.ask, receive=receive, base=base)
        walk = partial(self._walk, oid, placement, need, gathered, skip_own, live_only, ask)
        epoch = self._state.epoch
        found = await walk(returned=placement.identical)
        if found.passed_over and len(found.parts) < need:
            self._still(epoch)
            found = await walk(returned=True)
        return found

    async def _walk(
        self,
        oid: int,
        placement: Placement,
        need: int,
        gathered: int,
        skip_own: bool,
        live_only: bool,
        ask: Ask,
        *,
        returned: bool,
    ) -> Found:
        """As ``find``. Without ``returned``, holders that were away since count as absent."""
        state = self._state
        epoch = state.epoch
        away: dict[NodeId, int] = {}  # of strips: the first epoch without that member, after the one that is looked at
        replica = placement.scheme.identical
        present = {node.id for node in state.ring.with_disks}
        found = Found()
        newest: dict[tuple[NodeId, int], Answer] = {}  # of those that had nothing for a younger epoch
        trouble: TransportError | None = None
        fellows: set[NodeId] | None = None
        removed = 0
        for older in range(epoch, epoch - 1 if live_only else self._coded_since(oid, placement) - 1, -1):
            ring = await self.ring(older)
            if ring is None:
                continue
            holders = placement.holders_in(ring)
            if not replica and older < epoch:
                away |= dict.fromkeys(present.difference(node.id for node in ring.with_disks), older)
            if gathered and older < gathered and not found.parts:
                if fellows is None:
                    last = await self.ring(gathered)
                    fellows = {node.id for node in last.nodes} if last is not None else set()
                gathered_with = self._standing.progress.gathered_with
                if any(node in fellows or gathered_with.get(node.text, 0) > older for node in holders):
                    continue
            proved = len(holders) < need  # too few for any change of an erasure-coded object
            for position, node in sorted(enumerate(holders), key=lambda holder: -away.get(holder[1], epoch)):
                index = REPLICA if replica else position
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
                if answer.corrupt:
                    found.corrupt = True
                    found.since = found.since or older
                    continue
                if removed >= older:
                    self.drop(answer.incoming)
                    return Found(removed=True)
                if answer.content is not None:
                    found.add(index, node, answer)
                    if len(found.parts) >= need:
                        return found
                    del newest[node, index]
                elif older > answer.lossy:
                    proved = True
            if holders and not proved:
                if trouble is not None:
                    break
                found.doubtful = True
                found.since = found.since or older
                absent = {node.text for node in holders if node not in present}
                if found.parts or found.corrupt or not absent or not absent <= self._standing.removed_nodes:
                    break
        if trouble is not None:
            raise trouble
        found.doubtful = found.doubtful or found.corrupt
        return found

    async def find_anywhere(self, oid: int, index: int, placement: Placement, *, since: int) -> Found:
        """The newest version of a shard that any member has, whether or not it ever belonged there.

        :param since: only one that was valid in this epoch or later; 0: any, whatever newer ones may have been lost.
        :raises TransportError: one does not answer now, and may have the newest or the only one.
        :raises RequestError: OLD_NODE_VER, the epoch moved on.
        """
        key = ShardKey(oid, index)
        newest = 0
        sources: list[NodeId] = []  # that have this version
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

    def _coded_since(self, oid: int, placement: Placement) -> int:
        """The first epoch whose shards fit the present ones."""
        known = None if placement.identical else self._state.vdis.get(vid_of(oid))
        return max(known.coded_since, 1) if known is not None else 1

    async def _moved_here(self, node: NodeId, version: int, since: int) -> bool:
        """What ``node`` set aside was valid in epoch ``since``, though it does not count among the holders of then.

        So it is when the sheep had another address. One that was a member under the present one was asked in its turn,
        and what it has besides did not belong to it any more.
        """
        if not since <= version < LIVE:
            return False
        ring = await self.ring(version)
        return ring is not None and all(member.id != node for member in ring.nodes)


def indexes(placement: Placement) -> Sequence[int]:
    """The shard indexes that an object has at its present holders, in their order."""
    return (REPLICA,) * len(placement.holders) if placement.scheme.identical else range(len(placement.holders))
