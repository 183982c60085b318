"""Renews constraints.txt, which has one exact version of every library and tool for each supported Python.

The lock covers what the packages require, with their extras and build systems, and what tox.ini installs.
``python3 -m tools.ci --record`` then runs the environments that the new lock touches, among them ``newest`` and
``lowest``.
"""

from __future__ import annotations

import argparse
import configparser
import os
import subprocess
import sys
import tomllib

from tools import venv

HEADER = (
    "# The versions that ./demo, ./check, CI and the system packages install. 'python3 -m tools.lock' renews them.\n"
)
# Build systems ask for these while they run: hatchling for editable packages, and libraries that have no wheels.
IMPLIED = ("editables", "setuptools", "wheel")


def requirements() -> list[str]:
    """Everything that the checkout asks for directly, other than its own packages."""
    found = set(IMPLIED)
    others = (
        path for place in ("integrations", "examples") for path in venv.CHECKOUT.glob(f"{place}/*/pyproject.toml")
    )
    for package in (venv.CHECKOUT, *venv.packages(), *(path.parent for path in others)):
        definition = tomllib.loads((package / "pyproject.toml").read_text(encoding="utf-8"))
        project = definition["project"]
        found.update(definition["build-system"]["requires"], project.get("dependencies", ()))
        found.update(*project.get("optional-dependencies", {}).values())
    config = configparser.ConfigParser(interpolation=None)
    config.read(venv.CHECKOUT / "tox.ini")
    lists = [text for name, text in config["tools"].items() if name not in ("install", "library_tests")]
    lists += [section.get(key, "") for section in config.values() for key in ("requires", "deps")]
    found.update(line for text in lists for line in text.splitlines())
    return sorted(line for line in found if line and not line.startswith(("{", "sheepdog-")))


def main() -> int:
    """Returns the exit code. The lock is unchanged after a failure."""
    parser = argparse.ArgumentParser(prog="python3 -m tools.lock", description=__doc__)
    parser.add_argument("names", nargs="*", help="renew only these libraries")
    parser.add_argument("--keep", action="store_true", help="change only what new requirements make necessary")
    arguments = parser.parse_args()
    venv.prepare_process()
    renewed = [f"--upgrade-package={name}" for name in arguments.names] or ([] if arguments.keep else ["--upgrade"])
    oldest = ".".join(map(str, venv.PYTHON_MIN_OF_CORE))
    # uv prefers the versions that its output file already has.
    command = [str(venv.ensure_uv()), "-m", "uv", "pip", "compile", "-", "--quiet", "--no-config", "--universal"]
    command += ["--python-version", oldest, "--no-header", "--no-annotate", "--output-file", str(venv.LOCK), *renewed]
    environment = {**venv.UV_ENVIRONMENT, **os.environ}
    done = subprocess.run(command, input="\n".join(requirements()), text=True, env=environment, check=False)
    if done.returncode == 0:
        venv.LOCK.write_text(HEADER + venv.LOCK.read_text(encoding="utf-8"), encoding="utf-8")
        print(f"{venv.LOCK.name} is up to date; commit it after: python3 -m tools.ci --record")
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
