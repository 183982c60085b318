"""Turns a block device into a disk of a node and back: formats it, mounts it now and at every boot, and releases it.

Only a device without any signature is formatted. The file system has our label, so a command that was interrupted
recognises it and continues. Its mount point ends with its UUID, which tells our mounts from those of the operator.
"""

from __future__ import annotations

import glob
import os
import re
import stat
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired

from sheepdog.errors import ConfigError
from sheepdog.model.sizes import format_size
from sheepdog.toolkit import linux
from sheepdog_cli import fstab

LABEL = "sheepdog"
FILESYSTEM = "ext4"
OPTIONS = "defaults,noatime,nofail"  # a dead disk must not stop the boot
NOTHING_FOUND = 2  # the exit code of blkid
SYSTEMD_RUNS = "/run/systemd/system"  # sd_booted(3)
END_BYTES = 1 << 20  # that are read at each end of a device
CLOSE_S = 3.0  # udev opens a device briefly after each change, and a node closes the files of a disk in the background
UNMOUNT_S = 30.0  # a dead disk can block its unmount for ever
POLL_S = 0.2
_PATH = "/usr/sbin:/sbin"
_OUR_MOUNT_POINT = re.compile(r".*-disks/[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Device:
    """A block device that can be a disk.

    :param uuid: of its file system, or of the one that it will get.
    :param blank: it has no file system yet.
    :param zeroed: its start and its end have only zeros.
    """

    path: str
    size_bytes: int
    uuid: str
    mount_point: str
    blank: bool
    zeroed: bool

    def __str__(self) -> str:
        return f"{self.path} ({format_size(self.size_bytes)})"

    @property
    def warning(self) -> str:
        """What an operator should know before the device is formatted; empty for nothing."""
        if self.blank and not self.zeroed:
            return f"{self} may hold data: it has no known signature, but its start or end is not zeroed."
        return ""


def is_device(path: str) -> bool:
    """Whether the path is a block device, or a link to one."""
    return _number(path) is not None


def examine(path: str, base: str) -> Device:
    """Inspects the device without changing it.

    :param base: the node's base directory, beside which the device is mounted.
    :raises ConfigError: the device is in use, cannot be read, has a signature that is not ours, or is a copy of a
        mounted one.
    """
    if os.geteuid() != 0:
        raise ConfigError(f"only root can set up the device {path}; or mount it yourself, and name the directory")
    tags = _signature(path)
    ours = _is_ours(tags)
    if (kind := tags.get("TYPE") or tags.get("PTTYPE")) and not ours:
        raise ConfigError(
            f"the device {path} has {'a signature' if 'TYPE' in tags else 'a partition table'} of the type {kind}, and "
            f"was not changed. Mount it and name a directory on it, or if its data is not needed: wipefs --all {path}"
        )
    identity = tags["UUID"] if ours else str(uuid.uuid4())
    mount_point = fstab.mount_point_of(identity) or f"{base.rstrip('/')}-disks/{identity}"
    if original := _other_device(path, mount_point):
        raise ConfigError(copy_text(path, original))
    mounted = _is_mounted(path, mount_point)
    size_bytes, zeroed = _read_ends(path, exclusive=not mounted)
    if not mounted:
        _check_unopened(path)
    if not ours:
        _run("mkfs.ext4", "-V")
    if not fstab.is_writable():
        raise ConfigError(f"cannot write {fstab.path()}; mount {path} yourself, and name the directory")
    return Device(path, size_bytes, identity, mount_point, blank=not ours, zeroed=zeroed)


def directory_of(path: str, base: str) -> str | None:
    """Where a device that Sheepdog has formatted is mounted, now or at boot; ``None`` for all else, also a copy."""
    with suppress(ConfigError):
        if is_device(path) and _is_ours(tags := _signature(path)):
            directory = fstab.mount_point_of(tags["UUID"]) or f"{base.rstrip('/')}-disks/{tags['UUID']}"
            return None if _other_device(path, directory) else directory
    return None


def are_twins(one: str, other: str) -> bool:
    """Whether they are two devices with the same file system UUID, as after ``dd``."""
    if not (is_device(one) and is_device(other)) or _number(one) == _number(other):
        return False
    with suppress(ConfigError):
        return (identity := _signature(other).get("UUID")) is not None and identity == _signature(one).get("UUID")
    return False


def copy_text(path: str, original: str) -> str:
    """Why a device with the UUID of another one cannot be a further disk, and what to do."""
    return (
        f"{path} has the same file system UUID as {original}, so one is a copy of the other. Nothing was changed. To "
        f"use {path} as a new disk, first run: wipefs --all {path}. To use the data on it, stop the node, take "
        f"{original} out of the host, and start the node"
    )


def _other_device(path: str, mount_point: str) -> str:
    """The name of the device that is mounted there, if that is not ``path`` and has not been pulled."""
    with suppress(OSError):
        if _is_mount_point(mount_point) and (number := os.stat(mount_point).st_dev) != _number(path):
            name = os.readlink(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")
            return f"/dev/{os.path.basename(name)}"
    return ""


def mount(device: Device) -> bool:
    """Formats a blank device, and mounts it. Returns False if it was mounted already.

    :raises ConfigError: that failed.
    """
    if device.blank:
        if _signature(device.path).keys() & {"TYPE", "PTTYPE"}:  # the operator may have taken minutes to confirm
            raise ConfigError(f"another program has written to {device.path} meanwhile; it was not formatted")
        _check_unopened(device.path)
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
    if fstab.mount_point_of(device.uuid):
        return
    try:
        fstab.add(device.uuid, device.mount_point, FILESYSTEM, OPTIONS)
    except OSError as error:
        raise ConfigError(f"cannot add {device.path} to {fstab.path()}: {error.strerror}") from None
    _tell_systemd()


def is_our_mount_point(directory: str) -> bool:
    """Whether the path has the form that Sheepdog gives to a mount point, on whatever host."""
    return _OUR_MOUNT_POINT.fullmatch(directory) is not None


def is_set_up(directory: str) -> bool:
    """Whether Sheepdog has mounted a device there on this host, now or at boot. Touches no disk."""
    return is_our_mount_point(directory) and (
        fstab.mount_point_of(os.path.basename(directory)) == directory or _is_mount_point(directory)
    )


def release(directory: str) -> str:
    """Undoes ``mount`` and ``mount_at_boot``, also if the device is dead or gone. The data on it stays.

    Returns the name of the device; empty if it was not mounted.

    :param directory: for which ``is_set_up`` holds.
    :raises ConfigError: that failed, and can be repeated.
    """
    identity = os.path.basename(directory)
    try:
        if fstab.mount_point_of(identity) == directory:
            fstab.remove(identity, directory)
            _tell_systemd()
    except OSError as error:
        raise ConfigError(f"cannot remove {directory} from {fstab.path()}: {error.strerror}") from None
    source = linux.mount_source(directory) if _is_mount_point(directory) else ""
    deadline_s = time.monotonic() + CLOSE_S
    while _is_mount_point(directory):
        late = time.monotonic() > deadline_s
        try:
            _run("umount", "--no-canonicalize", *["--lazy"] * late, directory, timeout_s=UNMOUNT_S)
        except ConfigError:
            if late and _is_mount_point(directory):
                raise
            time.sleep(POLL_S)
    with suppress(OSError):
        os.rmdir(directory)
    return source


def grow(directory: str) -> None:
    """The file system that Sheepdog has mounted there fills its device.

    :raises ConfigError: that failed.
    """
    if not _is_mount_point(directory):
        raise ConfigError(f"{directory} is not mounted")
    _run("resize2fs", linux.mount_source(directory))


def _tell_systemd() -> None:
    if os.path.isdir(SYSTEMD_RUNS) and fstab.VARIABLE not in os.environ:
        _run("systemctl", "daemon-reload")


def _number(path: str) -> int | None:
    """The major and minor number of a block device."""
    with suppress(OSError, ValueError):
        if stat.S_ISBLK((status := os.stat(path)).st_mode):
            return status.st_rdev
    return None


def _is_mount_point(directory: str) -> bool:
    real = os.path.join(os.path.realpath(os.path.dirname(directory)), os.path.basename(directory))
    return any(point == real for point, _ in linux.mounts())


def _is_mounted(path: str, mount_point: str) -> bool:
    return os.path.ismount(mount_point) and os.stat(mount_point).st_dev == os.stat(path).st_rdev


def _read_ends(path: str, *, exclusive: bool) -> tuple[int, bool]:
    """The size in bytes, and whether both ends are zeros. blkid reports an unreadable device as having no signature."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_EXCL * exclusive), "rb") as device:
            size_bytes, ends = device.seek(0, os.SEEK_END), b""
            for offset in (0, max(size_bytes - END_BYTES, 0)):
                device.seek(offset)
                ends += device.read(END_BYTES)
    except OSError as error:
        raise ConfigError(
            f"cannot use the device {path}: {error.strerror}; 'lsblk {path}' shows what uses it"
        ) from None
    if not size_bytes:
        raise ConfigError(f"the device {path} has the size 0")
    return size_bytes, ends == bytes(len(ends))


def _check_unopened(path: str) -> None:
    """The kernel reports only exclusive users, such as mounts. QEMU and loop devices share a device."""
    deadline_s = time.monotonic() + CLOSE_S
    while user := _opener(path):
        if time.monotonic() > deadline_s:
            raise ConfigError(f"the device {path} is in use by {user}, and was not changed; is it the right one?")
        time.sleep(POLL_S)


def _opener(path: str) -> str | None:
    """Who has opened the device, or the whole disk of which it is a partition."""
    from sheepdog.daemon.data.storage.disk_users import open_files

    number = os.stat(path).st_rdev
    numbers, entry = {number}, f"/sys/dev/block/{os.major(number)}:{os.minor(number)}"
    with suppress(OSError, ValueError):
        if os.path.exists(f"{entry}/partition"):
            with open(f"{entry}/../dev", encoding="ascii") as whole:
                numbers.add(os.makedev(*map(int, whole.read().split(":"))))
    for backing in glob.iglob("/sys/block/loop*/loop/backing_file"):
        with suppress(OSError), open(backing, "rb") as file:
            if (name := os.fsdecode(file.read().rstrip(b"\n"))).startswith("/dev/") and _number(name) in numbers:
                return f"/dev/{backing.split('/')[3]}"
    # Only names in /dev are looked up, because any other file may be on a disk that hangs.
    found = (one for one in open_files() if one.path.startswith("/dev/") and _number(one.link) in numbers)
    return next((one.process for one in found), None)


def _is_ours(tags: dict[str, str]) -> bool:
    return (tags.get("TYPE"), tags.get("LABEL")) == (FILESYSTEM, LABEL) and "PTTYPE" not in tags


def _signature(path: str) -> dict[str, str]:
    found = _run("blkid", "--probe", "--output", "export", path, tolerated=NOTHING_FOUND, timeout_s=UNMOUNT_S)
    return {key: value for key, _, value in (line.partition("=") for line in found.splitlines())}


def _run(*command: str, tolerated: int = 0, timeout_s: float | None = None) -> str:
    environment = {**os.environ, "PATH": f"{os.environ.get('PATH', '/usr/bin:/bin')}:{_PATH}"}
    try:
        process = Popen(command, env=environment, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, errors="replace")
    except OSError as error:
        raise ConfigError(f"cannot run {command[0]}: {error.strerror}; install util-linux and e2fsprogs") from None
    try:
        output, said = process.communicate(timeout=timeout_s)
    except TimeoutExpired:
        process.kill()  # without waiting for its end, which needs an answer of the disk
        raise ConfigError(f"'{' '.join(command)}' has not ended in {timeout_s:.0f} s; does the disk hang?") from None
    if process.returncode not in (0, tolerated):
        reason = "; ".join(filter(None, said.splitlines())) or f"exit code {process.returncode}"
        raise ConfigError(f"'{' '.join(command)}' failed: {reason}")
    return output
