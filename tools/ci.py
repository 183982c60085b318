"""Runs as many of the slow tox environments as fit into the time that CI has left after ``./check``.

The environments that the change touches come first. Within both groups the order starts at another environment for
each commit, so that all of them run over a series of commits. An environment starts only if its declared minutes still
fit. tox.ini declares the minutes and the paths.

The change is what lies between HEAD and the commit in CI_BASE, or else between HEAD and origin/main. Where neither
names an earlier commit, the change is unknown, and every environment counts as touched.
"""

from __future__ import annotations

import argparse
import configparser
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch

from tools import venv

BUDGET_MINUTES = 45  # of the whole run; the limit is 60, and the difference is for a slow machine
TOUCHING_ALL = ("tox.ini", "tools/venv.py", "pyproject.toml")


@dataclass(frozen=True)
class Environment:
    name: str
    minutes: int
    touched_by: tuple[str, ...]


def slow_environments() -> list[Environment]:
    """The environments with the label ``slow``, in the order of tox.ini."""
    config = configparser.ConfigParser(interpolation=None)
    config.read(venv.CHECKOUT / "tox.ini")
    return [
        Environment(name.removeprefix("testenv:"), int(section["minutes"]), tuple(section["touched_by"].split()))
        for name, section in config.items()
        if "slow" in section.get("labels", "").split(", ")
    ]


def in_order(environments: Sequence[Environment], changed: Sequence[str] | None, turn: int) -> list[Environment]:
    """The environments in the order in which they get time. ``changed`` is ``None`` if the change is unknown."""

    def touched(environment: Environment) -> bool:
        patterns = (*TOUCHING_ALL, *environment.touched_by)
        return changed is None or any(fnmatch(path, pattern) for path in changed for pattern in patterns)

    def rotated(group: list[Environment]) -> list[Environment]:
        first = turn % len(group) if group else 0
        return group[first:] + group[:first]

    first = [environment for environment in environments if touched(environment)]
    return rotated(first) + rotated([environment for environment in environments if environment not in first])


def run_within_budget(
    environments: Sequence[Environment], run: Callable[[Environment], bool], used_minutes: Callable[[], float]
) -> dict[str, str]:
    """Runs each environment once if it fits; returns ``passed``, ``FAILED`` or ``left out`` for each name."""
    outcomes = {}
    for environment in environments:
        if used_minutes() + environment.minutes > BUDGET_MINUTES:
            outcomes[environment.name] = "left out"
        else:
            outcomes[environment.name] = "passed" if run(environment) else "FAILED"
    return outcomes


def _git(*words: str) -> str:
    """The output of git, or nothing if it fails."""
    done = subprocess.run(["git", *words], cwd=venv.CHECKOUT, capture_output=True, text=True, check=False)
    return done.stdout.strip() if done.returncode == 0 else ""


def main() -> int:
    """Returns 1 if an environment failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--used-seconds", type=int, default=0, help="the time that CI has used before this program")
    began = time.monotonic() - parser.parse_args().used_seconds
    venv.prepare_process()
    base = os.environ.get("CI_BASE") or "origin/main"
    changed = _git("diff", "--name-only", "--no-renames", f"{base}...HEAD").splitlines() or None
    turn = int(_git("rev-list", "--count", "HEAD") or 0)
    outcomes = run_within_budget(
        in_order(slow_environments(), changed, turn),
        lambda environment: venv.tox("run", "-e", environment.name) == 0,
        lambda: (time.monotonic() - began) / 60,
    )
    print(f"\nSlow environments, after {(time.monotonic() - began) / 60:.0f} minutes in all:")
    for name, outcome in outcomes.items():
        print(f"  {name}: {outcome}")
    return int("FAILED" in outcomes.values())


if __name__ == "__main__":
    sys.exit(main())
