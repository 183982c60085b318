"""Runs many seeds of the simulation in ``product``, and exits with 1 if any of them fails.

python -m tests.simulation.hunt --minutes 10 --jobs 2     # seeds from the id of HEAD
python -m tests.simulation.hunt --seeds 7 --log           # one seed, with the logs of all nodes
"""

import argparse
import ast
import hashlib
import itertools
import select
import sys
import textwrap
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

from ..commit import head
from ..mutations.probes import Probes, files_of, union
from ..mutations.subjects import BRANCHES
from .product.marks import RARE_SEEDS, too_rare
from .product.plan import SEEDS_PER_CLUSTER, Plan
from .product.runner import Runner


def seed_range(text):
    first, _, last = text.partition("-")
    if not (seeds := range(int(first), int(last or first) + 1)):
        raise ValueError(text)
    return seeds


def parse(words):
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.hunt", description=__doc__.partition("\n")[0])
    parser.add_argument("--minutes", type=float, help="start no seed after this time")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--commit", metavar="ID", help="derive the seeds from this text (default: the id of HEAD)")
    source.add_argument("--seeds", metavar="A[-B]", type=seed_range, help="run these seeds")
    parser.add_argument("--jobs", metavar="N", type=int, default=1, help="run so many seeds at once")
    parser.add_argument("--plan", type=ast.literal_eval, default={}, help="fields of the plan, as a Python dictionary")
    parser.add_argument("--log", action="store_true", help="print all requests and the logs of all nodes")
    parser.add_argument("--keep", metavar="DIRECTORY", type=Path, help="write the logs of each failed seed there")
    parser.add_argument("--branches", action="store_true", help="list the branches of the product that no seed takes")
    options = parser.parse_args(words)
    if options.branches:
        options.plan["probed"] = files_of(BRANCHES)
    if options.minutes is None and options.seeds is None:
        parser.error("give --minutes or --seeds")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.seeds is None:
        commit = options.commit or head() or parser.error("this is no Git checkout; give --commit or --seeds")
        options.seeds = itertools.count(int(hashlib.sha256(commit.encode()).hexdigest()[:8], 16) * 10_000)
    return options


def outcomes(options, deadline_s):
    """Seeds that share a cluster go to the same runner."""
    groups = (seeds for _, seeds in itertools.groupby(options.seeds, lambda seed: seed // SEEDS_PER_CLUSTER))
    busy, queues = [], {}
    with ExitStack() as stack:
        idle = [stack.enter_context(Runner()) for _ in range(options.jobs)]
        while True:
            while idle and time.monotonic() < deadline_s:
                runner = idle.pop()
                queues[runner] = queues.get(runner) or list(next(groups, ()))
                if queues[runner]:
                    runner.start(Plan.draw(queues[runner].pop(0), **options.plan))
                    busy.append(runner)
            if not busy:
                return
            for runner in select.select(busy, [], [])[0]:
                busy.remove(runner)
                idle.append(runner)
                yield runner.outcome()


def show(outcome, options):
    if options.log:
        print(*outcome.lines, sep="\n")
    costs = f"{outcome.virtual_s:.0f} virtual s, {outcome.cpu_s:.1f} s of CPU, trace {outcome.digest}"
    print(f"seed {outcome.plan.seed}: {'FAILED' if outcome.failure else 'passed'} ({costs})", flush=True)
    if outcome.failure:
        print(textwrap.indent(outcome.report(), "    "), flush=True)
        if options.keep:
            options.keep.mkdir(parents=True, exist_ok=True)
            (options.keep / f"{outcome.plan.seed}.log").write_text("\n".join([*outcome.lines, outcome.report()]))


def main(words):
    options, began_s = parse(words), time.monotonic()
    deadline_s = float("inf") if options.minutes is None else began_s + 60 * options.minutes
    count, failed, seen, reached = 0, [], Counter(), []
    probes = Probes(options.plan.get("probed", ()))  # now, because the files may change during a long hunt
    with suppress(KeyboardInterrupt):
        for outcome in outcomes(options, deadline_s):
            show(outcome, options)
            count += 1
            reached += [outcome.reached] * bool(outcome.reached)
            failed += [outcome.plan.seed] * bool(outcome.failure)
            seen.update({*(f"shape {feature}" for feature in outcome.plan.features), *outcome.marks})
    print("Seeds with each shape, fault, command and mark:")
    for name in sorted(seen, key=lambda name: (not name.startswith(("shape", "fault", "command")), name)):
        print(f"{seen[name]:6} {name}")
    if count >= RARE_SEEDS and (rare := too_rare(seen, count)):
        print(f"In fewer than one seed of {RARE_SEEDS}: {', '.join(rare)}")
    if reached:
        print(*probes.report(union(reached)), sep="\n")
    rate = 60 * count / (time.monotonic() - began_s)
    print(f"{count} seeds, {rate:.1f} a minute; {len(failed)} failed", *failed)
    return 1 if failed or not count else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
