"""Tells backups, mirrors and dirty bitmaps where two data objects of snapshots may differ, without reading them.

In a thin cluster the generations of an object lie on the same nodes and share their unchanged blocks. The gateway asks
the primary, and every other node whose shard a read would use, which blocks of its two shards are not shared. A range
of the object is unchanged if a read of it touches none of these blocks. That holds for every redundancy scheme.

An answer may include unchanged ranges, but must never omit a changed one. In doubt, it is the whole object.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.redundancy import ShardRange
from sheepdog.contracts.services import Done, completed
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.retries import collect
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.model.ids import is_data
from sheepdog.wire.changed_ranges import (
    QUESTION,
    RANGE,
    RANGES_MAX,
    WHOLE_OBJECT,
    Ranges,
    pack_ranges,
    ranges_wanted,
    unpack_ranges,
)
from sheepdog.wire.extensions import CHANGED_RANGES
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

Found: TypeAlias = Callable[[Ranges | None], None]  # None: unknown


class ChangedRanges:
    """Serves CHANGED_RANGES, as a gateway and as a node with a shard."""

    def __init__(
        self, dispatcher: Dispatcher, placer: Placer, primary: Primary, peers: PeerPool, shards: Shards | None
    ) -> None:
        self._dispatcher = dispatcher
        self._state = dispatcher.state
        self._placer = placer
        self._primary = primary
        self._peers = peers
        self._shards = shards
        dispatcher.path(CHANGED_RANGES, self._serve)

    async def find(self, oid: int, base: int) -> Ranges:
        """The answer to CHANGED_RANGES, for callers inside this sheep."""
        placement = self._placer.placement(oid)
        count_max = ranges_wanted(placement.object_bytes)

        def start(done: Done) -> None:
            with self._peers.batcher:
                self._of_object(oid, base, placement, count_max, partial(done, None))

        comparable = self._state.serving and self._comparable(oid, base, placement)
        ranges: Ranges | None = await completed(start) if comparable else None
        if ranges is None:
            return [(0, placement.object_bytes)]
        return list(RANGE.iter_unpack(pack_ranges(ranges, count_max)))

    def _serve(self, connection: ClientConnection, request: Request) -> None:
        oid, base, scope = QUESTION.unpack_from(request.variant or bytes(QUESTION.size))
        count_max = min(request.data_length // RANGE.size, RANGES_MAX)
        if not count_max or not oid or not is_data(oid) or not is_data(base):
            connection.reply(request, Result.INVALID_PARMS)
            return
        placement = self._placer.placement(oid)

        def found(ranges: Ranges | None) -> None:
            if ranges is None and scope != WHOLE_OBJECT:
                connection.reply(request, Result.AGAIN)
            else:
                body = pack_ranges([(0, placement.object_bytes)] if ranges is None else ranges, count_max)
                connection.reply(request, Result.SUCCESS, body=body)

        if not self._comparable(oid, base, placement):
            found(None)
        elif scope == WHOLE_OBJECT:
            self._of_object(oid, base, placement, count_max, found)
        elif (request.epoch, scope - 1) == (self._state.epoch, placement.index):
            self._of_shard(oid, base, placement, found)
        else:
            found(None)

    def _comparable(self, oid: int, base: int, placement: Placement) -> bool:
        """Whether both objects are read-only, and have the same nodes and the same layout."""
        if not self._state.thin or not placement.replica_nodes or self._placer.writable(oid):
            return False
        if not base:
            return True
        other = self._placer.placement(base)
        return not self._placer.writable(base) and _shape(other) == _shape(placement)

    # ---- as the gateway

    def _of_object(self, oid: int, base: int, placement: Placement, count_max: int, done: Found) -> None:
        if 0 not in placement.positions:
            done(None)
            return
        epoch = self._state.epoch
        others = sorted({part.index for part in _plan(placement, 0, placement.object_bytes) or ()} - {0})
        answers: dict[int, Ranges | None] = {}

        def ask(index: int) -> None:
            if index == placement.index:
                self._of_shard(oid, base, placement, partial(found, index))
                return
            variant = QUESTION.pack(oid, base, 1 + index)
            request = Request(CHANGED_RANGES, epoch=epoch, data_length=count_max * RANGE.size, variant=variant)
            self._peers.link(placement.positions[index]).send(request, partial(answered, index))

        def answered(index: int, response: Response) -> None:
            found(index, None if response.result else unpack_ranges(response.body))

        def found(index: int, ranges: Ranges | None) -> None:
            answers[index] = ranges
            if answers[0] is None or len(answers) > len(others):
                done(self._combined(placement, answers) if epoch == self._state.epoch else None)
            elif index == 0:
                for other in others:
                    ask(other)

        ask(0)  # once the primary has answered, no write that began before the snapshot is still under way

    def _combined(self, placement: Placement, answers: Mapping[int, Ranges | None]) -> Ranges | None:
        known = {index: ranges for index, ranges in answers.items() if ranges is not None}
        try:
            return object_ranges(placement, known) if len(known) == len(answers) else None
        except Exception as error:  # of a redundancy plugin
            self._dispatcher.failed(CHANGED_RANGES, error)
            return None

    # ---- as a node with a shard

    def _of_shard(self, oid: int, base: int, placement: Placement, done: Found) -> None:
        shards, queues, epoch = self._shards, self._primary.queues, self._state.epoch
        if shards is None:
            done(None)
            return
        keys = [ShardKey(one, REPLICA if placement.identical else placement.index) for one in (oid, base) if one]

        def sure() -> bool:
            return epoch == self._state.epoch and self._stable(shards, keys)

        def compare(_: int) -> None:
            if sure():
                store = shards.store
                shards.submit(partial(store.unshared, *keys) if base else partial(store.extents, *keys), compared)
            else:
                done(None)

        def compared(result: int, ranges: Ranges) -> None:
            done(ranges if not result and sure() else None)

        if not placement.here:
            compare(0)
            return
        # An empty change waits for the earlier ones, and revokes a write lease, which would outlast the snapshot.
        drained = collect(len(keys), compare)
        for key in keys:
            queues.enter(key.oid, lambda finish: finish(0), drained)

    def _stable(self, shards: Shards, keys: list[ShardKey]) -> bool:
        """Whether the local shards are current, and cannot differ from those of the other nodes."""
        recovery = self._primary.recovery
        return self._state.serving and not any(
            recovery.needs_resync(key.oid) or shards.busy(key) or shards.is_gated(key) for key in keys
        )


def object_ranges(placement: Placement, changed: Mapping[int, Ranges]) -> Ranges:
    """The ranges of the object whose reads touch changed ranges of shards. They are found by bisection.

    :param changed: by placement index. A shard that is not listed counts as changed.
    """
    found: list[tuple[int, int]] = []

    def changed_bytes(part: ShardRange) -> int:
        """The number of the part's bytes that lie in the last changed range that overlaps it."""
        ranges, end = changed.get(part.index), part.offset_bytes + part.length_bytes
        if ranges is None:
            return part.length_bytes
        at = bisect_left(ranges, (end, 0)) - 1
        return max(0, min(end, sum(ranges[at])) - max(part.offset_bytes, ranges[at][0])) if at >= 0 else 0

    def search(offset: int, length: int) -> None:
        parts = _plan(placement, offset, length)
        if parts and not any(map(changed_bytes, parts)):
            return
        if parts and length > BLOCK_BYTES and any(changed_bytes(part) < part.length_bytes for part in parts):
            search(offset, length // 2)  # the size of an object is a power of two
            search(offset + length // 2, length // 2)
        elif found and sum(found[-1]) == offset:
            found[-1] = (found[-1][0], found[-1][1] + length)
        else:
            found.append((offset, length))

    search(0, placement.object_bytes)
    return found


def _plan(placement: Placement, offset: int, length: int) -> list[ShardRange] | None:
    parts = placement.scheme.plan_read(offset, length, list(placement.positions))
    return None if parts is None else list(parts)


def _shape(placement: Placement) -> tuple[int, ...]:
    return placement.placed_as, placement.policy, placement.copies, placement.unit_bytes, placement.object_bytes
