"""Loads that last or that share a cluster. They show the slow requests, which a short run of one guest hides."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import NamedTuple

from .fio import FILL, NEW_VOLUME_BYTES, Cluster, Volume, parse_report
from .programs import attached, cpu_s, run, wait_for
from .rows import KiB, MiB, Plan, Row, markdown, significant
from .space import BLOCK_BYTES, scatter

ROWS = (
    Row("long", "4 KiB random writes", "randwrite", 4 * KiB, 16),
    Row("sixteen", "16 guests, 8 KiB random, 70 % reads", "randrw", 8 * KiB, 1),
    Row("neighbour", "4 KiB random reads beside a guest that streams writes", "randread", 4 * KiB, 1),
    Row("first", "4 KiB random writes to a new volume", "randwrite", 4 * KiB, 16),
    Row("aged", "1 MiB sequential reads after five snapshots", "read", MiB, 4),
)
STREAM = Row("stream", "the neighbour's writes", "write", MiB, 8)
GUESTS, SNAPSHOTS = 16, 5
TITLES = ["row", "load", "system", "requests/s", "p99, ms", "longest, ms", "CPU, µs", "busiest thread, µs"]


class Guest(NamedTuple):
    """One fio job. Without ``seconds`` it goes through its volume once."""

    volume: str
    size_bytes: int
    row: Row
    seconds: float | None
    counts: bool = True


def measure(volumes: Mapping[str, Volume], plan: Plan) -> str:
    """The table, with the medians of all rounds. The systems alternate."""
    lines = []
    for row in plan.rows:
        rounds = [[_round(volume, row, plan) for volume in volumes.values()] for _ in range(plan.rounds)]
        for name, samples in zip(volumes, zip(*rounds, strict=True), strict=True):
            figures = map(median, zip(*samples, strict=True))
            lines.append([f"`{row.name}`", row.title, name, *map(significant, figures)])
            print(*lines[-1], file=sys.stderr)
    return markdown(TITLES, lines, 3)


def _round(volume: Volume, row: Row, plan: Plan) -> tuple[float, ...]:
    with ExitStack() as stack:
        guests = PREPARE[row.name](stack, volume, row, plan.seconds)
        volume.cluster.drop_cache()
        wait_for(volume.cluster.idle, "the servers did not become idle")
        with attached(plan.attach, volume.cluster.pids(), row.name):
            return _load(volume.cluster, guests)


def _long(stack: ExitStack, volume: Volume, row: Row, seconds: float) -> list[Guest]:
    return [Guest(volume.name, volume.size_bytes, row, seconds)]


def _sixteen(stack: ExitStack, volume: Volume, row: Row, seconds: float) -> list[Guest]:
    size_bytes = volume.size_bytes // (2 * GUESTS)
    guests = [_new(stack, volume.cluster, Guest(f"guest{n}", size_bytes, row, seconds)) for n in range(GUESTS)]
    fill = replace(FILL, block_bytes=min(size_bytes, MiB), depth=1)
    _load(volume.cluster, [guest._replace(row=fill, seconds=None) for guest in guests])
    return guests


def _neighbour(stack: ExitStack, volume: Volume, row: Row, seconds: float) -> list[Guest]:
    loud = Guest("loud", volume.size_bytes // 4, STREAM, seconds, counts=False)
    return [*_long(stack, volume, row, seconds), _new(stack, volume.cluster, loud)]


def _first(stack: ExitStack, volume: Volume, row: Row, seconds: float) -> list[Guest]:
    return [_new(stack, volume.cluster, Guest("new", NEW_VOLUME_BYTES, row, seconds))]


def _aged(stack: ExitStack, volume: Volume, row: Row, seconds: float) -> list[Guest]:
    for number in range(SNAPSHOTS):
        stack.enter_context(volume.cluster.snapshot(volume.name, f"age{number}"))
        scatter(volume.cluster, volume.name, volume.size_bytes, volume.size_bytes // BLOCK_BYTES // 64)
    return [Guest(volume.name, volume.size_bytes, row, None)]


PREPARE: dict[str, Callable[[ExitStack, Volume, Row, float], list[Guest]]] = {
    "long": _long,
    "sixteen": _sixteen,
    "neighbour": _neighbour,
    "first": _first,
    "aged": _aged,
}


def _new(stack: ExitStack, cluster: Cluster, guest: Guest) -> Guest:
    cluster.create(guest.volume, guest.size_bytes)
    stack.callback(cluster.delete, guest.volume)
    return guest


def _load(cluster: Cluster, guests: Sequence[Guest]) -> tuple[float, ...]:
    """Runs the guests at once, and returns the numbers of a line of the table."""
    pids = cluster.pids()
    jobs = [word for one in guests for word in cluster.fio_job(one.volume, one.size_bytes, one.row, one.seconds)]
    before_s, threads_before_s = cpu_s(pids), _threads_s(pids)
    output = run(*cluster.network.command(0), "fio", "--output-format=json", *jobs)
    used_s = cpu_s(pids) - before_s
    busiest_s = max(now_s - threads_before_s.get(thread, 0) for thread, now_s in _threads_s(pids).items())
    report = parse_report(output, [guest.volume for guest in guests if not guest.counts])
    cpu_us, thread_us = (seconds / report.requests * 1e6 for seconds in (used_s, busiest_s))
    return report.per_second, report.p99_ms, report.longest_ms, cpu_us, thread_us


def _threads_s(pids: Sequence[int]) -> dict[Path, float]:
    """The CPU time of each thread so far."""
    used_s = {}
    for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(OSError):  # it has ended
            used_s[thread] = int((thread / "schedstat").read_text().split()[0]) / 1e9
    return used_s
