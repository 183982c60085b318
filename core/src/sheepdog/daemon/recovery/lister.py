"""Asks all members what there is, and tells what should be here."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

import anyio
import cbor2
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.objects.placement import Placer
from sheepdog.daemon.recovery.fetch import Finder
from sheepdog.daemon.recovery.notes import Progress
from sheepdog.daemon.recovery.versions import VERSION
from sheepdog.daemon.requests.peers import PeerPool
from sheepdog.daemon.state import SheepState
from sheepdog.errors import TransportError
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.ids import is_data
from sheepdog.model.node import NodeId
from sheepdog.model.ordering import PART, in_order
from sheepdog.model.policy import data_strips
from sheepdog.wire.extensions import OBJECT_PAGE, RECOVERY_POINT
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Op
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

LIST_BYTES_FIRST = 1 << 20
LIST_BYTES_MAX = 64 << 20  # of one answer; a longer list comes in several
LIST_RETRY_S = 0.05
AT_ONCE = 64  # objects that are placed without a break


@dataclass(slots=True)
class _Listed:
    pages: list[bytes] = field(default_factory=list)
    lacking: set[NodeId] = field(default_factory=set)  # who may not have all that belongs there


class Lister:
    """Questions to the other members under the present epoch."""

    def __init__(
        self,
        state: SheepState,
        peers: PeerPool,
        placer: Placer,
        finder: Finder,
        executor: Executor,
        met: Callable[[NodeId, int], None],
    ) -> None:
        """:param met: ``met(node, epoch)`` is called when a member has answered under that epoch."""
        self._state = state
        self._peers = peers
        self._placer = placer
        self._finder = finder
        self._executor = executor
        self._absences = 0  # how often we ceased to be a member
        self._asked_after = -1  # which of them we have asked what was gathered meanwhile
        self._met = met
        state.observe(self._state_changed)

    def _state_changed(self) -> None:
        if self._state.status is not ClusterStatus.OK:
            self._absences += 1

    async def others(
        self, holders: Collection[NodeId] | None = None, new: Collection[NodeId] = ()
    ) -> list[bytes] | None:
        """What the other members hold, live and set aside, as they sent it; ``None`` when the epoch ended before all
        answered.

        :param holders: who had what belongs here now. Only these and the ``new`` members are asked, unless one of them
            may lack something itself.
        """
        epoch = self._state.epoch  # whose members these are; the next one may have begun when their tasks do
        others = [node.id for node in self._state.ring.with_disks if node.id != self._state.me.id]
        asked = others if holders is None else [node for node in others if node in holders or node in new]
        listed = await self._lists(asked, epoch)
        if listed is None or holders is None or listed.lacking.isdisjoint(holders):
            return None if listed is None else listed.pages
        rest = await self._lists([node for node in others if node not in asked], epoch)
        return None if rest is None else listed.pages + rest.pages

    async def _lists(self, nodes: Collection[NodeId], epoch: int) -> _Listed | None:
        lists: list[_Listed | None] = []

        async def ask(node: NodeId) -> None:
            lists.append(await self._list(node, epoch))

        async with anyio.create_task_group() as tasks:
            for node in nodes:
                tasks.start_soon(ask, node)
        together = _Listed()
        for listed in lists:
            if listed is None:
                return None
            together.pages += listed.pages
            together.lacking |= listed.lacking
        return together

    async def _list(self, node: NodeId, epoch: int) -> _Listed | None:
        """What ``node`` holds. Asked until it answers or the epoch is over: else something is overlooked."""
        room = LIST_BYTES_FIRST
        asked = first = 0
        found = _Listed()
        while self._state.epoch == epoch:
            page = OBJECT_PAGE.pack(first, room == LIST_BYTES_MAX, False)
            request = Request(Op.GET_OBJ_LIST, epoch=epoch, data_length=room, variant=page)
            try:
                response = await self._peers.call(node, request)
            except TransportError:
                result: int = Result.NETWORK_ERROR
            else:
                result = response.result
                self._met(node, response.epoch)
            if result == Result.BUFFER_SMALL and room < LIST_BYTES_MAX:
                room = min(4 * room, LIST_BYTES_MAX)
            elif result:
                asked += 1
                if asked % 20 == 0:
                    logger.warning("node=%s did not return its object list: result=0x%02x", node.text, result)
                await anyio.sleep(LIST_RETRY_S)
            else:
                found.pages.append(bytes(response.body))
                first, more, lacking = OBJECT_PAGE.unpack_from(response.variant or bytes(OBJECT_PAGE.size))
                if lacking:
                    found.lacking.add(node)
                if not more:
                    return found
        return None

    async def together(self, pages: list[bytes], *others: Iterable[int]) -> list[int]:
        """The objects of all these lists, ascending."""

        def work() -> list[int]:
            oids: set[int] = set()
            for page in pages:
                numbers = memoryview(page).cast("Q")
                for at in range(0, len(numbers), PART):
                    oids.update(numbers[at : at + PART])
            for other in others:
                oids.update(iter(other))
            return list(in_order(oids))

        return await self._executor.run(work)

    def begin_anew(self) -> None:
        """The cluster was formatted while we were a member: there is nothing to ask for."""
        self._asked_after = self._absences

    async def gathered(self) -> tuple[int, dict[str, int]]:
        """``gathered`` and ``gathered_with`` of ``Progress`` as the other members know them; empty without need to ask.

        Members learn of it together, from what everybody announces. So only what was before our time is asked for,
        until all have answered.
        """
        if self._asked_after == self._absences:
            return 0, {}
        absences, epoch = self._absences, self._state.epoch
        others = [node.id for node in self._state.ring.with_disks if node.id != self._state.me.id]
        found: list[int] = []
        known = Progress()

        async def ask(node: NodeId) -> None:
            request = Request(RECOVERY_POINT, proto=SHEEP_PROTO_VER, epoch=epoch, data_length=LIST_BYTES_FIRST)
            response = await self._finder.send(node, request)
            if not response.result:
                found.append(VERSION.unpack_from(response.variant)[0])
                known.learn(cbor2.loads(bytes(response.body)) if len(response.body) else {})

        async with anyio.create_task_group() as tasks:
            for node in others:
                tasks.start_soon(ask, node)
        if len(found) == len(others):
            self._asked_after = absences
        return max(found, default=0), known.gathered_with

    async def lacking(
        self, oids: list[int], here: set[ShardKey], unwanted: Callable[[int], bool]
    ) -> dict[ShardKey, None]:
        """What of ``oids`` belongs here and is not, in the order it is to be recovered in.

        :param oids: ascending.
        :param unwanted: of an object that nobody wants back.
        """
        # Inodes first: without them nothing can be opened.
        inodes: dict[ShardKey, None] = {}
        data: dict[ShardKey, None] = {}
        for number, oid in enumerate(oids):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()  # others get their turn
            placement = self._placer.placement(oid)
            key = ShardKey(oid, REPLICA if placement.identical else placement.index)
            if placement.local and key not in here and not unwanted(oid):
                (data if is_data(oid) else inodes)[key] = None
        if not inodes:
            return data
        for number, key in enumerate(data):
            inodes[key] = None
            if number % PART == PART - 1:
                await checkpoint()
        return inodes

    async def cramped(self, oids: Iterable[int]) -> list[int]:
        """Those of the objects that need more shards to be read than the ring has zones, ascending."""
        state = self._state
        if all(data_strips(policy) <= state.ring.zones for policy in (state.copy_policy, *state.vdis.policies)):
            return []
        found: set[int] = set()
        for number, oid in enumerate(oids):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()
            placement = self._placer.placement(oid)
            if len(placement.holders) < placement.scheme.shards_to_read:
                found.add(oid)
        return sorted(found)

    async def overfull(self, oids: list[int]) -> bool:
        """The cluster is to avoid full disks, and some node has less space than it would have to hold."""
        if not self._state.flags & ClusterFlag.AVOID_DISK_FULL or self._state.thin:
            return False  # the number of thin objects says nothing about their space
        needed: dict[NodeId, int] = {}
        for number, oid in enumerate(oids):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()
            if is_data(oid):
                placement = self._placer.placement(oid)
                size = placement.scheme.shard_bytes(placement.object_bytes)
                for node in placement.holders:
                    needed[node] = needed.get(node, 0) + size
        for member in self._state.ring.storage:
            if needed.get(member.id, 0) > member.space:
                logger.warning("recovery is not started: node=%s would be full", member.id.text)
                return True
        return False
