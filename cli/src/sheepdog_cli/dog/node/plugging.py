"""What ``dog`` does on its own host before a node takes a disk: it resolves paths, and sets up devices."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from sheepdog.errors import ConfigError
from sheepdog_cli import devices
from sheepdog_cli.dog.output import confirm_banner
from sheepdog_cli.dog.session import fail, misuse
from sheepdog_cli.places import store_path
from sheepdog_cli.service_user import base_directory, give_to_service
from sheepdog_cli.sheep.setup.addresses import is_own
from sheepdog_cli.typed_paths import absolute

PURGED = "Caution! The directories to be plugged will be purged."


def disk_path(host: str, text: str) -> str:
    """The path as the node on that host understands it. A relative one ends the command if that is another host."""
    if not text or text.startswith("/"):
        return text
    if not is_own(host):
        misuse(f"Please give the absolute path of {text} on {host}")
    return absolute(text)


def mounted_at(path: str, host: str) -> str:
    """The directory of a device that ``prepare`` has set up on this host. Any other path stays as it is."""
    with suppress(ConfigError):
        if devices.is_device(path) and is_own(host) and not (found := devices.examine(path, store_path())).blank:
            return found.mount_point
    return path


def prepare(paths: Sequence[str], host: str, force: bool, erase: bool) -> list[str]:
    """Asks one question, unless the options answer it, and returns the directories to plug.

    :raises Quit: the operator declines, or a device cannot be used.
    """
    local = is_own(host)
    if remote := [
        path for path in paths if path.startswith("/dev/") and not path.startswith("/dev/shm/") and not local
    ]:
        fail(f"{remote[0]} is a device; run this command on {host}, which has it")
    try:
        paths = list(dict.fromkeys(os.path.realpath(one) if devices.is_device(one) else one for one in paths))
        base = base_directory() or store_path()
        found = {path: devices.examine(path, base) for path in paths if local and devices.is_device(path)}
        blank = ", ".join(str(device) for device in found.values() if device.blank)
        if blank and force and not erase:
            fail(f"{blank} would be formatted, which --force does not allow. Use --erase, or omit --force")
        if not (force or erase):
            confirm_banner(*([f"{blank} will be formatted."] if blank else []), PURGED)
        for device in found.values():
            devices.mount(device)
            devices.mount_at_boot(device)
            sys.stdout.write(f"{device} is mounted at {device.mount_point}, also after a boot.\n")
    except ConfigError as error:
        fail(f"Failed to plug the disk: {error}")
    directories = [found[path].mount_point if path in found else path for path in paths]
    for directory in directories if local else ():
        with suppress(OSError):  # the node reports an unusable directory
            if set(os.listdir(directory)) <= {"lost+found"}:
                give_to_service(directory)
    return directories
