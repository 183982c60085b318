"""Copies single blocks from serving replicas into standby replicas, for many objects with one request."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.objects.placement import Placer
from sheepdog.daemon.recovery.pace import Pace
from sheepdog.daemon.recovery.peer_queries import Ask, ChangedBlocksQuery
from sheepdog.daemon.recovery.shard_writer import ShardWriter
from sheepdog.daemon.runtime.awaiting import each
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.local_store import LocalStore
from sheepdog.errors import ObjectNotFound, RequestError, ShardCorrupt, SheepdogError, StoreFull
from sheepdog.model.node import NodeId
from sheepdog.wire.results import Result


@dataclass(eq=False, repr=False)
class BlockCopier:
    """Sends and answers these requests, on a node that has a store."""

    _state: SheepState
    _placer: Placer
    _writer: ShardWriter
    _pace: Pace
    _executor: Executor
    _ask: Ask

    async def copy(self, blocks: Mapping[ShardKey, int], *, urgent: bool) -> set[ShardKey]:
        """Durably copies these blocks of each replica, and returns the replicas that have got all of them.

        :param urgent: requests wait for it. Otherwise it keeps to the rate that the guests allow.
        :raises SheepdogError: the store has failed, or no node answers and it is not urgent.
        """
        found: dict[ShardKey, list[bytes]] = {}
        sources = {key: self._placer.placement(key.oid).others for key in blocks}
        failure: SheepdogError | None = None

        async def ask(node: NodeId, keys: list[ShardKey]) -> None:
            nonlocal failure
            try:
                answer = await self._ask(node, ChangedBlocksQuery(epoch, keys, [blocks[key] for key in keys]))
            except SheepdogError as error:
                failure = error
                return
            if answer["busy"]:
                self._pace.source_busy()
            for key, runs in zip(keys, messages.sequence(answer, "runs"), strict=True):
                if runs is not None:
                    found[key] = runs
                    self._pace.received(sum(map(len, runs)))

        epoch = self._state.epoch
        counted = await self._pace.wait_turn(0) if blocks and not urgent else None
        try:
            while epoch == self._state.epoch and (left := [key for key in blocks if key not in found and sources[key]]):
                by_node: dict[NodeId, list[ShardKey]] = {}
                for key in left:
                    by_node.setdefault(sources[key][0], []).append(key)
                    sources[key] = sources[key][1:]
                await each({node: partial(ask, node, keys) for node, keys in by_node.items()})
        finally:
            if counted is not None:
                self._pace.over(counted)
        if not urgent and len(found) < len(blocks) and (failure or epoch != self._state.epoch):
            raise failure or RequestError("the epoch changed", result=Result.OLD_NODE_VER)
        written: set[ShardKey] = set()
        if found:
            await self._writer.in_queues(list(found), lambda keys: written.update(self._write(keys, blocks, found)))
        return written

    def _write(
        self, keys: list[ShardKey], blocks: Mapping[ShardKey, int], found: Mapping[ShardKey, list[bytes]]
    ) -> list[ShardKey]:
        store, written = self._writer.shards.store, []
        for key in keys:
            with suppress(ObjectNotFound, StoreFull):
                for (offset, _), data in zip(_runs(blocks[key]), found[key], strict=True):
                    if any(data):
                        store.write(key, data, offset_bytes=offset, durable=False)
                    elif data:
                        store.discard(key, offset_bytes=offset, length_bytes=len(data), durable=False)
                written.append(key)
        store.sync(written)
        return written

    async def answer(self, query: ChangedBlocksQuery) -> Fields:
        """For each replica the content of its runs of blocks, or ``None`` unless it is served here, and verified.

        :raises RequestError: AGAIN, this node is in another epoch.
        """
        shards = self._writer.shards
        if not self._state.serving or query.epoch != self._state.epoch:
            raise RequestError("the members are changing", result=Result.AGAIN)
        served = {key for key in query.keys if self._placer.placement(key.oid).local and not shards.is_gated(key)}
        asked = zip(query.keys, query.blocks, strict=False)
        runs = await self._executor.run(
            lambda: [_read(shards.store, key, blocks) if key in served else None for key, blocks in asked]
        )
        return {"runs": runs, "busy": self._pace.busy_here()}


def _read(store: LocalStore, key: ShardKey, blocks: int) -> list[bytes] | None:
    found = []
    with suppress(ObjectNotFound, ShardCorrupt):
        for offset, length in _runs(blocks):
            buffer = memoryview(bytearray(length))
            count = store.read_into(key, buffer, offset_bytes=offset)
            if not store.vouched(key, offset_bytes=offset, length_bytes=count):
                return None
            found.append(bytes(buffer[:count]))
        return found
    return None


def _runs(blocks: int) -> Iterator[tuple[int, int]]:
    """The offset and the length of each run of blocks in the bitmap."""
    while blocks:
        first = blocks & -blocks
        after = blocks + first & ~blocks
        blocks &= -after
        yield first.bit_length() - 1 << 12, after.bit_length() - first.bit_length() << 12
