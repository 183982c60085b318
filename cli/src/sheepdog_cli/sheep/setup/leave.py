"""``sheep leave``: undoes ``sheep init`` or ``sheep join`` on a host that is no longer a member. It deletes no data."""

from __future__ import annotations

import fcntl
import glob
import os
import signal
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress

from sheepdog.client.connection import format_address
from sheepdog.daemon.storage.identity_files import forget_host_files
from sheepdog.errors import ConfigError
from sheepdog_cli.places import AUTHORITY_NAME, NODE_NAME
from sheepdog_cli.sheep.setup import files, sheep
from sheepdog_cli.sheep.setup.choices import Given
from sheepdog_cli.sheep.setup.files import SECRET_NAME, Settings
from sheepdog_cli.sheep.setup.host import Host
from sheepdog_cli.sheep.setup.questions import Questions

STOP_S = 60.0
_FLOCK = struct.Struct("hhqqi")  # type, whence, start, length, pid


def leave(given: Given, rest: Sequence[str]) -> None:
    """This host has no sheep, no service, no configuration and none of the cluster's secrets.

    :raises ConfigError: its sheep is a member, or a step failed. The configuration goes last, so the same command
        continues.
    """
    if rest:
        raise ConfigError(f"unexpected argument '{rest[0]}'; 'sheep leave' acts on the host on which it runs")
    host = Host.of("leave", given)
    found = files.read(host.config)
    if found is None:
        raise ConfigError(f"this host was not set up by 'sheep init' or 'sheep join': there is no {host.config}")
    settings, _ = found
    bases = (settings.directory, *settings.disks) if settings.processes else (settings.directory,)
    _refuse_members(settings, bases)
    if "yes" not in given.flags:
        question = "Remove the configuration and the cluster's secrets from this host? (yes or no)"
        if Questions.on_terminal().answer(question, None, str.lower, "--yes") not in ("y", "yes"):
            raise ConfigError("nothing was changed")
    if host.service is not None:
        host.service.remove(host.config)
    for base in bases:
        _stop(base)
    _remove_files(host.config)
    sys.stdout.write(
        "This host no longer has a sheep. Its data was not deleted; remove it before the host joins a cluster again:\n"
        + "".join(f"  {path}\n" for path in (settings.directory, *settings.disks))
        + f"If the cluster still expects this host, run on a member: dog node remove --lost {settings.address}\n"
    )


def _refuse_members(settings: Settings, bases: Sequence[str]) -> None:
    """A sheep that runs but does not answer may be a member too, unless it is stopping after its removal."""
    for number, base in enumerate(bases):
        address = format_address(settings.address, settings.port + number)
        if _running(base) is None:
            continue
        health = sheep.health(address)
        if health is None and not _exits(base):
            raise ConfigError(f"the sheep at {address} runs but does not answer; stop it, and run this again")
        if health is not None and health.get("admitted", True):
            raise ConfigError(
                f"the sheep at {address} is a member of its cluster. On another host, run 'dog node drain "
                f"{settings.address}' and 'dog node remove {settings.address}' first. To give up the whole cluster, "
                "run 'dog cluster shutdown'"
            )


def _running(base: str) -> int | None:
    """The process that holds the lock of a base directory."""
    try:
        with open(os.path.join(base, "lock"), "rb") as lock:
            answer = fcntl.fcntl(lock, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename}: {error.strerror}") from None
    kind, *_, pid = _FLOCK.unpack(answer)
    return None if kind == fcntl.F_UNLCK else int(pid)


def _exits(base: str) -> bool:
    return sheep.wait_for(lambda: _running(base) is None or None, STOP_S) is not None


def _stop(base: str) -> None:
    pid = _running(base)
    if pid is not None and pid > 0:  # 0: it is in another PID namespace
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGTERM)
    if not _exits(base):
        raise ConfigError(f"the sheep of {base} (process {pid}) does not stop; stop it, and run this again")


def _remove_files(config: str) -> None:
    """The secrets stay if another configuration in the directory may need them."""
    directory = os.path.dirname(config)
    others = [path for path in glob.glob(f"{glob.escape(directory)}/*.toml") if path != config]
    secrets = (SECRET_NAME, f"{SECRET_NAME}.other", AUTHORITY_NAME, NODE_NAME)
    if others:
        sys.stdout.write(f"The secrets in {directory} stay, because {others[0]} may use them.\n")
    try:
        forget_host_files(config)
        for path in (*(() if others else (os.path.join(directory, name) for name in secrets)), config):
            with suppress(FileNotFoundError):
                os.unlink(path)
    except OSError as error:
        raise ConfigError(f"cannot remove {error.filename}: {error.strerror}") from None
