"""Finds the class of a disk of this host.

The option ``--disk-class`` decides first, then the class with which the disk was plugged, and then the kind of device.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from sheepdog.errors import InvalidParameters, StoreError
from sheepdog.model.disk_classes import class_name
from sheepdog.toolkit import linux

ATTRIBUTE = "user.sheepdog.class"  # of the disk's directory
KINDS = ("nvme", "ssd", "hdd")  # from fast to slow
DEVICES = Path("/sys/dev/block")


def class_of_disk(path: str, named: Iterable[tuple[str, str]]) -> str:
    """The class of a disk; empty if it has none.

    :param named: pairs of a directory and the class of all disks in it. The innermost directory decides.
    """
    around = {top: name for top, name in named if f"{path}/".startswith(f"{top.rstrip('/')}/")}
    if around:
        return around[max(around, key=len)]
    if (recorded := recorded_class(path)) is not None:
        return recorded
    try:
        return device_kind(DEVICES / _device_number(path))
    except OSError:
        return ""  # no block device, as with tmpfs, ZFS or a network file system


def recorded_class(path: str) -> str | None:
    """What ``record_class`` has recorded."""
    with suppress(OSError, InvalidParameters):
        return class_name(os.getxattr(path, ATTRIBUTE).decode(errors="replace"))
    return None


def record_class(path: str, name: str | None) -> None:
    """Records the class of the disk. With ``None``, the detected class applies again.

    :raises StoreError: it cannot be recorded.
    """
    if name is None:
        with suppress(OSError):
            os.removexattr(path, ATTRIBUTE)
        return
    try:
        os.setxattr(path, ATTRIBUTE, name.encode())
    except OSError as error:
        raise StoreError(f"cannot record the class of {path}: {error.strerror}") from error


def _device_number(path: str) -> str:
    number = os.stat(path).st_dev
    if not os.major(number):  # btrfs has numbers of its own
        number = os.stat(linux.mount_source(os.path.realpath(path))).st_rdev
    return f"{os.major(number)}:{os.minor(number)}"


def device_kind(device: Path) -> str:
    """The kind of the block device at this sysfs directory. A stacked device has that of its slowest member.

    :raises OSError: there is no such device.
    """
    device = device.resolve(strict=True)
    if (device / "partition").exists():
        device = device.parent
    if parts := list(device.glob("slaves/*")):
        return max(map(device_kind, parts), key=KINDS.index)
    if device.name.startswith("nvme"):
        return "nvme"
    return "hdd" if (device / "queue/rotational").read_text().strip() == "1" else "ssd"
