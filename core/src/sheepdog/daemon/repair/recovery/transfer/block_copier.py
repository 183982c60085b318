"""Copies single blocks from serving nodes into standby shards, for many objects with one request.

The blocks of an erasure-coded shard that no node serves are computed from those of D others (see ``standby_shards``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.peer_queries import Ask, ChangedBlocksQuery
from sheepdog.daemon.repair.recovery.run.pace import Pace
from sheepdog.daemon.repair.recovery.transfer.coded import blocks_from
from sheepdog.daemon.repair.recovery.transfer.fetch import indexes
from sheepdog.daemon.repair.recovery.transfer.patch import Patch
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, RequestError, ShardCorrupt, SheepdogError, StoreFull
from sheepdog.model.node import NodeId
from sheepdog.wire.results import Result


@dataclass(slots=True)
class _Object:
    """The changed blocks of one object, while they are being collected.

    :param wanted: the indexes of its standby shards.
    :param parts: by shard index, the content of each run of blocks.
    :param may_be_reserved: not all sources have said that their shards have no reservation.
    """

    placement: Placement
    blocks: int
    wanted: set[int] = field(default_factory=set)
    parts: dict[int, list[bytes]] = field(default_factory=dict)
    asked: set[NodeId] = field(default_factory=set)
    may_be_reserved: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether the parts suffice for all wanted shards."""
        return not self.blocks or self.wanted <= self.parts.keys() or len(self.parts) >= self._needed

    @property
    def _needed(self) -> int:
        return self.placement.scheme.shards_to_read

    def next_sources(self) -> list[tuple[NodeId, int]]:
        """The nodes to ask now, each with the index of its shard."""
        if self.is_complete:
            return []
        served = zip(self.placement.replica_nodes, indexes(self.placement), strict=True)
        left = [(node, index) for node, index in served if node not in self.asked]
        direct = [(node, index) for node, index in left if index in self.wanted]
        is_served = self.wanted - self.parts.keys() <= {index for _, index in direct}
        chosen = (direct if is_served else left)[: self._needed - len(self.parts)]
        self.asked.update(node for node, _ in chosen)
        return chosen

    def patch(self, index: int, *, reserved: bool) -> Patch:
        """For the standby shard with that index."""
        assert self.is_complete, "too few shards are there to compute the blocks"
        sent = zip(_runs(self.blocks), next(iter(self.parts.values()), ()), strict=False)
        runs = [(offset, offset + len(data)) for (offset, _), data in sent]  # the end of the shard may shorten them
        parts = {at: b"".join(its) for at, its in self.parts.items()}
        return Patch.in_place(blocks_from(self.placement.scheme, parts, index, runs), reserved=reserved)


@dataclass(eq=False, repr=False)
class BlockCopier:
    """Sends and answers these requests, on a node that has a store.

    :param _release: is ``ShardUndo.release``.
    """

    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _writer: ShardWriter
    _ask: Ask
    _pace: Pace
    _release: Callable[[ShardKey], bool]

    async def copy(self, blocks: Mapping[ShardKey, int], *, urgent: bool) -> set[ShardKey]:
        """Durably copies these blocks of each shard, and returns the shards that have got all of them.

        :param blocks: the same ones for all shards of an object.
        :param urgent: requests wait for it. Otherwise it keeps to the rate that the guests allow.
        :raises SheepdogError: the store has failed. If it is not urgent, also if the disk is full or no node answers.
        """
        objects: dict[int, _Object] = {}
        for key, bitmap in blocks.items():
            assert bitmap >= 0, f"oid={key.oid:016x} has changed as a whole, so no blocks bring it up to date"
            placement = self._placer.placement(key.oid)
            if placement.identical or (placement.scheme.field_polynomial and self._release(key)):
                objects.setdefault(key.oid, _Object(placement, bitmap)).wanted.add(key.index)
        failure: SheepdogError | None = None

        async def ask(node: NodeId, keys: list[ShardKey]) -> None:
            nonlocal failure
            query = ChangedBlocksQuery(epoch, keys, [objects[key.oid].blocks for key in keys])
            try:
                answer = await self._ask(node, query)
            except SheepdogError as error:
                failure = error
                return
            if answer["busy"]:
                self._pace.source_busy()
            reserved = messages.sequence(answer, "reserved")
            for key, runs, is_reserved in zip(keys, messages.sequence(answer, "runs"), reserved, strict=True):
                if runs is not None:
                    objects[key.oid].may_be_reserved |= is_reserved
                    objects[key.oid].parts[key.index] = runs
                    self._pace.received(sum(map(len, runs)))

        epoch = self._state.epoch
        async with self._pace.piece(0) if objects and not urgent else nullcontext():
            while epoch == self._state.epoch:
                by_node: dict[NodeId, list[ShardKey]] = {}
                for oid, one in objects.items():
                    for node, index in one.next_sources():
                        by_node.setdefault(node, []).append(ShardKey(oid, index))
                if not by_node:
                    break
                await each({node: partial(ask, node, keys) for node, keys in by_node.items()})
        found = [ShardKey(oid, index) for oid, one in objects.items() if one.is_complete for index in one.wanted]
        if not urgent and len(found) < len(blocks) and (failure or epoch != self._state.epoch):
            raise failure or RequestError("the epoch changed", result=Result.OLD_NODE_VER)
        written: set[ShardKey] = set()
        if found:
            await self._writer.in_queues(found, lambda keys: written.update(self._write(keys, objects, urgent)))
        return written

    def _write(self, keys: list[ShardKey], objects: Mapping[int, _Object], urgent: bool) -> list[ShardKey]:
        store, written = self._shards.store, []
        for key in keys:
            with suppress(ObjectNotFound, *[StoreFull] * urgent):  # the other rounds wait for space
                reserved = objects[key.oid].may_be_reserved and store.reserved(key)
                objects[key.oid].patch(key.index, reserved=reserved).apply(store, key, sparse=True, durable=False)
                written.append(key)
        store.sync(written)
        return written

    async def answer(self, query: ChangedBlocksQuery) -> Fields:
        """For each shard the content of its runs of blocks, or ``None`` unless it is served here, and verified.

        ``reserved`` says which of them have all their space.

        :raises RequestError: AGAIN, this node is in another epoch.
        """
        shards = self._shards
        if not self._state.serving or query.epoch != self._state.epoch:
            raise RequestError("the members are changing", result=Result.AGAIN)
        locate = self._placer.locator(self._state.ring)
        served = {key for key in query.keys if locate(key.oid) == key.index and not shards.is_gated(key)}
        asked = zip(query.keys, query.blocks, strict=False)
        found = await self._executor.run(
            lambda: [_read(shards.store, key, blocks) if key in served else (None, False) for key, blocks in asked]
        )
        runs, reserved = [runs for runs, _ in found], [reserved for _, reserved in found]
        return {"runs": runs, "reserved": reserved, "busy": self._pace.busy_here()}


def _read(store: LocalStore, key: ShardKey, blocks: int) -> tuple[list[bytes] | None, bool]:
    """The content of each run, and whether the shard is reserved."""
    found = []
    with suppress(ObjectNotFound, ShardCorrupt):
        for offset, length in _runs(blocks):
            buffer = memoryview(bytearray(length))
            count = store.read_into(key, buffer, offset_bytes=offset)
            if not store.vouched(key, offset_bytes=offset, length_bytes=count):
                return None, False
            found.append(bytes(buffer[:count]))
        return found, store.reserved(key)
    return None, False


def _runs(blocks: int) -> Iterator[tuple[int, int]]:
    """The offset and the length of each run of blocks in the bitmap."""
    while blocks:
        first = blocks & -blocks
        after = blocks + first & ~blocks
        blocks &= -after
        yield first.bit_length() - 1 << 12, after.bit_length() - first.bit_length() << 12
