"""Writes the shards that objects will have under another redundancy, before the cluster switches to it.

The objects belong to snapshots, so they never change. A *staged* shard is stored under the key that it will have after
the switch. Replicas and erasure-coded shards have different keys, so both forms exist side by side. Only memory records
which shards are staged: recovery keeps those, and treats any other shard of the wrong form as stale.

The leader (the module ``moves``) polls each member with the command ``stage``, which starts a *pass* over the local
objects of some vids. For each, the member asks the new replica nodes whether they have their shards (``staged``), and
sends the missing ones (``stage-shard``). A pass counts only if the epoch stays and this member has no cause to recover.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.objects.placement import Placer, SchemeOf
from sheepdog.daemon.data.requests.member_commands import ask_member
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Objects, Spawn
from sheepdog.daemon.repair.recovery.run.pace import Pace
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.patch import Patch
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.schemes import scheme_for
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, ProtocolError, RequestError, SheepdogError, StoreFull
from sheepdog.model.capacity import CROWDED, headroom
from sheepdog.model.ids import always_replicated, is_attribute, vid_of
from sheepdog.model.node import NodeId
from sheepdog.model.reshaping import Pass
from sheepdog.toolkit.filestore.io import nonzero_runs
from sheepdog.wire import commands
from sheepdog.wire.results import Result, error_for

logger = logging.getLogger(__name__)

BATCH = 128  # objects in one request to a replica node


@dataclass(slots=True)
class _Run:
    """One pass on this member. ``found`` has the vids of which it stores objects."""

    order: commands.Stage
    generation: int
    done: int = 0
    total: int = 0
    found: list[int] = field(default_factory=list)
    finished: bool = False
    error: SheepdogError | None = None


@dataclass(eq=False, repr=False)
class Staging:
    """Sends and receives staged shards, on a node that has a store.

    :param _calm: a number that changes with each cause to recover; ``None`` until the epoch is clean.
    """

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _peers: PeerPool
    _executor: Executor
    _spawn: Spawn
    _writer: ShardWriter
    _pace: Pace
    _scheme_of: SchemeOf
    _objects: Callable[[], Objects]
    _calm: Callable[[], int | None]

    def __post_init__(self) -> None:
        self._moves: Collection[str] = ()  # the tokens of those in progress
        self._runs: dict[str, _Run] = {}

    def retain(self, tokens: Collection[str]) -> bool:
        """Ends all moves but these. Returns whether that leaves shards which nothing needs any more."""
        self._moves = tokens
        abandoned = any(keys for token, keys in self._shared.staged.by_move.items() if token not in tokens)
        self._shared.staged.by_move = {
            token: keys for token, keys in self._shared.staged.by_move.items() if token in tokens
        }
        self._runs = {token: run for token, run in self._runs.items() if token in tokens}
        return abandoned

    def switched(self, token: str) -> None:
        """Turns the staged shards of that move into ordinary ones."""
        self._shared.staged.by_move.pop(token, None)
        self._runs.pop(token, None)

    def _token(self, command: commands.OfMove) -> str:
        """:raises RequestError: AGAIN, the command is of another epoch, or its move has ended."""
        token = command.token
        if token not in self._moves or command.epoch != self._state.epoch:
            raise RequestError("the members are changing", result=Result.AGAIN)
        return token

    # ---- passes

    async def stage(self, command: commands.Stage) -> Fields:
        token, generation = self._token(command), self._calm()
        if generation is None:
            raise RequestError("the cluster is recovering", result=Result.NODE_IN_RECOVERY)
        run = self._runs.get(token)
        if run is None or run.order != command:
            run = self._runs[token] = _Run(command, generation)
            self._spawn(self._run, token, run)
        if run.error is not None:
            raise run.error
        if run.generation != generation:
            raise RequestError("the cluster is recovering", result=Result.NODE_IN_RECOVERY)
        found = run.found if run.finished else []
        return {"finished": run.finished, "done": run.done, "total": run.total, "found": found, "calm": generation}

    async def _run(self, token: str, run: _Run) -> None:
        def halted() -> bool:
            return self._runs.get(token) is not run or self._calm() != run.generation

        try:
            kind = Pass(run.order.pass_kind)
            scheme = self._scheme_of(run.order.policy, run.order.copies)
            oids = await self._executor.run(partial(self._stored, frozenset(run.order.vids)))
            run.found, run.total = sorted({vid_of(oid) for oid in oids}), len(oids)
            for start in range(0, len(oids), BATCH):
                chosen = [oid for oid in oids[start : start + BATCH] if self._is_due(oid, kind, scheme)]
                for oid, lacking in (await self._find_lacking(run.order, chosen, scheme)).items():
                    await self._pace.turn(halted)
                    if halted():
                        return
                    await self._send(run.order, oid, scheme_for(oid, scheme, run.order.unit_shift), lacking)
                run.done = min(start + BATCH, len(oids))
            run.finished = True
        except ValueError as error:
            run.error = ProtocolError(f"the command stage is invalid: {error}")
        except SheepdogError as error:
            run.error = error

    def _stored(self, vids: frozenset[int]) -> list[int]:
        """The objects of these vids that follow their redundancy, without those that are only staged here."""
        keys = (key for key in list(self._shards.store.keys()) if vid_of(key.oid) in vids)
        return sorted({key.oid for key in keys if not always_replicated(key.oid) and self._placer.has_form(key)})

    def _is_due(self, oid: int, kind: Pass, scheme: RedundancyScheme) -> bool:
        placement = self._placer.placement(oid)
        if placement.identical == scheme.identical or is_attribute(oid) != (kind is Pass.ATTRIBUTES):
            return False
        return placement.here or kind is not Pass.PRIMARIES

    def _targets(self, oid: int, scheme: RedundancyScheme) -> list[tuple[NodeId, ShardKey]]:
        replica_nodes = self._placer.placement(oid).replica_nodes_in(self._state.ring, scheme.shards)
        if len(replica_nodes) < scheme.shards:
            raise RequestError(f"{scheme.shards} zones are needed, and {len(replica_nodes)} are up", result=Result.HALT)
        return [(node, ShardKey(oid, REPLICA if scheme.identical else at)) for at, node in enumerate(replica_nodes)]

    async def _find_lacking(
        self, order: commands.Stage, oids: Sequence[int], scheme: RedundancyScheme
    ) -> dict[int, list[tuple[NodeId, ShardKey]]]:
        """By object, the shards that are not staged yet. Attributes can change, so theirs are always sent."""
        by_node: dict[NodeId, list[ShardKey]] = {}
        for oid in oids:
            for node, key in self._targets(oid, scheme):
                by_node.setdefault(node, []).append(key)
        found: dict[int, list[tuple[NodeId, ShardKey]]] = {}
        for node, keys in by_node.items():
            ask = commands.Staged(token=order.token, epoch=order.epoch, keys=[[key.oid, key.index] for key in keys])
            answer = await (self.lacking(ask) if node == self._state.me.id else ask_member(self._peers, node, ask))
            for key, staged in zip(keys, answer["staged"], strict=True):
                if not staged or is_attribute(key.oid):
                    found.setdefault(key.oid, []).append((node, key))
        return found

    async def _send(
        self, order: commands.Stage, oid: int, scheme: RedundancyScheme, lacking: Sequence[tuple[NodeId, ShardKey]]
    ) -> None:
        placement, store = self._placer.placement(oid), self._shards.store
        own = ShardKey(oid, REPLICA if placement.identical else placement.index)
        try:
            content = await self._objects().read(oid, 0, placement.object_bytes)
            reserved = await self._executor.run(partial(store.reserved, own))
        except ObjectNotFound:
            return  # its last reference was dropped meanwhile
        known = self._state.vdis.scheme_of(vid_of(oid))
        size = placement.object_bytes if scheme.identical or known is None else scheme.shard_bytes(1 << known[2])
        shards = await self._executor.run(partial(_encoded, content, scheme))
        for node, key in lacking:
            shard = commands.StageShard(
                token=order.token, epoch=order.epoch, oid=oid, shard=key.index, size=size,
                runs=shards[max(key.index, 0)], reserved=reserved,
            )  # fmt: skip
            await (self.receive(shard) if node == self._state.me.id else ask_member(self._peers, node, shard))

    # ---- as a new replica node

    async def lacking(self, command: commands.Staged) -> Fields:
        staged, store = self._shared.staged.by_move.get(self._token(command), {}), self._shards.store
        keys = [_key(*pair) if isinstance(pair, list) and len(pair) == 2 else _key(0, 0) for pair in command.keys]
        noted = [key for key in keys if staged.get(key)]
        present = await self._executor.run(partial(store.existing, noted))
        return {"staged": [key in present for key in keys]}

    async def receive(self, command: commands.StageShard) -> Fields:
        key, size = _key(command.oid, command.shard), min(command.size, self._state.object_bytes_max())
        content = _decoded(command.runs, size)
        await self._executor.run(partial(self._check_room, key.oid))
        token, store = self._token(command), self._shards.store
        if self._placer.has_form(key):
            raise ProtocolError(f"oid={key.oid:016x} has that form already")
        staged = self._shared.staged.by_move.setdefault(token, {})
        staged[key] = False
        sparse = self._state.sparse(key.oid, reserve=command.reserved)
        # It is received like a recovered shard, so that it shares its blocks with those of the other generations.
        incoming = store.receive(key, len(content), sparse=sparse)
        patch = Patch(size, [(0, content)], reserved=command.reserved, incoming=incoming)
        result = await self._writer.store(key, patch, replace=True)
        if result:
            raise error_for(result, f"{self._state.me.id.text} cannot store a shard")
        staged[key] = True
        return {}

    def _check_room(self, oid: int) -> None:
        paths = self._state.disks_for(oid)
        for disk in self._shards.store.disks():
            used, free = disk.usage.used_bytes, disk.usage.free_bytes
            if (not paths or disk.path in paths) and headroom(used + free, free) < 0:
                raise StoreFull(f"a disk of {self._state.me.id.text} is more than {CROWDED * 100:.0f} % full")


def _key(oid: object, index: object) -> ShardKey:
    if not (isinstance(oid, int) and isinstance(index, int) and 0 < oid < 1 << 64 and REPLICA <= index < 32):
        raise ProtocolError("the command does not name a shard")
    return ShardKey(oid, index)


def _encoded(content: Buffer, scheme: RedundancyScheme) -> list[list[tuple[int, bytes]]]:
    """For each shard, the offsets and bytes of its parts that are not zeros. Replicas have only one entry."""
    if not scheme.identical:
        content = bytes(content).ljust(scheme.widen(0, len(content))[1], b"\0")
    shards = [content] if scheme.identical else [write.data for write in scheme.split(content, offset_bytes=0)]
    views = [memoryview(shard) for shard in shards]
    return [[(start, bytes(view[start:stop])) for start, stop in nonzero_runs(view, 0)] for view in views]


def _decoded(runs: Sequence[Any], size: int) -> bytearray:  # Any: what CBOR carries
    content = bytearray(size)
    for run in runs:
        match run:
            case [int(start), bytes(data)] if 0 <= start <= size - len(data):
                content[start : start + len(data)] = data
            case _:
                raise ProtocolError("the content of a staged shard is invalid")
    return content
