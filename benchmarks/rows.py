"""The loads, how systems take turns under them, and the tables that result."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from statistics import median
from typing import Literal, Protocol

KiB, MiB, GiB = 1 << 10, 1 << 20, 1 << 30
OBJECT_BYTES = 4 * MiB


@dataclass(frozen=True, slots=True)
class Row:
    """One load. ``pattern`` is a value of fio's ``--rw``, or an HTTP method."""

    name: str
    title: str
    pattern: str
    block_bytes: int
    depth: int
    volume: Literal["filled", "new", "snapshotted", "cloned"] = "filled"
    align_bytes: int = 0


FIO_ROWS = (
    Row("w1", "4 KiB random writes", "randwrite", 4 * KiB, 1),
    Row("w16", "4 KiB random writes", "randwrite", 4 * KiB, 16),
    Row("w64", "4 KiB random writes", "randwrite", 4 * KiB, 64),
    Row("r1", "4 KiB random reads", "randread", 4 * KiB, 1),
    Row("r16", "4 KiB random reads", "randread", 4 * KiB, 16),
    Row("mix16", "8 KiB random, 70 % reads", "randrw", 8 * KiB, 16),
    Row("w64k", "64 KiB random writes", "randwrite", 64 * KiB, 16),
    Row("w1m", "1 MiB sequential writes", "write", MiB, 4),
    Row("r1m", "1 MiB sequential reads", "read", MiB, 4),
    Row("thin", "4 KiB random writes to a new volume", "randwrite", 4 * KiB, 16, "new"),
    Row("snap", "4 KiB random writes after a snapshot", "randwrite", 4 * KiB, 16, "snapshotted"),
    Row("clone", "4 KiB random writes to a new clone", "randwrite", 4 * KiB, 16, "cloned"),
)
CLASSIC_ROWS = (
    *(row for row in FIO_ROWS if row.name in ("w1", "w16", "w64", "r1", "r16", "w64k")),
    Row("w4m", "4 MiB random writes", "randwrite", 4 * MiB, 4),
    Row("r4m", "4 MiB random reads", "randread", 4 * MiB, 4),
)
NVME_ROWS = tuple(row for row in FIO_ROWS if row.name in ("w1", "w16", "w64", "r1", "r16", "w64k"))
S3_ROWS = (
    Row("put1", "4 KiB PUTs that replace an object", "PUT", 4 * KiB, 1),
    Row("put16", "4 KiB PUTs that replace an object", "PUT", 4 * KiB, 16),
    Row("new1", "4 KiB PUTs of new keys", "PUT", 4 * KiB, 1, "new"),
    Row("new16", "4 KiB PUTs of new keys", "PUT", 4 * KiB, 16, "new"),
    Row("get16", "4 KiB GETs", "GET", 4 * KiB, 16),
)


@dataclass(frozen=True, slots=True)
class Sample:
    """The result of one load. ``cpu_us`` is the CPU time of all servers for one request.

    Only loads of fio have the longest request, and ``thread_us``, which is the busiest thread's part of ``cpu_us``.
    """

    per_second: float
    p99_ms: float
    cpu_us: float
    longest_ms: float = 0
    thread_us: float = 0

    def cells(self) -> list[str]:
        return [significant(self.per_second), significant(self.p99_ms), significant(self.cpu_us)]


@dataclass(frozen=True, slots=True)
class Plan:
    """What to measure, and for how long. ``attach`` is the command of a profiler.

    With ``cold``, every load begins with an empty page cache, reads cannot fill it, and the CPU time includes the work
    that the servers do after the load.
    """

    rows: Sequence[Row]
    rounds: int
    seconds: float
    attach: str | None = None
    cold: bool = False


class System(Protocol):
    """A running cluster with a filled volume."""

    def measure(self, row: Row, plan: Plan) -> Sample: ...


Results = dict[Row, dict[str, Sample]]


def take_turns(systems: Mapping[str, System], plan: Plan) -> Results:
    """The medians of all rounds. The systems alternate, so that other activity on the machine affects all alike."""
    results: Results = {}
    for row in plan.rows:
        rounds = [{name: system.measure(row, plan) for name, system in systems.items()} for _ in range(plan.rounds)]
        results[row] = {
            name: Sample(*map(median, zip(*(astuple(samples[name]) for samples in rounds), strict=True)))
            for name in systems
        }
        progress = ("{}: {} /s, p99 {} ms, CPU {} µs".format(name, *one.cells()) for name, one in results[row].items())
        print(f"{row.name:9}", " | ".join(progress), file=sys.stderr, flush=True)
    return results


def significant(value: float, decimals: int = 0) -> str:
    """At least two significant digits and so many decimals, and no exponent."""
    needed = 1 - math.floor(math.log10(value)) if value > 0 else 2
    return f"{value:,.{max(decimals, needed)}f}"


def markdown(head: Sequence[str], lines: Sequence[Sequence[str]], text_columns: int) -> str:
    """A table whose remaining columns hold numbers, aligned to the right."""
    rule = ["---"] * text_columns + ["--:"] * (len(head) - text_columns)
    return "".join(f"| {' | '.join(cells)} |\n" for cells in (head, rule, *lines))


def side_by_side(results: Results, *, cpu_ratios: bool = False) -> str:
    """Rate, p99 and CPU of each system, and the first one's rate divided by that of each other one."""
    head, lines = ["row", "load", "depth"], []
    first, *others = names = list(next(iter(results.values())))
    ratios = {"rates": "per_second"} | ({"CPU": "cpu_us"} if cpu_ratios else {})
    for name in names:
        head += [f"{name}: requests/s", "p99, ms", "CPU, µs"]
    head += [f"ratio of {title}" + f" to {name}" * (len(others) > 1) for name in others for title in ratios]
    for row, samples in results.items():
        line = [f"`{row.name}`", row.title, str(row.depth)]
        line += [cell for sample in samples.values() for cell in sample.cells()]
        line += [
            significant(getattr(samples[first], figure) / getattr(samples[name], figure), 2)
            for name in others
            for figure in ratios.values()
        ]
        lines.append(line)
    return markdown(head, lines, 2)


def relative(results: Results) -> str:
    """A line for each system but the first, with its rate and CPU time divided by those of the first."""
    first, *others = next(iter(results.values()))

    def cell(samples: dict[str, Sample], name: str) -> str:
        base, other = samples[first], samples[name]
        return f"{significant(other.per_second / base.per_second, 2)} ({other.cpu_us / base.cpu_us:.2f})"

    lines = [[name, *(cell(samples, name) for samples in results.values())] for name in others]
    return markdown(["option", *(f"`{row.name}`" for row in results)], lines, 1)
