"""The aims of docs/durability.md and docs/performance.md that compare two ways of writing, measured in turn.

* ``log``: durable writes of 4 KiB at depth 16, with one flush for each and with the log of small writes.
* ``strips``: durable overwrites of 4 MiB at depth 4, as three copies and as 4:2.
* ``bytes``: the same with ``-n``, and both by loops that only move the bytes (``bare.py``).

Figures are medians of all rounds. The ratio is that of the rate to the first row's in the same round, with its range::

    python benchmarks/aims.py --rounds 9
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from statistics import median

import bare
from durable import flushing_singly
from trees import HERE, measure, running

AIMS = ("log", "strips", "bytes")
SMALL, LARGE = "write:4k:16", "write:4M:4"
REDUNDANCIES = {"3 copies": ("3", 3), "4:2": ("4:2", 6)}
OBJECTS = 16
BARE_PER_SECOND = 100  # writes of the bare loops for each second that sheep are given

Way = Callable[[], tuple[float, float]]  # one round: requests in a second, and µs of CPU for each


@dataclass
class Row:
    """One way of writing."""

    aim: str
    way: str
    per_second: float
    cpu_us: float
    ratios: list[float]  # of the rate to that of the first way, in each round


def ways_of(aim: str, stack: ExitStack, seconds: float) -> dict[str, Way]:
    """What is compared; its sheep run until ``stack`` is closed."""

    def sheep(name: str, load: str) -> Way:
        cluster = stack.enter_context(running(HERE.parent, *REDUNDANCIES[name], [], sync=aim != "bytes"))
        return partial(measure, cluster, load, seconds, str(OBJECTS * bare.OBJECT_BYTES))

    if aim == "log":
        with flushing_singly():
            singly = sheep("3 copies", SMALL)
        return {"one flush each": singly, "with the log": sheep("3 copies", SMALL)}
    ways = {name: sheep(name, LARGE) for name in REDUNDANCIES}
    if aim == "bytes":
        count = max(1, round(seconds * BARE_PER_SECOND))
        for name, (redundancy, _) in REDUNDANCIES.items():
            ways[f"{name}, bare"] = partial(bare.writes, redundancy, count, OBJECTS)
    return ways


def rows_of(aim: str, rounds: int, seconds: float) -> Iterator[Row]:
    """One for each way."""
    with ExitStack() as stack:
        ways = ways_of(aim, stack, seconds)
        results: dict[str, list[tuple[float, float]]] = {name: [] for name in ways}
        for _ in range(rounds):
            for name, way in ways.items():
                os.sync()  # what one way left for later would hold up the flushes of the next
                results[name].append(way())
    first = [rate for rate, _ in next(iter(results.values()))]
    for name, measured in results.items():
        rates, costs = zip(*measured, strict=True)
        yield Row(aim, name, median(rates), median(costs), [rate / one for rate, one in zip(rates, first, strict=True)])


def main() -> int:
    """The program."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=AIMS)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=2.0, help="for each way and round")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be 1 or more")
    rows = (row for aim in AIMS if options.only in (None, aim) for row in rows_of(aim, options.rounds, options.seconds))
    if options.json:
        print(json.dumps([asdict(row) for row in rows], indent=1))
        return 0
    for row in rows:
        ratio = f"{median(row.ratios):5.2f} ({min(row.ratios):.2f} to {max(row.ratios):.2f})"
        print(f"{row.aim:7} {row.way:15} {row.per_second:7.0f} /s {row.cpu_us:8.0f} us {ratio}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
