"""How the cost of things grows with how much there is: objects, snapshots, volumes, sheep, connections.

Each row is measured at 1, 10 and 100 times its usual size on real sheep of this machine, and the growth between the
last two sizes gets a word: *flat*, *linear* or *quadratic*. ``--row`` chooses, ``--times`` takes other sizes. ::

    python benchmarks/scale.py --row sheep --row volumes
    python benchmarks/scale.py --times 1,10
    python benchmarks/scale.py --count

``--count`` counts calls and bytes in a simulated cluster instead, which gives the same figures each time and anywhere.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from sheepdog.errors import SheepdogError  # noqa: E402  # found by the line above when this is run as a script
from sheepdog.testing.processes.cluster import ClusterFailure  # noqa: E402  # as above

FLAT, LINEAR = 0.3, 1.3  # exponents of growth up to which it is called so
NOISE = {"s": 0.005, "MiB": 4.0, "% of a core": 1.0}  # what lies below is not told from nothing


@dataclass(frozen=True)
class Row:
    """Something that grows."""

    name: str
    what: str
    usual: int
    help: str
    largest: int = 1 << 30  # more than that is not for one machine
    counted: int = 5  # the usual size with --count, where a cluster has one core in all


ROWS = (
    Row("objects", "objects on each sheep", 300, "a returning sheep; each epoch", counted=20),
    Row("snapshots", "snapshots of one volume", 5, "creating one more; recovery after a death"),
    Row("volumes", "volumes, and as many deleted ones", 10, "a restart; dog vdi list, of all and of one"),
    Row("sheep", "sheep", 3, "idle CPU; one leaves; one joins", largest=30),
    Row("connections", "closed NBD connections", 10, "memory that the sheep keeps"),
    Row("copy_on_write", "MiB in an object", 1, "the first write after a snapshot", largest=64),
)


@dataclass
class Series:
    """One figure of a row at all its sizes. Its unit stands behind the last comma of ``what``."""

    row: str
    what: str
    sizes: list[int] = field(default_factory=list)
    values: list[float] = field(default_factory=list)

    @property
    def exponent(self) -> float | None:
        """Between the last two sizes the value grew with this power of the size; ``None``: nothing to compare."""
        if len(self.sizes) < 2:
            return None
        noise = NOISE.get(self.what.rpartition(", ")[2], 1.0)
        before, last = (max(value, noise) for value in self.values[-2:])
        return math.log(last / before) / math.log(self.sizes[-1] / self.sizes[-2])

    @property
    def growth(self) -> str:
        """In a word."""
        if self.exponent is None:
            return "-"
        return "flat" if self.exponent < FLAT else "linear" if self.exponent < LINEAR else "quadratic"


def sizes(usual: int, times: Sequence[int], largest: int) -> list[int]:
    """From small to large, without those that are too large; the largest possible one instead."""
    return sorted({min(usual * factor, largest) for factor in times})


def measure(row: Row, sizes: Sequence[int], figures: Callable[[int], dict[str, float]]) -> list[Series]:
    """All figures of the row; each size is reported on the error output when it has been measured."""
    series: dict[str, Series] = {}
    for size in sizes:
        begin = time.perf_counter()
        for what, value in figures(size).items():
            one = series.setdefault(what, Series(row.name, what))
            one.sizes.append(size)
            one.values.append(value)
        print(f"{row.name}: {size} {row.what}, {time.perf_counter() - begin:.0f} s", file=sys.stderr, flush=True)
    return list(series.values())


def show(series: Sequence[Series]) -> None:
    """A table for each row."""
    row = ""
    for one in series:
        if one.row != row:
            row = one.row
            what = next((known.what for known in ROWS if known.name == row), row)
            print(f"\n{what:58}" + "".join(f"{size:>10}" for size in one.sizes))
        print(f"  {one.what:56}" + "".join(f"{value:>10.4g}" for value in one.values) + f"  {one.growth}")


def factors(text: str) -> list[int]:
    """Of ``--times``."""
    try:
        found = [int(word) for word in text.split(",")]
    except ValueError:
        found = []
    if not found or min(found) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is no list of numbers from 1 on, such as 1,10,100")
    return found


def main(arguments: list[str] | None = None) -> int:
    rows = "\n".join(f"  {row.name:14} {row.what} (usually {row.usual}): {row.help}" for row in ROWS)
    parser = argparse.ArgumentParser(
        description="how costs grow with how much there is, on real sheep of this machine",
        epilog=f"rows:\n{rows}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--row", choices=[row.name for row in ROWS], action="append", help="only this (default: all)")
    parser.add_argument(
        "--times", type=factors, default=[1, 10, 100], metavar="N,...", help="the usual size (default: 1,10,100)"
    )
    parser.add_argument("--count", action="store_true", help="calls and bytes in a simulated cluster, not time")
    parser.add_argument("--json", action="store_true", help="all figures, for programs")
    chosen = parser.parse_args(arguments)
    if chosen.count:
        from benchmarks import scale_counts as source
    else:
        from benchmarks import scale_rows as source  # type: ignore[no-redef]  # both have a function for each row
    found: list[Series] = []
    for row in ROWS:
        figures = getattr(source, row.name, None)
        if figures is not None and (not chosen.row or row.name in chosen.row):
            try:
                usual = row.counted if chosen.count else row.usual
                found += measure(row, sizes(usual, chosen.times, row.largest), figures)
            except (SheepdogError, ClusterFailure, OSError) as error:
                print(f"{row.name} cannot be measured: {error}", file=sys.stderr)
                return 1
    if chosen.json:
        print(json.dumps([{**asdict(one), "exponent": one.exponent, "growth": one.growth} for one in found]))
    else:
        show(found)
    return 0


if __name__ == "__main__":
    sys.exit(main())
