"""``sheep leave``: undoes ``sheep init`` or ``sheep join`` on a host that is no longer a member. It deletes no data."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from sheepdog.client.connection import format_address
from sheepdog.daemon.data.storage.disk_users import node_using
from sheepdog.daemon.data.storage.identity_files import DiskRecord, forget_host_files, read_identity
from sheepdog.daemon.data.storage.storedir import contains
from sheepdog.errors import ConfigError
from sheepdog.toolkit.directories import may_exist, names_in
from sheepdog_cli import devices
from sheepdog_cli.places import AUTHORITY_NAME, NODE_NAME
from sheepdog_cli.sheep.setup import files, running, sheep
from sheepdog_cli.sheep.setup.choices import Given
from sheepdog_cli.sheep.setup.files import SECRET_NAME, Settings
from sheepdog_cli.sheep.setup.host import Host
from sheepdog_cli.sheep.setup.questions import Questions


def leave(given: Given, rest: Sequence[str]) -> None:
    """This host has no sheep, no service, no mounts, no configuration and none of the cluster's secrets.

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
    _refuse_members(settings)
    if "yes" not in given.flags:
        question = "Remove the configuration and the cluster's secrets from this host? (yes or no)"
        if Questions.on_terminal().answer(question, None, str.lower, "--yes") not in ("y", "yes"):
            raise ConfigError("nothing was changed")
    if host.service is not None:
        host.service.remove(host.config)
    for base in settings.bases:
        running.stop(base)
    stays = [f"  {path}{_release(path)}\n" for path in _directories(settings)]
    _remove_files(host.config)
    sys.stdout.write(
        "This host no longer has a sheep. Its data was not deleted; remove it before the host joins a cluster again:\n"
        + "".join(stays)
        + f"If the cluster still expects this host, run on a member: dog node remove --lost {settings.address}\n"
    )


def _directories(settings: Settings) -> list[str]:
    """The base directory, and every disk that may have data, with those that were plugged later."""
    known: dict[str, DiskRecord] = {}
    for base in settings.bases:
        with suppress(ConfigError):  # the configuration still names the first disks
            known |= (read_identity(base) or (None, {}))[1]
    disks = [path for path in (*settings.disks, *known) if not contains(settings.directory, path)]
    gone = [path for path, disk in known.items() if disk.out and not (devices.is_set_up(path) or may_exist(path))]
    return list(dict.fromkeys([settings.directory, *(path for path in disks if path not in gone)]))


def _release(path: str) -> str:
    """Unmounts a disk that Sheepdog has mounted, and says where its data is then."""
    if not devices.is_set_up(path) or node_using(path):
        return ""
    device = devices.release(path)
    erase = f"; 'wipefs --all {device}' makes it blank" if device else ""
    return f": {device or 'its device'} is unmounted, and no longer in fstab{erase}"


def _refuse_members(settings: Settings) -> None:
    """A sheep that runs but does not answer may be a member too, unless it is stopping after its removal."""
    for number, base in enumerate(settings.bases):
        address = format_address(settings.address, settings.port + number)
        if running.process(base) is None:
            continue
        health = sheep.health(address)
        if health is None and not running.exits(base):
            raise ConfigError(f"the sheep at {address} runs but does not answer; stop it, and run this again")
        if health is not None and health.get("admitted", True):
            raise ConfigError(
                f"the sheep at {address} is a member of its cluster. On another host, run 'dog node drain "
                f"{settings.address}' and 'dog node remove {settings.address}' first. To give up the whole cluster, "
                "run 'dog cluster shutdown'"
            )


def _remove_files(config: str) -> None:
    """The secrets stay if another configuration in the directory may need them."""
    directory = os.path.dirname(config)
    try:
        others = [path for name in names_in(directory, "*.toml") if (path := f"{directory}/{name}") != config]
    except OSError as error:
        raise ConfigError(f"cannot list {directory}: {error.strerror}") from None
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
