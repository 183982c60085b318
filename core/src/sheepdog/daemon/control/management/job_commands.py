"""The commands ``jobs``, ``cancel-job`` and ``resume-job`` (docs/reference/wire-protocol.md#management-commands)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import anyio

from sheepdog.contracts.modules.jobs import Kind, Work
from sheepdog.daemon.control.admin.overview import ClusterOverview
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.control.management.status import fitting, wait_s
from sheepdog.errors import InvalidParameters, RequestError
from sheepdog.model.health import job_of
from sheepdog.model.jobs import CANCELLED, DONE, FAILED, OF_A_NODE, POSTPONED, JobRecord, Outcome
from sheepdog.wire import commands
from sheepdog.wire.results import Result


class JobCommands:
    """Joins what the members report of unfinished jobs with the records."""

    def __init__(self, vdis: Vdis, runner: Runner, overview: ClusterOverview) -> None:
        self._vdis = vdis
        self._runner = runner
        self._overview = overview

    async def list(self, command: commands.Jobs) -> Fields:
        await anyio.sleep(wait_s(command.wait))
        await self._vdis.settings.complete()
        found, only = await self._unfinished(), command.job
        records = dict(self._runner.records.all)
        if only:
            found = {only: job} if (job := found.get(only) or await self._other(only)) else {}
        elif command.finished:
            for number in sorted(records.keys() - found.keys(), key=lambda number: -records[number].began):
                found[number] = await self._other(number) or _row(number, records[number])
        for number in found.keys() & records.keys():
            found[number]["target"] = records[number].target
        return {"jobs": fitting([*found.values()]), "exact": True}  # clients of release 1.5 read that

    async def _unfinished(self) -> dict[str, Fields]:
        found, runner = {key: job._asdict() for key, job in (await self._overview.jobs()).items()}, self._runner
        for kind in runner.kinds.values():
            for work in () if kind.quiet else runner.unfinished(kind):
                if work.id not in found:  # a health report has room only for some
                    found[work.id] = job_of(runner.describe(kind, work))._asdict()
        return {number: job | {"id": number} for number, job in found.items()}

    async def _other(self, number: str) -> Fields | None:
        """A job that no member has listed."""
        runner, record = self._runner, self._runner.records.all.get(number)
        if (wanted := runner.find(number)) is not None:
            return job_of(runner.describe(*wanted))._asdict() | {"id": number}
        if record is not None:
            state, reason = await runner.outcome(number, record)
            return _row(number, replace(record, state=state, reason=reason))
        what, _, node = number.partition("-")
        if any(runner.is_postponed(work.id) for _, work in self._parts(number)):
            return _row(number, JobRecord(what=what, who=node, state=CANCELLED, reason=POSTPONED))
        if number.startswith(OF_A_NODE) and await self._overview.answers(node):
            return _row(number, JobRecord(what=what, who=node, state=DONE))
        return None

    async def cancel(self, command: commands.CancelJob) -> Fields:
        await self._vdis.settings.complete()
        number, runner, settings = command.job, self._runner, self._vdis.settings
        wanted, job = runner.find(number), (await self._unfinished()).get(number)
        kind = wanted[0] if wanted is not None else runner.kinds.get(job["kind"]) if job else None
        record = runner.records.all.get(number)
        parts = self._parts(number)
        if parts:
            outcome = Outcome(CANCELLED, POSTPONED)
            await settings.change_in_batches(runner.records.ended(one.name, work, outcome) for one, work in parts)
        elif kind is not None:
            await kind.cancel(number)
        elif job is not None:
            raise InvalidParameters(f"the job '{job['what']}' cannot be cancelled here")
        elif record is None:
            raise RequestError(f"there is no job {number!r:.60}", result=Result.NO_OBJ)
        elif record.state == FAILED:
            dismissed = runner.records.finished(record, Outcome(CANCELLED, f"dismissed; {record.reason}"))
            await settings.change_even_if_full([runner.records.change(number, dismissed)])
        await self._vdis.barrier.wait()
        return {}

    async def resume(self, command: commands.ResumeJob) -> Fields:
        await self._vdis.settings.complete()
        number, runner, settings = command.job, self._runner, self._vdis.settings
        parts = {work.id for _, work in self._parts(number)}
        record = runner.records.all.get(number)
        if not parts and record is None:
            raise RequestError(f"there is no job {number!r:.60}", result=Result.NO_OBJ)
        if not parts and record is not None and record.state == CANCELLED and not runner.is_postponed(number):
            raise InvalidParameters(f"the job '{record.what}' cannot be resumed; repeat the command that started it")
        postponed = filter(runner.is_postponed, sorted(parts | {number}))
        await settings.change_in_batches(runner.records.change(one, runner.resumed(one)) for one in postponed)
        await self._vdis.barrier.wait()
        return {}

    def _parts(self, number: str) -> Sequence[tuple[Kind, Work]]:
        """The jobs behind an operator's id that can be postponed."""
        return [(kind, work) for kind in self._runner.kinds.values() if kind.postponable for work in kind.parts(number)]


def _row(number: str, record: JobRecord) -> Fields:
    return {
        "id": number, "what": record.what, "who": record.who, "began": record.began, "unit": "objects", "done": 0,
        "total": 0, "kind": record.kind, "state": record.state, "reason": record.reason, "finished": record.finished,
    }  # fmt: skip
