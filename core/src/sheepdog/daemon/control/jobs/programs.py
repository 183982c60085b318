"""The jobs of external programs, such as a backup or an import, which ``dog cluster jobs`` lists.

A program reports its progress to its sheep every few seconds, and finally its outcome. One that falls silent has
failed, unless it reports to another sheep afterwards. The answer to a report says if the job was cancelled.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sheepdog.contracts.modules.jobs import Kind, Work
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.jobs.runner import Runner
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.errors import InvalidParameters
from sheepdog.model.jobs import BY_OPERATOR, CANCELLED, DONE, FAILED, NAMES_BYTES_MAX, PROGRAM, Outcome, reported_names
from sheepdog.wire import commands

SILENT_S = 20.0
JOBS_MAX = 100  # they are part of every answer about the health of this sheep
TEXT_MAX = 200
ID_MAX = 64
SILENT = "the program has stopped reporting"


@dataclass(slots=True)
class _Report:
    """A program's last report: ``done`` of ``total`` in that unit. ``total`` is 0 while it is unknown."""

    what: str
    who: str
    began: float
    unit: str
    done: int
    total: int
    heard: float
    volumes: Sequence[str] | None = None


def is_program_of(job: Mapping[str, Any], volume: str) -> bool:  # Any: what CBOR carries
    """Whether a job of a health report is that of a program which works on the volume."""
    return job["kind"] == PROGRAM and reported_names([volume])[0] in (job.get("volumes") or ())


class ProgramJobs(Kind):
    """The jobs that report to this sheep."""

    name = PROGRAM
    at_once = 0
    look_s = SILENT_S / 4

    def __init__(self, runner: Runner, settings: Settings, clock: Clock) -> None:
        self._records = runner.records
        self._settings = settings
        self._clock = clock
        self._jobs: dict[str, _Report] = {}
        runner.add(self)

    def listed(self) -> list[dict[str, Any]]:  # Any: what CBOR carries
        """All these jobs for the health report, the oldest first."""
        return [
            {
                "id": number, "what": job.what, "who": job.who, "began": job.began, "unit": job.unit,
                "done": job.done, "total": job.total, "kind": self.name, "volumes": job.volumes,
            }
            for number, job in sorted(self._jobs.items(), key=lambda item: item[1].began)
        ]  # fmt: skip

    async def order(self, command: commands.ReportJob) -> dict[str, Any]:  # Any: as above
        number, outcome = command.id, command.outcome
        if max(map(len, (number, outcome, command.what, command.who, command.unit, command.reason))) > TEXT_MAX:
            raise InvalidParameters(f"the texts of a job have at most {TEXT_MAX} characters")
        if abs(command.seconds) >= 1 << 32:
            raise InvalidParameters("the field seconds of a job is not a duration")
        if command.volumes and reported_names(command.volumes) != command.volumes:
            raise InvalidParameters(f"the names of a job's volumes have at most {NAMES_BYTES_MAX} bytes together")
        began, heard = self._clock.time() - command.seconds, self._clock.monotonic()
        job = _Report(
            command.what, command.who, began, command.unit, command.done, command.total, heard, command.volumes
        )
        if command.ended:
            if outcome in (DONE, FAILED, CANCELLED):
                await self._record(number, job, Outcome(outcome, command.reason))
            self._jobs.pop(number, None)
            return {}
        if number not in self._jobs and len(self._jobs) >= JOBS_MAX:
            raise InvalidParameters(f"this sheep already tracks {JOBS_MAX} jobs, which is the limit")
        self._jobs[number] = job
        record = self._records.all.get(number)
        if record is not None and (record.kind, record.reason) == (self.name, SILENT):
            await self._settings.change_even_if_full([self._records.change(number, None)])
        return {"cancelled": True} if record is not None and record.state == CANCELLED else {}

    async def look(self) -> None:
        for number, job in list(self._jobs.items()):
            if self._clock.monotonic() - job.heard >= SILENT_S:
                try:
                    if number not in self._records.all:  # else it has ended through another sheep
                        await self._record(number, job, Outcome(FAILED, SILENT))
                finally:
                    self._jobs.pop(number, None)

    async def cancel(self, number: str) -> None:
        job = self._jobs.get(number) or _Report("the job of a program", "", self._clock.time(), "", 0, 0, 0)
        await self._record(number, job, Outcome(CANCELLED, BY_OPERATOR))

    async def _record(self, number: str, job: _Report, outcome: Outcome) -> None:
        if number.isascii() and number.isalnum() and len(number) <= ID_MAX:  # the ids of the cluster's jobs have a dash
            record = replace(
                self._records.new(self.name, Work(number, job.what)), who=job.who[:ID_MAX], began=job.began
            )
            change = self._records.change(number, self._records.finished(record, outcome))
            await self._settings.change_even_if_full([change])
