"""Starts and stops mappers: as systemd services where systemd runs, and otherwise as background processes.

A mapper holds the lock file of its mapping for as long as it runs. The file names its process group.
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from sheepdog.client.api import write_text
from sheepdog_map.records import Mapping, MappingError, Records

SYSTEMD_RUNS = "/run/systemd/system"  # sd_booted(3)
MAPPER = "sheepdog_map.process"  # units outlive the installed version, so a new name needs a migration
PROGRAM = (sys.executable, "-P", "-m", MAPPER)
EXIT_FINAL = 3  # of a mapper that must not be restarted
LOCK_S = 2.0  # a listing takes the lock for a moment
STOP_S = 60.0
POLL_S = 0.05

_UNIT = """\
# Written by 'dog vdi map', and removed by 'dog vdi unmap'.
[Unit]
Description=Sheepdog block device {link}
Documentation=man:dog(8)
# Units stop in the reverse order, so the sheep and the network serve the device until it is unmounted.
Wants=network-online.target
After=network-online.target {sheep}
Before=pve-guests.service pve-ha-lrm.service libvirt-guests.service
StartLimitIntervalSec=0

[Service]
ExecStart={command}
Restart=always
RestartSec=1
RestartPreventExitStatus={final}
SuccessExitStatus={final}
KillMode=mixed
TimeoutStopSec=120
OOMScoreAdjust=-1000

[Install]
WantedBy=multi-user.target
"""

# systemd waits for the device of a line in fstab, and knows only the links that udev reports.
_RULES = """\
# Written by 'dog vdi map', and removed by 'dog vdi unmap'.
KERNEL=="nbd*", ENV{{DEVTYPE}}=="disk", ATTR{{backend}}=="{backend}", SYMLINK+="sheepdog/{name}"
"""


class Launcher(Protocol):
    """Runs mappers. The methods raise ``MappingError`` or ``ConfigError`` if they cannot."""

    @property
    def persists(self) -> bool:
        """Whether it can start a mapper at each boot."""

    def start(self, mapping: Mapping) -> None:
        """Starts the mapper unless it runs. The function does not wait for the device."""

    def stop(self, mapping: Mapping) -> None:
        """Ends the mapper for good. The device stays."""

    def log(self, mapping: Mapping) -> str:
        """Where an operator finds the mapper's messages."""


@dataclass(frozen=True, slots=True)
class Background:
    """Runs each mapper below a small supervisor process."""

    records: Records
    program: Sequence[str] = PROGRAM
    persists = False

    def start(self, mapping: Mapping) -> None:
        if is_running(self.records, mapping.name):
            return
        command = [*self.program, "--supervise", *_arguments(self.records, mapping)]
        with open(self.records.log_path(mapping.name), "ab") as log:
            # The shell exits at once, so the caller has no child process to wait for.
            subprocess.run(
                ["/bin/sh", "-c", '"$@" &', "sh", *command],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/", start_new_session=True, check=True,
            )  # fmt: skip

    def stop(self, mapping: Mapping) -> None:
        deadline = time.monotonic() + STOP_S
        while is_running(self.records, mapping.name):
            with open(self.records.lock_path(mapping.name), encoding="ascii") as file:
                group, _, namespace = file.read().partition(" ")
            if time.monotonic() > deadline or namespace not in ("", _pid_namespace()):
                raise MappingError(f"cannot stop the mapper of {mapping.name}; unmap it where it was mapped")
            if namespace:  # otherwise the mapper has only just taken the lock
                with suppress(ProcessLookupError):
                    os.killpg(int(group), signal.SIGKILL)
            time.sleep(POLL_S)

    def log(self, mapping: Mapping) -> str:
        return self.records.log_path(mapping.name)


def _run(command: Sequence[str]) -> str:
    """Runs a command. Returns its complaint, which is empty if it succeeded."""
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except OSError as error:
        return str(error.strerror)
    return (done.stderr.strip() or f"exit code {done.returncode}") if done.returncode else ""


@dataclass(frozen=True, slots=True)
class Systemd:
    """Runs each mapper as a service of its own.

    :param root: the directory that contains the ``etc`` and ``run`` of systemd and udev.
    """

    records: Records
    root: str = "/"
    run: Callable[[Sequence[str]], str] = _run
    persists = True

    def start(self, mapping: Mapping) -> None:
        unit, rules = self._paths(mapping, mapping.persistent)
        command = " ".join(map(_quoted, [*PROGRAM, *_arguments(self.records, mapping)]))
        link, sheep = self.records.link(mapping.name), mapping.endpoint.service
        write_text(unit, _UNIT.format(link=link, sheep=sheep, command=command, final=EXIT_FINAL))
        write_text(rules, _RULES.format(backend=mapping.backend, name=mapping.name))
        self.run(["udevadm", "control", "--reload"])  # without udev, the mapper's own link is enough
        if mapping.persistent:
            self._systemctl("enable", "--no-reload", unit_name(mapping.name))
        self._systemctl("daemon-reload")
        self._systemctl("start", "--no-block", unit_name(mapping.name))

    def stop(self, mapping: Mapping) -> None:
        # Both fail if the unit is already gone. A mapper that survives them is killed below.
        # At shutdown the guests' unit unmaps their devices, and an ordered stop would wait for that unit.
        self.run(["systemctl", "stop", "--job-mode=ignore-dependencies", unit_name(mapping.name)])
        if mapping.persistent:
            self.run(["systemctl", "disable", "--no-reload", unit_name(mapping.name)])
        for path in (*self._paths(mapping, True), *self._paths(mapping, False)):
            with suppress(FileNotFoundError):
                os.unlink(path)
        self._systemctl("daemon-reload")
        Background(self.records).stop(mapping)

    def log(self, mapping: Mapping) -> str:
        return f"'journalctl -u {unit_name(mapping.name)}'"

    def has_unit(self, mapping: Mapping) -> bool:
        """Whether the mapper is a service of this host."""
        return os.path.exists(self._paths(mapping, mapping.persistent)[0])

    def unit_paths(self, name: str) -> list[str]:
        """Where the unit of a persistent mapping with this name would be, and where that of another one."""
        return [os.path.join(self.root, top, "systemd/system", unit_name(name)) for top in ("etc", "run")]

    def _paths(self, mapping: Mapping, persistent: bool) -> tuple[str, str]:
        rules = f"{'etc' if persistent else 'run'}/udev/rules.d/60-sheepdog-map-{mapping.name}.rules"
        return self.unit_paths(mapping.name)[not persistent], os.path.join(self.root, rules)

    def _systemctl(self, *words: str) -> None:
        if complaint := self.run(["systemctl", *words]):
            raise MappingError(f"'systemctl {' '.join(words)}' failed: {complaint}")


def launcher_of_host(records: Records) -> Launcher:
    """systemd if it runs on this host."""
    return Systemd(records) if os.path.isdir(SYSTEMD_RUNS) else Background(records)


def host_is_stopping() -> bool:
    """Whether systemd is shutting the host down."""
    if not os.path.isdir(SYSTEMD_RUNS):
        return False
    done = subprocess.run(["systemctl", "is-system-running"], capture_output=True, text=True, check=False)
    return done.stdout.strip() == "stopping"


def unit_name(name: str) -> str:
    """The service of the mapping with this name."""
    return f"sheepdog-map@{name}.service"


def fstab_options(name: str) -> str:
    """The mount options that order a file system after the mapping's service.

    The unit of the sheep starts after ``remote-fs.target``, so without ``nofail`` the order would be a cycle. The mount
    must not require the service either, because systemd would then unmount it whenever the mapper restarts.
    """
    return f"_netdev,nofail,x-systemd.after={unit_name(name)},x-systemd.device-timeout=infinity"


def _arguments(records: Records, mapping: Mapping) -> list[str]:
    return [mapping.name, *(() if records == Records() else ("--records", records.run, records.etc, records.links))]


def _quoted(word: str) -> str:
    """One word of a command line in a unit."""
    for plain, escaped in (("\\", "\\\\"), ('"', '\\"'), ("\n", "\\n"), ("%", "%%")):
        word = word.replace(plain, escaped)
    return f'"{word}"'


def _pid_namespace() -> str:
    return str(os.stat("/proc/self/ns/pid").st_ino)


def hold_lock(records: Records, name: str, *, killable: bool = True) -> int:
    """Takes the mapping's lock, and returns the descriptor that holds it for this process and its forks.

    :param killable: another program may stop the mapper by killing this process group.
    :raises MappingError: another mapper has it.
    """
    os.makedirs(records.run, mode=0o755, exist_ok=True)
    descriptor = os.open(records.lock_path(name), os.O_WRONLY | os.O_CREAT, 0o644)
    deadline = time.monotonic() + LOCK_S
    while not _try_lock(descriptor, fcntl.LOCK_EX):
        if time.monotonic() > deadline:
            os.close(descriptor)
            raise MappingError(f"another mapper already serves {name}")
        time.sleep(POLL_S)
    os.ftruncate(descriptor, 0)
    os.write(descriptor, f"{os.getpgrp()} {_pid_namespace() if killable else 'thread'}".encode())
    return descriptor


def is_running(records: Records, name: str) -> bool:
    """Whether a mapper holds the mapping's lock."""
    try:
        with open(records.lock_path(name), "rb") as file:
            return not _try_lock(file.fileno(), fcntl.LOCK_SH)
    except FileNotFoundError:
        return False


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
