"""Asks the members which objects they have, and works out which shards are missing here.

In a thin cluster a member answers with its inventory, which has a bitmap for each group of objects. Only the objects
that are not live here are then looked at one by one. Members of a classic cluster list every object.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from dataclasses import dataclass, field
from functools import partial, reduce
from itertools import chain
from typing import TypeAlias

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, ObjectStore, ShardKey
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.peer_queries import Ask, ObjectsQuery
from sheepdog.daemon.repair.recovery.records.groups import (
    INSIDE,
    LIVE,
    SHIFT,
    Bitmaps,
    add_to,
    all_oids,
    bitmaps_of,
    unpack_versions,
    vid_of_group,
)
from sheepdog.daemon.repair.recovery.records.notes import Progress
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder
from sheepdog.daemon.state import SheepState
from sheepdog.errors import RequestError, SheepdogError, TransportError
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.ids import is_data, is_inode, vid_of
from sheepdog.model.moves import moves
from sheepdog.model.node import NodeId
from sheepdog.model.ordering import PART, in_order
from sheepdog.model.policy import data_shards
from sheepdog.model.ring import Ring
from sheepdog.wire.extensions import OBJECT_PAGE
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

LIST_BYTES_FIRST = 1 << 20
LIST_BYTES_MAX = 64 << 20  # of one reply; a longer list comes in pages
LIST_RETRY_S = 0.05
AT_ONCE = 256  # objects that are placed without yielding
ASK_ALL_MAX = 16  # up to this many nodes, asking all is cheap, and finds shards that were lost unnoticed


Survey: TypeAlias = tuple[dict[ShardKey, None], bool, list[int]]
"""The results of ``Lister.lacking``, ``overfull`` and ``cramped``."""


@dataclass(slots=True)
class Listed:
    """The objects, live and stale, of some members."""

    pages: list[bytes] = field(default_factory=list)
    groups: Bitmaps = field(default_factory=dict)
    each: list[Bitmaps] = field(default_factory=list)  # ``groups`` of each member
    live: Bitmaps = field(default_factory=dict)  # of this node only
    live_shards: dict[int, Bitmaps] = field(default_factory=dict)  # its erasure-coded part, by index
    lacking: set[NodeId] = field(default_factory=set)  # the members that may be missing objects themselves

    def add(self, other: Listed) -> Listed:
        self.pages += other.pages
        self.lacking |= other.lacking
        self.each += other.each
        add_to(self.groups, other.groups)
        return self

    def separate_shards(self) -> set[ShardKey]:
        """Takes the erasure-coded objects out of ``live``, and returns their shards."""
        for group in {group for groups in self.live_shards.values() for group in groups}:
            del self.live[group]
        return {ShardKey(oid, index) for index, groups in self.live_shards.items() for oid in all_oids(groups)}


@dataclass(eq=False, repr=False)
class Lister:
    """Lists the objects of the other members in the current epoch.

    :param _met: ``met(node, epoch)`` is called when a member has answered under that epoch.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _peers: PeerPool
    _executor: Executor
    _index: StaleIndex
    _ask: Ask
    _finder: Finder
    _met: Callable[[NodeId, int], None]

    def __post_init__(self) -> None:
        self._absences = 0  # how often this node has ceased to be a member
        self._asked_after = -1  # that count when all members last reported their clean epochs
        self._state.observe(self._state_changed)

    def _state_changed(self) -> None:
        if self._state.status is not ClusterStatus.OK:
            self._absences += 1

    async def survey(self, others: Listed, unwanted: Callable[[int], bool]) -> Survey | None:
        """Compares the objects of the other members with the local ones; ``None`` if the epoch has ended.

        :param unwanted: returns true for an object that must not be recovered.
        """
        epoch = self._state.epoch
        if (own := await self._inventory(self._state.me.id, epoch)) is not None:
            here, stored = set[ShardKey](), all_oids(own.groups)
            if self._state.ring.kept_zones and own.live_shards:  # a node may serve one shard, and need another
                here = await self._executor.run(own.separate_shards)
            unsure = bitmaps_of(self._shards.rolled_back)
            live = {group: bits & ~unsure.get(group, 0) for group, bits in own.live.items()}
            wanted = await self.together(others.add(own), without=live)
        elif epoch != self._state.epoch:
            return None
        else:
            here, mine = await self._executor.run(lambda: (set(self._shards.store.keys()), self._index.oids()))
            wanted = await self.together(others, mine, (key.oid for key in here))
            stored = chain(mine, (key.oid for key in here))
        here.difference_update(ShardKey(oid, index) for oid in self._shards.rolled_back for index in range(32))
        todo = await self.lacking(wanted, here, unwanted, others.each)
        return todo, await self.overfull(wanted), await self.cramped(stored)

    async def own(self, store: ObjectStore, vids: Set[int]) -> Iterable[int]:
        """The live objects here that have these vids. Only a classic cluster lists its store for that."""
        listed = await self._inventory(self._state.me.id, self._state.epoch)
        if listed is None:
            return await self._executor.run(lambda: [oid for oid, _ in store.keys() if vid_of(oid) in vids])  # noqa: SIM118
        return all_oids({group: bits for group, bits in listed.live.items() if vid_of_group(group) in vids})

    async def own_shards(self, wanted: Callable[[int], bool]) -> list[ShardKey]:
        """The live shards here whose vid is ``wanted``, in a thin cluster. There are none if the epoch ends first."""
        listed = await self._inventory(self._state.me.id, self._state.epoch) or Listed()
        live = {group: bits for group, bits in listed.live.items() if wanted(vid_of_group(group))}
        keys: list[ShardKey] = []
        for index, groups in ((REPLICA, live), *listed.live_shards.items()):
            keys += (ShardKey(oid, index) for oid in all_oids({one: groups[one] for one in live if one in groups}))
        return keys

    async def vids_with_objects(self) -> set[int]:
        """See ``interfaces.Recovery``."""
        listed = await self._lists([node.id for node in self._state.ring.with_disks], self._state.epoch)
        if listed is None or listed.pages:
            raise RequestError("a member has not sent its inventory in this epoch", result=Result.AGAIN)
        return {vid_of_group(group) for group in listed.groups if not is_inode(group << SHIFT)}

    def sources(self, old_ring: Ring, *, was_clean: bool) -> tuple[set[NodeId] | None, set[NodeId]]:
        """The arguments for ``others`` after a membership change.

        ``was_clean`` says that every member had all its objects until that change.
        """
        state = self._state
        many = len(state.ring.with_disks) > ASK_ALL_MAX
        moved = moves(old_ring, state.ring, state.widths) if many and was_clean else None
        if moved is None or state.flags & ClusterFlag.AVOID_DISK_FULL:  # ``overfull`` needs every object
            return None, set()
        me, there = state.me.id, old_ring.present
        replica_nodes = {node for before, now in moved if me in now and me not in before for node in before}
        return replica_nodes, {node.id for node in state.ring.nodes if node.id not in there}

    async def others(
        self, replica_nodes: Collection[NodeId] | None = None, new: Collection[NodeId] = ()
    ) -> Listed | None:
        """Lists the objects of the other members; ``None`` if the epoch ends before all have answered.

        ``replica_nodes`` are the previous replica nodes of the objects that belong here now. Only these and the ``new``
        members are asked, unless one of them may be missing objects itself.
        """
        epoch = self._state.epoch  # read now, because the next epoch may begin before the tasks start
        others = [node.id for node in self._state.ring.with_disks if node.id != self._state.me.id]
        asked = others if replica_nodes is None else [node for node in others if node in replica_nodes or node in new]
        listed = await self._lists(asked, epoch)
        if listed is None or replica_nodes is None or listed.lacking.isdisjoint(replica_nodes):
            return listed
        rest = await self._lists([node for node in others if node not in asked], epoch)
        return None if rest is None else listed.add(rest)

    async def _lists(self, nodes: Collection[NodeId], epoch: int) -> Listed | None:
        async def ask(node: NodeId) -> Listed | None:
            return await self._inventory(node, epoch) or await self._list(node, epoch)

        lists = [one for one in (await each({node: partial(ask, node) for node in nodes})).values() if one]
        return reduce(Listed.add, lists, Listed()) if len(lists) == len(nodes) else None

    async def _inventory(self, node: NodeId, epoch: int) -> Listed | None:
        """As ``_list``; ``None`` also in a classic cluster."""
        if not self._state.thin:
            return None
        found, after, own = Listed(), 0, node == self._state.me.id
        number = f"{self._state.me.id.text} {self._state.ctime} {epoch} {self._peers.clock.monotonic()}"
        while self._state.epoch == epoch:
            try:
                answer = await self._ask(node, ObjectsQuery(epoch, number, after))
            except SheepdogError:
                answer = {}
            if "epoch" in answer and not own:
                self._met(node, answer["epoch"])
            if "groups" not in answer:
                await anyio.sleep(LIST_RETRY_S)
                continue
            for group, packed in answer["groups"].items():
                for index, version, bits in unpack_versions(packed):
                    found.groups[group] = found.groups.get(group, 0) | bits
                    if own and version == LIVE and self._placer.has_form(ShardKey(group << SHIFT, index)):
                        found.live[group] = found.live.get(group, 0) | bits
                        if index != REPLICA:
                            add_to(found.live_shards.setdefault(index, {}), {group: bits})
            if answer["lacking"]:
                found.lacking.add(node)
            if not (after := answer["next"]):
                # Without this node's stale versions, the generations of an object keep their order. Each is then the
                # base of the next one's transfer.
                found.each = [] if own else [found.groups]
                return found
        return None

    async def _list(self, node: NodeId, epoch: int) -> Listed | None:
        """The objects of ``node``. Retries until it answers or the epoch ends, so that no object is overlooked."""
        room = LIST_BYTES_FIRST
        asked = first = 0
        found = Listed()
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

    async def together(self, listed: Listed, *others: Iterable[int], without: Bitmaps | None = None) -> list[int]:
        """The objects of all these lists, ascending."""

        def work() -> list[int]:
            oids: set[int] = set()
            for page in listed.pages:
                numbers = memoryview(page).cast("Q")
                for at in range(0, len(numbers), PART):
                    oids.update(numbers[at : at + PART])
            for other in others:
                oids.update(iter(other))
            if without is None and not listed.groups:
                return list(in_order(oids))
            add_to(groups := bitmaps_of(oids), listed.groups)
            return list(all_oids({group: bits & ~(without or {}).get(group, 0) for group, bits in groups.items()}))

        return await self._executor.run(work)

    def formatted(self) -> None:
        """Called when the cluster is formatted while this node is a member, so that ``clean_epoch`` need not ask."""
        self._asked_after = self._absences

    async def clean_epoch(self) -> tuple[int, dict[str, int]]:
        """Asks the other members for ``Progress.clean_epoch`` and ``clean_epoch_of``. Both are empty if unneeded.

        All members learn of a clean epoch from the same broadcasts. So this node asks only after an absence, and only
        until all members have answered once. The search asks a host that returns later (``Finder.find``).
        """
        if self._asked_after == self._absences:
            return 0, {}
        absences = self._absences
        others = [node.id for node in self._state.ring.with_disks if node.id != self._state.me.id]
        answers = await each({node: partial(self._finder.clean_epochs, node) for node in others})
        found, known = list(filter(None, answers.values())), Progress()
        for one in found:
            known.learn(one.clean_epoch_of)
        if len(found) == len(others):
            self._asked_after = absences
        return max((one.clean_epoch for one in found), default=0), known.clean_epoch_of

    async def lacking(
        self, oids: list[int], here: set[ShardKey], unwanted: Callable[[int], bool], held: Sequence[Bitmaps] = ()
    ) -> dict[ShardKey, None]:
        """The missing shards of ``oids``: first the inodes, then the objects with the fewest shards to spare.

        :param oids: ascending.
        :param unwanted: returns true for an object that must not be recovered.
        :param held: the objects of each member that has sent an inventory.
        """
        locate, ranks = self._placer.locator(self._state.ring), defaultdict[int, list[ShardKey]](list)
        group, needed, shards = -1, 0, list[int]()
        has_kept_ring, vdis = bool(self._state.ring.kept_zones), self._state.vdis
        for number, oid in enumerate(oids):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()  # lets other tasks run
            indexes = (locate(oid), self._shared.standby.wanted(oid) if has_kept_ring else None)
            keys = [key for index in indexes if index is not None and (key := ShardKey(oid, index)) not in here]
            if not keys or unwanted(oid):
                continue
            if vid_of(oid) not in vdis.schemes:
                vdis.guessed.add(vid_of(oid))
            if held and oid >> SHIFT != group:
                group, needed = oid >> SHIFT, self._placer.placement(oid).scheme.shards_to_read
                shards = [bitmaps[group] for bitmaps in held if group in bitmaps]
            spare = sum(bits >> (oid & INSIDE) & 1 for bits in shards) - needed
            ranks[max(spare, 0) if is_data(oid) else -1] += keys
        todo: dict[ShardKey, None] = {}
        for _, keys in sorted(ranks.items()):
            for first in range(0, len(keys), PART):
                todo.update(dict.fromkeys(keys[first : first + PART]))
                await checkpoint()
        return todo

    async def cramped(self, oids: Iterable[int]) -> list[int]:
        """Those of the objects that need more shards to be read than the ring has zones, ascending."""
        state = self._state
        if all(data_shards(policy) <= state.ring.zones for policy in (state.copy_policy, *state.vdis.policies)):
            return []
        found: set[int] = set()
        for number, oid in enumerate(oids):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()
            placement = self._placer.placement(oid)
            if len(placement.replica_nodes) < placement.scheme.shards_to_read:
                found.add(oid)
        return sorted(found)

    async def overfull(self, oids: list[int]) -> bool:
        """Whether the cluster is set to avoid full disks, and some node has less space than its objects need."""
        if not self._state.flags & ClusterFlag.AVOID_DISK_FULL or self._state.thin:
            return False  # the number of thin objects says nothing about their space
        needed: dict[NodeId, int] = {}
        for number, oid in enumerate(oids):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()
            if is_data(oid):
                placement = self._placer.placement(oid)
                size = placement.scheme.shard_bytes(placement.object_bytes)
                for node in placement.replica_nodes:
                    needed[node] = needed.get(node, 0) + size
        for member in self._state.ring.storage:
            if needed.get(member.id, 0) > member.space:
                logger.warning("recovery is not started: node=%s would be full", member.id.text)
                return True
        return False
