"""Hosts in network namespaces, on which a test types the commands of the setup."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import wait_until


class Hosts:
    """Hosts without systemd, each with its own place for configuration and data."""

    def __init__(self, wires: network.Network, base: Path, programs: Path) -> None:
        self.wires = wires
        self.programs = programs
        self.base = base

    def run(self, host: int, *words: str, typed: bytes | None = None) -> subprocess.CompletedProcess[bytes]:
        """What the operator types there."""
        environment = {**os.environ, "SHEEPDOG_CONFIG": str(self.base / f"{host}.etc" / "sheep.toml")}
        ours = self.programs / words[0]
        command = [*self.wires.command(host), str(ours) if ours.exists() else words[0], *words[1:]]
        return subprocess.run(command, env=environment, input=typed, capture_output=True, check=False, timeout=120)

    def done(self, host: int, *words: str, typed: bytes | None = None) -> str:
        """The output of what must succeed."""
        outcome = self.run(host, *words, typed=typed)
        assert outcome.returncode == 0, f"host {host}: {' '.join(words)}\n{(outcome.stdout + outcome.stderr).decode()}"
        return outcome.stdout.decode()

    def place(self, host: int) -> tuple[str, str]:
        return "--directory", str(self.base / str(host))

    def pid(self, host: int) -> int | None:
        """Of its sheep, which holds the lock of its directory; None if none runs."""
        with suppress(FileNotFoundError):
            inode = f":{(self.base / str(host) / 'lock').stat().st_ino} "
            for line in Path("/proc/locks").read_text().splitlines():
                if inode in line:
                    return int(line.split()[4])
        return None

    def kill(self, host: int) -> None:
        """As if the power was cut."""
        pid = self.pid(host)
        assert pid is not None, f"no sheep runs on host {host}"
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: self.pid(host) is None, f"the end of host {host}")

    def wait_healthy(self, host: int) -> None:
        wait_until(
            lambda: self.run(host, "dog", "cluster", "health").returncode == 0, "the cluster to be whole", timeout_s=90
        )
