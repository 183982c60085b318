"""The commands ``jobs`` and ``cancel-job`` (docs/reference/wire-protocol.md#management-commands)."""

from __future__ import annotations

from dataclasses import replace

import anyio

from sheepdog.daemon.admin.overview import ClusterOverview
from sheepdog.daemon.catalog.vdi import Vdis
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.jobs.runner import Runner
from sheepdog.daemon.management.status import fitting, wait_s
from sheepdog.errors import InvalidParameters, RequestError
from sheepdog.model.features import Feature
from sheepdog.model.health import RELEASED_JOB_FIELDS, job_of
from sheepdog.model.jobs import CANCELLED, DONE, FAILED, OF_A_NODE, JobRecord, Outcome
from sheepdog.wire.results import Result


class JobCommands:
    """Joins what the members report of unfinished jobs with the records."""

    def __init__(self, vdis: Vdis, runner: Runner, overview: ClusterOverview) -> None:
        self._vdis = vdis
        self._runner = runner
        self._overview = overview

    async def list(self, fields: Fields) -> Fields:
        """The command ``jobs``."""
        await anyio.sleep(wait_s(fields, 0))
        await self._vdis.settings.complete()
        found, only = await self._unfinished(), messages.text(fields, "job")
        if not fields.get("outcomes"):  # a client of release 1.2 refuses other fields
            return {
                "jobs": fitting([{key: job[key] for key in ("id", *RELEASED_JOB_FIELDS)} for job in found.values()])
            }
        records = dict(self._runner.records.all)
        if only:
            found = {only: job} if (job := found.get(only) or await self._other(only)) else {}
        elif fields.get("finished"):
            for number in sorted(records.keys() - found.keys(), key=lambda number: -records[number].began):
                found[number] = await self._other(number) or _row(number, records[number])
        for number in found.keys() & records.keys():
            found[number]["target"] = records[number].target
        exact = all(Feature.METADATA in member.greeting.knows for member in self._vdis.membership.members())
        return {"jobs": fitting([*found.values()]), "exact": exact}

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
        if number.startswith(OF_A_NODE) and await self._overview.answers(node):
            return _row(number, JobRecord(what=what, who=node, state=DONE))
        return None

    async def cancel(self, fields: Fields) -> Fields:
        """The command ``cancel-job``."""
        await self._vdis.settings.complete()
        number, runner = messages.text(fields, "job"), self._runner
        wanted, job = runner.find(number), (await self._unfinished()).get(number)
        kind = wanted[0] if wanted is not None else runner.kinds.get(job["kind"]) if job else None
        record = runner.records.all.get(number)
        if kind is not None:
            await kind.cancel(number)
        elif job is not None:
            raise InvalidParameters(f"the job '{job['what']}' cannot be cancelled here")
        elif record is None:
            raise RequestError(f"there is no job {number!r:.60}", result=Result.NO_OBJ)
        elif record.state == FAILED:
            dismissed = runner.records.finished(record, Outcome(CANCELLED, f"dismissed; {record.reason}"))
            await self._vdis.settings.change_even_if_full([runner.records.change(number, dismissed)])
        await self._vdis.barrier.wait()
        return {}


def _row(number: str, record: JobRecord) -> Fields:
    return {
        "id": number, "what": record.what, "who": record.who, "began": record.began, "unit": "objects", "done": 0,
        "total": 0, "kind": record.kind, "state": record.state, "reason": record.reason, "finished": record.finished,
    }  # fmt: skip
