"""Mounts the data disks of a service that appear after the boot, or come back. systemd mounts a disk only at boot.

The unit of the service runs ``watch`` as root before each start. That mounts the disks that are there, and gives udev a
rule which runs ``mount`` for each device that appears later. The rule does nothing while the service is stopped, and
its files are in /run, so nothing has to remove them.

The node's own record says which directories are disks, but only fstab says what may be mounted there. The file system
of the base directory is left to systemd, which mounts it before the service starts.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import zlib
from collections.abc import Sequence
from contextlib import suppress

from sheepdog.daemon.data.storage.identity_files import UNPLUGGED, read_identity
from sheepdog.errors import ConfigError

_NUMBERS = "/sys/dev/block"
# An event with SYNTH_UUID is not about a device that appears: udev makes one up whenever a program such as e2fsck ends.
_RULE = (
    'SUBSYSTEM=="block", ENV{{SYNTH_UUID}}=="", ENV{{ID_FS_USAGE}}=="filesystem", '
    'ENV{{SYSTEMD_WANTS}}+="{name}@%k.service"\n'
)
_UNIT = """[Unit]
Description=Mounts /dev/%i if it is a disk of Sheepdog

[Service]
Type=oneshot
# A node that waits for its disk may not have finished its start.
ExecCondition=/bin/sh -c 'systemctl is-active "$$0" | grep -qx -e active -e activating' {service}
ExecCondition=/bin/sh -c 'findmnt --fstab --source /dev/%i >/dev/null && ! findmnt --source /dev/%i >/dev/null'
ExecStart={command}
# XFS refuses the mount until the node has closed the files of the former one.
Restart=on-failure
RestartSec=5
"""


def quoted(path: str) -> str:
    """One word of a command line of systemd."""
    text = path.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return text if text == path and not set(text) & set(" \t';") else f'"{text}"'


def command(python: str, words: str, bases: Sequence[str]) -> str:
    """The command line of systemd that runs this module for the nodes with these base directories."""
    return " ".join(
        [quoted(python), "-P -m sheepdog_cli.late_disks", words, *(quoted(one).replace("$", "$$") for one in bases)]
    )


def _contains(place: str, path: str) -> bool:
    return f"{path}/".startswith(f"{place.rstrip('/')}/")


def _directories(bases: Sequence[str]) -> set[str]:
    """The data disks. Each further node of a host has its base directory on one."""
    found = set(bases[1:])
    for base in bases:
        with suppress(ConfigError):
            _, disks = read_identity(base) or (None, {})
            found.update(path for path, disk in disks.items() if disk.out != UNPLUGGED)
    return set(map(os.path.realpath, found))


def _listed(*words: str) -> list[dict[str, str]]:
    columns = "--output", "SOURCE,TARGET,OPTIONS,MAJ:MIN"
    found = subprocess.run(
        ["findmnt", "--json", "--list", "--nofsroot", *columns, *words], capture_output=True, check=False
    )
    rows = json.loads(os.fsdecode(found.stdout))["filesystems"] if found.stdout else []
    return [{column: (text or "").strip() for column, text in row.items()} for row in rows]


def _is_pulled(mounted: dict[str, str]) -> bool:
    """Whether the device of a mount is gone. Its name proves nothing, because the table keeps it after a renaming."""
    if not mounted["maj:min"].startswith("0:"):
        return os.path.isdir(_NUMBERS) and not os.path.lexists(f"{_NUMBERS}/{mounted['maj:min']}")
    # Btrfs does not show the number of its device. The kernel's own names, such as /dev/sdb, never change.
    return os.path.dirname(source := mounted["source"]) == "/dev" and not os.path.lexists(source)


def due(bases: Sequence[str], device: str | None = None, mounts: str = "/proc/self/mountinfo") -> dict[str, bool]:
    """The mount points of the data disks that are there and not mounted, or only of the one on ``device``.

    The value is True if a disk that was pulled while the node had files open is still mounted there.

    :param mounts: the kernel's table.
    """
    mounted = {row["target"]: row for row in _listed("--tab-file", mounts)}

    def place(row: dict[str, str]) -> str:
        target = os.path.normpath(row["target"])
        return target if target in mounted else os.path.realpath(target)  # a mount of another service may hang

    # Of two lines for one place, systemd takes the first.
    lines = {place(row): row for row in reversed(_listed("--fstab", "--evaluate")) if row["target"].startswith("/")}
    places = {
        max((one for one in (*lines, *mounted) if _contains(one, path)), key=len, default="/")
        for path in _directories(bases)
    }
    if device:
        places &= set(map(place, _listed("--fstab", "--source", device)))
    return {
        one: one in mounted
        for one, line in sorted(lines.items())
        if one in places
        and not _contains(one, os.path.realpath(bases[0]))
        and line["source"].startswith("/dev/")
        and os.path.exists(line["source"])
        and "noauto" not in line["options"].split(",")
        and (one not in mounted or _is_pulled(mounted[one]))
    }


def refuse_unmounted(disks: Sequence[str], mounts: str = "/proc/self/mountinfo") -> None:
    """For disks that a node has never used, so that it cannot know their mounts. It would fill the file system below.

    :raises ConfigError: fstab has a file system for one of them, which is not mounted.
    """
    try:
        wanted = [os.path.normpath(row["target"]) for row in _listed("--fstab")] if disks else []
        mounted = [row["target"] for row in _listed("--tab-file", mounts)] if wanted else []
    except FileNotFoundError:  # there is no findmnt
        return
    for disk in disks:
        paths = {os.path.abspath(disk), os.path.realpath(disk)}
        places = [os.path.realpath(one) for one in wanted if any(_contains(one, path) for path in paths)]
        places += (one for one in mounted if _contains(one, os.path.realpath(disk)))
        if (place := max(places, key=len, default="/")) not in ("/", *mounted):
            raise ConfigError(f"the disk {disk} is not mounted. Run 'mount {place}', or remove that line from fstab")


def mount(bases: Sequence[str], device: str | None = None) -> bool:
    """Has systemd mount the disks that are ``due``. Returns False if that fails."""
    succeeded = True
    for target, is_occupied in due(bases, device).items():
        if is_occupied:
            subprocess.run(["umount", "--lazy", "--no-canonicalize", target], check=False)
        # The start of the service must not wait for a file system check.
        words = ["restart" if is_occupied else "start", *(() if device else ("--no-block",)), target]
        succeeded &= not subprocess.run(["systemctl", *words], check=False).returncode
    return succeeded


def _service() -> str:
    """The unit that runs this process, which systemd has named its control group after."""
    with open("/proc/self/cgroup", encoding="utf-8") as groups:
        return str(("sheepdog.service", *re.findall(r"/([^/\n]+\.service)\b", groups.read()))[-1])


def watch(bases: Sequence[str]) -> None:
    """Makes udev run ``mount`` for each file system that appears while the calling service runs.

    :raises OSError: the files cannot be written.
    """
    unit = _UNIT.format(service=quoted(_service()), command=command(sys.executable, "mount /dev/%i", bases))
    name = f"sheepdog-disk-{zlib.crc32(os.fsencode(bases[0])):08x}"  # a host may have several services
    for path, text in (
        (f"/run/systemd/system/{name}@.service", unit),
        (f"/run/udev/rules.d/98-{name}.rules", _RULE.format(name=name)),
    ):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8", errors="surrogateescape") as file:
            file.write(text)
    if os.path.exists("/run/udev/control"):
        subprocess.run(["udevadm", "control", "--reload"], check=False)


def main() -> int:
    """Takes ``watch BASE...`` or ``mount DEVICE BASE...``."""
    os.umask(0o022)
    match sys.argv[1:]:
        case ["watch", *bases] if bases:
            watch(bases)
            return int(not mount(bases))
        case ["mount", device, *bases] if bases:
            return int(not mount(bases, device))
    sys.stderr.write("usage: python -m sheepdog_cli.late_disks watch BASE... | mount DEVICE BASE...\n")
    return 2


if __name__ == "__main__":
    sys.exit(main())
