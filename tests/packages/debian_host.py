"""A Debian root that runs under its own systemd, in a container without a network."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from sheepdog.testing.processes.cluster import wait_until

DEADLINE_S = 900  # catches a hang
INSIDE = ("env", "-i", "PATH=/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive")


def attempt(*words: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs a command; ``stdout`` of the result has both its streams."""
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(words, **streams, text=True, check=False, timeout=DEADLINE_S)


def succeeded(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, f"{' '.join(map(str, done.args))}\n{done.stdout[-6000:]}"
    return done.stdout


def run(*words: str | Path) -> str:
    """The output of a command that must succeed."""
    return succeeded(attempt(*words))


class Host:
    """A booted container, whose systemd has this process id."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        enter = ("nsenter", f"--target={self._pid}", "--all", "--root", "--wd")
        return attempt(*enter, *INSIDE, "bash", "-e", "-o", "pipefail", "-c", script)

    def run(self, script: str) -> str:
        """The output of a shell script that must succeed."""
        return succeeded(self.attempt(script)).strip()

    def wait_for(self, script: str) -> None:
        wait_until(lambda: self.attempt(script).returncode == 0, script, timeout_s=300)


def _systemd_of(parent: int) -> int | None:
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            status = (path / "status").read_bytes()
            if status.startswith(b"Name:\tsystemd\n") and b"\nPPid:\t%d\n" % parent in status:
                return int(path.name)
    return None


@contextmanager
def booted(root: Path, packages: Path) -> Iterator[Host]:
    """The root runs until the block ends, and sees ``packages`` as /packages."""
    console = root.with_suffix(".console")
    options = ("--register=no", "--keep-unit", "--private-network", "--link-journal=no", "--console=pipe")
    command = ("systemd-nspawn", "--boot", *options, f"--directory={root}", f"--bind-ro={packages}:/packages")
    with console.open("w") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    pid = None
    try:
        wait_until(lambda: process.poll() is not None or bool(_systemd_of(process.pid)), "systemd", timeout_s=300)
        assert process.poll() is None, console.read_text()
        pid = _systemd_of(process.pid)
        assert pid is not None
        host = Host(pid)
        host.wait_for("systemctl is-active multi-user.target")
        yield host
    finally:
        process.terminate()  # nspawn asks for an orderly shutdown
        try:
            process.wait(120)
        except subprocess.TimeoutExpired:
            os.kill(pid or process.pid, signal.SIGKILL)
            process.wait()
