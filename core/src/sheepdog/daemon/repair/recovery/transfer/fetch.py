"""Asks the nodes the questions of the search for an object's newest version (``decide.newest``).

The search through the epochs asks only an object's former replica nodes. It fails if a node has a new address, or the
operator has moved disks or files: those nodes are then absent or do not know the object, while some member has a stale
version. The last epoch in which that version was valid decides whether it may be used:

* If the replica nodes of an epoch are absent, they may have changed the object then. A version that was valid in that
  epoch or later has these changes. An older one lacks them, and only a node started with ``-W`` accepts it.
* If no node can have changed the object and a volume references it, the newest version is right, whatever its epoch. An
  object that no volume references may have been removed, and is not recovered.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence, Set
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import cbor2

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer, Found
from sheepdog.daemon.repair.recovery.decide.newest import AskBehind, AskRing, AskUnchanged, Search
from sheepdog.daemon.repair.recovery.peer_queries import RecordQuery
from sheepdog.daemon.repair.recovery.records.groups import Bitmaps, has
from sheepdog.daemon.repair.recovery.records.notes import Progress
from sheepdog.daemon.repair.recovery.records.versions import VERSION
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.asking import Asker, Base, Receive
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.ids import vid_of
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.wire.extensions import RECOVERY_POINT
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import SHEEP_PROTO_VER

logger = logging.getLogger(__name__)

RINGS_MAX = 4096
RECORDS_MAX = 16
POINT_BYTES_MAX = 1 << 20

# The ring of an epoch, or None if no member knows it. Raises TransportError if only a silent member may know it.
RingOf: TypeAlias = Callable[[int], Awaitable[Ring | None]]
MissedOf: TypeAlias = Callable[[int, int], Awaitable[tuple[int, set[NodeId]]]]  # as ``ShardUndo.missed``
ShardQuestion: TypeAlias = Callable[[NodeId, ShardKey, Placement, int], Awaitable[Answer]]


@dataclass(eq=False, repr=False)
class Finder(Asker):
    """Searches for the newest shards of objects, on behalf of a recovering node."""

    _ring_of: RingOf
    _missed: MissedOf

    def __post_init__(self) -> None:
        super().__post_init__()
        self._rings: dict[int, Ring] = {}
        self._unknown: dict[int, int] = {}  # for an epoch that no member knew, the epoch in which they were asked
        self._records: dict[tuple[NodeId, int], Bitmaps | None] = {}  # by node and first epoch; ``None``: cannot tell
        self._records_in = 0  # the epoch in which they were sent
        self._informed = (0, 0), set[NodeId]()  # in that cluster and epoch, the nodes whose clean epochs are known

    def forget_rings(self) -> None:
        """Clears the cache of rings, because the epoch log belongs to another cluster now, or has more epochs."""
        self._rings, self._unknown, self._records = {}, {}, {}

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
        *,
        skip_own: bool,
        receive: Receive | None = None,
        base: Base | None = None,
        ask: ShardQuestion | None = None,
    ) -> Found:
        """Finds the newest ``need`` shards of the object: one replica, or that many erasure-coded shards.

        :param skip_own: the local live shard is known to be missing.
        :param receive: stores a large replica while it is received. The caller finishes or drops ``Found.incoming``.
        :param base: as for ``Asker.ask``.
        :param ask: fetches something that stands for a shard's content, such as its fingerprints.
        :raises TransportError: a node whose answer is needed does not answer now.
        :raises RequestError: OLD_NODE_VER, the epoch has changed.
        """
        ask = ask or partial(self.ask, receive=receive, base=base)
        while True:
            known, asked = self._shared.progress.clean_epoch_of, set[NodeId]()
            clean_epoch = self._shared.progress.clean_epoch
            found = await self._search(oid, placement, need, skip_own, ask, asked)
            is_final = False
            try:
                if found.parts and found.version < LIVE:
                    await self._learn_clean_epochs(asked)
                progress = self._shared.progress
                is_same = (progress.clean_epoch, progress.clean_epoch_of) == (clean_epoch, known)
                if is_final := is_same or found.version == LIVE:
                    return found
            finally:
                self.drop(None if is_final else found.incoming)

    async def clean_epochs(self, node: NodeId) -> Progress | None:
        """What that member knows of the clean epochs, with no other field; ``None`` if it cannot tell now."""
        request = Request(RECOVERY_POINT, proto=SHEEP_PROTO_VER, epoch=self._state.epoch, data_length=POINT_BYTES_MAX)
        if (response := await self.send(node, request)).result:
            return None if response.result in RETRYABLE else Progress()
        clean_epoch_of = cbor2.loads(bytes(response.body)) if len(response.body) else {}
        return Progress(clean_epoch=VERSION.unpack_from(response.variant)[0], clean_epoch_of=clean_epoch_of)

    async def _learn_clean_epochs(self, nodes: Set[NodeId]) -> None:
        """A node records no removal in a clean epoch, so a stale version counts only if its clean epochs are known.

        :raises TransportError: one of them does not answer.
        """
        state = self._state
        if self._informed[0] != (view := (state.ctime, state.epoch)):
            self._informed = view, {state.me.id}
        informed = self._informed[1]
        for node in sorted(nodes - informed):
            if (theirs := await self.clean_epochs(node)) is None:
                raise TransportError(f"node {node.text} does not say which epochs were clean")
            self._still(view[1])
            if theirs.clean_epoch < state.epoch:  # all members hear of the present one
                progress = self._shared.progress
                progress.clean_epoch = max(progress.clean_epoch, theirs.clean_epoch)
                progress.learn(theirs.clean_epoch_of)
            informed.add(node)

    async def _search(
        self, oid: int, placement: Placement, need: int, skip_own: bool, ask: ShardQuestion, asked: set[NodeId]
    ) -> Found:
        """:param asked: gets the nodes that have answered."""
        state, progress = self._state, self._shared.progress
        search = Search(
            state.epoch, state.ring, placement.positions_in, placement.identical, need,
            self._coded_since(oid, placement), progress.clean_epoch, progress.clean_epoch_of,
            self._shared.removed_nodes, (state.me.id if skip_own else None, progress.lossy), state.thin,
        )  # fmt: skip
        steps, trouble = search.steps(), TransportError()
        reply: Answer | Ring | dict[NodeId, int] | bool | None = None
        while True:
            try:
                question = steps.send(reply)
            except StopIteration as end:
                found: Found = end.value
                break
            self.drop(reply.incoming if isinstance(reply, Answer) else None)
            if isinstance(question, AskRing):
                reply = await self.ring(question.epoch)
                continue
            self._still(search.epoch)
            if isinstance(question, AskUnchanged):
                reply = await self._is_unchanged(oid, *question)
                continue
            if isinstance(question, AskBehind):
                reply = await self._behind(oid, question.before)
                continue
            try:
                reply = await ask(question.node, ShardKey(oid, question.shard), placement, question.epoch)
                asked.add(question.node)
            except TransportError as error:
                reply, trouble = None, error
        self.drop(reply.incoming if isinstance(reply, Answer) and reply.incoming is not found.incoming else None)
        if found.silent:
            raise trouble
        return found

    async def _is_unchanged(self, oid: int, node: NodeId, epoch: int) -> bool:
        """Answers ``AskUnchanged``. A record is complete for an earlier epoch once its node has reached this one."""
        now = self._state.epoch
        if self._records_in != now or len(self._records) > RECORDS_MAX:
            self._records, self._records_in = {}, now
        if (node, epoch) not in (records := self._records):
            try:
                answer = await self._ask(node, RecordQuery(self._state.ctime, epoch - 1))
            except RequestError:  # from a release without a record
                return False
            if answer["epoch"] < now:
                raise TransportError(f"node {node.text} has not reached epoch {now}")
            records[node, epoch] = answer.get("changed")
        return (changed := records[node, epoch]) is not None and not has(changed, oid)

    async def _behind(self, oid: int, before: int) -> dict[NodeId, int]:
        """The members that may lack a change which was kept in their absence, and the epoch of that decision."""
        epoch, having = await self._missed(oid, before)
        if not epoch:
            return {}
        if (ring := await self.ring(epoch)) is not None:
            having |= {node.id for node in ring.with_disks} - ring.vacancies.vacant
        return {node.id: epoch for node in self._state.ring.with_disks if node.id not in having}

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
