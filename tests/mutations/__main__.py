"""Draws mutations of the product, and exits with 1 if the tests and the simulation miss one that is not explained.

python -m tests.mutations                    # continues where it has stopped
python -m tests.mutations --again            # the survivors once more, after you have added tests
"""

import argparse
import hashlib
import json
import pickle
import sys
import tomllib
from collections import Counter
from pathlib import Path

from ..simulation.product.plan import Plan
from ..simulation.product.runner import Runner
from .drawing import mutations_of
from .editing import CHECKOUT
from .probes import Probes, union
from .subjects import SOURCES, TESTS
from .units import with_units

SEEDS = range(40)  # of these, each mutation gets those that reach its line
ALL_TESTS_S = 300  # for a mutation that would otherwise fail the run
EXPLAINED = tomllib.loads(Path(__file__).with_name("explained.toml").read_text())


def parse(words):
    parser = argparse.ArgumentParser(prog="python -m tests.mutations", description=__doc__.partition("\n")[0])
    parser.add_argument("--count", metavar="N", type=int, default=100, help="draw so many mutations")
    parser.add_argument("--draw", metavar="TEXT", default="0", help="another text draws other mutations")
    parser.add_argument("--seeds", metavar="N", type=int, default=6, help="run so many seeds on each")
    parser.add_argument("--seconds", metavar="N", type=float, default=8, help="the CPU time of the tests for each")
    parser.add_argument("--again", action="store_true", help="repeat the mutations that have survived")
    parser.add_argument("--directory", type=Path, default=CHECKOUT / "build/mutations", help="keep the results there")
    return parser.parse_args(words)


class Campaign:
    def __init__(self, options, units, runner):
        self._options, self._units, self._runner = options, units, runner
        self._probes = Probes(SOURCES)
        self._directory = options.directory / _digest(*SOURCES)  # other code has other results
        self._directory.mkdir(parents=True, exist_ok=True)
        self._tests = {}
        for path in TESTS:
            self._tests |= self._kept(_digest(path), lambda path=path: units.survey(path, self._probes))
        self._seeds = {seed: self._kept(f"seed-{seed}", lambda seed=seed: self._survey(seed)) for seed in SEEDS}

    def _kept(self, name, compute):
        if not (path := self._directory / f"{name}.pickle").exists():
            path.write_bytes(pickle.dumps(compute()))
        return pickle.loads(path.read_bytes())

    def _survey(self, seed):
        outcome = self._runner.run(Plan.draw(seed, probed=SOURCES))
        assert not outcome.failure, outcome.report()
        return outcome.cpu_s, outcome.reached

    def _probe_of(self, mutation):
        return self._probes.before.get((mutation.path, *mutation.statement))

    def draw(self):
        """Only from the lines that some test or seed runs."""
        reached = union(reached for _, reached in (*self._tests.values(), *self._seeds.values()))
        possible = [one for path in SOURCES for one in mutations_of(path) if self._probe_of(one) is not None]
        running = [one for one in possible if reached[self._probe_of(one)]]
        print(f"{len(possible)} mutations are possible, {len(running)} of them in lines that run", flush=True)
        return sorted(running, key=lambda one: one.rank(self._options.draw))[: self._options.count]

    def _reaching(self, surveyed, mutation):
        """The quickest first."""
        probe = self._probe_of(mutation)
        return sorted((seconds, name) for name, (seconds, reached) in surveyed.items() if reached[probe])

    def _by_tests(self, mutation, limit_s):
        """Each file gets its turn, so that many quick tests of one do not take all the time."""
        turns, ranked, chosen, left_s = Counter(), [], [], limit_s
        for seconds, name in self._reaching(self._tests, mutation):
            turns[path := name.partition("::")[0]] += seconds
            ranked.append((turns[path], seconds, name))
        for _, seconds, name in sorted(ranked):
            if left_s > 0:
                chosen.append(name)
                left_s -= seconds
        return chosen and self._units.first_failure(mutation, chosen, 3 * (limit_s - left_s) + 10)

    def _by_seeds(self, mutation):
        """Two of each cluster at most, of which one has a sequence of faults."""
        groups = {}
        for _, seed in self._reaching(self._seeds, mutation):
            groups.setdefault((seed // 4, seed % 2), seed)
        clusters = list(dict.fromkeys(cluster for cluster, _ in groups))
        for seed in sorted(groups.values(), key=lambda seed: clusters.index(seed // 4))[: self._options.seeds]:
            if failure := self._runner.run(Plan.draw(seed, mutation=mutation)).failure:
                return f"seed {seed}: {failure.splitlines()[0]}"
        return ""

    def run(self):
        """Returns, by the name of each mutation, what has caught it."""
        path = self._directory / "results.json"
        known, results = json.loads(path.read_text()) if path.exists() else {}, {}
        for mutation in self.draw():
            name = mutation.name
            if name not in known or (self._options.again and not known[name] and name not in EXPLAINED):
                known[name] = self._by_tests(mutation, self._options.seconds) or self._by_seeds(mutation)
                if not known[name] and name not in EXPLAINED:
                    known[name] = self._by_tests(mutation, ALL_TESTS_S)
                path.write_text(json.dumps(known, indent=1))
            results[name] = known[name]
            verdict = known[name] or (f"survives: {EXPLAINED[name]}" if name in EXPLAINED else "SURVIVES")
            print(f"{name} (line {mutation.place[1]})\n    {verdict[:200]}", flush=True)
        return results


def _digest(*paths):
    return hashlib.sha256(b"".join((CHECKOUT / path).read_bytes() for path in paths)).hexdigest()[:16]


def main(words):
    options, results = parse(words), {}
    with Runner() as runner:
        with_units(TESTS, lambda units: results.update(Campaign(options, units, runner).run()))
    by_seeds = sum(one.startswith("seed ") for one in results.values())
    survivors = [name for name, failure in results.items() if not failure]
    unexplained = set(survivors) - EXPLAINED.keys()
    print(
        f"{len(results)} mutations: the tests catch {len(results) - by_seeds - len(survivors)}, and the seeds "
        f"{by_seeds} more; {len(survivors)} survive, {len(unexplained)} of them without an explanation"
    )
    return 1 if unexplained or not results else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
