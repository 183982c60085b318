"""Runs plans in an interpreter of their own.

That interpreter always has the same hashes and the same imports, so nothing about the caller changes what a seed does.
"""

import os
import pickle
import signal
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from .plan import Plan

ENVIRONMENT = {"PYTHONHASHSEED": "0", "SHEEPDOG_CERTIFICATE": ""}  # and no certificate of this machine
CHECKOUT = Path(__file__).parents[3]


@dataclass
class Outcome:
    """
    :param failure: the first line says what went wrong. Empty if the run has passed.
    :param digest: of everything that was logged, with its time.
    :param reached: as ``Probes.reached``, for the plan's ``probed`` files.
    """

    plan: Plan
    failure: str = ""
    history: list[str] = field(default_factory=list)
    lines: list[str] = field(default_factory=list)
    marks: Counter = field(default_factory=Counter)
    digest: str = ""
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    reached: bytes = b""

    def report(self):
        """What a developer needs to look into a failure."""
        seed, drawn = self.plan.seed, vars(Plan.draw(self.plan.seed))
        fixed = {name: value for name, value in vars(self.plan).items() if value != drawn[name] and name != "probed"}
        command = f"python -m tests.simulation.hunt --seeds {seed} --log" + (f' --plan "{fixed}"' if fixed else "")
        return "\n".join([self.failure, str(self.plan), *self.history, f"Repeat it, with all logs: {command}"])


class Runner:
    """Runs one plan at a time. ``fileno`` is readable when the outcome is there."""

    def __init__(self):
        self._worker = subprocess.Popen(
            [sys.executable, "-m", "tests.simulation.product.worker"], cwd=CHECKOUT, process_group=0,
            env=os.environ | ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self._worker:
            os.killpg(self._worker.pid, signal.SIGKILL)

    def fileno(self):
        return self._worker.stdout.fileno()

    def start(self, plan):
        pickle.dump(plan, self._worker.stdin)
        self._worker.stdin.flush()

    def outcome(self):
        return pickle.load(self._worker.stdout)

    def run(self, plan):
        self.start(plan)
        return self.outcome()
