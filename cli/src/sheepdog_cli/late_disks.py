"""Mounts the data disks of a service that appear after the boot, or come back. systemd mounts a disk only at boot.

The unit of the service runs ``watch`` as root before each start. That mounts the disks that are there, and gives udev a
rule which runs ``mount`` for each device that appears later. Both files are in /run, so nothing has to remove them.

The node's own record says which directories are disks, but only fstab says what may be mounted there.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zlib
from collections.abc import Sequence
from contextlib import suppress

from sheepdog.daemon.storage.identity_files import UNPLUGGED, read_identity
from sheepdog.errors import ConfigError

_RULE = 'SUBSYSTEM=="block", ENV{{ID_FS_USAGE}}=="filesystem", ENV{{SYSTEMD_WANTS}}+="{name}@%k.service"\n'
_UNIT = """[Unit]
Description=Mounts /dev/%i if it is a disk of Sheepdog

[Service]
Type=oneshot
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


def _directories(bases: Sequence[str]) -> set[str]:
    found = set(bases)
    for base in bases:
        with suppress(ConfigError):
            _, disks = read_identity(base) or (None, {})
            found.update(path for path, disk in disks.items() if disk.out != UNPLUGGED)
    return set(map(os.path.realpath, found))


def _listed(*words: str) -> list[dict[str, str]]:
    columns = "--output", "SOURCE,TARGET,OPTIONS"
    found = subprocess.run(
        ["findmnt", "--json", "--list", "--nofsroot", *columns, *words], capture_output=True, check=False
    )
    return list(json.loads(found.stdout)["filesystems"]) if found.stdout else []


def _is_device(source: str | None) -> bool:
    return (source or "").startswith("/dev/")


def mount(bases: Sequence[str], device: str | None = None) -> bool:
    """Has systemd mount the disks whose devices are there, or only the one on ``device``. Returns False if that fails.

    A disk that was pulled while the node had files open is still mounted, from a device that is gone.
    """
    directories, succeeded = _directories(bases), True
    mounted = {row["target"]: row["source"] for row in _listed()}
    for row in _listed("--fstab", "--evaluate", *(("--source", device) if device else ())):
        source, target = row["source"], row["target"]
        is_disk = target != "/" and any(f"{path}/".startswith(f"{target}/") for path in directories)
        if not (is_disk and _is_device(source) and os.path.exists(source)) or "noauto" in row["options"].split(","):
            continue
        if target in mounted:
            if not _is_device(mounted[target]) or os.path.exists(mounted[target]):
                continue
            subprocess.run(["umount", "--lazy", "--no-canonicalize", target], check=False)
        # The start of the service must not wait for a file system check.
        words = ["restart" if target in mounted else "start", *(() if device else ("--no-block",)), target]
        succeeded &= not subprocess.run(["systemctl", *words], check=False).returncode
    return succeeded


def watch(bases: Sequence[str]) -> None:
    """Makes udev run ``mount`` for each file system that appears from now on.

    :raises OSError: the files cannot be written.
    """
    name = f"sheepdog-disk-{zlib.crc32(os.fsencode(bases[0])):08x}"  # a host may have several services
    for path, text in (
        (f"/run/systemd/system/{name}@.service", _UNIT.format(command=command(sys.executable, "mount /dev/%i", bases))),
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
        case ["mount", device, *bases]:
            return int(not mount(bases, device))
    sys.stderr.write("usage: python -m sheepdog_cli.late_disks watch BASE... | mount DEVICE BASE...\n")
    return 2


if __name__ == "__main__":
    sys.exit(main())
