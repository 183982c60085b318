"""Installs the packages as users do, without the checkout's own environment."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tools.venv import pip_environment

CHECKOUT = Path(__file__).resolve().parents[2]
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
ENVIRONMENT.update(pip_environment())


def run(*words: str | Path, cwd: Path) -> str:
    """The output of a command that must succeed."""
    done = subprocess.run(words, cwd=cwd, env=ENVIRONMENT, check=False, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, f"{' '.join(map(str, words))}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def copy_checkout(copy: Path) -> Path:
    """A repository whose last commit is what the checkout holds now."""
    names = run("git", "ls-files", "-co", "--exclude-standard", "-z", cwd=CHECKOUT)
    for name in filter(None, names.split("\0")):
        if (CHECKOUT / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(CHECKOUT / name, copy / name)
    run("git", "init", "-q", cwd=copy)
    run("git", "add", "-A", cwd=copy)
    run("git", "-c", "user.name=test", "-c", "user.email=test@localhost", "commit", "-q", "-m", "all", cwd=copy)
    return copy


class Installation:
    """An empty environment and what is installed there."""

    def __init__(self, venv: Path) -> None:
        run(sys.executable, "-m", "venv", venv, cwd=venv.parent)
        self.programs = venv / "bin"
        self.python = self.programs / "python"

    def pip(self, *words: str | Path, cwd: Path) -> str:
        return run(self.python, "-m", "pip", "--disable-pip-version-check", *words, cwd=cwd)

    def build_wheels(self, folder: str, *projects: str, cwd: Path) -> None:
        """Uses the build system of this environment, for which pip refuses build constraints."""
        build = ("wheel", "--quiet", "--no-deps", "--no-build-isolation", "--wheel-dir", folder)
        run("env", "-u", "PIP_BUILD_CONSTRAINT", self.python, "-m", "pip", *build, *projects, cwd=cwd)

    def install_wheels(self, repository: Path) -> None:
        """Everything, from a folder of wheels."""
        found = [*repository.glob("c*/pyproject.toml"), *repository.glob("plugins/*/pyproject.toml")]
        parts = [f"./{path.parent.relative_to(repository)}" for path in found]
        self.pip("install", "--quiet", "hatchling", cwd=repository)  # once, and not in an environment for each part
        self.build_wheels("wheels", *parts, cwd=repository)
        self.pip("install", "--quiet", "--find-links", "wheels", "sheepdog-cli[all]", cwd=repository)

    def check(self) -> None:
        """What the packages ask for is there, and both programs and every plugin are found."""
        from sheepdog import __version__

        place = self.programs.parent
        assert "No broken requirements" in self.pip("check", cwd=place)
        assert __version__ in run(self.programs / "sheep", "--version", cwd=place).splitlines()[0]
        assert __version__ in run(self.programs / "dog", "--version", cwd=place)
        plugins = [line.split() for line in run(self.programs / "dog", "plugin", "list", cwd=place).splitlines()[1:]]
        assert {words[-1] for words in plugins} == {"ok"}
        assert {words[1] for words in plugins} >= {
            "local",
            "raft",
            "zookeeper",
            "etcd",
            "corosync",
            "plain",
            "tree",
            "ec",
            "nbd",
        }
