"""Serves CENSUS, and gives the other parts of a node the census of the cluster.

The oldest member counts, and the others forward their questions to it. It also counts periodically, and starts a
rebuild on a member that lacks shards although it has finished recovery.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import anyio
import cbor2

from sheepdog.contracts.services import Services
from sheepdog.daemon.control.catalog.retained import RetainedVolumes
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.decoding import decode
from sheepdog.daemon.interfaces import Backend, PeerCaller, Spawn
from sheepdog.daemon.repair.census.counting import Counting
from sheepdog.daemon.repair.census.inventory import Inventory
from sheepdog.daemon.repair.census.members import Members
from sheepdog.daemon.repair.census.reports import Report
from sheepdog.daemon.repair.recovery.peer_queries import (
    AllowanceQuery,
    ObjectsQuery,
)
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, ProtocolError, RequestError, SheepdogError
from sheepdog.model.census import CENSUS_PAGE_VOLUMES, Census
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId
from sheepdog.wire import commands
from sheepdog.wire.extensions import CENSUS
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import error_for

logger = logging.getLogger(__name__)

WAIT_S = 10.0  # for a census; well below the time after which a peer closes a connection with an unanswered request
TRANSIT_S = 2.0
RETRY_S = 0.2
REST = 10  # a census is reused for this multiple of its duration, unless the caller needs a fresh one
UNASKED_S = 30.0  # between two periodic censuses
REPAIR_S = 20.0  # how long a member must lack shards before a rebuild, so that no write in flight causes one
REPAIR_S_MAX = 3600.0
MAPS_MAX = 1024

COUNTING = Census(reason="the cluster is still counting its objects")


@dataclass(frozen=True, slots=True)
class _Taken:
    """A census. ``report`` is ``None`` unless it has a count."""

    census: Census
    report: Report | None = None
    number: int = 0
    view: object = None
    reuse_until: float = 0.0


@dataclass(eq=False, repr=False)
class Censuses:
    """The census service of one node.

    :param _inventory: ``None`` on a gateway.
    """

    _state: SheepState
    _membership: Membership
    _retained: RetainedVolumes
    _backend: Backend
    _inventory: Inventory | None
    _peers: PeerCaller
    _services: Services
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._clock = self._services.clock
        self._counting: tuple[int, Counting] | None = None  # with the ctime of its cluster
        self._turn = anyio.Lock()  # guards ``_counting``
        self._last = _Taken(COUNTING)
        self._begun = 0
        self._running: anyio.Event | None = None

    async def take(self, *, fresh: bool = True, without: Collection[NodeId] = (), vids: Sequence[int] = ()) -> Census:
        """The census, or one that says why there is none. After ``WAIT_S`` it returns, and the counting continues.

        :param fresh: it shows the cluster at some time after this call began. Otherwise it may be older by ``REST``
            times the time that it took, but is of the present members.
        :param without: as if these members had left. Only the unreadable objects are exact then.
        :param vids: the volumes and snapshots that it is to list.
        """
        command = commands.Census(fresh=fresh, without=[node.pack() for node in without], vids=list(vids))
        return Census.unpack(await self.command(command))

    async def command(self, command: commands.Census) -> Fields:
        """The management command ``census``."""
        members = self._membership.members()
        oldest = members[0].node.id if members else self._state.me.id
        with anyio.move_on_after(WAIT_S + TRANSIT_S):
            try:
                return await self.ask(oldest, {"do": "report", **command.pack()})
            except SheepdogError:
                if oldest == self._state.me.id:
                    raise
        return Census(reason=f"{oldest.text}, which counts the objects, does not answer").pack()

    async def ask(self, node: NodeId, question: Fields) -> Fields:
        """The answer of a node, which may be this one, to a question of a census or a recovery."""
        if node == self._state.me.id:
            return await self._answer(question)
        response = await self._peers.call(node, Request(CENSUS, body=cbor2.dumps(question)))
        if response.result:
            raise error_for(response.result)
        answer: Fields = cbor2.loads(response.body)
        return answer

    async def serve(self, request: Request) -> Response:
        """CENSUS, in any status of the cluster."""
        question = await decode(request)
        if not isinstance(question, dict):
            raise InvalidParameters("the question of a census is not a CBOR map")
        return Response(body=cbor2.dumps(await self._answer(question)))

    async def _answer(self, question: Fields) -> Fields:
        inventory = self._inventory
        match question.get("do"):
            case "report":
                return (await self._report(commands.Census.unpack(question))).pack()
            case "changes" if self._backend.store is None:
                return {"whole": True, "groups": {}, "more": False, "lossy": 0, "clean": 0, "recovering": False}
            case "changes" if inventory is not None:
                update = bool(question.get("update"))
                return await inventory.changes(question.get("after"), question.get("number"), update=update)
            case "maps" if inventory is not None:
                oids = _numbers(question, "oids", MAPS_MAX)
                return {"maps": await inventory.maps(oids, messages.integer(question, "bytes"))}
            case ObjectsQuery.do if inventory is not None:
                return await self._objects(inventory, ObjectsQuery.unpack(question))
            case AllowanceQuery.do:
                return await self._backend.recovery.answer(question)
            case "rebuild" if inventory is not None:
                return {"started": self._rebuild(messages.integer(question, "epoch"))}
            case _ if inventory is not None:
                return await self._backend.recovery.answer(question)
        raise InvalidParameters("unknown question of a census")

    async def _objects(self, inventory: Inventory, query: ObjectsQuery) -> Fields:
        """The answer has no groups while this node is in another epoch than the asker."""
        state, page = self._state, Fields()
        if state.status is ClusterStatus.OK and query.epoch == state.epoch:
            page = await inventory.objects(query.number, query.after)
        return page | {"epoch": state.epoch, "lacking": self._backend.recovery.lacking}

    def _rebuild(self, epoch: int) -> bool:
        recovery = self._backend.recovery
        if not self._state.serving or epoch != self._state.epoch or recovery.status().in_recovery:
            return False
        logger.warning("this node lacks replicas or shards that it should have, and rebuilds them")
        recovery.lost_disk()
        return True

    # ---- on the oldest member

    async def _report(self, command: commands.Census) -> Census:
        vids, gone, after = list(command.vids), [NodeId.unpack(node) for node in command.without], command.after
        if len(vids) > CENSUS_PAGE_VOLUMES:
            raise ProtocolError(f"a census lists at most {CENSUS_PAGE_VOLUMES} volumes at once")
        with anyio.move_on_after(WAIT_S):
            taken = await self._current(fresh=command.fresh)
            census, report, run = taken.census, taken.report, self._backend.executor.run
            if report is None:
                return census
            if gone:
                report = await self._without(gone)
                census = await run(lambda: report.summary(census.epoch, census.silent))
            if after is not None:
                vids = (await run(lambda: report.vids(after, troubled=command.troubled)))[:CENSUS_PAGE_VOLUMES]
            return replace(census, volumes=report.volumes(vids))
        return COUNTING

    def _view(self) -> tuple[int, int, list[NodeId]]:
        members = sorted(one.node.id for one in self._membership.members() if one.node.space or one.node.vnodes)
        return self._state.ctime, self._state.epoch, members

    async def _current(self, *, fresh: bool) -> _Taken:
        earlier = self._begun
        while True:
            last = self._last
            reusable = not fresh and self._clock.monotonic() < last.reuse_until
            if last.view == self._view() and (last.number > earlier or reusable):
                return last
            if self._running is None:
                self._running = anyio.Event()
                self._begun += 1
                self._spawn(self._count, self._begun, self._running)
            await self._running.wait()

    def _counter(self) -> Counting:
        state = self._state
        if self._counting is None or self._counting[0] != state.ctime:
            members = Members(self.ask, f"{state.me.id.text} {self._begun}")
            ring_of, spent = self._membership.epoch_ring, self._membership.metadata.pending_spent
            counting = Counting(state, members, ring_of, self._backend.executor, self._clock, spent)
            self._counting = state.ctime, counting
        return self._counting[1]

    async def _count(self, number: int, ended: anyio.Event) -> None:
        began, view = self._clock.monotonic(), self._view()
        try:
            async with self._turn:
                counting = self._counter()
                await counting.take(view[2])
                tallies, silent = list(counting.tallies.values()), [node.text for node in counting.members.silent]
            table, retained, run = self._state.vdis, self._retained.former_names(), self._backend.executor.run
            report = await run(lambda: Report(tallies, table, retained))
            taken = _Taken(await run(lambda: report.summary(view[1], silent)), report)
        except RequestError as error:
            logger.info("the census begins again: %s", error)
            await anyio.sleep(RETRY_S)
            taken, view = self._last, (-1, 0, [])
        except Exception as error:  # an error that leaves this task would end the node
            logger.exception("the census has failed")
            self._counting = None
            taken = _Taken(Census(reason=f"the census has failed: {error!r}"))
        now = self._clock.monotonic()
        rest_s = 0.0 if taken.census.silent else REST * (now - began)
        self._last = replace(taken, number=number, view=view, reuse_until=now + min(rest_s, UNASKED_S))
        self._running = None
        ended.set()

    async def _without(self, gone: Collection[NodeId]) -> Report:
        async with self._turn:
            tallies = await self._counter().without(gone)
        table, retained = self._state.vdis, self._retained.former_names()
        return await self._backend.executor.run(lambda: Report(tallies.values(), table, retained))

    async def run(self) -> None:
        """Counts from time to time while this node is the oldest member, and starts rebuilds. Runs until cancelled."""
        due: dict[NodeId, tuple[float, float]] = {}  # for each member that lacks shards: when to rebuild, and the pause
        pause_s = UNASKED_S
        while True:
            await anyio.sleep(pause_s)
            if not (self._state.serving and self._membership.oldest):
                self._counting, self._last, due = self._counting if self._running else None, _Taken(COUNTING), {}
                continue
            began = self._clock.monotonic()
            census = (await self._current(fresh=False)).census
            async with self._turn:
                lacking = await self._counter().lacking() if census.counted else set()
            now = self._clock.monotonic()
            due = {node: due.get(node, (now + REPAIR_S, REPAIR_S)) for node in sorted(lacking)}
            for node, (when, waited_s) in due.items():
                if when <= now and await self._tell_to_rebuild(node, census.epoch):
                    due[node] = now + 4 * waited_s, min(4 * waited_s, REPAIR_S_MAX / 4)
            pause_s = max(UNASKED_S, REST * (now - began))

    async def _tell_to_rebuild(self, node: NodeId, epoch: int) -> bool:
        with anyio.move_on_after(TRANSIT_S):
            try:
                return bool((await self.ask(node, {"do": "rebuild", "epoch": epoch}))["started"])
            except SheepdogError as error:
                logger.info("node=%s was not told to rebuild its shards: %s", node.text, error)
        return False


def _numbers(fields: Fields, key: str, count_max: int) -> list[int]:
    numbers = messages.sequence(fields, key)
    if len(numbers) > count_max or not all(isinstance(one, int) and 0 <= one < 1 << 64 for one in numbers):
        raise ProtocolError(f"field {key!r} is not a list of up to {count_max} numbers")
    return list(numbers)
