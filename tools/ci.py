"""Runs the tox environments with the label ``ci``, which follow ``./check`` in CI.

An environment without ``touched_by`` always runs. One with it, a backend, a platform or a package, runs unless
.ci/passed has the digest of its definition and of those paths. The digest depends on content alone, so it survives a
rebase and a shallow clone. No environment is left out for lack of time.
"""

from __future__ import annotations

import argparse
import configparser
import hashlib
import subprocess
import sys
import time
from collections.abc import Mapping
from fnmatch import fnmatch

from tools import venv

PASSED = ".ci/passed"
TOUCHING_ALL = ("tools/venv.py", venv.LOCK.name)


def environments(text: str) -> dict[str, Mapping[str, str]]:
    """The sections of that tox.ini with the label ``ci``, by the name of their environment."""
    config = configparser.ConfigParser(interpolation=None)
    config.read_string(text)
    return {
        name.removeprefix("testenv:"): dict(section)
        for name, section in config.items()
        if "ci" in section.get("labels", "").split(", ")
    }


def digest(section: Mapping[str, str]) -> str | None:
    """The digest of an environment's definition and of the tracked files that touch it; ``None`` if it always runs."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=venv.CHECKOUT, capture_output=True, text=True, check=False)
    if "touched_by" not in section or listed.returncode != 0:
        return None
    patterns = (*TOUCHING_ALL, *section["touched_by"].split())
    files = [
        (name, hashlib.sha256((venv.CHECKOUT / name).read_bytes()).hexdigest())
        for name in sorted(listed.stdout.split("\0"))
        if any(fnmatch(name, pattern) for pattern in patterns) and (venv.CHECKOUT / name).is_file()
    ]
    return hashlib.sha256(repr((sorted(section.items()), files)).encode()).hexdigest()[:32]


def main() -> int:
    """Returns 1 if an environment failed."""
    parser = argparse.ArgumentParser(prog="python -m tools.ci", description=__doc__)
    parser.add_argument("--record", action="store_true", help=f"run only the touched environments, and update {PASSED}")
    record, file = parser.parse_args().record, venv.CHECKOUT / PASSED
    venv.prepare_process()
    passed = dict(line.split() for line in file.read_text().splitlines()) if file.exists() else {}
    outcomes = {}
    for name, section in environments((venv.CHECKOUT / "tox.ini").read_text()).items():
        current = digest(section)
        if current is not None and current == passed.get(name):
            outcomes[name] = "not touched since it passed"
        elif "touched_by" in section or not record:
            began = time.monotonic()
            failed = venv.tox("run", "-e", name) != 0
            outcomes[name] = f"{'FAILED' if failed else 'passed'} in {(time.monotonic() - began) / 60:.1f} minutes"
            if record and current is not None and not failed:
                passed[name] = current
                file.write_text("".join(f"{one} {known}\n" for one, known in sorted(passed.items())))
    print("\nEnvironments after ./check:", *(f"  {name}: {outcome}" for name, outcome in outcomes.items()), sep="\n")
    return int(any(outcome.startswith("FAILED") for outcome in outcomes.values()))


if __name__ == "__main__":
    sys.exit(main())
