"""Turns a block device into a disk of a node: formats it, and mounts it now and at every boot.

Only a device without any signature is formatted. The file system has our label, so a command that was interrupted
recognises it and continues. util-linux reads ``LIBMOUNT_FSTAB`` in place of /etc/fstab, and so does this module.
"""

from __future__ import annotations

import os
import stat
import subprocess
import uuid
from dataclasses import dataclass

from sheepdog.errors import ConfigError
from sheepdog.file_reads import read_at
from sheepdog.model.sizes import format_size

LABEL = "sheepdog"
FILESYSTEM = "ext4"
OPTIONS = "defaults,noatime,nofail"  # a dead disk must not stop the boot
NOTHING_FOUND = 2  # the exit code of blkid
SYSTEMD_RUNS = "/run/systemd/system"  # sd_booted(3)
_PATH = "/usr/sbin:/sbin"
_ESCAPED = str.maketrans({" ": "\\040", "\\": "\\134"})


@dataclass(frozen=True, slots=True)
class Device:
    """A block device that can be a disk.

    :param uuid: of its file system, or of the one that it will get.
    :param blank: it has no file system yet.
    """

    path: str
    size_bytes: int
    uuid: str
    mount_point: str
    blank: bool

    def __str__(self) -> str:
        return f"{self.path} ({format_size(self.size_bytes)})"


def is_device(path: str) -> bool:
    """Whether the path is a block device, or a link to one."""
    try:
        return stat.S_ISBLK(os.stat(path).st_mode)
    except (OSError, ValueError):
        return False


def examine(path: str, base: str) -> Device:
    """Inspects the device without changing it.

    :param base: the node's base directory, beside which the device is mounted.
    :raises ConfigError: the device is in use, cannot be read, or has a signature that is not ours.
    """
    if os.geteuid() != 0:
        raise ConfigError(f"only root can set up the device {path}; or mount it yourself, and name the directory")
    tags = _signature(path)
    ours = (tags.get("TYPE"), tags.get("LABEL")) == (FILESYSTEM, LABEL) and "PTTYPE" not in tags
    if (kind := tags.get("TYPE") or tags.get("PTTYPE")) and not ours:
        raise ConfigError(
            f"the device {path} has {'a signature' if 'TYPE' in tags else 'a partition table'} of the type {kind}, and "
            f"was not changed. Mount it and name a directory on it, or if its data is not needed: wipefs --all {path}"
        )
    identity = tags["UUID"] if ours else str(uuid.uuid4())
    mount_point = _listed_mount_point(identity) or f"{base.rstrip('/')}-disks/{identity}"
    size_bytes = _size(path, exclusive=not _is_mounted(path, mount_point))
    if not ours:
        _run("mkfs.ext4", "-V")
    if not os.access(_fstab() if os.path.exists(_fstab()) else os.path.dirname(_fstab()), os.W_OK):
        raise ConfigError(f"cannot write {_fstab()}; mount {path} yourself, and name the directory")
    return Device(path, size_bytes, identity, mount_point, blank=not ours)


def mount(device: Device) -> bool:
    """Formats a blank device, and mounts it. Returns False if it was mounted already.

    :raises ConfigError: that failed.
    """
    if device.blank:
        if _signature(device.path).keys() & {"TYPE", "PTTYPE"}:  # the operator may have taken minutes to confirm
            raise ConfigError(f"another program has written to {device.path} meanwhile; it was not formatted")
        _run("mkfs.ext4", "-q", "-m", "0", "-L", LABEL, "-U", device.uuid, device.path)
    if _is_mounted(device.path, device.mount_point):
        return False
    try:
        os.makedirs(device.mount_point, mode=0o755, exist_ok=True)
        _run("mount", "-t", FILESYSTEM, "-o", "noatime", device.path, device.mount_point)
        if device.blank:
            os.chmod(device.mount_point, 0o750)
    except OSError as error:
        raise ConfigError(f"cannot mount {device.path} at {device.mount_point}: {error.strerror}") from None
    return True


def unmount(device: Device) -> None:
    """Undoes ``mount``."""
    _run("umount", device.mount_point)


def mount_at_boot(device: Device) -> None:
    """Adds the device to fstab by its UUID, which stays the same when the kernel names the devices differently.

    :raises ConfigError: the file cannot be written.
    """
    if _listed_mount_point(device.uuid):
        return
    line = f"UUID={device.uuid} {device.mount_point.translate(_ESCAPED)} {FILESYSTEM} {OPTIONS} 0 2\n"
    try:
        with open(_fstab(), "a+b") as file:  # appending keeps the owner, the labels and whatever links to the file
            file.seek(0)
            file.write(b"\n" * (file.read()[-1:] not in (b"", b"\n")) + os.fsencode(line))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise ConfigError(f"cannot add {device.path} to {_fstab()}: {error.strerror}") from None
    if os.path.isdir(SYSTEMD_RUNS) and "LIBMOUNT_FSTAB" not in os.environ:
        _run("systemctl", "daemon-reload")


def _fstab() -> str:
    return os.environ.get("LIBMOUNT_FSTAB") or "/etc/fstab"


def _listed_mount_point(identity: str) -> str | None:
    try:
        with open(_fstab(), "rb") as file:
            rows = [os.fsdecode(line).split() for line in file]
    except OSError:
        return None
    points = (row[1] for row in rows if len(row) > 1 and row[0].replace('"', "") == f"UUID={identity}")
    return next((point.replace("\\040", " ").replace("\\134", "\\") for point in points), None)


def _is_mounted(path: str, mount_point: str) -> bool:
    return os.path.ismount(mount_point) and os.stat(mount_point).st_dev == os.stat(path).st_rdev


def _size(path: str, *, exclusive: bool) -> int:
    """The size in bytes. Also reads both ends, because blkid reports an unreadable device as having no signature."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_EXCL * exclusive), "rb", buffering=0) as device:
            size_bytes = device.seek(0, os.SEEK_END)
            for offset in (0, max(size_bytes - (1 << 20), 0)):
                read_at(device.fileno(), 1 << 20, offset)
    except OSError as error:
        raise ConfigError(
            f"cannot use the device {path}: {error.strerror}; 'lsblk {path}' shows what uses it"
        ) from None
    if not size_bytes:
        raise ConfigError(f"the device {path} has the size 0")
    return size_bytes


def _signature(path: str) -> dict[str, str]:
    found = _run("blkid", "--probe", "--output", "export", path, tolerated=NOTHING_FOUND)
    return {key: value for key, _, value in (line.partition("=") for line in found.splitlines())}


def _run(*command: str, tolerated: int = 0) -> str:
    environment = {**os.environ, "PATH": f"{os.environ.get('PATH', '/usr/bin:/bin')}:{_PATH}"}
    try:
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False
        )
    except OSError as error:
        raise ConfigError(f"cannot run {command[0]}: {error.strerror}; install util-linux and e2fsprogs") from None
    if done.returncode not in (0, tolerated):
        raise ConfigError(f"'{' '.join(command)}' failed: {done.stderr.strip() or f'exit code {done.returncode}'}")
    return done.stdout
