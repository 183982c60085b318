"""The one check of a disk that a command gives to a node: ``sheep init`` and ``join``, ``dog node md plug`` and
``replace``. It runs on the disk's host, and changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from sheepdog.daemon.data.storage.disk_users import obstacle
from sheepdog.errors import ConfigError
from sheepdog.toolkit.directories import may_exist
from sheepdog_cli import devices
from sheepdog_cli.devices import Device


def is_in_dev(path: str) -> bool:
    """Whether the path can only be meant as a device."""
    return path.startswith("/dev/") and not path.startswith("/dev/shm/")


def check_disks(paths: Sequence[str], base: str, node: str = "") -> dict[str, Device]:
    """Each path is a device or a directory that nothing else uses. Returns the devices among them by their paths.

    :param base: the base directory of the node that gets the disks.
    :param node: its address, if it is running.
    :raises ConfigError: one is not.
    """
    found = {}
    for path in paths:
        if devices.is_device(path):
            found[path] = devices.examine(path, base)
        elif is_in_dev(path):
            raise ConfigError(f"there is no block device {path}; 'lsblk' lists those of this host")
        directory = found[path].mount_point if path in found else path
        if may_exist(directory) and (reason := obstacle(directory, node)):
            raise ConfigError(f"{path} was not erased, because {reason}")
    return found
