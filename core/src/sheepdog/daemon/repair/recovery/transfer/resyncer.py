"""Resyncs and rebuilds the shards of one object. It runs on the primary, alone in the object's write queue.

For a replicated object, the primary compares its replica with the others by digest, and sends them the blocks that
differ. For an erasure-coded object, it computes the missing shards from enough others. If that object is possibly
divergent, it reads all shards, and recomputes any parity that does not match the data. The data shards count as they
are, because they have every acknowledged write. It reads whole shards only if ``patching`` cannot work by block.

Erasure-coded shards are rebuilt only here. If each node computed its own from the current shards of the others, it
could mix shards from before and after a write.

A resync changes shards only while the ring that it began with is current. A later epoch may have another primary, which
orders its own writes, and other replica nodes. A change sent to the former nodes in that epoch would stay there.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias, TypeVar

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.missing import part_of
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.verdicts import Inspection, Verdict, best_of, corrupt_knows_more
from sheepdog.daemon.data.runtime.awaiting import each, result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.run.pace import Pace
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer import differences
from sheepdog.daemon.repair.recovery.transfer.asking import require_checked
from sheepdog.daemon.repair.recovery.transfer.bad_blocks import WITH_BAD_BLOCKS
from sheepdog.daemon.repair.recovery.transfer.coded import shard_from
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder, search_elsewhere
from sheepdog.daemon.repair.recovery.transfer.merge import Replica, merge
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.repair.recovery.transfer.patch import Patch
from sheepdog.daemon.repair.recovery.transfer.patching import Patcher
from sheepdog.daemon.repair.recovery.transfer.salvage import Repair, Salvage
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.repair.recovery.unproven import UnprovenReplicas
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, RequestError, ShardCorrupt, SheepdogError, StoreDeviceError
from sheepdog.model.ids import is_sparse
from sheepdog.model.node import NodeId
from sheepdog.toolkit.filestore.io import nonzero_runs
from sheepdog.toolkit.held import digest
from sheepdog.wire.opcodes import Op
from sheepdog.wire.peer_messages import ShardChange
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

K = TypeVar("K")
Done: TypeAlias = Callable[[int], None]
InspectAll: TypeAlias = Callable[[int, Placement], Awaitable[Mapping[NodeId, Inspection]]]

TRIMMED_BYTES_MAX = 64 << 10  # a node shares blocks with a shard's relatives only if it gets the whole shard


@dataclass(eq=False, repr=False)
class Resyncer:
    """Resyncs and rebuilds the objects of which this node is the primary.

    :param _inspect_all: verifies the replicas of an object against their checksums.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _batcher: Batcher
    _spawn: Spawn
    _writer: ShardWriter
    _unproven: UnprovenReplicas
    _pace: Pace
    _missing: Missing
    _references: ReferenceChecker
    _finder: Finder
    patcher: Patcher
    _salvage: Salvage
    _inspect_all: InspectAll

    def __post_init__(self) -> None:
        self.no_room: set[int] = set()
        """The objects whose last resync has failed on a full disk."""

    def resync(self, oid: int, done: Done) -> None:
        """Gives all replica nodes the same version. The caller must be alone in the object's write queue."""
        assert self._is_alone(oid), f"a write to oid={oid:016x} could come between the steps of its resync"
        self._spawn(self._run, oid, done)

    def _is_alone(self, oid: int) -> bool:
        return self._references.gateway().primary.queues.is_exclusive(oid)

    async def _run(self, oid: int, done: Done) -> None:
        result: int = Result.NETWORK_ERROR
        try:
            result = await self._resync(oid)
        except StoreDeviceError as error:
            self._shards.disk_failed(error)
        except SheepdogError as error:
            logger.warning("oid=%016x cannot be resynced now: %s", oid, error)
            result = error.result
        finally:
            (self.no_room.add if result == Result.NO_SPACE else self.no_room.discard)(oid)
            with self._batcher:
                done(result)

    async def _resync(self, oid: int) -> int:
        state = self._state
        epoch = state.epoch
        placement = self._placer.placement(oid)
        if placement.primary != state.me.id:
            return Result.OLD_NODE_VER
        if self._shared.removed_here(oid):
            self._shared.divergent.resynced(oid)
            self._unproven.resynced(oid)
            return 0
        resync = self._resync_replicas if placement.scheme.identical else self._resync_shards
        result = await resync(oid, placement)
        if not result and state.epoch != epoch:
            return Result.OLD_NODE_VER
        if not result:
            self._shared.divergent.resynced(oid)
            self._shared.resynced(oid)
            self._unproven.resynced(oid)
        return result

    async def repair_by_block(self, oid: int, placement: Placement) -> Repair | None:
        """Gives all replica nodes what ``Salvage.plan`` puts together, and returns that plan if there is one.

        :raises SheepdogError: a node does not answer, or cannot store its shard.
        """
        repair = await self._salvage.plan(oid, placement)
        for at, shard in repair.replacements.items() if repair is not None else ():
            node, body = placement.replica_nodes[at], await self._executor.run(shard.pack)
            if result := await self._push_patch(node, ShardKey(oid, shard.index), WITH_BAD_BLOCKS, body, placement):
                raise RequestError(f"oid={oid:016x} cannot be repaired on node {node.text}", result=result)
            logger.info("oid=%016x was repaired by block on node=%s; blocks lost: %d", oid, node.text, len(shard.bad))
        return repair

    # ---- replicas

    async def merge_replicas(self, oid: int, placement: Placement, inspections: Mapping[NodeId, Inspection]) -> bool:
        """Spreads the good blocks of a corrupt replica before a doubtful one replaces it. Returns whether it did."""
        return corrupt_knows_more(inspections.values()) and await self.repair_by_block(oid, placement) is not None

    async def _resync_replicas(self, oid: int, placement: Placement, *, may_merge: bool = True) -> int:
        key = ShardKey(oid, REPLICA)
        await self._shards.changes_ended(key)
        store = self._shards.store
        require_checked(self._shards, key)
        if not await self._executor.run(lambda: store.exists(key)):
            result = await self._missing.fetched(oid, REPLICA)
            if result == Result.NO_OBJ:
                # No node has the object: it was removed, or its creation never completed.
                self._shared.divergent.resynced(oid)
                return 0
            if result:
                return result
        if not placement.others:
            return 0
        digests = await each({node: partial(self._finder.digest, node, oid) for node in placement.others})

        def compare() -> list[NodeId]:
            """The nodes whose replica differs from ours, or is missing."""
            kinds = {theirs is not None and bool(theirs.without_zeros) for theirs in digests.values()}
            ours = {without_zeros: digest(store, key, without_zeros=without_zeros) for without_zeros in kinds}
            return [
                node
                for node, theirs in digests.items()
                if theirs is None or theirs.digest != ours[bool(theirs.without_zeros)]
            ]

        def read() -> bytearray:
            content = bytearray(store.size(key))
            store.read_into(key, memoryview(content), offset_bytes=0)
            return content

        try:
            try:
                others = await self._executor.run(compare)
                # If this node has refused a write for lack of space, clients have been reading ours since.
                is_open = others and oid not in self._shared.divergent.refused
                inspections = await self._inspect_all(oid, placement) if is_open else {}
                newest = await self._newest(key, placement, inspections, read) if is_open else None
                better = self._better(oid, placement, inspections) if is_open and newest is None else ()
            except ShardCorrupt as error:
                self._shards.corrupt(error)
                newest = None
                inspections = await self._inspect_all(oid, placement) if self._state.thin else {}
                agree = len(set(digests.values())) == 1
                better = placement.others if agree else await self._closest_first(key, placement)
            if may_merge and await self.merge_replicas(oid, placement, inspections):
                return await self._resync_replicas(oid, placement, may_merge=False)
            if newest is not None:
                if result := await self._keep_newest(key, placement, newest, read):
                    return result
                others = await self._executor.run(compare)
            elif better:
                replaced = await self._replace_own(key, placement, better)
                if replaced is None:
                    if await self.repair_by_block(oid, placement):
                        return 0
                    if oid not in self._shared.divergent.failures:  # it is tried every second until a host returns
                        logger.error("oid=%016x: no intact replica is left", oid)
                    return Result.EIO
                if replaced:
                    return replaced
                others = await self._executor.run(compare)
            self._unproven.resynced(oid)  # also if another node has no room for its copy
            if not others:
                return 0
            content, reserved = await self._executor.run(lambda: (read(), store.reserved(key)))
        except ObjectNotFound:
            return Result.NETWORK_ERROR  # a disk was just lost, so the caller retries
        push = partial(self.push_copy, key=key, content=content, placement=placement, reserved=reserved)
        return _first_error(await each({node: partial(push, node) for node in others}))

    async def _newest(
        self,
        key: ShardKey,
        placement: Placement,
        inspections: Mapping[NodeId, Inspection],
        read: Callable[[], bytearray],
    ) -> bytearray | None:
        """The newest content of each block, if the replicas are ``disputed`` after a crash.

        :raises ShardCorrupt: the local replica is.
        """
        shared = self._shared
        if not (shared.disputed.is_on or (self._state.thin and shared.progress.clean_epoch != self._state.epoch)):
            return None
        whole = [node for node, one in inspections.items() if one.verdict in (Verdict.RIGHT, Verdict.UNKNOWN)]
        writes = await shared.disputed.last_writes(key.oid, [one for one in placement.replica_nodes if one in whole])
        if not writes.keys() - {self._state.me.id}:
            return None
        ours, replicas = await self._executor.run(read), list[Replica]()
        for node, its in writes.items():
            theirs = None if node == self._state.me.id else await self.read_copy(node, key, placement)
            content = ours if theirs is None else theirs.content
            if content is not None and len(content) == len(ours):
                replicas.append(Replica(content, its, inspections[node].verdict is Verdict.RIGHT))
        return await self._executor.run(partial(merge, replicas)) if replicas else None

    async def _keep_newest(
        self, key: ShardKey, placement: Placement, newest: bytearray, read: Callable[[], bytearray]
    ) -> int:
        store = self._shards.store
        is_ours, reserved = await self._executor.run(lambda: (read() == newest, store.reserved(key)))
        if is_ours:
            return 0
        logger.info("oid=%016x: other nodes have newer blocks, which the local replica takes", key.oid)
        return await self.store_own(key, newest, placement, reserved=reserved)

    def _better(self, oid: int, placement: Placement, inspections: Mapping[NodeId, Inspection]) -> tuple[NodeId, ...]:
        """The nodes with a more trustworthy replica than ours, if ours has no checksums or is ``unproven``.

        Each replica has all acknowledged writes, but ours may also have been damaged on its disk. A replica with
        checksums wins. If none has any, a majority wins.
        """
        right = tuple(node for node, inspection in inspections.items() if inspection.verdict is Verdict.RIGHT)
        if oid in self._unproven:
            unverified = (node for node, inspection in inspections.items() if inspection.verdict is Verdict.UNKNOWN)
            return tuple(node for node in (*right, *unverified) if node != self._state.me.id)
        if not right and not is_sparse(oid):
            best = best_of(inspections)
            right = tuple(node for node, inspection in inspections.items() if inspection.digest == best)
        if self._state.me.id in right or len({inspections[node].digest for node in right}) != 1:
            return ()
        return right

    async def _closest_first(self, key: ShardKey, placement: Placement) -> tuple[NodeId, ...]:
        """The other nodes, by likeness to our replica. Its readers may have seen a write that a full node lacks."""
        answers = await each({node: partial(self.read_copy, node, key, placement) for node in placement.others})

        def ranked() -> tuple[NodeId, ...]:
            ours = differences.content_of(self._shards.store, key)
            return tuple(sorted(answers, key=lambda node: differences.count(ours, answers[node].content or b"")))

        return await self._executor.run(ranked)

    async def _replace_own(self, key: ShardKey, placement: Placement, sources: Sequence[NodeId]) -> int | None:
        """Replaces the local replica with that of the first source that has an intact one; ``None`` if none has."""
        for node in sources:
            answer = await self.read_copy(node, key, placement)
            if answer.content is not None:
                logger.info("oid=%016x: replacing the local replica with that of node=%s", key.oid, node.text)
                return await self.store_own(key, answer.content, placement, reserved=answer.reserved)
        return None

    async def read_copy(self, node: NodeId, key: ShardKey, placement: Placement) -> Answer:
        """The replica of ``node``. Only the blocks in which it differs from ours cross the network."""
        base = partial(differences.content_of, self._shards.store, key)
        return await self._finder.ask(node, key, placement, self._state.epoch, base=base)

    async def store_own(self, key: ShardKey, content: Buffer, placement: Placement, *, reserved: bool) -> int:
        """Replaces the local shard, unless the ring has changed: another primary may have written to it since."""
        if placement.ring is not self._state.ring:
            return Result.OLD_NODE_VER
        size = placement.object_bytes if placement.identical else placement.shard_bytes
        return await self._writer.store(key, Patch(size, [(0, content)], reserved=reserved), replace=True)

    async def push_copy(
        self, node: NodeId, key: ShardKey, content: Buffer, placement: Placement, *, reserved: bool, mark: bool = True
    ) -> int:
        """Copies this replica to ``node``. If that has a similar one, it gets only the blocks that differ.

        :param mark: marks the object, so that an interrupted push leads to a resync from the local replica. That would
            be wrong if ``content`` is not the local replica.
        """
        if mark:  # until the resync has finished, in memory and on disk
            self._shared.divergent.oids[key.oid] = None
        view = memoryview(content)
        patch = await self._difference(node, key, view, placement, reserved=reserved or not self._state.thin)
        # Without any difference it is the checksums that are wrong, and a new replica gets new ones.
        opcode, pieces = Op.WRITE_PEER, patch and patch.as_writes()
        if not pieces:
            # The new replica is live at once: its node serves it, and spreads it if it is the next primary. So one
            # request has all data, however much that is.
            opcode, pieces = Op.CREATE_AND_WRITE_PEER, [(0, view[: _data_bytes(key.oid, view, placement)])]
        for offset, data in pieces:
            result = await self._change(opcode, node, key, offset, data, placement, reserved=reserved)
            if result:
                return result
        logger.info("oid=%016x was resynced: copied to node=%s", key.oid, node.text)
        return 0

    async def _difference(
        self, node: NodeId, key: ShardKey, content: memoryview, placement: Placement, *, reserved: bool
    ) -> Patch | None:
        """What turns the live replica on ``node`` into ``content``; ``None`` if it has to be replaced as a whole."""
        if not differences.worth_comparing(len(content)) or placement.ring is not self._state.ring:
            return None
        try:
            theirs = await self._finder.ask_hashes(node, key, placement, LIVE, len(content), as_stored=True)
        except SheepdogError:
            return None  # the push reports it
        if theirs.content is None or not theirs.encoded:
            return None
        plan = await self._executor.run(partial(differences.plan, content, theirs.content, towards_listed=False))
        return plan and Patch.in_place(((at, content[at:end]) for at, end in plan.runs + plan.zeros), reserved=reserved)

    async def _change(
        self,
        opcode: int,
        node: NodeId,
        key: ShardKey,
        offset: int,
        data: Buffer,
        placement: Placement,
        *,
        reserved: bool = False,
        base: int = 0,
    ) -> int:
        if opcode == Op.CREATE_AND_WRITE_PEER and self._state.thin and not base and len(data) == placement.shard_bytes:
            offset, data = await self._executor.run(partial(_trimmed, memoryview(data)))
        if placement.ring is not self._state.ring:
            return Result.OLD_NODE_VER
        change = ShardChange(
            opcode, key.oid, offset, data, placement.copies, placement.policy, max(key.index, 0),
            low_water=self._shared.divergent.low_water, reserves=reserved and opcode == Op.CREATE_AND_WRITE_PEER,
            base=base,
        )  # fmt: skip
        return (await self._finder.request(node, change)).result

    # ---- erasure-coded shards

    def decode(self, oid: int, offset: int, length: int, done: Callable[[int, Buffer | None], None]) -> None:
        """Reads an erasure-coded object from wherever its shards are. The caller must be alone in its write queue."""
        assert self._is_alone(oid), f"the shards of oid={oid:016x} could be from before and after a write"
        self._spawn(self._decode, oid, offset, length, done)

    async def _decode(self, oid: int, offset: int, length: int, done: Callable[[int, Buffer | None], None]) -> None:
        result: int = Result.NETWORK_ERROR
        data: Buffer | None = None
        try:
            placement = self._placer.placement(oid)
            scheme = placement.scheme
            found = await self._finder.find(oid, placement, scheme.shards_to_read, skip_own=False)
            plan = scheme.plan_read(offset, length, sorted(found.parts))
            if plan is None or not await self._references.again(oid, found.version):
                result = Result.EIO if found.doubtful else Result.NO_OBJ
            else:
                parts = {one: part_of(found.parts[one.index], one.offset_bytes, one.length_bytes) for one in plan}
                result, data = 0, scheme.join(parts, offset_bytes=offset, length_bytes=length)
        except SheepdogError as error:
            result = error.result
        finally:
            with self._batcher:
                done(result, data)

    async def is_leftover(self, oid: int) -> bool:
        """Whether no volume refers to the object. A creation that fails on a full disk leaves too few of its shards."""
        return self._state.thin and not await self._references.referenced(oid)

    async def _resync_shards(self, oid: int, placement: Placement) -> int:
        marked = oid in self._shared.divergent.oids
        there = await self._ask_replica_nodes(oid, placement, length=1)
        is_whole = not marked and sum(one.content is not None for one in there.values()) == len(placement.positions)
        if is_whole and 0 in placement.positions:  # otherwise the former primary may have left a write unfinished
            return 0
        if placement.ring is not self._state.ring:
            return Result.OLD_NODE_VER  # another primary may have a write in flight, which we must not resolve
        # Shards from before and after an interrupted write do not fit together.
        result = await self._references.gateway().striped.undo.resolved(oid, placement.scheme.shards_to_read)
        if result or is_whole:
            return result
        async with self._pace.alone(placement.placed_as, oid):
            return await self._restore_shards(oid, placement, there, marked=marked)

    async def _restore_shards(self, oid: int, placement: Placement, there: dict[int, Answer], *, marked: bool) -> int:
        patches = await self.patcher.plan(oid, placement, there)
        if patches is not None:
            pushes = {
                at: partial(self._push_patch, placement.positions[at], ShardKey(oid, at), *patch, placement)
                for at, patch in patches.items()
            }
            result = _first_error(await each(pushes))
            if result not in (Result.NO_OBJ, Result.EIO):  # otherwise a base has gone or changed, or is corrupt
                return result
        return await self._rebuild_shards(oid, placement, marked=marked)

    async def _rebuild_shards(self, oid: int, placement: Placement, *, marked: bool) -> int:
        scheme = placement.scheme
        need = scheme.shards_to_read
        answers = await self._ask_replica_nodes(oid, placement)
        parts = {index: answer.content for index, answer in answers.items() if answer.content is not None}
        live, reserved = set(parts), any(answer.reserved for answer in answers.values())
        if len(parts) < need:
            corrupt = sum(answer.corrupt for answer in answers.values())
            if len(parts) + corrupt >= need and await self.repair_by_block(oid, placement):
                return 0  # their good blocks are certain, while a stale shard of this epoch may lack a write
            found = await self._finder.find(oid, placement, need, skip_own=placement.index not in live)
            if len(found.parts) < need:
                found = await search_elsewhere(
                    oid, placement, need, found, self._finder, self._shared, self._references
                )
            if len(found.parts) < need:
                if found.corrupt and await self.repair_by_block(oid, placement):
                    return 0
                stored = await self._ask_replica_nodes(oid, placement, length=0) if found.corrupt else {}
                if sum(one.content is not None for one in stored.values()) == len(placement.replica_nodes) >= need:
                    return 0  # none is missing, and the corrupt blocks must not keep writes from replacing them
                if not found.doubtful or await self.is_leftover(oid):
                    # Removed, or its creation never completed.
                    self._shared.divergent.resynced(oid)
                    return Result.NO_OBJ
                logger.warning(
                    "oid=%016x cannot be rebuilt: shards available: %d, needed: %d", oid, len(found.parts), need
                )
                return Result.EIO
            if not await self._references.again(oid, found.version):
                return Result.NO_OBJ
            parts, reserved = found.parts, reserved or found.reserved

        def compute() -> dict[int, Buffer]:
            """The shards that are missing or wrong."""
            rebuilt: dict[int, Buffer] = {}
            for index in placement.positions:
                if index in live and not marked:
                    continue
                shard = shard_from(scheme, parts, index)
                if index not in live or bytes(shard) != bytes(parts[index]):
                    rebuilt[index] = shard
            return rebuilt

        rebuilt = await self._executor.run(compute)
        push = partial(self.push_shard, oid, placement=placement, reserved=reserved)
        return _first_error(await each({index: partial(push, index, shard) for index, shard in rebuilt.items()}))

    async def _ask_replica_nodes(
        self, oid: int, placement: Placement, *, length: int | None = None
    ) -> dict[int, Answer]:
        """Asks the current replica nodes for their live shards, and returns the answers by shard index.

        :raises TransportError: a node does not answer.
        """
        present, ask = {node.id for node in self._state.ring.storage}, partial(self._finder.ask, length=length)
        replica_nodes = ((index, node) for index, node in placement.positions.items() if node in present)
        answers = await each(
            {at: partial(ask, node, ShardKey(oid, at), placement, self._state.epoch) for at, node in replica_nodes}
        )
        for answer in answers.values():
            if answer.version != LIVE:  # an accepted disk has become stale in the epoch that still continues
                answer.content = None
        return answers

    async def _push_patch(self, node: NodeId, key: ShardKey, base: int, patch: bytes, placement: Placement) -> int:
        """Has the node create the shard from that base and the patch."""
        if node != self._state.me.id:
            return await self._change(Op.CREATE_AND_WRITE_PEER, node, key, 0, patch, placement, base=base)
        if placement.ring is not self._state.ring:
            return Result.OLD_NODE_VER
        return await result_of(self._batcher, partial(self._writer.patch, key, base, patch, size=placement.shard_bytes))

    async def push_shard(self, oid: int, index: int, shard: Buffer, placement: Placement, *, reserved: bool) -> int:
        """Stores the erasure-coded shard on its node."""
        key = ShardKey(oid, index)
        node = placement.positions[index]
        logger.debug("oid=%016x: sending shard %d to node=%s", oid, index, node.text)
        if node == self._state.me.id:
            return await self.store_own(key, shard, placement, reserved=reserved)
        return await self._change(Op.CREATE_AND_WRITE_PEER, node, key, 0, shard, placement, reserved=reserved)


def _first_error(results: Mapping[K, int]) -> int:
    return next((result for result in results.values() if result), 0)


def _trimmed(content: memoryview) -> tuple[int, Buffer]:
    """The offset and the data that create this shard: without the zeros at both ends, if little else is there."""
    runs = list(nonzero_runs(content, 0)) or [(0, 1)]  # a creation without data would reserve the space
    begin, end = runs[0][0], runs[-1][1]
    return (begin, content[begin:end]) if end - begin <= TRIMMED_BYTES_MAX else (0, content)


def _data_bytes(oid: int, content: memoryview, placement: Placement) -> int:
    """The length of the data that creates this replica. An object that is created has zeros behind that."""
    if not is_sparse(oid) or len(content) > placement.object_bytes:
        return len(content)
    return max((end for _, end in nonzero_runs(content, 0)), default=0)
