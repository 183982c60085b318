"""The systemd unit that starts a sheep from its configuration file.

``python3 -m sheepdog_cli.service`` prints it for the ``sheep`` that is installed with this Python.
"""

from __future__ import annotations

import os
import sys
from importlib.resources import files
from shutil import which

from sheepdog_cli import config_file
from sheepdog_cli.sheep_arguments import Arguments, Refused

CONFIG = "/etc/sheepdog/sheep.toml"
# The manager of a user knows none of these targets, and may not protect its processes from the kernel.
SYSTEM_ONLY = ("Wants=", "After=", "OOMScoreAdjust=")


def unit_text(program: str, config: str, *, user: bool) -> str:
    """The unit file. It waits for the mounts of the directories that the configuration names at this moment.

    :param program: absolute path of ``sheep``.
    :param config: absolute path of its configuration file.
    :param user: for the service manager of a user (``systemctl --user``), not for that of the system.
    :raises ValueError: a path is not absolute: systemd starts services in no directory of yours.
    """
    for path in (program, config):
        if not os.path.isabs(path):
            raise ValueError(f"a unit file needs absolute paths, and {path!r} is none")
    text = files("sheepdog_cli").joinpath("data/sheepdog.service").read_text(encoding="utf-8")
    if user:
        text = "".join(line for line in text.splitlines(keepends=True) if not line.startswith(SYSTEM_ONLY))
    text = text.replace("@TARGET@", "default.target" if user else "multi-user.target")
    text = text.replace("@PROGRAM@", _quoted(program)).replace("@CONFIG@", _quoted(config).replace("$", "$$"))
    return text.replace("@MOUNTS@\n", "".join(f"RequiresMountsFor={_quoted(path)}\n" for path in _directories(config)))


def _directories(config: str) -> list[str]:
    """The directories in which the configured sheep store data; none if the file is missing or wrong."""
    arguments = Arguments()
    arguments.default_paths = list[str]()
    try:
        config_file.apply(config, arguments)
    except Refused:
        return []
    paths = [path for of_one_sheep in arguments.default_paths for path in of_one_sheep.split(",")]
    if arguments.journal is not None and arguments.journal.directory is not None:
        paths.append(arguments.journal.directory)
    return list(dict.fromkeys(os.path.realpath(path) for path in paths))


def _quoted(path: str) -> str:
    """One word of a command line of systemd."""
    text = path.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return text if text == path and not set(text) & set(" \t';") else f'"{text}"'


def main() -> None:
    """Prints the unit; the words after the command are the configuration file, and ``--user``."""
    words = [word for word in sys.argv[1:] if word != "--user"]
    beside = os.path.join(os.path.dirname(sys.executable), "sheep")
    program = beside if os.path.exists(beside) else which("sheep") or beside  # pip --user puts it elsewhere
    sys.stdout.write(unit_text(program, os.path.abspath(words[0] if words else CONFIG), user="--user" in sys.argv))


if __name__ == "__main__":
    main()
