"""Runs all jobs: it owns takeover, back-off, the limits on concurrency, cancellation and the records.

Each node runs the jobs that name it, and the oldest member runs the others. That member also keeps the table in step
with the work: it records the jobs that have no row, and the outcome of those that have ended without one.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple

import anyio

from sheepdog.contracts.modules.jobs import Kind, Progress, Work
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.jobs.records import JobRecords
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import OK, SheepState
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.jobs import (
    CANCELLED,
    DONE,
    FAILED,
    NOT_DUE,
    RUNNING,
    STUCK,
    STUCK_S,
    TROUBLES_MAX,
    WAITING,
    JobRecord,
    Outcome,
)
from sheepdog.model.settings import Change
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

BUSY_S, IDLE_S = 1.0, 60.0  # between two checks of the table, with and without unfinished jobs
PAUSE_S = 0.1  # the shortest time between two checks
RETRY_S = 1.0  # after the first obstacle
FAILED_S = 60.0  # until a job that has failed is tried again
PATIENCE_S = 5.0  # after which a job says why it waits
LISTED_MAX = 200  # jobs of one kind in a health report


class _Active(NamedTuple):
    kind: Kind
    work: Work
    progress: Progress


class Runner:
    """The runner of one node."""

    def __init__(
        self, state: SheepState, membership: Membership, settings: Settings, clock: Clock, spawn: Spawn
    ) -> None:
        self.kinds: dict[str, Kind] = {}
        self.records = JobRecords(settings, clock, state.me.id.text, self._record_changed)
        self._state = state
        self._membership = membership
        self._settings = settings
        self._clock = clock
        self._spawn = spawn
        self._places: dict[str, anyio.Semaphore] = {}
        self._active: dict[str, _Active] = {}
        self._wake = anyio.Event()
        self._news = anyio.Event()  # ends the pauses of jobs that wait
        state.observe(self._state_changed)

    def add(self, kind: Kind) -> None:
        self.kinds[kind.name] = kind
        self._places[kind.name] = anyio.Semaphore(max(kind.at_once, 1))

    def leads(self) -> bool:
        """Whether this node runs the jobs of the oldest member. None does so by settings that may be outdated."""
        return self._is_current() and self._membership.oldest

    def _is_current(self) -> bool:
        state = self._state
        return state.serving and not state.joining and state.settings_complete

    def wake(self) -> None:
        """The wanted jobs may have changed."""
        self._wake.set()

    def offer(self, kind: Kind, work: Work) -> None:
        """Starts a wanted job at once, if it is this node's and is due."""
        if kind.at_once and work.id not in self._active and self._may_run(kind, work):
            self._active[work.id] = _Active(kind, work, Progress())
            self._spawn(self._work, self._active[work.id])

    def find(self, number: str) -> tuple[Kind, Work] | None:
        """The unfinished job with that id, as far as this node knows it."""
        found = ((kind, work) for kind in self.kinds.values() if (work := kind.find(number)))
        return next((one for one in found if not self._is_done(*one)), None)

    def unfinished(self, kind: Kind) -> Iterator[Work]:
        return (work for work in kind.wanted() if not self._is_done(kind, work))

    def of_volumes(self) -> list[Work]:
        """The wanted jobs that work on one volume each."""
        return [work for kind in self.kinds.values() if kind.of_volumes for work in kind.wanted()]

    def _is_done(self, kind: Kind, work: Work) -> bool:
        record = self.records.all.get(work.id)
        done = record is not None and record.state == DONE and not (kind.recurs or kind.quiet)
        return done or self.is_postponed(work.id)

    def is_postponed(self, number: str) -> bool:
        """An operator has cancelled a job that the cluster starts again when its record expires."""
        record = self.records.all.get(number)
        kind = None if record is None or record.state != CANCELLED else self.kinds.get(record.kind)
        return kind is not None and kind.postponable

    def resumed(self, number: str) -> JobRecord | None:
        """The record with which a postponed job continues."""
        record = self.records.all[number]
        kind = self.kinds[record.kind]
        return None if kind.quiet or kind.recurs else replace(record, state=RUNNING, reason="", ended=0.0)

    def _may_run(self, kind: Kind, work: Work) -> bool:
        return self._is_ours(work) and self._is_due(work) and not self._is_done(kind, work)

    def _is_due(self, work: Work) -> bool:
        return not work.due or work.due <= self._clock.time()

    def _is_ours(self, work: Work) -> bool:
        if work.node is None:
            return self.leads()
        return work.node == self._state.me.id and self._state.status is OK and self._membership.admitted

    def _state_changed(self) -> None:
        self.wake()
        if self._active:
            news, self._news = self._news, anyio.Event()
            news.set()

    def _record_changed(self, number: str | None) -> None:
        active, record = self._active.get(number or ""), self.records.all.get(number or "")
        if active is not None and record is not None and record.state == CANCELLED and active.kind.recurs:
            active.progress.cancelled = True
            active.progress.interrupt()
        self.wake()

    # ---- looking for work

    async def run(self) -> None:
        """Runs until it is cancelled."""
        async with anyio.create_task_group() as tasks:
            for kind in self.kinds.values():
                if kind.look_s:
                    tasks.start_soon(self._poll, kind)
            while True:
                self._wake = anyio.Event()
                # No event tells the runner that the node's lease holds again, or that the settings are merged.
                late = self._state.status is OK and not self._is_current()
                with logging_errors("the table of jobs"):
                    await self._update()
                await anyio.sleep(PAUSE_S)
                busy = self._active or not all(record.finished for record in self.records.all.values())
                with anyio.move_on_after(BUSY_S if busy or late else IDLE_S):
                    await self._wake.wait()

    async def _poll(self, kind: Kind) -> None:
        while True:
            await anyio.sleep(kind.look_s)
            with logging_errors(f"the jobs of the kind '{kind.name}'"):
                await kind.look()
                for work in kind.wanted():
                    self.offer(kind, work)

    async def _update(self) -> None:
        for active in self._active.values():
            if not self._is_ours(active.work):
                active.progress.interrupt()
        wanted: dict[str, tuple[Kind, Work]] = {}
        for kind in self.kinds.values():
            with logging_errors(f"the jobs of the kind '{kind.name}'"):
                for work in kind.wanted():
                    wanted[work.id] = kind, work
                    self.offer(kind, work)
        if self.leads():
            await self._keep_records(wanted)

    async def _keep_records(self, wanted: dict[str, tuple[Kind, Work]]) -> None:
        records, edits = self.records, dict[str, JobRecord | None]()
        known = dict(records.all)
        for number, (kind, work) in wanted.items():
            again = number in known and known[number].state == CANCELLED and not kind.postponable
            if not (kind.quiet or kind.recurs) and (number not in known or again):
                edits[number] = records.new(kind.name, work)
        edits |= {number: None for number in records.expired() if number not in wanted}
        for number, record in known.items():
            if self.is_postponed(number) and (records.is_old(record) or not self.kinds[record.kind].parts(number)):
                edits[number] = self.resumed(number)
            elif not record.finished and number not in wanted:
                with suppress(SheepdogError):  # its volume cannot be read at present
                    edits[number] = records.finished(record, await self.outcome(number, record))
        changes = [
            records.change(number, record, unless_changed=True)
            for number, record in edits.items()
            if records.all.get(number) is known.get(number)
        ]
        await self._settings.change_in_batches(changes)

    async def outcome(self, number: str, record: JobRecord) -> Outcome:
        """The outcome of this record's job, which is no longer wanted."""
        if record.finished:
            return Outcome(record.state, record.reason)
        if record.kind not in self.kinds and self._settings.lacking_modules():
            raise RequestError(f"this node may lack the module of the kind '{record.kind}'", result=Result.AGAIN)
        if record.kind not in self.kinds:
            return Outcome(FAILED, f"this release does not know jobs of the kind '{record.kind}'")
        return await self.kinds[record.kind].outcome(number, record)

    # ---- one job

    async def _work(self, active: _Active) -> None:
        kind, number = active.kind, active.work.id
        try:
            with logging_errors(f"job {number}"):
                while self._present(active) is not None:
                    if await self._attempt(active):
                        break
        finally:
            del self._active[number]
            if not kind.quiet or number in self.records.all:
                self.wake()

    def _present(self, active: _Active) -> Work | None:
        work = active.kind.find(active.work.id)
        return work if work is not None and self._may_run(active.kind, work) else None

    async def _attempt(self, active: _Active) -> bool:
        """Runs one step, and pauses after an obstacle or a failure. Returns whether the job has an outcome."""
        kind, work, progress = active
        try:
            outcome = await self._step(active)
            if outcome is not None:
                await self._record(self.records.ended(kind.name, work, outcome))
            progress.obstacle, progress.failures = "", 0
            return outcome is not None
        except SheepdogError as error:
            if str(error) != progress.obstacle:
                logger.info("job %s waits: %s", work.id, error)
            progress.since = progress.since if progress.obstacle else anyio.current_time()
            progress.obstacle, progress.failures = str(error), progress.failures + 1
            pause_s = min(RETRY_S * 2 ** min(progress.failures - 1, 10), kind.pause_s_max)
        except Exception as error:  # the next oldest member would take the job over, and end in the same way
            logger.exception("job %s has failed", work.id)
            with suppress(SheepdogError):
                await self._record(self.records.ended(kind.name, work, Outcome(FAILED, f"internal error: {error!r}")))
            pause_s = FAILED_S
        await anyio.sleep(RETRY_S)
        with anyio.move_on_after(pause_s - RETRY_S):
            await self._news.wait()
        return False

    async def _step(self, active: _Active) -> Outcome | None:
        kind, _, progress = active
        async with self._places[kind.name]:
            if (work := self._present(active)) is None:
                return None
            record = self.records.all.get(work.id)
            if record is not None and record.state == FAILED and not kind.recurs:
                await self._record(self.records.change(work.id, self.records.new(kind.name, work), unless_changed=True))
            progress.running = True
            try:
                return await kind.step(work, progress)
            finally:
                progress.running = False

    async def _record(self, change: Change) -> None:
        await self._settings.change_even_if_full([change])

    # ---- for health

    def listed(self) -> list[dict[str, Any]]:  # Any: what CBOR carries
        """The unfinished jobs. Every member lists them, so that none seems to have finished while its node is down."""
        found = []
        for kind in self.kinds.values():
            troubled = (one.work for one in self._active.values() if one.kind is kind and self._reason(one.work.id))
            works = troubled if kind.quiet else self.unfinished(kind) if kind.at_once else ()
            found += [self.describe(kind, work) for work in islice(works, LISTED_MAX)]
        return found

    def _reason(self, number: str) -> str:
        record, active = self.records.all.get(number), self._active.get(number)
        if record is not None and record.state == FAILED and not (active and active.progress.running):
            return record.reason
        return active.progress.obstacle if active and _waited_s(active.progress) > PATIENCE_S else ""

    def describe(self, kind: Kind, work: Work) -> dict[str, Any]:  # Any: what CBOR carries
        """An unfinished job, as a health report lists it."""
        record, active, reason = self.records.all.get(work.id), self._active.get(work.id), self._reason(work.id)
        reason = reason or ("" if self._is_due(work) else NOT_DUE)
        progress = active.progress if active else Progress(running=not kind.at_once)
        failed = record is not None and record.state == FAILED and reason == record.reason
        what = work.what.encode(errors="backslashreplace").decode()
        return {
            "id": work.id, "what": what + (f", which waits: {reason}" if reason and not failed else ""),
            "who": self._state.me.id.text, "began": record.began if record and not record.finished else 0,
            "unit": "objects", "done": progress.done, "total": progress.total, "kind": kind.name, "own": bool(active),
            "state": FAILED if failed else RUNNING if progress.running and not reason else WAITING, "reason": reason,
        }  # fmt: skip

    def troubles(self) -> list[tuple[str, str, str, str, bool]]:
        """The id, text, state and reason of jobs that have failed or are stuck, and whether each is still needed."""
        stuck = (one for one in self._active.values() if _waited_s(one.progress) > STUCK_S)
        found = [
            (one.work.id, one.work.what, STUCK, one.progress.obstacle, True) for one in islice(stuck, TROUBLES_MAX)
        ]
        failed = (one for one in self.records.all.items() if one[1].state == FAILED)
        for number, record in sorted(failed, key=lambda one: -one[1].ended):
            kind = self.kinds.get(record.kind)
            needed = kind is not None and kind.find(number) is not None and self._reason(number) == record.reason
            if needed or not (kind and kind.recurs):  # a schedule has a finding of its own
                found.append((number, record.what, FAILED, record.reason, needed))
        return sorted(found, key=lambda one: not one[4])[:TROUBLES_MAX]


def _waited_s(progress: Progress) -> float:
    return anyio.current_time() - progress.since if progress.obstacle else 0.0


@contextmanager
def logging_errors(what: str) -> Iterator[None]:
    """Logs the exception of a block, so that it does not end the daemon."""
    try:
        yield
    except SheepdogError as error:
        logger.info("%s: %s", what, error)
    except Exception:
        logger.exception("%s: unexpected error", what)
