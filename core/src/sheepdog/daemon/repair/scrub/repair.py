"""Compares the shards of an object and repairs those that are wrong, for the scrub and for ``dog vdi check``.

Writes in flight look like differences, so a first comparison is only a reason to check again. The object's primary
compares. If all replicas exist and are equal, it has not delayed any write. Otherwise it compares again with exclusive
use of the object's write queue.

Checksums decide which replica is right, or else the majority does. For erasure-coded shards, checksums and their
consistency decide (``verdicts``). A shard that is known to be wrong is never copied, and if no right one can be
determined, nothing is changed. If too few shards are intact as a whole, a thin cluster repairs them by block
(``recovery.transfer.salvage``).
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TypeAlias

import anyio

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.objects.striped import Striped
from sheepdog.daemon.data.objects.verdicts import Inspection, Outcome, Verdict, best_of, judge_shards
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.recovery import Recovery
from sheepdog.daemon.repair.scrub.inspector import Inspector
from sheepdog.daemon.state import SheepState
from sheepdog.errors import (
    InvalidParameters,
    ObjectNotFound,
    RequestError,
    TransportError,
)
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import COMPARE, INSPECT, REPAIR, REPAIR_NEEDLESS
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

Inspections: TypeAlias = Mapping[NodeId, Inspection]


@dataclass(eq=False, repr=False)
class Repairs:
    """Compares and repairs objects, both as a replica node and as the primary."""

    _state: SheepState
    _primary: Primary
    _shards: Shards | None
    _placer: Placer
    _peers: PeerPool
    _executor: Executor
    _batcher: Batcher
    _dispatcher: Dispatcher
    _recovery: Recovery
    _striped: Striped
    _inspector: Inspector

    def __post_init__(self) -> None:
        # Nodes wait for each other in these tasks, so a limit on their number could deadlock.
        self._dispatcher.task(REPAIR, self._serve_repair, unlimited=True)
        self._dispatcher.task(COMPARE, self._serve_compare, unlimited=True)
        self._dispatcher.task(INSPECT, self._serve_inspect, unlimited=True)

    # ---- one replica, for ``dog vdi check``

    async def repair(self, oid: int) -> Response:
        """Repairs the local replica. The variant of the reply says whether that was needless.

        :raises SheepdogError: the right replica is unknown, or a node did not answer; nothing was changed.
        """
        placement = self._placer.placement(oid)
        if not placement.local:
            raise ObjectNotFound(f"oid={oid:016x} does not belong here")
        if placement.here:
            return await self._repair(oid, placement, 0)
        return await self._ask_primary(REPAIR, oid, placement)

    async def _ask_primary(self, opcode: int, oid: int, placement: Placement) -> Response:
        assert placement.primary is not None, "an object that belongs here has a primary"
        request = Request(opcode, epoch=self._state.epoch, oid=oid, ec_index=max(placement.index, 0))
        return await self._peers.call(placement.primary, request)

    async def _serve_repair(self, request: Request) -> Response:
        placement = self._placer.placement(request.oid)
        if request.epoch != self._state.epoch or not placement.here:
            return Response(Result.OLD_NODE_VER)
        if request.ec_index >= len(placement.replica_nodes):
            return Response(Result.INVALID_PARMS)
        return await self._repair(request.oid, placement, request.ec_index)

    async def _repair(self, oid: int, placement: Placement, at: int) -> Response:
        if not placement.identical:
            raise InvalidParameters(f"oid={oid:016x} is erasure coded: its shards are rebuilt, not copied")
        target = placement.replica_nodes[at]
        async with self._alone(oid, placement):
            first, inspections = await self._merged(oid, placement)
            if all(inspection.verdict is Verdict.MISSING for inspection in inspections.values()):
                return Response(Result.NO_OBJ)
            best = best_of(inspections, by_majority=True)
            if best is None:
                raise RequestError(f"no majority among the replicas of oid={oid:016x}", result=Result.EIO)
            if inspections[target].digest == best and inspections[target].verdict in (Verdict.RIGHT, Verdict.UNKNOWN):
                return Response(variant=bytes([REPAIR_NEEDLESS])) if first[target].digest == best else Response()
            await self._copy_best(oid, placement, inspections, best, target)
        return Response()

    # ---- all shards, for the scrub

    async def compare(self, oid: int) -> Outcome:
        """Has the primary compare all shards of the object, and repair them as far as possible.

        :raises SheepdogError: a node did not answer, or a resync is running; the caller retries later.
        """
        placement = self._placer.placement(oid)
        if placement.here:
            return await self._compare(oid, placement)
        if placement.primary is None:
            raise RequestError(f"no node stores oid={oid:016x}", result=Result.HALT)
        response = await self._ask_primary(COMPARE, oid, placement)
        if response.result:
            raise RequestError(f"oid={oid:016x} cannot be compared now", result=response.result)
        return Outcome.unpack(response.variant)

    async def _serve_compare(self, request: Request) -> Response:
        placement = self._placer.placement(request.oid)
        if request.epoch != self._state.epoch or not placement.here:
            return Response(Result.OLD_NODE_VER)
        return Response(variant=(await self._compare(request.oid, placement)).pack())

    async def _compare(self, oid: int, placement: Placement) -> Outcome:
        if not placement.identical:
            return await self._compare_shards(oid, placement)
        inspections: Inspections = await self._inspector.inspect_all(oid, placement)
        if _agree(inspections):
            await self._accept_all(oid, placement, inspections, next(iter(inspections.values())).digest)
            return Outcome()
        async with self._alone(oid, placement):
            first, inspections = await self._merged(oid, placement)
            best = best_of(inspections)
            if best is None:
                if all(inspection.verdict is Verdict.MISSING for inspection in inspections.values()):
                    return Outcome()
                if outcome := await self._repair_by_block(oid, placement, inspections):
                    return outcome
                if oid in self._primary.divergent.oids:
                    raise RequestError(f"oid={oid:016x} is being resynced", result=Result.NETWORK_ERROR)
                damaged = [inspection for inspection in inspections.values() if inspection.verdict is Verdict.CORRUPT]
                return Outcome(len(damaged), 0, True)
            damaged_at = [
                node
                for node, inspection in inspections.items()
                if inspection.digest != best or inspection.verdict is Verdict.MISSING
            ]
            for node in damaged_at:
                await self._copy_best(oid, placement, inspections, best, node)
            await self._accept_all(oid, placement, inspections, best)
            self._primary.divergent.resynced(oid)
        count = len({*damaged_at, *(node for node, one in first.items() if one.digest != best)})
        return Outcome(count, count, False)

    async def _merged(self, oid: int, placement: Placement) -> tuple[Inspections, Inspections]:
        """The replicas before and after ``Resyncer.merge_replicas``."""
        resyncer, first = self._recovery.resyncer, await self._inspector.inspect_all(oid, placement)
        assert resyncer is not None, "a primary stores objects"
        is_changed = await resyncer.merge_replicas(oid, placement, first)
        return first, await self._inspector.inspect_all(oid, placement) if is_changed else first

    async def _repair_by_block(self, oid: int, placement: Placement, inspections: Inspections) -> Outcome | None:
        """``None`` unless corrupt shards are why the others do not suffice, and their blocks can be used."""
        resyncer, verdicts = self._recovery.resyncer, [one.verdict for one in inspections.values()]
        assert resyncer is not None, "a primary stores objects"
        if Verdict.CORRUPT not in verdicts or verdicts.count(Verdict.RIGHT) >= placement.scheme.shards_to_read:
            return None
        if (repair := await resyncer.repair_by_block(oid, placement)) is None:
            return None
        self._primary.divergent.resynced(oid)
        return Outcome(repair.damaged, repair.damaged - repair.incomplete, bool(repair.incomplete))

    async def _accept_all(self, oid: int, placement: Placement, inspections: Inspections, digest: bytes) -> None:
        """Has the right replicas compute new checksums, where theirs are missing or wrong."""
        for node, inspection in inspections.items():
            if inspection.verdict in (Verdict.UNKNOWN, Verdict.CORRUPT) and inspection.digest == digest:
                await self._accept(node, ShardKey(oid, REPLICA), placement, digest)

    async def _copy_best(
        self, oid: int, placement: Placement, inspections: Inspections, best: bytes, target: NodeId
    ) -> None:
        sources = [
            node for node, inspection in inspections.items()
            if inspection.digest == best and inspection.verdict in (Verdict.RIGHT, Verdict.UNKNOWN)
        ]  # fmt: skip
        source = min(
            sources, key=lambda node: (inspections[node].verdict is not Verdict.RIGHT, node != self._state.me.id)
        )
        await self._copy(oid, placement, source, target, best)
        logger.info("oid=%016x was repaired on node=%s from node=%s", oid, target.text, source.text)

    # ---- inspection

    async def _serve_inspect(self, request: Request) -> Response:
        if request.epoch != self._state.epoch:
            return Response(Result.OLD_NODE_VER)
        if self._shards is None:
            return Response(Result.NO_OBJ)
        key = ShardKey(request.oid, request.ec_index if request.copy_policy else REPLICA)
        if len(request.body):
            return Response(await self._accept_own(key, bytes(request.body)))
        return await self._inspector.respond(key)

    async def _accept(self, node: NodeId, key: ShardKey, placement: Placement, digest: bytes) -> None:
        """Has ``node`` accept its shard as right if it has that digest. One that has changed meanwhile stays as is."""
        if node == self._state.me.id:
            await self._accept_own(key, digest)
            return
        await self._peers.call(node, self._inspector.request(key, placement, digest))

    async def _accept_own(self, key: ShardKey, digest: bytes) -> int:
        shards = self._shards
        assert shards is not None, "asked of a sheep with a store"
        store = shards.store
        return await result_of(self._batcher, lambda done: shards.run(key, lambda: store.accept(key, digest), done))

    # ---- copying

    async def _copy(self, oid: int, placement: Placement, source: NodeId, target: NodeId, digest: bytes) -> None:
        key = ShardKey(oid, REPLICA)
        resyncer = self._recovery.resyncer
        assert resyncer is not None, "a primary stores objects"
        found = await resyncer.read_copy(source, key, placement)
        content = found.content
        if content is None or hashlib.sha1(content, usedforsecurity=False).digest() != digest:
            raise TransportError(f"oid={oid:016x} has changed on node {source.text} since it was compared")
        if target == self._state.me.id:
            result = await resyncer.store_own(key, content, placement, reserved=found.reserved)
        else:
            result = await resyncer.push_copy(target, key, content, placement, reserved=found.reserved, mark=False)
            if not result:
                await self._accept(target, key, placement, digest)  # for the blocks that it has kept
        if result:
            raise RequestError(f"oid={oid:016x} cannot be repaired on node {target.text}", result=result)

    # ---- erasure-coded shards

    async def _compare_shards(self, oid: int, placement: Placement) -> Outcome:
        recovery, inspections = self._recovery, await self._inspector.inspect_all(oid, placement)
        resyncer = recovery.resyncer
        assert resyncer is not None, "a primary stores objects"
        verified = all(inspection.verdict is Verdict.RIGHT for inspection in inspections.values())
        if verified and not await resyncer.patcher.disagree(oid, placement):
            return Outcome()
        async with self._alone(oid, placement):
            # Shards from before and after an interrupted write do not fit together.
            result = await self._striped.undo.resolved(oid, placement.scheme.shards_to_read)
            if result:
                raise RequestError(f"oid={oid:016x} cannot be compared now", result=result)
            inspections = await self._inspector.inspect_all(oid, placement)
            parts: dict[int, Buffer] = {}
            reserved = False
            for index, node in placement.positions.items():
                if inspections[node].verdict in (Verdict.RIGHT, Verdict.UNKNOWN):
                    answer = await recovery.finder.ask(node, ShardKey(oid, index), placement, self._state.epoch)
                    if answer.content is not None:
                        parts[index], reserved = answer.content, reserved or answer.reserved
            if not parts and all(inspection.verdict is Verdict.MISSING for inspection in inspections.values()):
                return Outcome()
            right = {
                index for index, node in placement.positions.items()
                if inspections[node].verdict is Verdict.RIGHT and index in parts
            }  # fmt: skip
            wrong = await self._executor.run(lambda: judge_shards(placement.scheme, parts, right, placement.positions))
            if wrong is None:
                if outcome := await self._repair_by_block(oid, placement, inspections):
                    return outcome
                if oid in self._primary.divergent.oids:
                    raise RequestError(f"oid={oid:016x} is being resynced", result=Result.NETWORK_ERROR)
                if len(parts) < placement.scheme.shards_to_read and await resyncer.is_leftover(oid):
                    return Outcome()
                corrupt = sum(inspection.verdict is Verdict.CORRUPT for inspection in inspections.values())
                return Outcome(corrupt, 0, True)
            for index, shard in wrong.items():
                result = await resyncer.push_shard(oid, index, shard, placement, reserved=reserved)
                if result:
                    raise RequestError(f"shard {index} of oid={oid:016x} cannot be repaired", result=result)
                logger.info("oid=%016x: shard %d was repaired on node=%s", oid, index, placement.positions[index].text)
            for index, node in placement.positions.items():
                if inspections[node].verdict is Verdict.UNKNOWN and index not in wrong:
                    await self._accept(node, ShardKey(oid, index), placement, inspections[node].digest)
            self._primary.divergent.resynced(oid)
        return Outcome(len(wrong), len(wrong), False)

    # ---- the write queue

    @asynccontextmanager
    async def _alone(self, oid: int, placement: Placement) -> AsyncIterator[None]:
        """Gives exclusive use of the object's write queue. A cancelled waiter passes its turn on at once.

        :raises RequestError: an epoch has begun meanwhile, so the object may have other replica nodes.
        """
        entered = anyio.Event()
        held: list[Done] = []
        left = False

        def start(finish: Done) -> None:
            if left:
                finish(0)
                return
            held.append(finish)
            entered.set()

        with self._batcher:
            self._primary.queues.enter(oid, start, lambda result: None)
        try:
            await entered.wait()
            if placement.ring is not self._state.ring:
                raise RequestError("the epoch changed", result=Result.OLD_NODE_VER)
            yield
        finally:
            left = True
            with self._batcher:
                for finish in held:
                    finish(0)


def _agree(inspections: Inspections) -> bool:
    """Whether all replicas exist and are equal, and none is known to be wrong."""
    return len({inspection.digest for inspection in inspections.values()}) == 1 and all(
        inspection.verdict in (Verdict.RIGHT, Verdict.UNKNOWN) for inspection in inspections.values()
    )
