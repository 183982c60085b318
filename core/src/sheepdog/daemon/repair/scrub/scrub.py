"""The scrub slowly reads everything that this node stores, and has the damaged shards repaired.

A pass visits all shards in order. The node verifies a shard that has checksums by itself. For one that has none, the
object's primary compares the shards of all replica nodes, which get checksums if they agree (``repair``). If any other
read finds a corrupt shard, the same repair starts at once, even outside a pass. In a thin cluster the primary also
compares the checksums of the replicas, which finds one that has missed a write.

A pass keeps to a rate, waits for a limited time while requests are in flight, and pauses during recovery. It saves its
position (``notes``), so that a restarted node resumes there.

After a crash, shards may lack checksums: in packs those with a torn write, and in object files all that had just
changed. If that happens to all replica nodes, no replica is verified, and one that gets corrupted counts as much as any
other. So a node compares these shards soon after its start, and does not leave them to the next pass (``_catch_up``).
It does so again when its disks have returned, or a file of checksums is lost.
"""

from __future__ import annotations

import logging
import random
from array import array
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from struct import Struct
from typing import Any, TypeVar

import anyio
import cbor2

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import REPLICA, ObjectStore, ShardKey
from sheepdog.daemon.config import ScrubConfig
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.objects.verdicts import Outcome
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.peer_queries import SHARDS_MAX
from sheepdog.daemon.repair.recovery.recovery import Recovery
from sheepdog.daemon.repair.scrub.damage import DamageWatch
from sheepdog.daemon.repair.scrub.notes import ScrubNotes, ScrubState
from sheepdog.daemon.repair.scrub.repair import Repairs
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, ShardCorrupt, SheepdogError, StoreBusy, StoreDeviceError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.plural import plural
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

T = TypeVar("T")

FIRST_S = 600.0  # the earliest pass after a start; short, so that old stores get checksums soon
CATCH_UP_S = 60.0  # between two checks for shards without checksums; at most a tenth of the interval
PART_BYTES = 1 << 20
BUSY_S = 0.01  # the pause while requests are in flight
BUSY_MAX = 20  # the most pauses for one part, which leaves 5 MB/s in the worst case
RETRY_S = 1.0  # until a deferred repair is retried; doubled each time
RETRY_MAX_S = 60.0
SAVE_S = 60.0
REWRITTEN_S = 30.0  # between two checks whether guests have written to unrepairable shards
REREAD_ROUNDS_MAX = 128  # of those checks between two reads of an unchanged one; the pause doubles up to this
LIST_MAX = 1000  # the most unrepairable shards that are listed

COMMAND = Struct("<II")  # of a SCRUB request: what to do, MB/s (0: as configured)
STATUS, START, STOP = 0, 1, 2


class _Keys:
    """A compact list of keys, which a pass keeps for days. A million take 9 MB, instead of 150 MB as objects."""

    def __init__(self) -> None:
        self._oids, self._indexes = array("Q"), array("b")

    def __len__(self) -> int:
        return len(self._oids)

    def __iter__(self) -> Iterator[ShardKey]:
        return map(ShardKey, self._oids, self._indexes)

    def add(self, key: ShardKey) -> None:
        self._oids.append(key.oid)
        self._indexes.append(min(key.index, 127))  # no valid shard has a higher index


@dataclass(eq=False, repr=False)
class Scrubber:
    """The scrub of one node.

    :param _announce: is called for each corrupt shard, with the oid, the shard index or -1, and the reason.
    """

    _config: ScrubConfig
    _notes: ScrubNotes
    _state: SheepState
    _shards: Shards | None
    _placer: Placer
    _repairs: Repairs
    _recovery: Recovery
    _executor: Executor
    _clock: Clock
    _random: random.Random
    _stats: Stats
    _announce: Callable[[int, int, str], None]
    _damage: DamageWatch

    def __post_init__(self) -> None:
        self._running = False
        self._rate = self._config.rate_bytes
        self._total = 0
        self._start_asked = anyio.Event()
        self._stop_asked = False
        self._queue = {ShardKey(oid, index): reason for oid, index, reason in self._notes.state.corrupt}  # to repair
        self._queued = anyio.Event()
        self._unknown = 0  # shards without checksums that are still to be compared
        self._told: set[tuple[ShardKey, int]] = set()  # stale versions that were reported as corrupt
        self._leftovers: dict[ShardKey, str] = {}  # corrupt shards that no volume needs, each with the reason
        self._due = 0.0  # by clock.time()
        self._saved_at = 0.0
        self._debt_s = 0.0
        self._ring = self._state.ring
        self._awaits_recovery = False  # a repair has failed while a node may still have been fetching an intact shard
        if self._shards is not None:
            self._state.observe(self._state_changed)

    def _state_changed(self) -> None:
        """Retries the unrepairable shards after a membership change, because a new member may have intact ones."""
        if self._state.ring is not self._ring:
            self._ring, self._leftovers = self._state.ring, {}
            self._retry_unrepairable()

    def _retry_unrepairable(self) -> None:
        for oid, index, reason in self._notes.state.unrepairable:
            self._queue[ShardKey(oid, index)] = reason
        if self._queue:
            self._queued.set()

    def _is_epoch_clean(self) -> bool:
        return self._recovery.shared.progress.clean_epoch == self._state.epoch

    def is_in_repair(self, key: ShardKey) -> bool:
        """Whether the shard is corrupt, and waits for its repair."""
        return key in self._queue

    def suspects(self, keys: Collection[ShardKey]) -> set[ShardKey]:
        """See ``ShardObservers.suspects``. A full list of unrepairable shards does not name all of them."""
        unrepairable = self._notes.state.unrepairable
        if self._damage.is_unassessed or len(unrepairable) >= LIST_MAX:
            return set(keys)
        return set(keys) & {*self._queue, *(ShardKey(oid, index) for oid, index, _ in unrepairable)}

    # ---- for other parts of the node

    def found(self, error: ShardCorrupt) -> None:
        """Reports a corrupt shard, and queues it for repair. Called on the event loop."""
        key = ShardKey(error.oid, error.index)
        if error.epoch is None:
            if key in self._queue or self._listed(key) is not None or self._leftovers.get(key) == error.reason:
                return
        elif (key, error.epoch) in self._told:
            return
        else:
            if len(self._told) >= LIST_MAX:
                self._told.clear()
            self._told.add((key, error.epoch))
        logger.error("%s", error)
        self._announce(error.oid, error.index, error.reason)
        self._notes.state.found += 1
        if error.epoch is None:  # a corrupt stale version is not repaired, only never used
            self._queue[key] = error.reason
            self._queued.set()

    def start(self, rate_bytes: int = 0) -> None:
        """Starts a pass, or resumes an interrupted one. A running pass takes the new rate."""
        self._rate = rate_bytes or self._config.rate_bytes
        self._stop_asked = False
        self._start_asked.set()

    def stop(self) -> None:
        """Stops the running pass. ``start`` resumes it."""
        self._stop_asked = True

    def status(self) -> dict[str, Any]:  # Any: a CBOR map
        """For ``dog node scrub status``."""
        state = self._notes.state
        return {
            "running": self._running,
            "waiting": self._running and self._waits(),
            "rate": self._rate if self._running else self._config.rate_bytes,
            "interval": self._config.interval_s,
            "next": 0 if self._running or not self._config.interval_s else int(self._due),
            "started": int(state.started),
            "finished": int(state.finished),
            "stopped": not self._running and state.unfinished,
            "done": state.objects,
            "total": max(self._total, state.objects) if self._running else state.objects,
            "bytes": state.bytes,
            "found": state.found,
            "repaired": state.repaired,
            "repairing": len(self._queue),
            "unknown": self._unknown,
            "unrepairable": [[f"{oid:016x}", index, reason] for oid, index, reason in state.unrepairable],
        }

    async def serve(self, request: Request) -> Response:
        """Answers a SCRUB request."""
        if self._shards is None:
            return Response(Result.NO_SUPPORT)
        command, rate = COMMAND.unpack_from((request.variant or b"").ljust(COMMAND.size, b"\0"))
        if command == START:
            self.start(rate * 1_000_000)
        elif command == STOP:
            self.stop()
        elif command != STATUS:
            return Response(Result.INVALID_PARMS)
        return sized(request, cbor2.dumps(self.status()))

    # ---- the tasks

    async def run(self) -> None:
        """Runs the passes and the repairs until cancelled."""
        if self._shards is None:
            return
        now = self._clock.time()
        state = self._notes.state
        last = state.started
        if state.unfinished or not last:
            self._due = now + FIRST_S
        else:
            self._due = max(now + FIRST_S, last + self._config.interval_s)
        # The nodes of a cluster are often started together, and should not all read at the same time.
        self._due += self._random.random() * 0.1 * (self._due - now)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._damage.run, lambda: bool(self._queue or self._notes.state.unrepairable))
            tasks.start_soon(self._repair_all)
            tasks.start_soon(self._unlist_intact)
            if self._config.interval_s:
                tasks.start_soon(self._watch_checksums)
            while True:
                with anyio.move_on_after(self._idle_s()):
                    await self._start_asked.wait()
                if self._start_asked.is_set() or (self._config.interval_s and self._clock.time() >= self._due):
                    self._start_asked = anyio.Event()
                    await self._pass()

    def _idle_s(self) -> float:
        if not self._config.interval_s:
            return float("inf")
        now = self._clock.time()
        self._due = min(self._due, now + 1.1 * max(FIRST_S, self._config.interval_s))  # the clock may have gone back
        return max(1.0, self._due - now)

    def tick(self) -> None:
        """Starts the retries that are due."""
        if self._shards is None:
            return
        if self._awaits_recovery and self._is_epoch_clean():
            self._awaits_recovery = False
            self._retry_unrepairable()

    # ---- shards without checksums

    async def _watch_checksums(self) -> None:
        """Catches up once for each store that the node opens, and for each loss of checksums in it."""
        assert self._shards is not None
        # The jitter keeps nodes that started together from asking for the same comparison at the same moment.
        pause_s, seen = min(CATCH_UP_S, self._config.interval_s / 10) * (1 + 0.5 * self._random.random()), None
        while True:
            await anyio.sleep(pause_s)
            await self._calm()
            if (now := (self._shards.store, self._shards.store.checked.checksum_losses)) != seen:
                seen = now
                await self._catch_up()

    async def _catch_up(self) -> None:
        """Compares the shards without checksums with those on other nodes. Pauses during a pass."""
        assert self._shards is not None
        store = self._shards.store

        def look_up() -> _Keys:
            found = _Keys()
            for key in store.checked.unknown_keys():
                found.add(key)
            return found

        unknown = await self._from_store(look_up)
        if unknown is None:
            return
        self._unknown = len(unknown)
        logger.info("scrub: objects without checksums: %d", len(unknown))
        for done, key in enumerate(unknown):
            self._unknown = len(unknown) - done
            await self._calm()
            if self._shards.store is not store:
                break
            if await self._from_store(partial(store.known, key)) is False:
                await self._check_shard(key, ScrubState())
        self._unknown = 0
        if unknown:
            logger.info("scrub: compared the objects that had no checksums")

    async def _from_store(self, work: Callable[[], T]) -> T | None:
        """The result of ``work()``, which waits for a disk that is busy or being repaired; ``None`` after a failure."""
        assert self._shards is not None
        while True:
            try:
                return await self._executor.run(work)
            except StoreBusy:
                await anyio.sleep(RETRY_S)
            except StoreDeviceError as error:
                self._shards.disk_failed(error)
                return None
            except SheepdogError as error:
                logger.warning("scrub: %s", error)
                return None

    async def _calm(self) -> None:
        while self._running or self._waits():
            await anyio.sleep(1.0)

    # ---- a pass

    def _waits(self) -> bool:
        state = self._state
        return state.status is not ClusterStatus.OK or state.lacks_disks or self._recovery.status().in_recovery

    async def _pass(self) -> None:
        assert self._shards is not None
        state = self._notes.state
        if state.ctime != self._state.ctime:
            state = self._notes.state = ScrubState(ctime=self._state.ctime)
        if not state.unfinished:
            state = self._notes.state = ScrubState(
                ctime=self._state.ctime,
                started=self._clock.time(),
                unrepairable=state.unrepairable,
                corrupt=state.corrupt,
            )
        self._running, self._leftovers = True, {}
        self._debt_s = 0.0
        logger.info("scrub: %s", "resuming" if state.objects else "started")
        try:
            ended = await self._go_through(state)
        finally:
            self._running = False
            self._stop_asked = False
        now = self._clock.time()
        if ended:
            state.finished = max(now, state.started)
            state.cursor = [0, 0]
            logger.info(
                "scrub: done, %s, %d bytes, %d found corrupt or different, %d repaired, %d unrepairable",
                plural(state.objects, "object"), state.bytes, state.found, state.repaired, len(state.unrepairable),
            )  # fmt: skip
        else:
            logger.info("scrub: stopped after %s", plural(state.objects, "object"))
        self._due = now + self._config.interval_s
        await self._executor.run(self._notes.save)

    async def _go_through(self, state: ScrubState) -> bool:
        """Verifies the shards after the cursor. Returns False if it was stopped, or the cluster was formatted."""
        shards = self._shards
        assert shards is not None
        store = shards.store
        position = (state.cursor[0], state.cursor[1])
        listed: set[ShardKey] = set()
        candidates = {ShardKey(entry[0], entry[1]) for entry in state.unrepairable}

        def look_up() -> _Keys:
            keys = _Keys()
            for key in store.keys():  # noqa: SIM118  # no mapping
                if key in candidates:
                    listed.add(key)
                if key > position or position == (0, 0):
                    keys.add(key)
            return keys

        await self._damage.verify()
        keys = await self._from_store(look_up)
        if keys is None:
            return False
        gone = candidates - listed
        state.unrepairable = [entry for entry in state.unrepairable if ShardKey(entry[0], entry[1]) not in gone]
        self._total = state.objects + len(keys)
        unmatched: list[ShardKey] = []
        for key in keys:
            while self._waits() and not self._stop_asked:
                await anyio.sleep(1.0)
            if self._stop_asked or shards.store is not store or self._state.ctime != state.ctime:
                return False
            await self._check_shard(key, state)
            state.objects += 1
            state.cursor = [key.oid, key.index]
            unmatched.append(key)
            save = self._clock.monotonic() - self._saved_at > SAVE_S
            if save or len(unmatched) == SHARDS_MAX:
                await self._match(unmatched)
                unmatched = []
            if save:
                self._saved_at = self._clock.monotonic()
                await self._executor.run(self._notes.save)
        await self._match(unmatched)
        return True

    async def _match(self, keys: list[ShardKey]) -> None:
        """Compares these replicas and shards with those on the other nodes. An outdated one matches its checksums."""
        batches, resyncer = self._recovery.batches, self._recovery.resyncer
        for key in await batches.differing(keys):
            placement = self._placer.placement(key.oid)
            await self._pace(placement.object_bytes * len(placement.replica_nodes))
            await self._compare(key, "its replicas differ, and each matches its own checksums")
        for key in (key for key in keys if key.index == 0 and self._state.thin):
            placement = self._placer.placement(key.oid)
            if self._stop_asked or resyncer is None or not placement.here or placement.identical:
                continue
            await self._pace(placement.shard_bytes * len(placement.replica_nodes))
            if await resyncer.patcher.disagree(key.oid, placement):
                await self._compare(key, "its shards do not fit together, and each matches its own checksums")

    async def _check_shard(self, key: ShardKey, state: ScrubState) -> None:
        assert self._shards is not None
        store = self._shards.store
        placement = self._placer.placement(key.oid)
        if not placement.local or key.index != (REPLICA if placement.identical else placement.index):
            return  # recovery will mark it stale
        known = unknown = 0  # bytes that were read, with and without checksums
        try:
            for offset, length in await self._executor.run(partial(_parts, store, key)):
                part = await self._executor.run(partial(store.verify, key, offset_bytes=offset, length_bytes=length))
                if part.complete:
                    known += part.count
                    state.bytes += part.count
                    await self._pace(part.count)
                else:
                    unknown += part.count
            size = await self._executor.run(partial(store.size, key))
            # The holes need checksums too. Otherwise the shard is compared with those on the other nodes.
            vouched = partial(store.vouched, key, offset_bytes=0, length_bytes=size)
            complete = not unknown and (known >= size or await self._executor.run(vouched))
        except ShardCorrupt as error:
            self._unlist(key)  # so that its repair is tried again
            self.found(error)
            return
        except ObjectNotFound:
            return
        except StoreDeviceError as error:
            self._shards.disk_failed(error)
            return
        except SheepdogError as error:
            logger.warning("scrub: skipping oid=%016x: %s", key.oid, error)
            return
        if complete:
            self._unlist(key)
            return
        state.bytes += unknown
        await self._pace(size * len(placement.replica_nodes))  # each replica node reads it
        await self._compare(key, "part of it has no checksum, and it differs from the other replicas")

    async def _pace(self, count: int) -> None:
        for _ in range(BUSY_MAX):
            if not self._stats.gateway.active and not self._stats.peer.active:
                break
            await anyio.sleep(BUSY_S)
        # A sleep may overrun, so the excess is deducted from the next one.
        self._debt_s += count / self._rate
        if self._debt_s > 0.005:
            began = self._clock.monotonic()
            await anyio.sleep(self._debt_s)
            self._debt_s = max(-1.0, self._debt_s - (self._clock.monotonic() - began))

    # ---- repair

    async def _repair_all(self) -> None:
        """Has the queued shards repaired, one after the other."""
        delay_s = RETRY_S
        while self._queue and not self._state.serving:
            await anyio.sleep(RETRY_S)
        while True:
            if not self._queue:
                self._queued = anyio.Event()
                await self._queued.wait()
                delay_s = RETRY_S
            waiting, self._queued = 0, anyio.Event()
            if not self._notes.state.corrupt:
                await self._save_queue()
            for key, reason in list(self._queue.items()):
                if await self._compare(key, reason):
                    self._queue.pop(key, None)
                else:
                    waiting += 1
            await self._save_queue()
            if waiting:
                await anyio.sleep(RETRY_S)
                with anyio.move_on_after(delay_s - RETRY_S):
                    await self._queued.wait()  # for another corrupt shard, or other members
                delay_s = RETRY_S if self._queued.is_set() else min(2 * delay_s, RETRY_MAX_S)

    async def _unlist_intact(self) -> None:
        """Takes the shards off the list of unrepairable ones whose bad blocks are overwritten, or readable again."""
        assert self._shards is not None
        seen: dict[ShardKey, tuple[int, int]] = {}  # the summary of each, and in how many rounds it has had that
        while True:
            await anyio.sleep(REWRITTEN_S)
            listed = [ShardKey(oid, index) for oid, index, _ in self._notes.state.unrepairable]
            before, seen = seen, {}
            for key in listed if self._state.thin else ():
                with suppress(SheepdogError):  # the next pass meets the same error
                    store = self._shards.store
                    summary = await self._executor.run(partial(store.summary, key))
                    former, rounds = before.get(key, (summary, 0))
                    seen[key] = summary, (rounds := rounds + 1 if summary == former else 1)
                    is_due = rounds.bit_count() == 1 or not rounds % REREAD_ROUNDS_MAX  # a bad sector is slow to read
                    if is_due and (entry := self._listed(key)) is not None:
                        await self._executor.run(partial(store.digest, key))  # raises ShardCorrupt
                        self._queue[key] = entry[2]
                        self._queued.set()

    async def _save_queue(self) -> None:
        """Saves the queue, because after a restart only the next pass would find these shards again."""
        self._notes.state.corrupt = [[*key, reason] for key, reason in islice(self._queue.items(), LIST_MAX)]
        await self._executor.run(self._notes.save)

    async def _compare(self, key: ShardKey, reason: str) -> bool:
        """Has the object's shards compared and repaired. Returns False if that has to be retried."""
        was_clean, resyncer = self._is_epoch_clean(), self._recovery.resyncer
        assert resyncer is not None, "a node that scrubs stores objects"
        try:
            outcome = await self._repairs.compare(key.oid)
            is_leftover = key in self._queue and outcome == Outcome() and await resyncer.is_leftover(key.oid)
        except StoreDeviceError as error:
            assert self._shards is not None
            self._shards.disk_failed(error)
            return False
        except SheepdogError as error:
            logger.info("scrub: oid=%016x is deferred: %s", key.oid, error)
            return False
        state = self._notes.state
        if key not in self._queue:
            state.found += outcome.damaged
            state.repaired += outcome.repaired
        elif is_leftover:
            # It may stay corrupt. If it were queued again, the comparisons for two such shards would start each other.
            logger.info("scrub: oid=%016x needs no repair, because no volume uses it", key.oid)
            self._leftovers[key] = reason
        elif not outcome.undecided:  # the comparison for another node may have repaired it
            state.repaired += 1
        if outcome.undecided:
            self._awaits_recovery |= not was_clean
            if self._listed(key) is None:
                logger.error("oid=%016x cannot be repaired: no intact replica is known (%s)", key.oid, reason)
                if len(state.unrepairable) < LIST_MAX:
                    state.unrepairable.append([key.oid, key.index, reason])
        else:
            self._unlist(key)
        return True

    def _listed(self, key: ShardKey) -> list[Any] | None:  # Any: an entry of the list
        return next((entry for entry in self._notes.state.unrepairable if tuple(entry[:2]) == key), None)

    def _unlist(self, key: ShardKey) -> None:
        entry = self._listed(key)
        if entry is not None:
            self._notes.state.unrepairable.remove(entry)


def _parts(store: ObjectStore, key: ShardKey) -> list[tuple[int, int]]:
    """The (offset, length) of the shard's stored parts, in whole blocks. Holes cannot be corrupted."""
    found: list[tuple[int, int]] = []
    at = 0
    for begin, length in store.extents(key):
        at, end = max(at, begin // BLOCK_BYTES * BLOCK_BYTES), -(-(begin + length) // BLOCK_BYTES) * BLOCK_BYTES
        while at < end:
            found.append((at, min(PART_BYTES, end - at)))
            at += found[-1][1]
    return found
