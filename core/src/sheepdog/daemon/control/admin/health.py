"""The facts that a sheep reports about its health. ``dog cluster health`` asks all members and interprets them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio
import cbor2

from sheepdog.contracts.measurements import Durations, Load
from sheepdog.contracts.services import Clock
from sheepdog.contracts.store import DiskInfo
from sheepdog.contracts.transport import Transport
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.data.runtime.awaiting import SharedQuery, each
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError, StoreDeviceError
from sheepdog.model.features import KNOWN
from sheepdog.model.health import Member
from sheepdog.model.health_details import REPORT_BYTES_MAX, Detail
from sheepdog.model.node import Node
from sheepdog.wire.extensions import HEALTH
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

ANSWER_S = 5.0  # a member that is silent for longer cannot serve either
LOADS = Detail.LOADS.pack()

Source = Callable[[Detail], Awaitable[dict[str, Any]]]  # Any: what CBOR carries


def pack_loads(loads: Mapping[str, Load]) -> dict[str, list[Any]]:
    return {
        kind: [list(load.durations.counts), load.durations.seconds, load.bytes, load.failed]
        for kind, load in loads.items()
    }


def unpack_load(packed: list[Any]) -> Load:
    counts, seconds, size, failed = packed
    return Load(Durations(tuple(counts), seconds), size, failed)


@dataclass(eq=False, repr=False)
class Health:
    """Reports the facts of this moment, and asks other nodes for theirs.

    :param sources: add the facts of other parts. The first one that has a key decides its value.
    """

    _state: SheepState
    _membership: Membership
    _backend: Backend
    _clock: Clock
    _version: str
    _transport: Transport
    _peers: PeerCaller
    sources: list[Source]

    def __post_init__(self) -> None:
        self._disks = SharedQuery[DiskInfo]()

    async def ask_all(self, nodes: Sequence[Node]) -> list[Member]:
        """What each of the nodes says about its health, in their order."""
        found = await each({node.id: partial(self._ask, node) for node in nodes})
        return [found[node.id] for node in nodes]

    async def _ask(self, node: Node) -> Member:
        name = node.id.text
        asked = self._clock.time()
        with anyio.move_on_after(ANSWER_S):
            try:
                if node.id == self._state.me.id:
                    return Member(name, await self.facts(Detail.LOADS))
                request = Request(HEALTH, data_length=REPORT_BYTES_MAX, variant=LOADS)
                response = await self._peers.call(node.id, request)
                if response.result != Result.SUCCESS:
                    return Member(name, {})
                return Member.answered(name, cbor2.loads(response.body), asked, self._clock.time())
            except SheepdogError as error:
                logger.debug("node=%s did not report its health: %s", name, error)
            except (ValueError, TypeError, KeyError) as error:
                logger.info("node=%s sent an invalid health report: %r", name, error)
                return Member(name, {})
        return Member(name, None)

    async def serve(self, request: Request) -> Response:
        """HEALTH, in any status of the cluster."""
        return sized(request, cbor2.dumps(await self.facts(Detail.unpack(request.variant))))

    async def facts(self, details: Detail = Detail.NONE) -> dict[str, Any]:  # Any: what CBOR carries
        """The health of this sheep, in a form that CBOR can carry.

        ``node``, ``version``, the features that it ``knows``, and its ``driver_name``.
        ``time`` (of this host's clock), ``epoch``, ``status``, ``serving``; ``awaited``: members of the
        last epoch for whom the cluster waits; ``recovery``: ``active``, ``unfinished``, ``disabled``, ``finished`` and
        ``total`` objects, ``object_bytes`` of the largest; ``disks``: path -> (size, free); ``failed``: path -> why
        the disk was taken out; ``driver``: what the cluster driver says of itself; ``codings``: policy byte -> the
        redundancy plugin that it belongs to in this cluster; ``jobs`` and ``job_troubles``: as ``Runner.listed`` and
        ``troubles``; ``freed``: how many objects of deleted volumes are freed here, of how many; ``limited``: volumes
        whose limits have delayed requests -> requests that wait, that waited, and for how many seconds together;
        ``removed``: a list of nodes; ``findings`` and more keys: what the modules say; ``certificate``, where the
        transport has one: its ``file``, when it should be renewed (``due``) and when it runs out (``ends``).
        ``admitted``: it is a member, whether or not the cluster runs; ``excluded``: it has left because its data path
        is broken; ``unreachable``: the sheep that it cannot reach; ``stuck_s``: how long its oldest request has waited;
        ``divergent``: objects whose replicas may differ; ``damaged``: shards that the scrub cannot repair.
        ``broken_paths`` and ``established``: see ``StandbyPaths``. ``open_volumes``: how many are open through it.
        ``slow``: node -> a ``latencies.Slowness`` as a list; ``symptoms``: node -> a ``sickness.Symptom`` as text;
        ``sick``: node -> why it has stepped aside; ``standby``: this sheep has disks, and does not serve from them yet.
        ``hardware``: see ``model.drives``. ``grown``: path -> bytes of its device that its file system does not use.
        ``gateway``: it was started as one. ``absent_disks``: the paths of the disks for which it waits.
        ``guests_wait``: volume -> the fields of each ``Absentee`` for which its guests wait on this node.
        ``counts_losses``: it knows ``GivingUp``.
        ``abstains``: its Raft voter has lost its log, and cannot help to elect a leader.
        ``serving_on``: node -> why it cannot step aside for the operator.
        ``shortages``: each a ``Shortage`` as a list. ``local_access``: ``socket`` or ``loopback``; empty for a
        sheep that does not ask for certificates. ``recovery`` also has ``clean_epoch`` and ``lacking`` as in
        ``interfaces.Recovery``, and ``awaited``: the absent nodes for which all its remaining work waits -> for how
        many more seconds; ``misplaced`` and ``paused``.

        :param details: add ``loads``: kind -> counts, seconds, bytes, failed, as ``Measurements.loads``;
            ``volume_loads``: name -> the same; ``hostnames``: node -> the name of its host.
        """
        state, backend = self._state, self._backend
        recovery = backend.recovery.status()
        proof = self._transport.proof
        disks: Sequence[DiskInfo] = ()
        if backend.store is not None:
            with suppress(StoreDeviceError):  # the node has just lost them
                disks = await self._disks.run(backend.store_executor, backend.store.disks)
        facts = {
            "version": self._version,
            "knows": sorted(KNOWN),
            "time": self._clock.time(),
            "epoch": state.epoch,
            "status": state.status.name,
            "serving": state.serving,
            "admitted": self._membership.admitted,
            "excluded": state.excluded,
            "node": state.me.id.text,
            "zone": state.me.zone,
            "gateway": self._membership.gateway,
            "awaited": [node.text for node in self._membership.awaited() if node != state.me.id],
            "driver_name": self._membership.driver_name,
            "recovery": {
                "active": recovery.in_recovery,
                "unfinished": recovery.unfinished,
                "disabled": state.recovery_disabled,
                "finished": recovery.finished,
                "total": recovery.total,
                "received_bytes": recovery.received_bytes,
                "object_bytes": state.object_bytes_max(),
                "clean_epoch": backend.recovery.clean_epoch,
                "misplaced": recovery.misplaced,
                "paused": recovery.paused,
                "lacking": backend.recovery.lacking,
                "awaited": {one.node.id.text: one.until_s - self._clock.monotonic() for one in recovery.awaited},
            },
            "disks": {
                disk.path: (disk.usage.used_bytes + disk.usage.free_bytes, disk.usage.free_bytes) for disk in disks
            },
            "failed": dict(backend.failed),
            "counts_losses": True,
            "driver": await self._membership.driver_words(),
            "codings": {policy: coding.plugin for policy, coding in state.codings.items()},
        }
        if await self._membership.abstains():
            facts["abstains"] = True
        if proof is not None:
            facts["certificate"] = {"file": proof.certificate, "due": proof.due_s, "ends": proof.ends_s}
        for source in self.sources:
            facts = await source(details) | facts
        return facts
