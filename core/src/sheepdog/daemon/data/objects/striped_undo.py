"""Closes the write hole of erasure coding: an interrupted change is rolled back or kept as a whole.

A change reaches an object's nodes one by one. If it is interrupted, some shards are new and some are old. A shard that
is computed from such a mixture is garbage, even in bytes that no client wrote. Each node therefore keeps an *undo
record* for each object: the bytes of its shard before the last change, and the number of that change. During a resync
(``recovery.transfer.resyncer``), and before it computes anything from the shards, the primary asks for the members'
records:

* If all present nodes of that change have it completely, it may have been acknowledged, and stays. A node that does not
  know the change's primary is not counted, because its records began later.
* If any node knows that the change is complete, it stays.
* Otherwise it was never acknowledged, and the nodes that have all or part of it restore the old bytes.

If all present nodes have the change but are too few to compute anything, it stays undecided, because the nodes that
return may lack it. If they are enough, it stays, although an absent node may lack it. The members then remember the
decision until an epoch is clean, so that no rebuild mixes that node's shard with theirs (``missed``).

A record is dropped when the object's next change replaces it, or when its change is decided. A change's number consists
of 32 bits that the primary draws at random when it starts, and its count of changes. Each change carries the primary's
low-water mark, so a node that has dropped a record still knows that the change was complete.

Records are in memory, and in a journal from which they are read after a crash (``small_writes``, ``journal``). A
missing record proves something only if the node's records go back far enough: it may have a new disk, or have been shut
down cleanly meanwhile. A primary therefore introduces itself to each node once in every epoch, before its first change.
The journal has the introduction too, and a node without it does not count against that primary's changes.

Records are ordered by the epoch, and by the start and the count of their primary. The counts of two sheep cannot be
compared. So whenever a write lease is granted or returned (``leases``), the object's last change is decided, and every
node drops its record, in its journal too (``hand_over``). The nodes treat a lessee like any other primary.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, TypeAlias

import anyio

from sheepdog.contracts.services import completed
from sheepdog.contracts.store import Buffer, ShardKey, Staged
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.undo_decisions import STATE_BYTES_MAX, Resolve, UndoState, decision_for, state_in
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.retries import collect, worse
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.small_writes import REDO_BYTES_MAX
from sheepdog.daemon.data.storage.undo_memory import (
    CodedChange,
    Pieces,
    Record,
    UndoMemory,
)
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, StoreBusy, StoreError, StoreFull, TransportError
from sheepdog.model.ids import vid_of
from sheepdog.model.node import NodeId
from sheepdog.toolkit.filestore.io import BLOCK_BYTES, nonzero_runs
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import UndoDecision, UndoHello, UndoQuery
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

Done: TypeAlias = Callable[[int, Any], None]  # Any: whatever the operation gives

BORROWED = 0  # a lessee's start: after a crash of all nodes, the primary's changes are later, whatever the clocks say


class ShardUndo:
    """The undo records of one sheep, and its queries and decisions as a primary."""

    def __init__(
        self,
        state: SheepState,
        divergent: DivergentObjects,
        peers: PeerPool,
        shards: Shards | None,
        start: int = 0,
    ) -> None:
        """:param start: a number that grows with each start of this sheep."""
        self._state = state
        self.start = start
        self.defer_rollback: Callable[[LocalStore, Record], bool] = lambda *_: False
        """Leaves a rollback to an absent disk, if that may have the shard. It runs on a worker thread."""
        self._divergent = divergent
        self._peers = peers
        self._shards = shards
        if shards is not None:
            self.prepare(shards.store)
        self.load()
        self._introduced: set[NodeId] = set()  # in this epoch
        self._preparing: dict[int, int] = {}
        """By oid, the numbers of the changes that wait for the disk and have no record yet.

        Any other event for the object cancels such a change, because its sender has given it up.
        """
        self._corrupt: set[int] = set()  # objects whose last change was refused for a corrupt block
        self._epoch = 0
        state.observe(self._state_changed)
        self.renumber()

    def load(self) -> None:
        """Takes over the undo state that the opening of the store has found."""
        shards = self._shards
        self.memory = shards.store.log.undo_left.copy() if shards and shards.store.log else UndoMemory()

    @staticmethod
    def prepare(store: LocalStore) -> None:
        """Precedes ``load`` for a store that was just opened. Blocks."""
        try:
            _retire_revived(store, store.log.undo_left.records.values() if store.log else ())
        except StoreError as error:
            logger.warning("interrupted rollbacks cannot be checked: %s", error)

    def renumber(self) -> None:
        """Begins a new series of numbers, so that the low-water mark of the former one stays where it is.

        The mark must not pass a change that was rolled back here while a node that has it was absent, as long as the
        object needs that node's shard. The change would count as complete, and stay in that shard alone.
        """
        # Not from Services: it only has to differ from that of any other start of any sheep.
        self._base = random.SystemRandom().getrandbits(31) << 32 | 1 << 63
        self._introduced.clear()

    def _state_changed(self) -> None:
        """Repeats the introductions in each epoch, because a node may have restarted and forgotten this primary."""
        if self._state.epoch != self._epoch:
            self._epoch = self._state.epoch
            self._introduced.clear()

    # ---- as primary: numbers

    def number(self, sequence: int) -> int:
        """The number of this sheep's change with that sequence number."""
        return self._base | sequence

    def strangers(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        """The nodes to which this primary has not introduced itself in this epoch."""
        return [node for node in nodes if node not in self._introduced]

    def introduce(self, nodes: list[NodeId], done: Callable[[int], None]) -> None:
        """Introduces this primary to the nodes, which record that durably."""
        state = self._state
        epoch, base = state.epoch, self._base
        collected = collect(len(nodes), done)

        def one(node: NodeId, result: int, _: object = None) -> None:
            if not result and (state.epoch, self._base) == (epoch, base):
                self._introduced.add(node)
            collected(result)

        def answered(node: NodeId, response: Response) -> None:
            one(node, response.result)

        low_water = self._divergent.low_water
        for node in nodes:
            if node == state.me.id:
                self.meet(self._base, low_water, partial(one, node))
            else:
                self._peers.link(node).request(UndoHello(self._base, low_water), epoch, partial(answered, node))

    # ---- as a node with a shard

    def meet(self, base: int, low_water: int, done: Done) -> None:
        """Records a primary's introduction. From now on, a missing record of one of its changes is evidence."""
        self.memory.mark(base >> 32, low_water)
        shards = self._shards
        if shards is not None and (log := shards.store.log) is not None:
            shards.submit(partial(log.meet_primary, base >> 32, low_water), done)
        else:
            done(0, None)

    def write(
        self,
        key: ShardKey,
        pieces: Pieces,
        number: int,
        start: int,
        low_water: int,
        replica_nodes: tuple[NodeId, ...],
        done: Done,
        *,
        discards: bool = False,
    ) -> None:
        """Writes to a local shard, and keeps an undo record.

        :param pieces: one or more; they do not overlap. A single empty one only puts the change on record.
        :param discards: they are zeros that need no space.
        """
        shards = self._shards
        assert shards is not None, "a sheep with strips has a store"
        state = self._state
        epoch = state.epoch
        if not number:  # a piece of a shard that is being transferred as a whole
            self.forget(key.oid)
            for offset, data in pieces:
                shards.write_plainly(key, offset, data, done)
            return

        self._preparing[key.oid] = number

        def unread(result: int, _: object) -> None:
            self._prepared(key.oid, number)
            done(result, None)

        def make(before: Pieces, staged: Staged | None) -> None:
            if not self._prepared(key.oid, number) or state.epoch != epoch:
                # A primary may have queried the change meanwhile, and was told that it is not here.
                stored(Result.OLD_NODE_VER, None, staged)
                return
            empty = len(pieces) == 1 and not len(pieces[0][1])  # its read has shown that the shard exists
            record = Record(number, epoch, start, key, () if empty else before, replica_nodes, exchange=staged)
            self.memory.note(record, low_water)
            change = CodedChange(record, low_water, () if staged or empty else pieces, staged, discards)
            shards.write_coded(change, partial(stored, staged=staged, noted=True))

        def stored(result: int, _: object, staged: Staged | None, noted: bool = False) -> None:
            if result and noted:
                self.forget(key.oid)  # nothing was written here
            if result and staged is not None:
                shards.store.unstage(staged)
            done(result, None)

        def ready(staged: Staged | None) -> None:
            if staged is None:
                self._read_old(key, pieces, make, unread)
            else:
                make((), staged)

        if discards or len(pieces) > 1 or pieces[0][0] or len(pieces[0][1]) <= REDO_BYTES_MAX:
            ready(None)
        else:
            shards.stage(key, pieces[0][1], ready)

    def _prepared(self, oid: int, number: int) -> bool:
        """Ends the change's wait for the disk, and returns whether it should still be made."""
        wanted = self._preparing.get(oid) == number
        if wanted:
            del self._preparing[oid]
        return wanted

    def _read_old(self, key: ShardKey, pieces: Pieces, make: Callable[[Pieces, None], None], done: Done) -> None:
        """Reads the current bytes of the pieces, and passes them to ``make``."""
        shards = self._shards
        assert shards is not None, "a sheep with strips has a store"
        old: list[Buffer] = [b""] * len(pieces)
        worst, corrupt = 0, False
        left = len(pieces) + 1

        def one(place: int, result: int, data: Any) -> None:  # Any: the bytes on success
            nonlocal worst, corrupt, left
            left -= 1
            if result == Result.EIO:
                # If the change is made, it needs a record anyway. Without one, this node would report that it was never
                # made.
                old[place], corrupt = bytes(pieces[place][1]), True
            elif result:
                worst = worse(worst, result)
            elif place >= 0:
                old[place] = data
            if left:
                return
            if worst or (corrupt and self._awaits_rebuild(key.oid)):
                done(worst or Result.NETWORK_ERROR, None)
            else:
                self._corrupt.discard(key.oid)
                make(tuple((offset, former) for (offset, _), former in zip(pieces, old, strict=True)), None)

        for place, (offset, data) in enumerate(pieces):
            shards.read(key, offset, len(data), partial(one, place))
        one(-1, 0, None)

    def _awaits_rebuild(self, oid: int) -> bool:
        """Whether a change of corrupt blocks, which could not be rolled back, has to wait for a resync.

        It waits for one only. If that leaves them corrupt, nothing but the change can replace them.
        """
        if oid not in self._corrupt:
            self._corrupt.add(oid)
            self._divergent.abandon(((0, oid),))
        return self._divergent.marked(oid)

    def forget(self, oid: int) -> None:
        """Drops the object's record, after the object was created again or removed, or its change was decided."""
        self._preparing.pop(oid, None)
        self.memory.drop(oid)

    def release(self, key: ShardKey) -> bool:
        """Drops the record of a standby shard that is about to change. False if it may still be rolled back."""
        record = self.memory.records.get(key.oid)
        if record is None or record.key != key:
            return True
        if is_complete := self.memory.is_obsolete(record):
            self.memory.drop(key.oid)
        return is_complete

    def state_of(self, oid: int, asked: int) -> bytes:
        """The response to STRIP_STATE. It stays true, because a change that has no record yet is cancelled."""
        self._preparing.pop(oid, None)
        if asked:
            self.memory.mark(self._base >> 32, self._divergent.low_water)
        return state_in(self.memory, oid, asked).pack()

    def decide(self, oid: int, number: int, stays: bool, done: Done, missed_in: int = 0) -> None:
        """Keeps or rolls back the change on this node. A record of any other change of the object is kept.

        :param missed_in: as in ``UndoDecision``.
        """
        shards = self._shards
        if missed_in and not stays:
            self.memory.rolled_back(oid, missed_in)
            if shards is not None and (log := shards.store.log) is not None:
                both = collect(2, lambda result: done(result, None))
                shards.submit(partial(log.rolled_back, oid, missed_in), lambda result, _: both(result))
                self.decide(oid, number, stays, lambda result, _: both(result))
                return
            missed_in = 0
        record = self.memory.records.get(oid)
        number, stays = decision_for(record, number, stays)
        if stays:
            self.memory.keep(oid, number, missed_in)
            if shards is not None and (log := shards.store.log) is not None:
                # After the change itself, which may be on its way to the journal still.
                key = record.key if record is not None else ShardKey(oid)
                shards.run(key, partial(log.keep_change, oid, number, missed_in), done, alters=False)
            else:
                done(0, None)
            return
        if record is None:
            done(0, None)
            return
        assert shards is not None, "a record is of a strip that is stored here"
        store = shards.store
        durable = shards.durable
        logger.info("oid=%016x: rolling back a write to shard %d", oid, record.key.index)

        def ended(result: int, _: object) -> None:
            if not result:
                self.forget(oid)
            done(result, None)

        def roll_back() -> None:
            if not self.defer_rollback(store, record):
                put_back(store, record, durable)

        self.memory.doubt(record.key, record.number)
        shards.rolled_back.add(oid)
        shards.run(record.key, roll_back, ended)

    def epoch_is_clean(self, epoch: int) -> None:
        """Drops the decisions that only a rebuild from the shards of earlier epochs needs."""
        if self._shards is not None:
            self._shards.rolled_back = set(filter(self.is_half_way, self._shards.rolled_back))
        if self.memory.missed:
            self.memory.forget_missed(epoch)
            if self._shards is not None and (log := self._shards.store.log) is not None:
                self._shards.submit(partial(log.forget_missed, epoch), lambda *_: None)

    def is_half_way(self, oid: int) -> bool:
        """Whether a rollback has begun or is due here. The shard must not be read, because it may be stale."""
        record = self.memory.records.get(oid)
        return record is not None and not record.whole

    # ---- as primary: deciding

    def resolve(self, oid: int, need: int, done: Callable[[int], None]) -> None:
        """Rolls back or keeps the object's interrupted change, as part of an exclusive change.

        NO_SPACE means that all nodes have applied the decision, except full ones, whose shards are ``is_half_way``.

        :param need: the number of shards that suffice to compute the object.
        """
        Resolve(self, oid, need, done).start(self.members(oid))

    def hand_over(self, oid: int, replica_nodes: Iterable[NodeId], done: Callable[[int], None]) -> None:
        """As ``resolve``, and all nodes drop their records of the object, so that another sheep may order it.

        ``replica_nodes`` are all nodes that can have received an undecided change. They must be present.
        """
        Resolve(self, oid, 0, done, clears=True).start(list(replica_nodes))

    async def resolved(self, oid: int, need: int) -> int:
        """As ``resolve``; returns the result."""
        event = anyio.Event()
        results: list[int] = []

        def done(result: int) -> None:
            results.append(result)
            event.set()

        self.resolve(oid, need, done)
        await event.wait()
        return results[0]

    async def missed(self, oid: int, before: int) -> tuple[int, set[NodeId]]:
        """The last epoch in which a change was kept without one of its nodes, or 0, and the members that have it.

        :param before: only earlier epochs count.
        :raises TransportError: a member does not answer.
        """
        states = (await self._states(oid, 0)).values()
        decisions = [one for state in states if (one := state.missed) and one.number and one.epoch < before]
        if not decisions:
            return 0, set()
        number, epoch = max(decisions, key=lambda missed: missed.epoch)
        return epoch, {node for node, state in (await self._states(oid, number)).items() if state.shows(number)}

    async def _states(self, oid: int, number: int) -> dict[NodeId, UndoState]:
        async def state_on(node: NodeId) -> UndoState:
            state: UndoState | None = await completed(
                lambda done: self.ask(node, oid, number, lambda _, answer: done(None, answer))
            )
            if state is None:
                raise TransportError(f"node {node.text} does not answer")
            return state

        return await each({node: partial(state_on, node) for node in self.members(oid)})

    @property
    def epoch(self) -> int:
        """The epoch that queries and decisions carry."""
        return self._state.epoch

    def members(self, oid: int) -> list[NodeId]:
        """All nodes that may have a record, even a member whose disks are now too small to get any object.

        A node whose position is vacant counts as absent, because it may be sick, and serves no shard of the object.
        """
        ring, (_, policy, *_) = self._state.ring, self._state.vdis.schemes.get(vid_of(oid)) or (0, 0)
        is_on_kept_ring = policy and ring.is_on_kept_ring(oid, policy)
        return [node.id for node in ring.with_disks if not (is_on_kept_ring and node.id in ring.vacancies.vacant)]

    def ask(self, node: NodeId, oid: int, number: int, done: Callable[[int, UndoState | None], None]) -> None:
        """Queries the undo record that ``node`` has of the object."""
        if node == self._state.me.id:
            done(0, UndoState.unpack(self.state_of(oid, number)))
            return

        def answered(response: Response) -> None:
            done(response.result, None if response.result else UndoState.unpack(response.body))

        self._peers.link(node).request(UndoQuery(oid, number, STATE_BYTES_MAX), self._state.epoch, answered)

    def tell(self, node: NodeId, decision: UndoDecision, done: Callable[[int], None]) -> None:
        """Sends the decision to ``node``."""
        if node == self._state.me.id:
            self.decide(
                decision.oid, decision.sequence, decision.stays, lambda result, _: done(result), decision.missed_in
            )
            return
        self._peers.link(node).request(decision, self._state.epoch, lambda response: done(response.result))


def put_back(store: LocalStore, record: Record, durable: bool, *, has_kept: bool = False) -> None:
    """Restores the shard's old bytes, whether it is live or has become stale. It runs on a worker thread.

    :param has_kept: the store has released no old content since the change. If that is gone, the shard has it already.
    """
    key, log = record.key, store.log

    def write() -> bool:
        """Returns False if the old content is gone."""
        for offset, old in record.pieces:
            _restore_range(store, key, offset, memoryview(old), durable)
        if record.exchange is None or store.put_back(key, record.exchange.old, durable=durable) or has_kept:
            return True
        # The old file's disk was removed, or the file was deleted. The other shards allow a rebuild.
        logger.warning("oid=%016x: shard %d cannot be rolled back, and will be rebuilt", key.oid, key.index)
        return False

    def write_stale(epoch: int) -> None:
        store.revive(key, epoch)
        try:
            store.sync_stale()
            restored = write()
        finally:
            store.retire(key, epoch)
            store.sync_stale()
        if not restored:
            store.drop_stale(key, epoch)
            store.sync_stale()

    if log is not None:
        log.doubt_change(record)
    _retire_revived(store, (record,))
    for _ in range(3):  # the shard may be marked stale between two checks
        with suppress(ObjectNotFound):
            if not write():
                store.remove(key)
                store.sync((key,))
            break
        marker = max((epoch for stale, epoch in store.stale_keys() if stale == key), default=None)
        if marker is not None:
            write_stale(marker)
            break
        if not store.exists(key):
            break  # the shard's disk was removed
    else:
        raise StoreBusy(f"oid={key.oid:016x} is being moved")
    if log is not None:
        log.drop_undo(key)


def _restore_range(store: LocalStore, key: ShardKey, offset: int, old: memoryview, durable: bool) -> None:
    """In a thin store, the zeros become holes again, unless the shard is reserved."""
    try:
        store.write(key, old, offset_bytes=offset, durable=durable)
    except StoreFull:
        if any(old):
            raise
        store.discard(key, offset_bytes=offset, length_bytes=len(old), durable=durable)
        return
    if store.abilities.is_thin and not store.reserved(key):
        bounds = [0, *chain.from_iterable(nonzero_runs(old, offset)), len(old)]
        for begin, end in zip(bounds[::2], bounds[1::2], strict=True):
            if end - begin >= BLOCK_BYTES:
                with suppress(StoreFull):  # the content is right without it
                    store.discard(key, offset_bytes=offset + begin, length_bytes=end - begin, durable=durable)


def _retire_revived(store: LocalStore, records: Iterable[Record]) -> None:
    """Marks stale again the shards that an interrupted rollback has left live. They may have missed later changes.

    A version that became stale after a change is the one that has it, because a new live shard drops the record.
    """
    since = {record.key: record.epoch for record in records if not record.whole and store.exists(record.key)}
    if since:
        versions = sorted((key, epoch) for key, epoch in store.stale_keys() if key in since and epoch >= since[key])
        for key, epoch in dict(versions).items():
            store.retire(key, epoch)
        store.sync_stale()
