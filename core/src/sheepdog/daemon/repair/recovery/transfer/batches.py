"""Recovers shards, and asks about live ones, hundreds at a time. Only thin clusters do so.

A batch covers only two plain cases: this node has handed the shard over and it has not changed since, or a node of the
present epoch has a live replica that stores little. Whatever a batch leaves out or fails at is recovered by
``missing``, one shard at a time, and that also handles the errors.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.contracts.store_interfaces import NewShard
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shards import Done, Shards
from sheepdog.daemon.repair.recovery import peer_queries as queries
from sheepdog.daemon.repair.recovery.peer_queries import SHARDS_MAX, Ask, BatchQuery, ReplicasQuery
from sheepdog.daemon.repair.recovery.records.change_sources import changed_since
from sheepdog.daemon.repair.recovery.records.groups import Bitmaps, has
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex
from sheepdog.daemon.repair.recovery.run.pace import PIECE_BYTES, Pace
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.differences import SIZE_BYTES_MIN
from sheepdog.daemon.repair.recovery.transfer.fetch import indexes
from sheepdog.daemon.repair.recovery.transfer.fingerprints import Fingerprinter
from sheepdog.daemon.repair.recovery.transfer.patch import Relative, closest
from sheepdog.daemon.repair.recovery.unproven import UnprovenReplicas
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, ObjectNotFound, ProtocolError, RequestError, SheepdogError, StoreError
from sheepdog.model.node import NodeId
from sheepdog.toolkit.held import held, size_of
from sheepdog.wire.results import Result
from sheepdog.wire.without_zeros import Held, pack, unpack

logger = logging.getLogger(__name__)

REPLACED_BYTES_MAX = 16 << 10  # of a larger replica, the blocks that differ from a stale version are cheaper
ABSENT, ALONE = 0, 1  # in place of a replica: the node has none; it needs a fetch of its own


@dataclass(eq=False, repr=False)
class Batches:
    """Sends and answers batch requests, on a node that has a store."""

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _placer: Placer
    _executor: Executor
    _batcher: Batcher
    _index: StaleIndex
    _unproven: UnprovenReplicas
    _ask: Ask
    _pace: Pace

    @property
    def usable(self) -> bool:
        return self._state.thin

    # ---- asking

    async def revive(self, keys: Sequence[ShardKey], handed: Mapping[tuple[int, int], Bitmaps]) -> list[ShardKey]:
        """Makes those of the missing shards live again that have not changed since, and returns them.

        When a node leaves, most erasure-coded shards get another node, and its return undoes that.

        :param handed: see ``StaleMarker.handed``.
        """
        generation, store, revived = self._shared.generation, self._shards.store, list[ShardKey]()

        def work(epoch: int, keys: list[ShardKey]) -> list[ShardKey]:
            keys = [key for key in keys if self._index.newest(key) == epoch]
            try:
                for key in keys:
                    store.revive(key, epoch)
                    store.relocate(key)
            finally:
                store.sync_stale()
            return keys

        for epoch in sorted({epoch for epoch, _ in handed}):
            own = [key for key in keys if has(handed.get((epoch, key.index), {}), key.oid)]
            if own and (changed := await changed_since(self._ask, self._state, epoch)) is not None:
                with suppress(SheepdogError):
                    unchanged = [key for key in own if not has(changed, key.oid)]
                    revived += await self._together(unchanged, generation, partial(work, epoch), alters=False)
        return revived

    async def fetch(self, keys: Iterable[ShardKey], halted: Callable[[], bool]) -> list[ShardKey]:
        """Fetches and stores those of the missing shards that fit into batches, and returns them."""
        generation, stored = self._shared.generation, list[ShardKey]()
        placements = ((key, self._placer.placement(key.oid)) for key in keys)
        wanted = ((key, one) for key, one in placements if one.local or self._shared.takes(key))
        sources = {key: one.others for key, one in wanted if one.identical and one.others}

        async def fetch_from(node: NodeId, left: list[ShardKey]) -> None:
            with suppress(SheepdogError):
                while left and not halted():
                    answers = await self._replicas(node, left[:SHARDS_MAX])
                    found = dict(zip(left, answers, strict=False))
                    del left[: len(answers)]
                    again.update((key, sources[key][1:]) for key, one in found.items() if one == ABSENT)
                    stored.extend(await self._store(found, generation))

        while sources:
            again: dict[ShardKey, tuple[NodeId, ...]] = {}
            by_node: dict[NodeId, list[ShardKey]] = {}
            for key, nodes in sources.items():
                by_node.setdefault(nodes[0], []).append(key)
            await each({node: partial(fetch_from, node, its) for node, its in by_node.items()})
            sources = {key: nodes for key, nodes in again.items() if nodes}
        return stored

    async def _replicas(self, node: NodeId, keys: Sequence[ShardKey]) -> list[Any]:  # Any: see ``_read``
        """The node's answers for a prefix of ``keys``. It does not send a replica that equals our stale version."""
        store = self._shards.store
        own = await self._executor.run(
            lambda: [_read(store, key, epoch) if (epoch := self._index.newest(key)) else ABSENT for key in keys]
        )
        digests = [_digest(one[0]) if isinstance(one, list) else b"" for one in own]
        async with self._pace.piece(0):
            answer = await self._query(node, ReplicasQuery(self._state.epoch, keys, self._pace.piece_bytes(0), digests))
        if answer["busy"]:
            self._pace.source_busy()
        found = messages.sequence(answer, "replicas")
        self._pace.received(sum(len(one[0] or b"") for one in found if isinstance(one, list)))
        for one, mine in zip(found, own, strict=False):
            if isinstance(one, list) and isinstance(mine, list) and one[0] is None:
                one[0] = mine[0]
        return found

    async def _query(self, node: NodeId, query: BatchQuery) -> Fields:
        if node not in (member.id for member in self._state.ring.nodes):
            raise RequestError(f"{node.text} has left", result=Result.OLD_NODE_VER)
        return await self._ask(node, query)

    async def _store(self, found: dict[ShardKey, Any], generation: int) -> list[ShardKey]:  # Any: see ``_read``
        """Stores the replicas with one flush, in the queue of each. A replica that has appeared meanwhile stays."""
        store, durable = self._shards.store, self._shards.durable
        sizes = {key: self._placer.placement(key.oid).object_bytes for key in found if isinstance(found[key], list)}

        def work(keys: list[ShardKey]) -> list[ShardKey]:
            there = store.existing(keys)
            new = [_new_shard(key, sizes[key], found[key][0]) for key in keys if key not in there]
            store.create_many(new, {key for key in keys if found[key][1]})
            if durable and there:
                store.sync(there)
            return keys

        return await self._together(sizes, generation, work, alters=True)

    async def _together(
        self,
        wanted: Iterable[ShardKey],
        generation: int,
        work: Callable[[list[ShardKey]], list[ShardKey]],
        *,
        alters: bool,
    ) -> list[ShardKey]:
        """Runs ``work`` as one change of those of the shards that are idle and still belong here."""
        shards = self._shards
        # No await from this check to the queues of the shards: a removal that comes later waits there.
        keys = [key for key in wanted if not (shards.busy(key) or self._shared.removed_here(key.oid))]
        if not keys or self._shared.generation != generation:
            return []
        ends: list[Done] = []
        for key in keys:
            shards.touched.add(key)
            shards.occupy(key, ends.append, lambda *_: None, alters=alters)
        try:
            return await self._executor.run(partial(work, keys))
        finally:
            with self._batcher:
                for end in ends:
                    end(0, None)

    async def relative(self, node: NodeId, key: ShardKey, field: int) -> Relative | None:
        """The base from which ``node`` could build that shard; ``None`` if it does not answer."""
        with suppress(SheepdogError):
            if self.usable:
                answer = await self._query(node, queries.RelativeQuery(self._state.epoch, [key], field))
                return Relative(messages.integer(answer, "oid"), bytes(answer["fingerprints"]))
        return None

    async def complete(self, keys: Sequence[ShardKey]) -> set[int]:
        """The objects that have enough nodes to be read, and an intact live shard on each of them."""
        by_node: dict[NodeId, list[ShardKey]] = {}
        lacking: dict[int, int] = {}
        for oid in dict.fromkeys(key.oid for key in keys):
            placement = self._placer.placement(oid)
            if len(placement.replica_nodes) >= placement.scheme.shards_to_read:
                lacking[oid] = len(placement.replica_nodes)
                for node, index in zip(placement.replica_nodes, indexes(placement), strict=True):
                    by_node.setdefault(node, []).append(ShardKey(oid, index))

        async def ask(node: NodeId) -> Fields:
            return await self._query(node, queries.LiveQuery(self._state.epoch, by_node[node]))

        try:
            answers = await each({node: partial(ask, node) for node in by_node})
        except SheepdogError:
            return set()
        for node, its in by_node.items():
            for key, live in zip(its, answers[node]["live"], strict=True):
                lacking[key.oid] -= live
        return {oid for oid, count in lacking.items() if not count}

    async def differing(self, keys: Iterable[ShardKey]) -> list[ShardKey]:
        """Those of the replicas that this node is the primary of, and whose checksums are not the same on all nodes.

        A write in flight makes them differ too. A node that does not answer, or has no checksums, is left out.
        """
        by_node: dict[NodeId, list[ShardKey]] = {}
        for key in keys if self.usable else ():
            placement = self._placer.placement(key.oid)
            for node in placement.replica_nodes if placement.here and placement.identical and placement.others else ():
                by_node.setdefault(node, []).append(key)
        sums: dict[ShardKey, set[int]] = {}

        async def ask(node: NodeId) -> None:
            with suppress(SheepdogError):
                answer = await self._query(node, queries.SumsQuery(self._state.epoch, by_node[node]))
                for key, summary in zip(by_node[node], answer["sums"], strict=True):
                    sums.setdefault(key, set()).add(summary)

        await each({node: partial(ask, node) for node in by_node})
        return sorted(key for key, found in sums.items() if len(found - {0}) > 1)

    # ---- answering

    async def answer(self, query: BatchQuery) -> Fields:
        """:raises RequestError: AGAIN, this node is in another epoch, or still has to check its shards."""
        shards, store, keys = self._shards, self._shards.store, query.keys
        if not self._state.serving or query.epoch != self._state.epoch or shards.gate:
            raise RequestError("the members are changing", result=Result.AGAIN)
        changing = {key for key in keys if shards.busy(key) or self._shared.removed_here(key.oid)}
        match query:
            case queries.LiveQuery():
                live = await self._executor.run(partial(store.existing, keys)) - changing - shards.suspects(keys)
                return {"live": [key in live for key in keys]}
            case queries.SumsQuery():
                return {"sums": await self._executor.run(lambda: [_summary(store, key) for key in keys])}
            case queries.RelativeQuery() if len(keys) == 1:
                printer = Fingerprinter(keys[0].oid, self._state.ctime, query.field)
                return (await self._executor.run(partial(closest, store, keys[0], printer)))._asdict()
            case ReplicasQuery():
                changing.update(key for key in keys if key.oid in self._unproven)  # the asker fetches those one by one
                found = await self._executor.run(partial(_read_some, store, query, changing))
                return {"replicas": found, "busy": self._pace.busy_here()}
        raise InvalidParameters("this node cannot answer that question")


def _read_some(store: LocalStore, query: ReplicasQuery, changing: Set[ShardKey]) -> list[object]:
    """Reads the replicas in order, until the answer has the requested size."""
    keys, found, room = query.keys, list[object](), min(query.bytes, PIECE_BYTES)
    likely = keys[: room // BLOCK_BYTES + 1]
    resting = _read_batch(store, likely)
    for key, theirs in zip(keys, query.digests, strict=False):
        if (shard := next(resting, None)) is None or key in changing:
            one = ALONE if key in changing else _read(store, key, None)
        else:
            one = [pack(Held(shard.size_bytes, shard.size_bytes, shard.pieces)), True]
        found.append(one)
        if isinstance(one, list):
            room -= len(one[0])
            if theirs and theirs == _digest(one[0]):
                one[0] = None
            elif theirs and len(one[0]) > REPLACED_BYTES_MAX:
                found[-1] = ALONE
        if room <= 0:
            break
    return found


def _read_batch(store: LocalStore, keys: Sequence[ShardKey]) -> Iterator[NewShard | None]:
    """May stop early. The caller reads the rest singly, which reports errors."""
    with suppress(StoreError):
        yield from store.checked.read_batch(keys, SIZE_BYTES_MIN)


def _summary(store: LocalStore, key: ShardKey) -> int:
    try:
        return store.summary(key)
    except ObjectNotFound:
        return 0


def _digest(content: bytes) -> bytes:
    return hashlib.sha1(content, usedforsecurity=False).digest()


def _read(store: LocalStore, key: ShardKey, epoch: int | None) -> int | list[Any]:  # Any: bytes, then bool
    """That version without its zeros, and whether checksums have verified it; or ``ABSENT`` or ``ALONE``."""
    try:
        stored = sum(length for _, length in store.engine.extents(key, epoch=epoch))
        if stored > SIZE_BYTES_MIN or store.reserved(key, epoch=epoch):
            return ALONE
        size = size_of(store, key, epoch)
        content = pack(Held(size, size, list(held(store, key, epoch=epoch))))
        return [content, store.vouched(key, offset_bytes=0, length_bytes=size, epoch=epoch)]
    except ObjectNotFound:
        return ABSENT
    except StoreError as error:
        logger.debug("oid=%016x is left out of a batch: %s", key.oid, error)
        return ALONE


def _new_shard(key: ShardKey, size: int, content: bytes) -> NewShard:
    found = unpack(content)
    if found.size > size:
        raise ProtocolError(f"the replica of oid={key.oid:016x} has {found.size} bytes, not {size}")
    return NewShard(key, size, found.pieces)
