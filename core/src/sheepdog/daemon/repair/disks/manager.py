"""Keeps a node running without its disks, and brings them back into use (docs/internals/disk-identity.md).

For its data, such a node is a host that is away. When a disk fails, hangs or is missing, the node closes its whole
store as a crash would, and joins again as a drained node without space. It stays a gateway and a voter. When all disks
are there, it opens the store, and joins as a host does after a reboot. So recovery needs no rules of its own for this.

The node continues without some disks when the grace period is over, or when the cluster needs the others. Such a disk
is *absent* until it is back or the operator gives it up, and recovery waits for what only that disk may have.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

import anyio
from anyio.abc import TaskGroup

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.directory_check import apply_trust
from sheepdog.daemon.control.cluster.disk_list import with_disks
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.data.objects.data_path import DataPath
from sheepdog.daemon.data.storage.absent_store import StoreAbsent
from sheepdog.daemon.data.storage.backend import LocalBackend
from sheepdog.daemon.data.storage.disk_checks import NO_ANSWER, Attempt, place_of
from sheepdog.daemon.data.storage.disk_survey import Survey, new_disk
from sheepdog.daemon.data.storage.identity_files import UNPLUGGED, DiskRecord
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.undo_memory import Record
from sheepdog.daemon.edges.opening import LocalStores
from sheepdog.daemon.repair.disks.bay import DiskBay, blamed
from sheepdog.daemon.repair.disks.lost_writes import losses_of
from sheepdog.daemon.repair.recovery.disk_return import DiskReturn
from sheepdog.daemon.repair.recovery.records.notes import Absence
from sheepdog.daemon.repair.recovery.recovery import Recovery
from sheepdog.daemon.state import OK, SheepState
from sheepdog.errors import SheepdogError, StoreError
from sheepdog.model.findings import INCOMPLETE, Finding, trust_after
from sheepdog.model.node import VnodeMode

logger = logging.getLogger(__name__)

T = TypeVar("T")

POLL_S = 0.5  # while the node lacks its disks
WATCH_S = 3.0  # while it uses them
CLOSING_S = 2.0  # after so long, what still runs in a closed store hangs in the disk that was blamed
HOLD_S_FIRST, HOLD_S_MAX = 2.0, 3600.0  # until a failed disk is tried again; four times as long after each relapse
RETRY_S = 10.0  # until a disk is tried again that could not be taken into use
ROLLBACKS_S = 10.0  # for those on a disk that is back; the node stores nothing meanwhile
JOIN_S = 30.0  # that a command waits for the node to serve from its disks


class _Hold(NamedTuple):
    why: str
    since_s: float
    lasts_s: float
    place: object = None  # the hold ends when the disk is mounted again


@dataclass(eq=False, repr=False)
class DiskManager:
    """Implements ``backend.Manager``. ``run`` is its background task.

    :param _spared: the objects whose methods run among the work of the store, and use only the base directory.
    :param _returned: is called when the node has its disks again.
    """

    _state: SheepState
    _bay: DiskBay
    _backend: LocalBackend
    _shards: Shards
    _data_path: DataPath
    _recovery: Recovery
    _membership: Membership
    _clock: Clock
    _spared: Collection[object]
    _returned: Callable[[], None]

    def __post_init__(self) -> None:
        self._identity = self._bay.identity
        self._record = self._state.me  # with the disks
        self._is_loaded = False  # the membership has read the base directory
        self._is_ready = False  # the store is open, and the next join is with the disks
        self._since_s = self._closed_s = self._clock.monotonic()
        self._has_failed = False  # a disk has failed in use, and is not merely late or slow
        self._holds: dict[str, _Hold] = {}
        self._hanging: dict[str, object] = {}  # with their places
        self._places: dict[str, object] = {}
        self._return = DiskReturn(self._bay.config, self._bay.open_alone)
        self._returning: set[str] = set()  # the ids of the disks that are being prepared
        self._kept: frozenset[str] | None = None  # the ids of those whose logged writes are kept
        self._may_give_up = False
        self._changing = anyio.Lock()
        self._attaching = anyio.CancelScope()
        self._wake = anyio.Event()
        self._backend.manager, self._membership.before_join = self, self._before_join
        self._data_path.striped.undo.defer_rollback = self._defer_rollback
        if self._shards.store.is_absent:
            self._state.lacks_disks = True
            self._recovery.store_replaced()

    def facts(self) -> dict[str, Any]:  # Any: what CBOR carries
        """For health. ``lacks_disks`` has the seconds until the node uses its other disks, or ``None`` without any."""
        lacks_disks, disks = self._state.lacks_disks, self._identity.disks()
        absent = [path for path, disk in disks.items() if (disk.valid_until if disk.out else lacks_disks)]
        if not lacks_disks:
            return {"absent_disks": absent}
        failed = [path for path in absent if path in self._backend.failed]
        grace_s = max(self._grace_left_s(), 0.0) if self._may_give_up else None
        return {"lacks_disks": grace_s, "absent_disks": failed or absent}

    def _grace_left_s(self) -> float:
        return self._since_s + self._bay.config.recovery_delay_s - self._clock.monotonic()

    # ---- setting the disks aside

    def failed(self, paths: Collection[str], why: str) -> bool:
        """See ``Manager``."""
        if not self._can_do_without():
            return False
        now_s = self._clock.monotonic()
        for path in paths:
            last = self._holds.get(path)
            is_relapse = last is not None and now_s - last.since_s < last.lasts_s + HOLD_S_MAX
            lasts_s = min(4 * last.lasts_s, HOLD_S_MAX) if last is not None and is_relapse else HOLD_S_FIRST
            self._backend.failed[path] = reason = why.removeprefix(f"disk {path} failed: ")
            self._holds[path] = _Hold(reason, now_s, lasts_s, self._places.get(path))
        self._detach(paths)
        self._has_failed = True
        return True

    def hang(self, paths: Collection[str], why: str) -> bool:
        """As ``failed``, for directories that do not answer. The node cannot do without its base directory."""
        if self._bay.config.base in paths or not self._can_do_without():
            return False
        for path in paths:
            logger.error("disk %s hangs: %s", path, why)
            self._backend.failed[path], self._hanging[path] = why, self._places.get(path)
        self._detach()
        return True

    def _can_do_without(self) -> bool:
        return self._identity.outlives_disks and self._shards.store.abilities.reopens

    def _detach(self, failed: Collection[str] = ()) -> None:
        """From this call on, no request reaches a disk, and none waits for one."""
        state, bay, store = self._state, self._bay, self._shards.store
        joins_with_disks = self._is_ready or not state.lacks_disks
        self._is_ready, self._closed_s = False, self._clock.monotonic()
        self._identity.away = True
        self._attaching.cancel()
        if not state.lacks_disks:
            logger.warning("the node runs without its disks, as a gateway and voter")
            state.lacks_disks, self._has_failed = True, False
            self._since_s = self._closed_s
        if joins_with_disks:
            self._membership.rejoin()
        if bay.stores is not None:
            bay.close(bay.stores, store, failed)
            bay.stores = None
            self._backend.take(store, {})
            self._shards.replace(store)
            self._recovery.store_replaced()
        self._abandon_work()
        self._wake.set()

    def _abandon_work(self) -> None:
        def is_spared(work: object) -> bool:
            owner = getattr(work.func if isinstance(work, partial) else work, "__self__", None)
            return any(owner is one for one in self._spared)

        self._bay.executor.abandon(StoreAbsent(), is_spared)

    async def _before_join(self) -> None:
        """Makes the record of this sheep say whether it has its disks."""
        state = self._state
        self._is_loaded = True
        if not state.me.lacks_disks:
            self._record = state.me
        if self._is_ready and not state.has_served:
            await self._membership.load_volumes()
        if self._is_ready:
            self._is_ready = state.lacks_disks = False
            self._recovery.disks_returned()
            self._returned()
            weights = self._shards.store.weights()
            state.me = with_disks(self._record, weights) if state.mode is VnodeMode.DISK else self._record
            logger.warning("the node uses its disks again: %s", ", ".join(weights))
        elif state.lacks_disks:
            state.me = self._record.without_disks()

    # ---- the background task

    async def run(self) -> None:
        """Watches the disks until cancelled."""
        async with anyio.create_task_group() as tasks:
            await self._watch(tasks)

    async def _watch(self, tasks: TaskGroup) -> None:
        complaint = ""
        if self._bay.stores is not None:
            self._wake.set()  # a disk may be replaced while the node waits for the others
        while True:
            with anyio.move_on_after(POLL_S if self._state.lacks_disks else WATCH_S):
                await self._wake.wait()
            self._wake = anyio.Event()
            if not (self._identity.outlives_disks and (self._is_loaded or self._bay.stores is not None)):
                continue
            try:
                async with self._changing:
                    await (self._try_disks() if self._bay.stores is None else self._watch_places())
                    await self._drop_needless_logs()
                for path, disk in self._identity.disks().items() if self._is_loaded else ():
                    if disk.valid_until and disk.id not in self._returning and await self._is_back(path, disk):
                        self._returning.add(disk.id)
                        tasks.start_soon(self._readmit, path, disk)
            except SheepdogError as error:
                if not isinstance(error, StoreAbsent) and str(error) != complaint:
                    logger.error("%s", complaint := str(error))

    async def _watch_places(self) -> None:
        """Notices a disk that is pulled or unmounted while no request needs it. Its files keep it from a new mount."""
        paths = self._identity.paths()
        places = await self._bay.executor.run(lambda: {path: place_of(path) for path in paths})
        if gone := [path for path, place in places.items() if self._places.get(path, place) != place]:
            logger.error("disk %s failed: it was pulled or unmounted", ", ".join(gone))
            self.failed(gone, "it was pulled or unmounted")
        elif self._bay.stores is not None:
            self._places = dict(places)

    def _held(self) -> dict[str, str]:
        """The disks that must not be tried now, and why."""
        now_s, failed = self._clock.monotonic(), self._backend.failed
        if not self._bay.is_closing:
            self._hanging = {}
        held = {path: hold.why for path, hold in self._holds.items() if now_s < hold.since_s + hold.lasts_s}
        return held | {path: failed.get(path, "it hangs") for path in self._hanging}

    async def _notice_new_mounts(self) -> None:
        """What the node knows about a failed or hanging disk does not hold for the next one at its path."""
        before = {path: hold.place for path, hold in self._holds.items() if hold.place} | self._hanging
        now = await self._backend.executor.run(lambda: {path: place_of(path) for path in before}) if before else {}
        for path, place in now.items():
            if before[path] not in (None, place):
                self._forget(path)

    def _forget(self, path: str) -> None:
        self._holds.pop(path, None)
        self._hanging.pop(path, None)
        self._bay.forget(path)

    async def _survey(self, *, writes: bool) -> Survey:
        try:
            found = await self._backend.executor.run(partial(self._bay.survey, self._held(), writes=writes))
        except SheepdogError as error:
            self._backend.failed |= {path: str(error) for path, disk in self._identity.disks().items() if not disk.out}
            raise
        for path, why in found.awaited.items():
            if self._backend.failed.get(path) != why:
                logger.error("the node waits for the disk %s: %s", path, why)
        self._backend.failed = found.failed | found.awaited
        self._may_give_up = bool(found.paths and found.awaited)
        return found

    async def _try_disks(self) -> None:
        """Opens the store if all disks are there, or if it is time to do without those that are not."""
        if self._bay.is_closing:
            if self._bay.executor.working_s() > POLL_S / 2:
                self._abandon_work()  # it had been queued for the closed store
            if self._clock.monotonic() < self._closed_s + CLOSING_S:
                return
        await self._notice_new_mounts()
        found = await self._survey(writes=False)
        if not found.paths or (found.awaited and not (found.is_urgent or await self._needs_other_disks())):
            return
        awaited, found = found.awaited, await self._survey(writes=True)
        if unwritable := {path: why for path, why in found.awaited.items() if path not in awaited}:
            self._hold(unwritable)
            return
        if found.awaited:
            await self._give_up(found.awaited)
            found = await self._survey(writes=False)
        if found.paths and not found.awaited:
            await self._attach(found)

    def _hold(self, reasons: Mapping[str, str]) -> None:
        now_s = self._clock.monotonic()
        for path, why in reasons.items():
            last = self._holds.get(path, _Hold(why, now_s, 0))
            self._holds[path] = _Hold(why, now_s, max(last.lasts_s, RETRY_S), last.place)

    async def _needs_other_disks(self) -> bool:
        """A waiting cluster gives guests no errors, so it is left waiting for disks that are only late or slow."""
        if self._grace_left_s() <= 0:
            return True
        is_urgent = self._membership.admitted and (self._state.status is OK or self._has_failed)
        return is_urgent and await self._gap() is not None

    async def _gap(self) -> str | None:
        """Why the other hosts may lack data of this one."""
        return await self._recovery.absent_data.gap((await self._membership.log.last_with_disks())[0])

    async def _give_up(self, reasons: Mapping[str, str]) -> None:
        """Records durably that the node does without these disks. The store must be closed.

        A disk stays absent, and may return, unless its reason is ``UNPLUGGED``.
        """
        last, _ = await self._membership.log.last_with_disks()
        progress, known = self._recovery.shared.notes.progress, self._identity.disks()
        valid = min(last, progress.retired, progress.standby or last)
        is_sound, changed = bool(valid) and Finding.OUTDATED not in self._identity.found, dict[str, DiskRecord]()
        for path, why in reasons.items():
            if why == UNPLUGGED:
                changed[path] = replace(known[path], out=why, plugged=False, valid_until=0)
            else:
                keep = partial(self._return.keep_logged_writes, known[path], is_sound=is_sound)
                lacks_log = await self._backend.executor.run(keep)
                logger.error("the node continues without the disk %s: %s", path, why)
                changed[path] = replace(known[path], out=why, valid_until=valid or 1, lacks_log=lacks_log)
        if gone := {path: known[path].id for path in reasons if not known[path].out}:
            await self._recovery.disks_absent(last, gone)
            await self._trust(Finding.FEWER_DISKS)
        await self._backend.executor.run(partial(self._identity.change_disks, changed))

    async def _trust(self, found: Finding, in_use: Collection[str] = (), last: int = 0) -> None:
        """Acts on these findings before the next join.

        :param last: the last epoch of the disks that they concern, if not that of the node.
        """
        log = self._membership.log
        last = last or (await log.last_with_disks())[0]
        if found & INCOMPLETE:
            self._identity.found |= Finding.FEWER_DISKS
        await apply_trust(trust_after(found, last=last, newest=last), self._state, log, self._backend, in_use)

    def _defer_rollback(self, store: LocalStore, record: Record) -> bool:
        absent = {disk.id: self._absence(disk).last for disk in self._identity.disks().values() if disk.valid_until}
        return self._return.defer_rollback(store, record, absent)

    def _absence(self, disk: DiskRecord) -> Absence:
        """After a clean epoch, the cluster needs none of the disk's shards, and any epoch before that one will do."""
        return self._recovery.shared.notes.progress.absent.get(disk.id, Absence(disk.valid_until, disk.valid_until))

    async def _drop_needless_logs(self) -> None:
        if self._kept != (absent := self._identity.disk_ids(absent=True)):
            await self._backend.executor.run(partial(self._return.logs.keep_only, absent))
            self._kept = absent

    # ---- taking the disks into use

    async def _attach(self, found: Survey) -> None:
        """Opens the store and marks its outdated shards, while the node still serves its guests. Then it rejoins."""
        bay = self._bay
        bay.busy = found.paths
        try:
            with anyio.CancelScope() as self._attaching:
                await self._open(found)
                losses = partial(losses_of, bay.opened, bay.storedir, accepted=found.accepted)
                findings = found.findings | await self._backend.executor.run(losses)
                if len(self._shards.store.weights()) < len(found.paths):
                    findings |= Finding.LOST
                if found.accepted:
                    findings |= Finding.ACCEPTED
                await self._trust(findings, [found.disks[path].id for path in found.paths])
                await self._backend.executor.run(partial(self._identity.use, found))
                await bay.executor.run(partial(self._backend.expect, found.paths))
                await self._membership.mark_stale()
                self._places = await bay.executor.run(lambda: {path: place_of(path) for path in found.paths})
                self._is_ready = True
                self._membership.rejoin()
        except SheepdogError as error:
            self._hold(blamed(error, found.paths))
            self._detach()
            raise
        finally:
            bay.busy = ()
            self._identity.away = bay.stores is None

    async def _open(self, found: Survey) -> None:
        bay, loop, shared = self._bay, asyncio.get_running_loop(), self._recovery.shared
        scope = self._attaching

        def mark(oids: Iterable[int]) -> None:
            noted = threading.Event()
            loop.call_soon_threadsafe(shared.divergent.pin, oids)
            loop.call_soon_threadsafe(noted.set)
            noted.wait()
            shared.notes.flush()

        def work() -> tuple[LocalStores, dict[str, str]]:
            stores = bay.open(found, mark)
            self._data_path.prepare_store(stores.first)
            classes = self._backend.find_classes(stores.first)
            if scope.cancel_called:  # a disk has hung meanwhile
                bay.close(stores, stores.first)
            return stores, classes

        stores, classes = await bay.executor.run(work)
        bay.stores = stores
        self._backend.take(stores.first, classes)
        self._shards.replace(stores.first)
        self._data_path.store_reopened()
        self._recovery.store_replaced()

    # ---- a disk that the node has done without

    async def _is_back(self, path: str, disk: DiskRecord) -> bool:
        await self._notice_new_mounts()
        return path not in self._held() and await self._backend.executor.run(partial(self._bay.is_back, path, disk))

    async def _readmit(self, path: str, disk: DiskRecord) -> None:
        """Prepares the disk while the node serves, and then closes the store, which opens again with the disk."""
        steps, absence = self._return, self._absence(disk)
        try:
            keys, has_all_writes = await self._on_disk(path, disk, partial(steps.replay, path, disk))
            while (absence.retired < absence.last or absence.standby) and not self._membership.admitted:
                await anyio.sleep(POLL_S)  # the volume table tells what belonged here, and it comes with the join
            epochs = await self._recovery.last_valid(keys, absence)
            await self._on_disk(path, disk, partial(steps.mark_stale, path, disk, epochs))
            while not await self._may_step_out(absence):
                await anyio.sleep(POLL_S)
            async with self._changing:
                if self._identity.disks().get(path) != disk:
                    return
                logger.warning("the disk %s is back", path)
                self._detach()
                await self._on_disk(path, disk, partial(steps.roll_back, path, disk), ROLLBACKS_S)
                if not has_all_writes:
                    await self._trust(Finding.LACKS_LOG, last=absence.last)
                back = {path: replace(disk, out="", valid_until=0, lacks_log=False)}
                await self._backend.executor.run(partial(self._identity.change_disks, back))
                await self._drop_needless_logs()
        except SheepdogError as error:
            self._hold({path: disk.out})
            logger.error("the disk %s is back, and cannot be used: %s", path, error)
        finally:
            self._returning.remove(disk.id)

    async def _on_disk(self, path: str, disk: DiskRecord, work: Callable[[], T], limit_s: float = math.inf) -> T:
        """The result of ``work()``, which runs on a thread of its own, because the disk may hang.

        :raises SheepdogError: it has failed, or has not ended in time or before the operator gave the disk up.
        """
        results: list[T] = []
        attempt = Attempt(lambda: results.append(work()))
        with anyio.move_on_after(limit_s):
            while not attempt.ended.is_set() and self._identity.disks().get(path) == disk:
                await anyio.sleep(POLL_S / 10)
        if not results:
            raise StoreError(str(attempt.error or NO_ANSWER))
        return results[0]

    async def _may_step_out(self, absence: Absence) -> bool:
        """Whether the cluster needs the disk, or expects no other node back and can do without this one briefly."""
        state = self._state
        if state.lacks_disks or not (state.ring.vacancies or self._recovery.awaited()):
            return True
        return await self._recovery.absent_data.gap(absence.last) is not None

    # ---- commands

    async def plug(self, path: str, disk_class: str | None) -> None:
        """See ``Manager``. The node stops waiting for its other disks."""
        async with self._changing:
            if is_taken := self._bay.stores is None and self._is_loaded:
                await self._add(path, disk_class)
        with anyio.move_on_after(JOIN_S):
            while self._state.lacks_disks or not self._membership.admitted:
                await anyio.sleep(POLL_S / 10)
        if self._state.lacks_disks:
            raise StoreError(self._backend.failed.get(path, "the node does not use its disks yet; try again"))
        if not is_taken:
            await self._backend.plug(path, disk_class)

    async def _add(self, path: str, disk_class: str | None) -> None:
        bay, found = self._bay, await self._survey(writes=True)
        bay.busy = (path,)
        try:
            await bay.executor.run(partial(bay.erase, path, disk_class, found.paths))
        finally:
            bay.busy = ()
        self._forget(path)
        await self._give_up(found.awaited)
        added = {path: await bay.executor.run(partial(new_disk, path, plugged=path not in bay.config.disks))}
        await self._backend.executor.run(partial(self._identity.change_disks, added))
        self._closed_s = -math.inf
        await self._try_disks()

    async def unplug(self, path: str) -> bool:
        """See ``Manager``."""
        if not self._can_do_without():
            return False
        async with self._changing:
            disk = self._identity.disks().get(path)
            if disk is None or disk.out == UNPLUGGED:
                raise StoreError(f"{path} is not a disk of this node")
            if not self._is_loaded:
                raise StoreError("the node is still starting; try again")
            if not self._state.lacks_disks and (gap := await self._gap()) is not None:
                raise StoreError(
                    f"{path} is the last disk of this node, and {gap}; plug another disk and drain this one"
                )
            if not disk.out:
                self._detach()
            await self._give_up({path: UNPLUGGED})
            self._backend.failed.pop(path, None)
        with anyio.move_on_after(CLOSING_S):
            while self._bay.is_closing:  # the operator unmounts the disk next
                await anyio.sleep(POLL_S / 10)
        return True
