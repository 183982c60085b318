"""What a change of the code does to the cost of requests: source trees side by side, in the same minutes.

Each tree gets a cluster of three sheep with ``-n`` and three copies, if nothing else is asked for. All of them run all
the time, and the same load goes to one after the other, again and again, so that whatever else the machine does strikes
all alike. ::

    git worktree add ../before HEAD~3
    python benchmarks/trees.py ../before .
    python benchmarks/trees.py ../before . --rounds 20 --load write:4k:16
    python benchmarks/trees.py ../before . --sync --redundancy 4:2 --load write:4M:4

The packages of this interpreter's environment are used, with the sources of each tree in their place. For each load the
table has the medians of all rounds: requests in a second, and the CPU of all sheep for one request. Behind each is its
ratio to the first tree in the same round, again as a median. That of the CPU is the steadiest figure here.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from itertools import zip_longest
from pathlib import Path

import wire_load
from compare import Cluster

HERE = Path(__file__).resolve().parent
LOADS = (
    "write:4k:1",
    "write:4k:16",
    "write:4k:64",
    "read:4k:1",
    "read:4k:16",
    "write:64k:16",
    "write:4M:4",
    "read:4M:4",
)


@dataclass
class Row:
    """One load on one tree."""

    load: str
    tree: str
    per_second: float
    cpu_us: float
    ratio: float  # of CPU, to the first tree
    faster: float  # the same of rates


def sources(tree: Path) -> str:
    """The value of PYTHONPATH that puts the sources of ``tree`` before what is installed.

    :raises SystemExit: there are none.
    """
    found = [str(path) for pattern in ("core/src", "cli/src", "plugins/*/src") for path in sorted(tree.glob(pattern))]
    if not found:
        raise SystemExit(f"trees: {tree} has no core/src; give checkouts of this project")
    return os.pathsep.join(found)


@contextmanager
def running(
    tree: Path, redundancy: str, sheep: int, options: list[str], *, sync: bool, program: Path | None = None
) -> Iterator[Cluster]:
    """A cluster whose sheep come from that tree; ``program`` is the ``sheep`` of another environment."""
    with tempfile.TemporaryDirectory(prefix="trees-") as directory:
        cluster = Cluster(Path(directory), sheep, options, nbd=False, sync=sync)
        if program is not None:
            cluster.sheep_program = str(program)
        before = os.environ.get("PYTHONPATH")
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (sources(tree), before)))
        try:
            cluster.start(redundancy)
        finally:
            if before is None:
                del os.environ["PYTHONPATH"]
            else:
                os.environ["PYTHONPATH"] = before
        try:
            yield cluster
        finally:
            cluster.stop()


def measure(cluster: Cluster, load: str, seconds: float, size: str) -> tuple[float, float]:
    """Requests in a second, and µs of CPU for each."""
    op, block, depth = load.split(":")
    begun: list[float] = []

    def note_beginning() -> bool:
        """Looking the volume up and filling it are no part of the load."""
        if not begun:
            begun.append(cluster.cpu_s())
        return False

    report = wire_load.run_on_loop(
        wire_load.Options(
            f"127.0.0.1:{cluster.ports[0]}", "load", op, block=wire_load.parse_size(block), depth=int(depth),
            size=wire_load.parse_size(size), seconds=seconds, until=note_beginning,
        )
    )  # fmt: skip
    return report.per_second, (cluster.cpu_s() - begun[0]) / report.requests * 1e6


def main() -> int:
    """The program."""
    parser = argparse.ArgumentParser(description="compare source trees", epilog=f"loads: {' '.join(LOADS)}")
    parser.add_argument("trees", nargs="+", type=Path, help="checkouts; the first is what the others are compared with")
    parser.add_argument(
        "--load", action="append", help="OP:BLOCK:DEPTH, several times for several (default: all below)"
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.7, help="for each load and round")
    parser.add_argument("--size", default="64M", help="of the volume")
    parser.add_argument("--redundancy", default="3", help="copies, or strips as in 4:2")
    parser.add_argument("--sheep", type=int, help="more of them than copies or strips: some gateways have none")
    parser.add_argument("--sync", action="store_true", help="without -n: writes are flushed")
    parser.add_argument("--sheep-option", action="append", default=[], help="one more argument for every sheep")
    parser.add_argument("--first-sheep", type=Path, help="program for the first tree: that of another interpreter")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    sheep = options.sheep or sum(map(int, options.redundancy.split(":")))
    rows = []
    with ExitStack() as stack:
        clusters = [
            stack.enter_context(
                running(tree, options.redundancy, sheep, options.sheep_option, sync=options.sync, program=program)
            )
            for tree, program in zip_longest(options.trees, [options.first_sheep])
        ]
        for load in options.load or LOADS:
            rounds = [
                [measure(cluster, load, options.seconds, options.size) for cluster in clusters]
                for _ in range(options.rounds)
            ]
            for number, tree in enumerate(options.trees):
                rows.append(
                    Row(
                        load,
                        str(tree),
                        statistics.median(results[number][0] for results in rounds),
                        statistics.median(results[number][1] for results in rounds),
                        statistics.median(results[number][1] / results[0][1] for results in rounds),
                        statistics.median(results[number][0] / results[0][0] for results in rounds),
                    )
                )
                if not options.json:
                    row = rows[-1]
                    print(
                        f"{load:13} {row.per_second:9.0f} /s {row.faster:5.2f} {row.cpu_us:9.1f} us {row.ratio:6.3f} ",
                        tree,
                        flush=True,
                    )
    if options.json:
        print(json.dumps([asdict(row) for row in rows], indent=1))
    return 0


if __name__ == "__main__":
    sys.exit(main())
