"""Boots a directory with a real systemd, which is the one of this machine's /usr.

A container has no udev, so systemd ignores the devices in fstab. A generator mounts those that are there at the boot.
"""

import os
import shutil
import signal
import subprocess
import uuid
from contextlib import suppress
from pathlib import Path

from sheepdog.testing.processes.cluster import wait_until

WAIT_S = 300
CGROUPS = Path("/sys/fs/cgroup")
GENERATOR = r"""#!/bin/sh
findmnt --fstab --raw --noheadings --output SOURCE,TARGET,FSTYPE | while read -r tag place type; do
    device=$(blkid --cache-file /dev/null --output device --match-token "$tag" /dev/loop*) || continue
    unit=$(systemd-escape --path --suffix mount "$place")
    printf '[Mount]\nWhat=%s\nWhere=%s\nType=%s\n' "$device" "$place" "$type" >"$1/$unit"
    mkdir -p "$1/local-fs.target.wants" && ln -s "../$unit" "$1/local-fs.target.wants"
done
"""
# These need more of /etc than the hosts have, or only cost time.
MASKED = (
    "dbus.service", "dbus.socket", "getty.target", "ldconfig.service", "systemd-firstboot.service",
    "systemd-hwdb-update.service", "systemd-journal-catalog-update.service", "systemd-logind.service",
    "systemd-sysusers.service", "systemd-tmpfiles-setup.service", "systemd-tmpfiles-setup-dev.service",
    "systemd-update-utmp.service", "systemd-update-utmp-runlevel.service", "timers.target",
)  # fmt: skip
# The arguments are the root, the control groups up to "--", and the command.
ENTER = """mount --bind -o ro /usr "$1/usr"; shift
until [ "$1" = -- ]; do mkdir "$1"; echo $$ >"$1/cgroup.procs"; shift; done
shift; exec "$@"
"""


def why_not():
    return None if shutil.which("systemd-nspawn") else "no systemd-nspawn (Debian: apt-get install systemd-container)"


def install(root):
    """Adds what systemd needs to a directory that has an /etc."""
    for name in ("usr", "root", "srv", "var/lib", "var/log", "var/tmp", "etc/systemd/system"):
        (root / name).mkdir(mode=0o755, parents=True, exist_ok=True)
    (root / "var/tmp").chmod(0o1777)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
    shutil.copy("/etc/os-release", root / "etc")
    for unit in MASKED:
        (root / "etc/systemd/system" / unit).symlink_to("/dev/null")
    (generators := root / "etc/systemd/system-generators").mkdir()
    (generators / "fstab").write_text(GENERATOR)
    (generators / "fstab").chmod(0o755)


class Container:
    """It has booted far enough for ``systemctl``. ``pid`` is the id of its process 1."""

    def __init__(self, root, network, *, read_only, shared):
        """:param shared: by its place in the container, a directory or device of this machine."""
        name = f"sheepdog-test-{uuid.uuid4().hex[:12]}"
        # Each systemd takes its control group for its own, and cleans it.
        trees = [tree for tree in (CGROUPS / "systemd", CGROUPS / "unified") if tree.is_dir()] or [CGROUPS]
        self._groups = [tree / name for tree in trees]
        self._console = root.with_suffix(".console")
        command = [
            "systemd-nspawn", "--boot", "--register=no", "--keep-unit", "--console=pipe", "--link-journal=no",
            "--resolv-conf=off", "--timezone=off", f"--machine={name}", f"--directory={root}",
            f"--network-namespace-path={network}", *(f"--bind-ro={path}" for path in read_only if path != Path("/usr")),
            *(f"--bind={source}:{place}" for place, source in shared.items()), "systemd.unit=multi-user.target",
        ]  # fmt: skip
        with self._console.open("a") as console:
            self._process = subprocess.Popen(
                ["unshare", "--mount", "sh", "-ec", ENTER, "enter", root, *self._groups, "--", *command],
                stdin=subprocess.DEVNULL, stdout=console, stderr=console, umask=0o022,
            )  # fmt: skip
        self.pid = None
        try:
            wait_until(self._has_booted, "systemd", timeout_s=WAIT_S)
        except BaseException:
            self.cut_power()
            raise

    def _has_booted(self):
        assert self._process.poll() is None, self._console.read_text(errors="replace")
        with suppress(OSError):
            for child in Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split():
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    self.pid = int(child)
        asking = ["nsenter", f"--target={self.pid}", "--mount", "--pid", "systemctl", "is-active", "basic.target"]
        return self.pid is not None and subprocess.run(asking, capture_output=True, check=False).returncode == 0

    def shut_down(self):
        """Stops all units in their order."""
        self._process.terminate()
        try:
            self._process.wait(WAIT_S)
        finally:
            self.cut_power()

    def cut_power(self):
        """Kills all processes. What they have written stays, because the kernel is this machine's."""
        if self._process.poll() is None:
            os.kill(self.pid or self._process.pid, signal.SIGKILL)
        self._process.wait()
        for group in self._groups:
            for path, _, _ in os.walk(group, topdown=False):
                os.rmdir(path)
