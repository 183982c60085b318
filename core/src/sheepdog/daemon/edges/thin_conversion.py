"""Converts a running classic cluster to a thin one (``dog cluster thin``).

The conversion is one flag. Once it is set, the store ``packs`` takes over from ``plain`` or ``tree``, new generations
of volumes have anchors, and each node's recovery moves the node's object files into its packs. No object moves between
nodes, and a node that restarts or returns continues by itself.
"""

from __future__ import annotations

from dataclasses import dataclass

import anyio
import cbor2

from sheepdog.contracts.modules.jobs import Kind, Progress, Work
from sheepdog.contracts.store import ObjectStore
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.features import Features
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import RequestError
from sheepdog.model.features import KNOWN
from sheepdog.model.jobs import DONE, Outcome
from sheepdog.model.node import NodeId
from sheepdog.model.settings import JOB
from sheepdog.model.stores import PACKS_MISSING
from sheepdog.wire.extensions import THIN, ThinOrder
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

CONVERT = "cluster.thin"
WORK = Work("thin-conversion", "conversion to a thin cluster")
POLL_S = 2.0
REST = 20  # the pause after a count, as a multiple of its duration


@dataclass(eq=False, repr=False)
class Conversion(Kind):
    """Serves THIN, and applies the change on every member. The job only watches what recovery does."""

    name = "conversion"
    postponable = True

    _state: SheepState
    _membership: Membership
    _barrier: Barrier
    _backend: Backend
    _features: Features
    _settings: Settings
    _jobs: Runner
    _peers: PeerCaller

    def __post_init__(self) -> None:
        self._jobs.add(self)
        self._settings.follow(JOB, self._follow)
        self._membership.sequencer.register(CONVERT, self._apply)

    async def serve(self, request: Request) -> Response:
        order = (request.variant or b"\0")[0]
        if order == ThinOrder.PROBE:
            return Response()
        if order not in (ThinOrder.STATUS, ThinOrder.CONVERT):
            return Response(Result.INVALID_PARMS)
        if not self._state.serving:
            return Response(Result.WAIT_FOR_JOIN if self._state.formatted else Result.WAIT_FOR_FORMAT)
        return sized(request, cbor2.dumps(await (self._status() if order == ThinOrder.STATUS else self._convert())))

    async def _status(self) -> Fields:
        def count(store: ObjectStore) -> int:
            store.sync_stale()  # commits the index, so that the answer still holds after a crash
            return sum(1 for _ in store.misplaced())

        left = 0 if self._backend.store is None else await self._backend.use(count)
        lacks = {"lacks_packs": True} if self._backend.lacks_packs(self._state.store_name) else {}
        return {"thin": self._state.thin, "left": left, **lacks}

    async def _status_of(self, node: NodeId) -> Fields:
        request = Request(THIN, variant=bytes([ThinOrder.STATUS]), data_length=256)
        response = await self._peers.call(node, request)
        if response.result:
            raise RequestError(f"{node.text} does not report its conversion", result=response.result)
        status: Fields = cbor2.loads(response.body)
        return status

    async def _check_plugins(self) -> None:
        """:raises RequestError: a member would have to stop, because it cannot open packs."""
        await self._features.check(KNOWN)
        lacking = [self._state.me.id] if self._backend.lacks_packs(self._state.store_name) else []
        lacking += [node for node in self._membership.other_members() if "lacks_packs" in await self._status_of(node)]
        if lacking:
            why = f"{', '.join(node.text for node in lacking)}: {PACKS_MISSING}, and restart the sheep"
            raise RequestError(why, result=Result.NO_STORE)

    async def _convert(self) -> Fields:
        """The operator has confirmed that there is no way back, so this finishes an upgrade too."""
        try:
            if not self._state.thin:
                await self._check_plugins()
            await self._features.enable(() if self._state.thin else KNOWN)
        except RequestError as error:
            return {"refused": str(error)}
        async with self._membership.sequencer.exclusive() as lock:  # no snapshot is half done
            converts = not self._state.thin
            await lock.finish(CONVERT)
        if converts or self._jobs.is_postponed(WORK.id):
            await self._settings.change_even_if_full([self._jobs.records.started(self.name, WORK)])
        await self._barrier.wait()
        return {}

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        await self._membership.log.become_thin()
        self._backend.recovery.disks_changed()

    # ---- the job

    def wanted(self) -> list[Work]:
        return [WORK] if WORK.id in self._jobs.records.all and self._jobs.records.all[WORK.id].state != DONE else []

    async def step(self, work: Work, progress: Progress) -> Outcome | None:
        began, left = anyio.current_time(), (await self._status())["left"]
        for node in self._membership.other_members():
            left += (await self._status_of(node))["left"]
        if not left:
            return Outcome(DONE)
        total = max(progress.total, left)
        progress.report(total - left, total)
        await anyio.sleep(max(POLL_S, REST * (anyio.current_time() - began)))
        return None

    def _follow(self, _: bytes | None) -> None:
        if (postponed := self._jobs.is_postponed(WORK.id)) != self._state.conversion_postponed:
            self._state.conversion_postponed = postponed
            if self._state.serving:
                self._backend.recovery.disks_changed()
