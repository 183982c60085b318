"""Ages a cluster with the routines of a site, and compares what it costs with what it did on its first day.

Every day leaves the same amount of content, so the cluster after its first day is the new one with the same content.
tests/benchmarks/test_ageing.py runs a small form, and judges its counts.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from sheepdog.client.management import SheepdogError
from sheepdog.daemon.data.storage.upkeep import UPKEEP_S

from ..programs import BenchmarkError, wait_for
from ..rows import markdown, significant
from . import figures
from .figures import Figures
from .site import Site

REPORTS = 20  # lines of progress in a run


@dataclass(frozen=True)
class Age:
    """How often each routine runs. The defaults are those of the full benchmark."""

    nights: int = 500
    snapshots: int = 20_000
    """That the idle volumes take and delete together."""
    volumes: int = 100
    reboots: int = 20
    disks: int = 4
    """That are replaced. So is a host for each measurement."""


def live(site: Site, age: Age, after: int, last: int, report: Callable[[int], None] = lambda _: None) -> None:
    """Runs the days up to ``last``, with the other routines spread evenly over all nights."""
    for night in range(after + 1, last + 1):

        def due(total: int, night: int = night) -> range:
            return range(total * (night - 1) // age.nights, total * night // age.nights)

        for _ in due(age.snapshots // age.volumes):
            site.hour()
        site.day()
        for number in due(age.reboots):
            site.reboot(site.cluster.members[1 + number % 2], signal.SIGKILL if number % 3 else signal.SIGTERM)
        for _ in due(age.disks):
            site.replace_disk(1)
        report(night)


def first_day(site: Site) -> None:
    """Two days in fact, because only the second one deletes what an earlier one has left."""
    for _ in range(2):
        site.hour()
        site.day()


def measure(stack: ExitStack, directory: Path, age: Age) -> str:
    """The table."""
    began = time.monotonic()

    def report(night: int) -> None:
        if night * REPORTS // age.nights > (night - 1) * REPORTS // age.nights:
            deleted = age.snapshots // age.volumes * night // age.nights * age.volumes
            print(f"night {night}, {deleted:,} deleted snapshots, {time.monotonic() - began:.0f} s", file=sys.stderr)

    try:
        site, half = Site(stack, directory, age.volumes, replacements=3), age.nights // 2
        first_day(site)
        columns = [_column(site, "new")]
        for name, after, last in (("half", 0, half), ("aged", half, age.nights)):
            live(site, age, after, last, report)
            columns.append(_column(site, name))
    except SheepdogError as error:
        raise BenchmarkError(f"a routine has failed: {error}") from error
    lines = [
        [name, *(_cell(column[name]) for column in columns), significant(columns[-1][name] / max(new, 1e-9), 1)]
        for name, new in columns[0].items()
    ]
    aged = f"{age.nights:,} nights, {age.snapshots:,} snapshots"
    return markdown(["figure", "new", "half way", aged, "ratio"], lines, 1)


def _column(site: Site, name: str) -> Figures:
    _let_rest(site)
    column = figures.at_rest(site) | figures.of_commands(site, name) | figures.of_events(site)
    print(f"{name}:", "; ".join(f"{title} {_cell(value)}" for title, value in column.items()), file=sys.stderr)
    return column


def _let_rest(site: Site) -> None:
    """Waits for the background work that real nights leave time for: until a round of it has changed no layout."""
    wait_for(lambda: not site.api.list_jobs(), "the jobs did not end", pause_s=1)
    before: list[float] = []

    def is_settled() -> bool:
        now = figures.at_rest(site)
        former, before[:] = before[:], (now[name] for name in (figures.INDEX_ROWS, figures.PACKS, figures.READS))
        return former == before

    wait_for(is_settled, "the background work did not end", pause_s=UPKEEP_S + 2)


def _cell(value: float) -> str:
    return f"{value:,.0f}" if value == int(value) else significant(value)
