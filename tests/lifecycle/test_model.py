"""All volume features together, against a model that knows every byte (``machine``).

    SHEEPDOG_SOAK_SEED=7 ./check --soak 5 tests/lifecycle

repeats the actions of a long run. The threads of a command reach its steps in an unpredictable order, so a finding that
depends on an interruption may need several runs.
"""

import itertools
import os
import random
import time
from collections import Counter

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from .machine import Finding, Lifecycle

MINUTES = float(os.environ.get("SHEEPDOG_SOAK_MINUTES", "30"))
SEED = int(os.environ.get("SHEEPDOG_SOAK_SEED", "0")) or random.SystemRandom().randrange(1, 1 << 31)

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
def run(sites, launcher, clock, tmp_path):
    """Runs so many examples from a seed, and returns how often each long command has succeeded and failed."""
    words = ["vdi", "schedule", "v*", "--every", "hour", "--last", "2"]
    assert launcher.start(sites[0].address, words, clock_s=-1e9).finish().code == 0
    shared = {"sites": sites, "launcher": launcher, "clock": clock, "base": tmp_path, "counts": Counter()}
    machine = type("Machine", (Lifecycle,), shared | {"examples": itertools.count()})

    def run(number, examples, steps):
        machine.seed = number
        how = settings(
            max_examples=examples,
            stateful_step_count=steps,
            deadline=None,
            database=None,
            phases=[Phase.generate],  # shrinking would repeat every step on the real clusters
            suppress_health_check=list(HealthCheck),
        )
        try:
            run_state_machine_as_test(seed(number)(machine), settings=how)
        except Finding as finding:
            raise finding.__cause__ from None
        return machine.counts

    return run


@pytest.mark.timeout(900)
def test_a_few_examples(run):
    """Every backup and mirror state that is reported restores to exactly the model's bytes and size."""
    counts = run(1, examples=2, steps=8)
    print(counts)

    assert counts["backup run", "ok"] and counts["vdi mirror", "ok"], counts


@pytest.mark.soak
@pytest.mark.timeout(MINUTES * 60 + 900)
def test_for_long(run, capsys):
    """The same, on fresh seeds for as many minutes as asked."""
    end = time.monotonic() + 60 * MINUTES
    for number in itertools.count(SEED):
        with capsys.disabled():
            print(f"\nlifecycle model: seed {number}", flush=True)
        counts = run(number, examples=4, steps=25)
        if time.monotonic() > end:
            break
    with capsys.disabled():
        print(dict(sorted(counts.items())))
