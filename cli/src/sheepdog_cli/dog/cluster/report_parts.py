"""The parts of a bug report. Each is collected on its own, so that one failure costs only that part."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from importlib.metadata import distributions
from typing import Any

from sheepdog_cli.devices import SYSTEMD_RUNS
from sheepdog_cli.dog.cluster.ask_members import ask_awaited, ask_members
from sheepdog_cli.dog.overview import version
from sheepdog_cli.dog.session import Quit, Session
from sheepdog_cli.places import store_path
from sheepdog_cli.reach import with_timeout

LOG_BYTES_MAX = 4 << 20  # of the end of each log
JOURNAL_LINES = 2000
COMMANDS = (
    "cluster health",
    "cluster info",
    "cluster driver",
    "cluster df",
    "cluster jobs",
    "node list",
    "node states",
    "node md info --all --drives",
)

Parts = dict[str, Callable[[], str]]  # by the name of the file in the archive


class Missing(Exception):
    """A part cannot be collected. The message says why."""


def as_json(document: object) -> str:
    return json.dumps(document, indent=2, ensure_ascii=False, default=str) + "\n"


def of_host(directories: Iterable[str], timeout_s: float) -> Parts:
    """The parts that need no sheep."""
    parts: Parts = {"versions.txt": _versions, "plugins.txt": partial(_output, _dog("plugin list"), timeout_s)}
    for directory in directories:
        place = f"logs{os.path.abspath(directory)}".rstrip("/")
        parts[f"{place}/sheep.log"] = partial(_log_tail, os.path.join(directory, "sheep.log"))
        if os.path.exists(audit := os.path.join(directory, "audit.log")):
            parts[f"{place}/audit.log"] = partial(_log_tail, audit)
    if os.path.isdir(SYSTEMD_RUNS):
        unit = "--unit=sheepdog*" if os.geteuid() == 0 else "--user-unit=sheepdog*"
        journal = ("journalctl", unit, f"--lines={JOURNAL_LINES}", "--output=short-iso", "--no-pager")
        parts["logs/journal.txt"] = partial(_output, journal, timeout_s)
    return parts


def of_cluster(session: Session, timeout_s: float) -> Parts:
    """The parts that the contacted sheep and the other members provide."""
    target = ["-a", session.host, "-p", str(session.port)]
    if session.certificate is not None:
        target += ["--certificate", session.certificate]
    parts: Parts = {"members.json": partial(_members, session, timeout_s)}
    for command in COMMANDS:
        parts[f"dog/{'-'.join(command.split()[:2])}.txt"] = partial(_output, [*_dog(command), *target], timeout_s)
    return parts


def log_directories(beside: str, settings: dict[str, Any]) -> list[str]:  # Any: whatever a TOML file can hold
    """Where the sheep of this configuration log. It also understands a configuration that a sheep would refuse."""
    bases, log = settings.get("directory", store_path()), settings.get("log", "")
    named = [log.get("dir")] if isinstance(log, dict) else re.findall(r"(?:^|,)\s*dir=([^,]+)", str(log))
    paths = [*(bases if isinstance(bases, list) else [bases]), *named]
    return [os.path.join(beside, path) for path in paths if isinstance(path, str) and "\0" not in path]


def _versions() -> str:
    libraries = sorted({f"{found.name} {found.version}" for found in distributions()}, key=str.lower)
    try:
        system = platform.freedesktop_os_release()["PRETTY_NAME"]
    except OSError:
        system = "unknown distribution"
    return "\n".join([version(), f"Python {sys.version}", system, platform.platform(), "", *libraries, ""])


def _log_tail(path: str) -> str:
    try:
        with open(path, "rb") as file:
            if (size := os.fstat(file.fileno()).st_size) > LOG_BYTES_MAX:
                file.seek(size - LOG_BYTES_MAX)
                file.readline(LOG_BYTES_MAX)  # the rest of a secret in a cut line would not be recognised
            return file.read(LOG_BYTES_MAX).decode(errors="backslashreplace")
    except OSError as error:
        raise Missing(f"cannot read {path}: {error.strerror}") from None


def _dog(command: str) -> list[str]:
    return [sys.executable, "-P", "-m", "sheepdog_cli.dog", *command.split()]


def _output(command: Sequence[str], timeout_s: float) -> str:
    """What a program prints, also if it fails. Commands of dog run as programs because they may wait for ever."""
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Missing(f"the command did not finish within {timeout_s:g} s") from None
    except OSError as error:
        raise Missing(f"cannot run {command[0]}: {error.strerror}") from None
    ending = f"(exit code {done.returncode})\n" if done.returncode else ""
    return done.stdout.decode(errors="backslashreplace") + ending


def _members(session: Session, timeout_s: float) -> str:
    """The health report of each member. Unlike 'dog cluster health', this reads no object, so it cannot hang on one."""

    with closing(Session(session.host, session.port, with_timeout(session.connect, timeout_s))) as impatient:
        try:
            impatient.load_nodes()
        except Quit:
            raise Missing(f"the sheep at {session.address} does not answer; try another host with -a") from None
        members = ask_awaited(impatient, ask_members(impatient))
    return as_json({one.name: one.health or {"silent": one.why or "it does not answer"} for one in members})
