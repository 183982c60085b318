"""Map writes and reference counting (docs/reference/data-model.md#reference-counting).

A write inside an inode's block map replaces references to data objects. The inode's primary reads the old entries
and their generation/count pairs, writes the new entries, zeroes the pairs of the entries that changed (and only those),
and drops one reference for each data object that is not named any more. That is an exclusive change of the inode, which
map writes to other entries may join, so that they share its round trip and its flush.

Dropping (0, 0) removes the object, provided the inode's own volume made it; anything else goes to the ledger of the
data object, whose primary updates it in an exclusive change. Dropping a reference twice would remove an object that is
in use. A drop with an unknown outcome is therefore not retried, and at worst an unused object stays for
``recovery.run.sweep``.

A deleted volume removes its private objects before it clears their entries. No client reads them any more, and a
removal can be repeated, so a fault between the two steps leaks nothing.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.queues import Done, Start
from sheepdog.daemon.data.objects.removals import Removals
from sheepdog.daemon.data.requests.retries import RETRYABLE, collect
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, block_count
from sheepdog.daemon.data.storage.shards import Done as Loaded
from sheepdog.daemon.data.storage.waves import Waves
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, ObjectNotFound
from sheepdog.model.ids import data_oid, is_inode, ledger_oid, ledger_subject, vid_of
from sheepdog.model.inode import MAP_OFFSET, REFS_OFFSET, STORE_POLICY_OFFSET
from sheepdog.model.ledger import LEDGER_BYTES, UNSHARED, Ledger, decode, drop, encode
from sheepdog.model.map_writes import SPAN_ENTRIES, given, spans
from sheepdog.model.overlays import is_overlay_of
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

DROPS_INFLIGHT_MAX = 256
LEDGERS_AT_ONCE = 32  # that a primary reads, or writes: each may take a worker thread, for which guests wait too


@dataclass(frozen=True, slots=True)
class Drop:
    """One reference that was given up in ``epoch``: (generation, count) held by ``by`` to data object ``oid``."""

    oid: int
    generation: int
    count: int
    by: int
    epoch: int

    @property
    def private(self) -> bool:
        """No other volume shares the object, so it has no ledger."""
        return not (self.generation or self.count)


@dataclass(slots=True)
class _MapWrites:
    """The map writes that run as one exclusive change of an inode."""

    finish: Done
    spans: set[tuple[int, int]] = field(default_factory=set)

    def overlaps(self, begin: int, end: int) -> bool:
        return any(begin < their_end and their_begin < end for their_begin, their_end in self.spans)


def is_map_write(oid: int, offset: int, length: int) -> bool:
    """Whether a write lies inside an inode's block map."""
    return is_inode(oid) and offset >= MAP_OFFSET and offset + length <= REFS_OFFSET and length > 0


class Requests(Protocol):
    """Requests for objects whose primary may be any sheep."""

    @property
    def state(self) -> SheepState: ...
    def submit_remove(self, oid: int, done: Done, *, wanted: Callable[[], bool] | None = None) -> None:
        """Removes the object from all its nodes. The result is NO_OBJ if no node had it.

        :param wanted: whether a retry is still valid.
        """

    def submit_decref(self, ledger: int, generation: int, count: int, done: Done) -> None:
        """Drops a reference to the ledger's data object, at most once. EIO means that the outcome is unknown."""


class References:
    """The map writer of a sheep, and the queue of references it has to drop."""

    def __init__(
        self,
        primary: Primary,
        gateway: Requests,
        removals: Removals,
        batcher: Batcher,
        *,
        drop_first: Callable[[], bool],
    ) -> None:
        """:param drop_first: whether drops come before the answer (clusters that recycle volume ids)."""
        self._primary = primary
        self._gateway = gateway
        self.removals = removals
        self._drop_first = drop_first
        self._drops: deque[tuple[Drop, Callable[[], None] | None]] = deque()
        self._dropping = 0
        self._groups: dict[int, _MapWrites] = {}
        self._loads = Waves(batcher, self._load_all, LEDGERS_AT_ONCE)
        self._writes = Waves(batcher, _write_all, LEDGERS_AT_ONCE)

    # ---- map writes

    def write_map(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        """Replaces map entries on all replicas of the inode, and drops the references that they held."""
        if (offset - MAP_OFFSET) % 4 or len(data) % 4:
            done(Result.INVALID_PARMS)
            return
        queues, span, group = self._primary.queues, (offset, offset + len(data)), self._groups.get(oid)

        def join(group: _MapWrites) -> None:
            group.spans.add(span)
            self._write_map(oid, offset, data, placement, partial(ended, group))

        def ended(group: _MapWrites, result: int) -> None:
            group.spans.remove(span)
            if not group.spans:
                del self._groups[oid]
                group.finish(0)
            done(result)

        def start(finish: Done) -> None:
            self._groups[oid] = _MapWrites(finish)
            join(self._groups[oid])

        if group is not None and queues.last_waiting(oid) is None and not group.overlaps(*span):
            join(group)
        else:
            queues.enter(oid, start, lambda _: None)

    def _write_map(self, oid: int, offset: int, data: Buffer, placement: Placement, done: Done) -> None:
        first = (offset - MAP_OFFSET) // 4
        count = len(data) // 4
        refs_offset = REFS_OFFSET + 8 * first
        key = ShardKey(oid, REPLICA)
        shards = self._primary.shards
        if shards.is_gated(key) or (shards.withholds is not None and shards.withholds(key)):
            done(Result.NETWORK_ERROR)  # the gate may be open by the time that outdated entries are written back
            return
        store = shards.store
        policy = bytearray(1)
        old_map = bytearray(4 * count)
        old_refs = bytearray(8 * count)

        def read(quick: bool) -> bool:
            read_into = store.try_read_into if quick else store.read_into
            for buffer, where in ((policy, STORE_POLICY_OFFSET), (old_map, offset), (old_refs, refs_offset)):
                if read_into(key, memoryview(buffer), offset_bytes=where) is None:
                    return False
            return True

        def replace() -> None:
            if policy[0]:
                # A hypervolume: its map area is the root of a B-tree, whose entries carry no pairs.
                self._primary.write_now(oid, offset, data, placement, done)
            else:
                self._replace(oid, offset, data, placement, old_map, old_refs, done)

        def fetched(result: int) -> None:
            if result:
                done(result)
            else:
                self._write_map(oid, offset, data, placement, done)

        def have(result: int, _: Any) -> None:  # Any: read() says True here
            if result == Result.NO_OBJ:
                self._primary.recovery.fetch(oid, REPLICA, fetched)
            elif result:
                done(self._unread(key, result))
            else:
                replace()

        quick = False
        with suppress(Exception):  # the worker thread gets the same error, and passes it to ``have``
            quick = read(True)
        if quick:
            replace()
        else:
            shards.submit(lambda: read(False), have)

    def _unread(self, key: ShardKey, result: int) -> int:
        """The result of a change that could not read the local replica. A repair needs the queue, so it is retried."""
        return Result.NETWORK_ERROR if result == Result.EIO and self._primary.shards.in_repair(key) else result

    def _replace(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        placement: Placement,
        old_map: bytearray,
        old_refs: bytearray,
        done: Done,
    ) -> None:
        first = (offset - MAP_OFFSET) // 4
        by = vid_of(oid)
        epoch = self._gateway.state.epoch
        old = memoryview(old_map).cast("I")
        asked = bytes(data)
        new = memoryview(asked).cast("I")
        pairs = memoryview(old_refs).cast("i")
        drops: list[Drop] = []
        counted: list[int] = []
        for i in given(asked):
            if old[i] != new[i]:
                if new[i] and is_overlay_of(by, old[i]) and self._gateway.state.vdis.readonly(by):
                    done(Result.READONLY)  # a late move: the next generation may have copied the entry already
                    return
                if old[i]:
                    drops.append(Drop(data_oid(old[i], first + i), pairs[2 * i], pairs[2 * i + 1], by, epoch))
                if pairs[2 * i] or pairs[2 * i + 1]:
                    counted.append(i)
                old[i], pairs[2 * i], pairs[2 * i + 1] = new[i], 0, 0
        # Both buffers now have the new values, and between them what is stored: nothing else changes this range.
        writes: list[tuple[int, Buffer]] = [(offset, old_map)]
        for span in spans(counted, SPAN_ENTRIES // 2):
            writes.append((REFS_OFFSET + 8 * (first + span[0]), old_refs[8 * span[0] : 8 * span[-1] + 8]))

        def all_written(worst: int) -> None:
            if worst or not drops:
                done(worst)
            elif self._drop_first() or self._is_deleted(by) or any(one.private for one in drops):
                # A private object is removed before the answer: its owner may create it again right afterwards.
                # A deletion waits too, because it would clear entries faster than their references are dropped.
                self._drop_then(drops, lambda: done(0))
            else:
                done(0)
                self._drop_then(drops, None)

        def write() -> None:
            written = collect(len(writes), all_written)
            for where, content in writes:
                self._primary.write_now(oid, where, content, placement, written)

        if self._is_deleted(by) and (private := [one for one in drops if one.private]):
            drops = [one for one in drops if not one.private]
            self._drop_then(private, write)
        else:
            write()

    # ---- dropping

    def _is_deleted(self, vid: int) -> bool:
        return vid in self._gateway.state.vdis.going

    def _drop_then(self, drops: list[Drop], after: Callable[[], None] | None) -> None:
        left = len(drops)

        def dropped() -> None:
            nonlocal left
            left -= 1
            if not left and after is not None:
                after()

        batched = self._is_deleted(drops[0].by)
        for lost in drops:
            if batched and lost.private:
                self._dropping += 1  # beyond the limit: a batch of removals costs about as much as a few ledgers
                self.release(lost, partial(self._dropped, lost, dropped))
            else:
                self._drops.append((lost, dropped))
        self._start_drops()

    def _start_drops(self) -> None:
        while self._drops and self._dropping < DROPS_INFLIGHT_MAX:
            lost, after = self._drops.popleft()
            self._dropping += 1
            self.release(lost, partial(self._dropped, lost, after))

    def _dropped(self, drop: Drop, after: Callable[[], None] | None, result: int) -> None:
        self._dropping -= 1
        if result and result != Result.NO_OBJ:
            logger.warning("could not release oid=%016x held by vid=%x: result=0x%02x", drop.oid, drop.by, result)
        if after is not None:
            after()
        self._start_drops()

    def release(self, drop: Drop, done: Done) -> None:
        """Drops one reference."""
        if not drop.private:
            self._gateway.submit_decref(ledger_oid(drop.oid), drop.generation, drop.count, done)
        elif vid_of(drop.oid) == drop.by:
            # The owner may make it again as soon as the map write is answered. In this epoch that is after the removal,
            # but another primary of the map does not know of it, and then the object must stay.
            state = self._gateway.state
            if state.epoch == drop.epoch:
                remove = self.removals.submit if self._is_deleted(drop.by) else self._gateway.submit_remove
                remove(drop.oid, done, wanted=lambda: state.epoch == drop.epoch)
            else:
                done(Result.OLD_NODE_VER)
        else:
            # An unshared object of another volume: its pair was lost. A leaked object is better than a lost one.
            logger.warning(
                "vid=%x releases oid=%016x, which has no reference count; keeping the object", drop.by, drop.oid
            )
            done(0)

    @property
    def idle(self) -> bool:
        """Whether no reference is waiting to be dropped."""
        return not self._drops and not self._dropping

    # ---- ledgers, at their primary

    def decref(self, oid: int, generation: int, count: int, placement: Placement, done: Done) -> None:
        """Drops from the ledger ``oid`` one reference of ``generation`` that had ``count`` children."""
        self._primary.queues.enter(oid, lambda finish: self._decref(oid, generation, count, placement, finish), done)

    def _decref(self, oid: int, generation: int, count: int, placement: Placement, done: Done) -> None:
        key = ShardKey(oid, REPLICA)
        shards = self._primary.shards
        store = shards.store

        def load() -> Ledger | None:
            try:
                # The first block is always read, so that its checksum reveals a file that has lost its content.
                end = max((offset + length for offset, length in store.extents(key)), default=1)
                buffer = bytearray(min(block_count(end) * BLOCK_BYTES, LEDGER_BYTES))
                store.read_into(key, memoryview(buffer), offset_bytes=0)
            except ObjectNotFound:
                return None
            return decode(buffer)

        def first_loaded(result: int, ledger: Any) -> None:  # Any: what load() returned
            recovery = self._primary.recovery
            if not result and ledger is None and recovery.may_find(oid):
                recovery.fetch(oid, REPLICA, fetched)
            else:
                loaded(result, ledger)

        def fetched(result: int) -> None:
            if result and result != Result.NO_OBJ:
                done(result)
            else:
                shards.submit(load, loaded)

        def attempted(expected: Ledger | None, after: Callable[[], None], result: int) -> None:
            """Counts the change as made if the local replica has it, because a resync brings it to the others."""

            def compare(outcome: int, ledger: Any) -> None:  # Any: what load() returned
                if outcome or ledger != expected:
                    done(result)
                else:
                    after()

            if result in RETRYABLE:
                shards.submit(load, compare)
            elif result and result != Result.NO_OBJ:
                done(result)
            else:
                after()

        def loaded(result: int, ledger: Any) -> None:  # Any: what load() returned
            if result:
                done(self._unread(key, result))
                return
            stored = ledger is not None
            try:
                changed = drop(ledger if stored else UNSHARED, generation, count)
            except InvalidParameters as error:
                done(error.result)
                return
            if changed:
                written = partial(attempted, changed, lambda: done(0))
                content = encode(changed)
                if stored:
                    content = content.ljust(4 * len(ledger), b"\0")  # counters that became zero are cleared
                store_now = self._primary.write_now if stored else self._primary.create_now
                self._writes.add((partial(store_now, oid, 0, content, placement), written))
                return

            def ledger_gone() -> None:
                self.removals.submit(ledger_subject(oid), removed)

            def removed(outcome: int) -> None:
                done(0 if outcome == Result.NO_OBJ else outcome)

            if stored:
                self.removals.remove_now(placement, partial(attempted, None, ledger_gone))
            else:
                ledger_gone()

        if shards.is_gated(key) or (shards.withholds is not None and shards.withholds(key)):
            done(Result.NETWORK_ERROR)  # as for a map
        elif shards.lacks(key):
            first_loaded(0, None)
        else:
            self._loads.add((load, first_loaded))

    def _load_all(self, loads: list[tuple[Callable[[], Ledger | None], Loaded]], ended: Callable[[], None]) -> None:
        """Reads the ledgers on one worker thread. After an error each is read again, and so gets its own result."""
        shards = self._primary.shards

        def loaded(result: int, ledgers: Any) -> None:  # Any: a list on success
            ended()
            for at, (load, done) in enumerate(loads):
                if result:
                    shards.submit(load, done)
                else:
                    done(0, ledgers[at])

        shards.submit(lambda: [load() for load, _ in loads], loaded)


def _write_all(writes: list[tuple[Start, Done]], ended: Callable[[], None]) -> None:
    counted = collect(len(writes), lambda _: ended())

    def written(done: Done, result: int) -> None:
        counted(0)
        done(result)

    for start, done in writes:
        start(partial(written, done))
