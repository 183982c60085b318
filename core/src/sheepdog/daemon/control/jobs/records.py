"""The table ``job``: a row for each job that has begun, which keeps its outcome for a day."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from sheepdog.contracts.modules.jobs import Work
from sheepdog.contracts.modules.tables import Table
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.model.jobs import JobRecord, Outcome
from sheepdog.model.settings import JOB, Change

KEPT_S = 24 * 3600
KEPT_MAX = 200  # finished jobs of one kind
TEXT_MAX = 240  # so that a row fits into a setting even if each character needs an escape


class JobRecords:
    """Reads the rows, and makes the changes that a command sends together with its own."""

    def __init__(self, settings: Settings, clock: Clock, me: str, changed: Callable[[str | None], None]) -> None:
        self._clock = clock
        self._me = me
        self._table = Table(settings, JOB, JobRecord, changed)
        self.change = self._table.change

    @property
    def all(self) -> Mapping[str, JobRecord]:
        return self._table.records

    def new(self, kind: str, work: Work) -> JobRecord:
        who = self._me if work.node is None else work.node.text
        return JobRecord(kind, _shortened(work.what), work.target, who, self._clock.time(), goal=_shortened(work.goal))

    def started(self, kind: str, work: Work) -> Change:
        return self.change(work.id, self.new(kind, work))

    def finished(self, record: JobRecord, outcome: Outcome) -> JobRecord:
        return replace(record, state=outcome.state, reason=_shortened(outcome.reason), ended=self._clock.time())

    def ended(self, kind: str, work: Work, outcome: Outcome) -> Change:
        record = self.all.get(work.id)
        if record is None or record.finished:
            record = self.new(kind, work)
        return self.change(work.id, self.finished(record, outcome))

    def is_old(self, record: JobRecord) -> bool:
        """The job ended a day ago, or a wrong clock has put its end as far into the future."""
        return abs(self._clock.time() - record.ended) > KEPT_S

    def expired(self) -> Iterator[str]:
        """The ids of the finished jobs that need not be kept."""
        kept = Counter[str]()
        for number, record in sorted(self.all.items(), key=lambda one: -one[1].ended):
            kept[record.kind] += record.finished
            if record.finished and (self.is_old(record) or kept[record.kind] > KEPT_MAX):
                yield number


def _shortened(text: str) -> str:
    text = text.encode(errors="backslashreplace").decode()
    return text[:TEXT_MAX] if text.isascii() else text[: TEXT_MAX // 2]
