"""Long work of programs outside, such as a backup or an import, as they report it: ``dog cluster jobs`` lists it.

A program tells its sheep every few seconds how far it is. One that is silent has died, or talks to another sheep now,
and is forgotten.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from sheepdog.contracts.services import Clock
from sheepdog.errors import InvalidParameters

SILENT_S = 20.0
JOBS_MAX = 100  # they are part of every answer about the health of this sheep
TEXT_MAX = 200


@dataclass(slots=True)
class Job:
    """``done`` of ``total`` in that unit; ``total`` is 0 while nobody knows it."""

    what: str
    who: str
    began: float
    unit: str
    done: int
    total: int
    heard: float


class Jobs:
    """Those that this sheep hears of."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._jobs: dict[str, Job] = {}

    def report(self, number: str, job: Job) -> None:
        """It is that far.

        :raises InvalidParameters: there are too many.
        """
        self._forget()
        if number not in self._jobs and len(self._jobs) >= JOBS_MAX:
            raise InvalidParameters(f"this sheep already tracks {JOBS_MAX} jobs, which is the limit")
        self._jobs[number] = job

    def ended(self, number: str) -> None:
        """It is no more; harmless if it was not known."""
        self._jobs.pop(number, None)

    def told(self) -> list[dict[str, Any]]:  # Any: what CBOR carries
        """All, the oldest first."""
        self._forget()
        return [
            {
                "id": number, "what": job.what, "who": job.who, "began": job.began, "unit": job.unit,
                "done": job.done, "total": job.total,
            }
            for number, job in sorted(self._jobs.items(), key=lambda item: item[1].began)
        ]  # fmt: skip

    async def order(self, fields: dict[str, Any]) -> dict[str, Any]:  # Any: as above
        """The order ``job`` (``catalog.commands``)."""
        number = _text(fields, "id")
        if fields.get("ended"):
            self.ended(number)
            return {}
        now = self._clock.monotonic()
        seconds = fields.get("seconds", 0)
        if not isinstance(seconds, int | float) or not abs(seconds) < 1 << 32:
            raise InvalidParameters("the field seconds of a job is not a duration")
        began = self._clock.time() - seconds
        done, total = _number(fields, "done"), _number(fields, "total")
        job = Job(_text(fields, "what"), _text(fields, "who"), began, _text(fields, "unit"), done, total, now)
        self.report(number, job)
        return {}

    def _forget(self) -> None:
        now = self._clock.monotonic()
        self._jobs = {number: job for number, job in self._jobs.items() if now - job.heard < SILENT_S}


def _text(fields: dict[str, Any], key: str) -> str:
    value = fields.get(key, "")
    if not isinstance(value, str) or len(value) > TEXT_MAX:
        raise InvalidParameters(f"a job has no such {key}")
    return value


def _number(fields: dict[str, Any], key: str) -> int:
    value = fields.get(key, 0)
    if not isinstance(value, int) or not 0 <= value < 1 << 64:
        raise InvalidParameters(f"a job has no such {key}")
    return value
