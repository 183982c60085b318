"""Moves a volume with its snapshots to another redundancy, and flattens clones (docs/move.md).

A command records the intent as a setting of the volume. The oldest member does the work in *rounds*. Each round reads
the current state, so a rename, a snapshot, a rollback or the death of that member only causes another round.

A flatten copies the objects that the volume shares with other volumes, as a guest's first write does. A move does that
too. It gives the working volume a new vid with the new redundancy, and leaves the older vids to ``Placement.recode``.
"""

from __future__ import annotations

import logging
from dataclasses import asdict, replace
from functools import partial

from sheepdog.api import ConfigError, InvalidParameters, RequestError
from sheepdog.modules import (
    BY_OPERATOR,
    CANCELLED,
    DELETED,
    DONE,
    REPLACED,
    Answer,
    Change,
    CopyPolicy,
    HeldLock,
    InodeHeader,
    Intent,
    JobRecord,
    Kind,
    LookupResult,
    ModuleContext,
    Outcome,
    Progress,
    Result,
    TextFormat,
    Work,
    class_name,
    commands,
    expect_vid,
    subjects,
)
from sheepdog_module_moves.checks import MoveChecks
from sheepdog_module_moves.tenants import TenantRules

logger = logging.getLogger(__name__)


class Reshaping(Kind):
    """Serves the commands about moves and flattening, and does their work while this sheep leads."""

    name = "reshaping"
    look_s = 1.0
    of_volumes = True

    def __init__(self, context: ModuleContext) -> None:
        self._context = context
        self._catalog = context.catalog
        self._placement = context.placement
        self._state = context.state
        self._settings = context.tables
        self._jobs = context.jobs
        self._checks = MoveChecks(context)
        self._recorded = 0  # the epoch in which the inodes of moved volumes were checked
        self._tables = {
            subject: context.table(subject, TextFormat(Intent.pack, Intent.unpack))
            for subject in (subjects.MOVING, subjects.FLATTENING)
        }
        self._tables[subjects.MOVING].follow(self._moves_changed)
        self._tables[subjects.FLATTENING].follow(lambda _: self._jobs.wake())
        self._jobs.add(self)
        context.add_command(commands.Recode, partial(self._start, subjects.MOVING))
        context.add_command(commands.Flatten, partial(self._start, subjects.FLATTENING))
        context.add_command(commands.PlanRecode, partial(self._plan, subjects.MOVING))
        context.add_command(commands.PlanFlatten, partial(self._plan, subjects.FLATTENING))
        context.add_command(commands.CancelMove, self._cancel_move)
        context.add_command(commands.CancelFlatten, self._cancel_flatten)
        TenantRules(context.tenants, self._tables[subjects.FLATTENING])

    def _intents(self) -> dict[str, tuple[str, bytes, Intent]]:
        """By token, the subject and name of each setting, and what it says."""
        return {
            intent.token: (subject, name, intent)
            for subject, table in self._tables.items()
            for name, intent in table.items()
        }

    def _moves_changed(self, name: bytes | None) -> None:
        self._context.spawn(self._retain)  # not at once, because a rename removes the setting before it puts it back
        self._jobs.wake()

    async def _retain(self) -> None:
        self._placement.retain(self._intents().keys())

    def _work(self, name: bytes, intent: Intent) -> Work:
        identity = self._settings.text(subjects.IDENTITY, name) or ""
        goal = "" if intent.redundancy is None else str(intent.redundancy)
        return Work(intent.job_id, intent.job_text(name), identity, goal=goal, volume=name)

    def _ended(self, name: bytes, intent: Intent, outcome: Outcome) -> Change:
        return self._jobs.records.ended(self.name, self._work(name, intent), outcome)

    # ---- commands

    def _intent(self, subject: str, name: bytes) -> Intent | None:
        return self._tables[subject].get(name)

    def _wanted(self, subject: str, command: commands.Reshape) -> CopyPolicy | None:
        try:
            wanted = CopyPolicy.parse(command.redundancy) if subject == subjects.MOVING else None
        except ConfigError as error:
            raise InvalidParameters(str(error)) from None
        return wanted and self._placement.with_unit(wanted)

    async def _plan(self, subject: str, command: commands.Reshape) -> Answer:
        name, wanted = command.name, self._wanted(subject, command)
        await self._settings.complete()
        vid, header = await self._catalog.find(name, b"", 0)
        expect_vid(command.vid, vid)
        running = self._intent(subject, name)
        returns = running is not None and wanted is not None and wanted == running.former
        if wanted is not None:
            self._checks.check(header, wanted, returns=returns)
        if returns or (running is not None and running.redundancy == wanted):
            return asdict(await self._placement.plan(0, self._state.class_of(vid)))  # a repetition is never refused
        disk_class = class_name(command.disk_class) if command.disk_class is not None else None
        return asdict(await self._checks.plan(header, wanted, disk_class))

    async def _start(self, subject: str, command: commands.Reshape) -> Answer:
        await self._plan(subject, command)
        async with self._context.lock() as lock:
            found = await self._look_up(lock, command)
            answer = await self._record(lock, found, subject, self._wanted(subject, command))
        await self._context.barrier()
        return answer

    async def _look_up(self, lock: HeldLock, command: commands.OfVolume) -> LookupResult:
        found = await self._catalog.lookup(lock, command.name)
        expect_vid(command.vid, found.found()[0])
        return found

    async def _record(
        self, lock: HeldLock, found: LookupResult, subject: str, wanted: CopyPolicy | None, why: str = REPLACED
    ) -> Answer:
        """Records the intent, unless it is there already, and returns its job.

        :param why: the reason that is recorded for a running move that this one replaces.
        """
        _, header = found.found()
        self._catalog.refuse_incomplete(header.name, b"", 0)
        intent, now = self._intent(subject, header.name), self._checks.redundancy(header)
        former = intent.former if intent is not None else None if wanted in (None, now) else now
        if wanted is not None:
            self._checks.check(header, wanted, returns=wanted == former)
            await self._placement.bind(wanted.policy)
        if intent is None or intent.redundancy != wanted:
            changes = [] if intent is None else [self._ended(header.name, intent, Outcome(CANCELLED, why))]
            intent = Intent.new(self._context.services.random.getrandbits(48), wanted, former)
            changes.append(self._jobs.records.started(self.name, self._work(header.name, intent)))
            await self._settings.change_even_if_full([self._tables[subject].change(header.name, intent), *changes])
        await self._renew(lock, found, wanted)
        return {"id": intent.job_id, "what": intent.job_text(header.name)}

    async def _cancel_move(self, command: commands.OfVolume) -> Answer:
        await self._settings.complete()
        async with self._context.lock() as lock:
            found = await self._look_up(lock, command)
            vid, header = found.found()
            intent = self._intent(subjects.MOVING, header.name)
            answer = {"class": await self._placement.cancel_class_move(header.name, vid), "redundancy": None}
            if intent is not None and intent.former is not None:
                answer["redundancy"] = await self._record(lock, found, subjects.MOVING, intent.former, BY_OPERATOR)
            elif intent is not None:
                raise InvalidParameters("this move does not record the former redundancy; move the volume back to it")
        await self._context.barrier()
        return answer

    async def _cancel_flatten(self, command: commands.OfVolume) -> Answer:
        await self._settings.complete()
        async with self._context.lock() as lock:
            name = (await self._look_up(lock, command)).found()[1].name
            running = self._intent(subjects.FLATTENING, name)
            if running is not None:
                ended = self._ended(name, running, Outcome(CANCELLED, BY_OPERATOR))
                await self._settings.change_even_if_full([self._tables[subjects.FLATTENING].change(name, None), ended])
        await self._context.barrier()
        return {"cancelled": running is not None}

    async def _renew(self, lock: HeldLock, found: LookupResult, wanted: CopyPolicy | None) -> InodeHeader:
        """Returns the header of the working volume, which has the wanted redundancy. Open volumes follow it."""
        vid, header = found.found()
        if wanted is None or self._checks.redundancy(header) == wanted:
            return header
        like = replace(header, nr_copies=wanted.copies, copy_policy=wanted.policy)
        child = await self._catalog.continue_from(lock, like, found, vid, unit_shift=wanted.unit_shift)
        frozen = await self._catalog.header(vid)
        await self._catalog.delete(lock, replace(found, header=frozen), heir=True)
        return child

    # ---- the work

    def wanted(self) -> list[Work]:
        return [self._work(name, intent) for _, name, intent in self._intents().values()]

    async def look(self) -> None:
        """Writes the actual redundancy to the inodes of moved volumes, once per epoch. Every switch begins an epoch."""
        if self._state.epoch != self._recorded and self._jobs.leads() and not self._intents():
            self._recorded = self._state.epoch
            await self._placement.record_all()

    async def cancel(self, number: str) -> None:
        for subject, name, intent in self._intents().values():
            if intent.job_id == number:
                cancel = self._cancel_move if subject == subjects.MOVING else self._cancel_flatten
                await cancel(commands.OfVolume(name=name))

    async def outcome(self, number: str, record: JobRecord) -> Outcome:
        """The volume was deleted, or the job has ended without a record of its outcome."""
        name = self._settings.name_of(record.target)
        if not name:
            return Outcome(CANCELLED, DELETED)
        _, header = await self._catalog.find(name, b"", 0, incomplete=True)
        if record.goal:
            reached = record.goal == str(CopyPolicy(header.nr_copies, header.copy_policy))
        else:
            # A flatten has no former redundancy. A move whose record has no goal must at least have left its own.
            reached = self._checks.redundancy(header) != Intent(number.partition("-")[2], None).former
        return Outcome(DONE) if reached else Outcome(CANCELLED, REPLACED)

    async def step(self, work: Work, progress: Progress) -> None:
        """One round."""
        token = work.id.partition("-")[2]
        progress.total = max(progress.total, 1)

        def wanted() -> bool:
            return self._jobs.leads() and token in self._intents()

        def report(done: int, total: int) -> None:
            if not wanted():
                raise RequestError("the job has ended", result=Result.AGAIN)
            progress.report(done, max(total, 1))

        async with self._context.lock() as lock:
            if not wanted():
                return
            subject, name, intent = self._intents()[token]
            self._catalog.refuse_incomplete(name, b"", 0)
            working = await self._renew(lock, await self._catalog.lookup(lock, name), intent.redundancy)
            generations = await self._generations(name)
        older, former, target = generations - {working.vdi_id}, intent.former, intent.redundancy
        if former and target and not (former.policy or target.policy) and target.copies >= former.copies:
            await self._placement.undo_raise(token, older, target)

        async def before_copy(done: int, total: int) -> None:
            report(done, total)
            await self._placement.take_room(1 << working.block_size_shift, self._state.class_of(working.vdi_id))

        if not intent.returns and await self._placement.unshare(working, generations, before_copy):
            return
        if intent.redundancy is not None and await self._placement.recode(token, older, intent.redundancy, report):
            return
        async with self._context.lock() as lock:
            now = await self._catalog.lookup(lock, name)
            not_rolled_back = self._state.vdis.descends(now.vid, working.vdi_id)
            if self._tables[subject].text(name) == intent.pack() and not_rolled_back:
                await self._settings.change_even_if_full(
                    [self._tables[subject].change(name, None), self._ended(name, intent, Outcome(DONE))]
                )
                logger.info("the %s has finished", intent.job_text(name))

    async def _generations(self, name: bytes) -> frozenset[int]:
        """The vids of the volume, of its snapshots, and of their deleted ancestors up to where it was cloned."""
        table, found = self._state.vdis, set[int]()
        for known in table.named(name):
            while known.vid not in found:
                found.add(known.vid)
                parent = table.get(known.parent_vid)
                if parent is None or not parent.deleted:
                    break
                if not known.anchor and await self._is_cloned_from(known.vid, parent.vid):
                    break
                known = parent
        return frozenset(found)

    async def _is_cloned_from(self, vid: int, ancestor: int) -> bool:
        """Whether a clone was made between the two. The volume table skips the spent vids in between."""
        header = await self._catalog.stored_header(vid)
        while header.snap_id > 1 and header.parent_vdi_id not in (ancestor, 0):
            header, child = await self._catalog.stored_header(header.parent_vdi_id), header
            if header.snap_id >= child.snap_id:  # a clone whose name had snapshots already
                return True
        return header.snap_id <= 1
