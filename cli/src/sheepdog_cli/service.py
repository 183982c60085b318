"""The systemd unit that starts a sheep from its configuration file.

``python3 -m sheepdog_cli.service`` prints it for the ``sheep`` that is installed with this Python.
"""

from __future__ import annotations

import grp
import os
import pwd
import re
import sys
from contextlib import suppress
from importlib.resources import files
from shutil import which

from sheepdog.toolkit.options import split_options
from sheepdog_cli import late_disks
from sheepdog_cli.closed_pipe import quiet_on_closed_pipe
from sheepdog_cli.late_disks import quoted
from sheepdog_cli.sheep import config_file
from sheepdog_cli.sheep.arguments import Arguments, Refused
from sheepdog_cli.sheep.setup.account import NBD_GROUP, USER

CONFIG = "/etc/sheepdog/sheep.toml"
MOUNTS = "RequiresMountsFor="
READ_ONLY = ("/usr/", "/etc/", "/boot/", "/efi/")  # under ProtectSystem=full
HOMES = ("/home/", "/root/", "/run/user/")
# The manager of a user knows none of these targets, and may not protect its processes from the kernel.
SYSTEM_ONLY = ("Wants=", "After=", "# Guests", "Before=", "# At a shutdown", "ExecStop=", "OOMScoreAdjust=")


def unit_text(
    program: str, config: str, *, user: bool, account: str | None = None, python: str = sys.executable
) -> str:
    """The unit file. It requires the mounts of the base directory and the journal that the configuration names now.

    :param program: absolute path of ``sheep``.
    :param config: absolute path of its configuration file.
    :param user: for the service manager of a user (``systemctl --user``), not for that of the system.
    :param account: the user that a service of the system runs as, without privileges; ``None`` for root.
    :param python: absolute path of the interpreter that has Sheepdog.
    :raises ValueError: a path is not absolute: systemd starts services in no directory of yours.
    """
    for path in (program, config):
        if not os.path.isabs(path):
            raise ValueError(f"a unit file needs absolute paths, and {path!r} is not one")
    text = files("sheepdog_cli").joinpath("data/sheepdog.service").read_text(encoding="utf-8")
    if user:
        text = "".join(line for line in text.splitlines(keepends=True) if not line.startswith(SYSTEM_ONLY))
    text = text.replace("@CONFINED@\n", "" if user or account is None else _confined(account, config))
    text = text.replace("@TARGET@", "default.target" if user else "multi-user.target")
    text = text.replace("@PYTHON@", quoted(python))
    text = text.replace("@PROGRAM@", quoted(program)).replace("@CONFIG@", quoted(config).replace("$", "$$"))
    text = text.replace("@LATE_DISKS@\n", "" if user else _late_disks(config, python))
    return text.replace("@MOUNTS@\n", "".join(f"{MOUNTS}{quoted(path)}\n" for path in _needed(config)))


def updated(text: str, config: str, *, user: bool, python: str = sys.executable) -> str:
    """The unit of an earlier release, changed so that it needs no data disk. What the operator has edited stays."""
    disks = [quoted(path) for path in _directories(config) if path not in _needed(config)]
    lines = [line for line in text.splitlines(keepends=True) if line.strip().removeprefix(MOUNTS) not in disks]
    for number, line in enumerate(lines):
        for disk in disks if line.startswith("ReadWritePaths=") else ():
            lines[number] = re.sub(rf"(?<=[ =]){re.escape(disk)}(?=\s|$)", lambda its: _optional(its[0]), lines[number])
        if line.startswith("ExecStart=") and not user and late_disks.__name__ not in "".join(lines):
            lines[number] = _late_disks(config, python) + line
    return "".join(lines)


def _optional(word: str) -> str:
    """A path of the sandbox whose absence does not fail the start."""
    return f'"-{word[1:]}' if word.startswith('"') else f"-{word}"


def _late_disks(config: str, python: str) -> str:
    bases = [os.path.realpath(paths.split(",")[0]) for paths in _configured(config).default_paths]
    if not bases:
        return ""
    comment = "# Root mounts the data disks that are there, and has udev mount those that come later."
    return f"{comment}\nExecStartPre=-+{late_disks.command(python, 'watch', bases)}\n"


def _confined(account: str, config: str) -> str:
    """The lines that take from the service whatever a sheep does not need."""
    text = files("sheepdog_cli").joinpath("data/confined.conf").read_text(encoding="utf-8")
    # The sheep can give a socket only to a group of which it is a member.
    nbd = [front_end.options for front_end in _configured(config).front_ends_weaker if front_end.name == "nbd"]
    groups = {part.value for text in nbd for part in split_options(text) if part.key == "group" and part.value}
    with suppress(KeyError):
        groups.add(grp.getgrnam(NBD_GROUP).gr_name)
    directories = _directories(config)
    needed = [os.path.dirname(config), *_needed(config)]
    writable = [os.path.dirname(config), *(path for path in directories if path.startswith(READ_ONLY))]
    at_home = any(path.startswith(HOMES) for path in (config, *directories))
    text = text.replace("@ACCOUNT@", account).replace("@GROUPS@", " ".join(sorted(groups)))
    return text.replace("@HOME@", "no" if at_home else "read-only").replace(
        "@WRITABLE@", " ".join(quoted(path) if path in needed else _optional(quoted(path)) for path in writable)
    )


def _configured(config: str) -> Arguments:
    """What the file says; nothing if it is missing or wrong."""
    arguments = Arguments()
    try:
        config_file.apply(config, arguments)
    except Refused:
        return Arguments()
    return arguments


def _owner(config: str) -> str | None:
    """The service's user, if it owns the data. A host that has run its sheep as root continues to do so."""
    with suppress(OSError, KeyError, IndexError):
        if os.stat(_directories(config)[0]).st_uid == pwd.getpwnam(USER).pw_uid:
            return USER
    return None


def _directories(config: str) -> list[str]:
    """The directories in which the configured sheep store data; none if the file is missing or wrong."""
    arguments = _configured(config)
    paths = [path for of_one_sheep in arguments.default_paths for path in of_one_sheep.split(",")]
    if arguments.journal is not None and arguments.journal.directory is not None:
        paths.append(arguments.journal.directory)
    return list(dict.fromkeys(os.path.realpath(path) for path in paths))


def _needed(config: str) -> list[str]:
    """Those of ``_directories`` without which the service cannot run. The first sheep has the host's vote."""
    arguments = _configured(config)
    paths = [of_one_sheep.split(",")[0] for of_one_sheep in arguments.default_paths[:1]]
    if arguments.journal is not None and arguments.journal.directory is not None:
        paths.append(arguments.journal.directory)
    return list(dict.fromkeys(map(os.path.realpath, paths)))


@quiet_on_closed_pipe()
def main() -> None:
    """Prints the unit; the words after the command are the configuration file, and ``--user``."""
    words = [word for word in sys.argv[1:] if word != "--user"]
    beside = os.path.join(os.path.dirname(sys.executable), "sheep")
    program = beside if os.path.exists(beside) else which("sheep") or beside  # pip --user puts it elsewhere
    config = os.path.abspath(words[0] if words else CONFIG)
    sys.stdout.write(unit_text(program, config, user="--user" in sys.argv, account=_owner(config)))


if __name__ == "__main__":
    main()
