"""One real ``sheep`` process: its directory, its ports, its log, and the signals that stop it.

Ports are reserved by holding a bound socket on each (``SO_REUSEADDR``, not listening). The sheep can listen there, the
kernel gives the number to no other process, and a restarted sheep finds its port free.
"""

from __future__ import annotations

import random
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

HOST = "127.0.0.1"
START_S = 30.0  # a loaded two-core machine needs seconds for a dozen interpreters
ABORT_S = 30.0  # at most, for an aborted sheep to log its stacks
LOG_TAIL_BYTES = 6000


class ClusterFailure(AssertionError):
    """The processes did not do what was waited for; the message ends with their logs."""


def run_python(module: str, *arguments: str) -> list[str]:
    """The command that runs one of our command lines with this very interpreter."""
    return [sys.executable, "-m", module, *arguments]


def reserve_port(port: int = 0, *, host: str = HOST) -> socket.socket:
    """A bound, silent socket: its port is ours until it is closed, and a sheep can listen on it meanwhile.

    :param host: the address on which the port is reserved; empty for all addresses.
    :raises OSError: the port is in use.
    """
    holder = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        holder.bind((host, port))
    except OSError:
        holder.close()
        raise
    return holder


def hold_ports(count: int, stack: ExitStack, host: str = HOST) -> list[int]:
    """Ports that are ours until ``stack`` is closed, each reserved as by ``reserve_port``."""
    return [stack.enter_context(reserve_port(host=host)).getsockname()[1] for _ in range(count)]


def free_ports(count: int) -> list[int]:
    """Distinct ports that were unused a moment ago, for tests that need an address without a listener."""
    with ExitStack() as stack:
        return hold_ports(count, stack)


@contextmanager
def ports_in_a_row(count: int) -> Iterator[int]:
    """The first of so many ports, each of them reserved as by ``reserve_port``."""
    while True:
        first = random.SystemRandom().randrange(10_000, 30_000)  # below the range of ephemeral ports
        with ExitStack() as row:
            try:
                for port in range(first, first + count):
                    row.enter_context(reserve_port(port))
            except OSError:
                continue
            yield first
            return


class Sheep:
    """One sheep of a ``SheepCluster``: its place, and its process while it runs.

    ``disks``: further directories of its PATH; without any the objects are in ``directory``.
    """

    def __init__(
        self,
        index: int,
        directory: Path,
        *,
        zone: int,
        nbd: bool,
        gateway: bool,
        port: int = 0,
        host: str = HOST,
        command: Sequence[str] = (),
        nvme: str | None = None,
    ) -> None:
        """
        :param host: the address that it serves on.
        :param command: a prefix for its command line.
        :param nvme: it serves NVMe, with these settings after the address.
        """
        self.index = index
        self.directory = directory
        self.disks: tuple[Path, ...] = ()
        self.zone = zone
        self.gateway = gateway
        self.host = host
        self.command = tuple(command)
        self.log_path = directory.with_name(f"{directory.name}.log")
        self.pid_path = directory.with_name(f"{directory.name}.pid")
        self.paused = False
        self.killed = False
        """It was killed with SIGKILL, and has not been started since."""
        self._port_holder = reserve_port(port)
        self._nbd_holder = reserve_port() if nbd else None
        self._nvme_holder = None if nvme is None else reserve_port()
        self._nvme_settings = f",{nvme}" if nvme else ""
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def port(self) -> int:
        """For clients and peers."""
        return int(self._port_holder.getsockname()[1])

    @property
    def address(self) -> str:
        """``host:port`` of this gateway."""
        return f"{self.host}:{self.port}"

    @property
    def nbd_port(self) -> int:
        """Of the NBD front end."""
        assert self._nbd_holder is not None, "this cluster was made without nbd=True"
        return int(self._nbd_holder.getsockname()[1])

    @property
    def nvme_address(self) -> str:
        """``host:port`` of the NVMe front end."""
        assert self._nvme_holder is not None, "this cluster was made without nvme"
        return f"{self.host}:{self._nvme_holder.getsockname()[1]}"

    def nbd_uri(self, volume: str) -> str:
        """What ``qemu-img`` and others take for a volume of this sheep's NBD front end."""
        return f"nbd://{self.host}:{self.nbd_port}/{volume}"

    @property
    def object_directories(self) -> tuple[Path, ...]:
        """Where its objects are, apart from disks that were plugged in later."""
        return self.disks or (self.directory / "obj",)

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self, driver: str, options: Sequence[str], *, sync: bool) -> None:
        """Starts the process, which need not serve yet. The log is appended to."""
        assert not self.running, f"sheep {self.index} runs already"
        arguments = ["-f", "-c", driver, "-b", self.host, "-y", self.host, "-p", str(self.port), "-z", str(self.zone)]
        arguments += ["-P", str(self.pid_path), "-l", "dst=stdout,level=debug"]
        if not sync:
            arguments.append("-n")
        if self.gateway:
            arguments.append("-g")
        if self._nbd_holder is not None:
            arguments += ["--nbd", f"{self.host}:{self.nbd_port}"]
        if self._nvme_holder is not None:
            arguments += ["--nvme", self.nvme_address + self._nvme_settings]
        path = ",".join(map(str, (self.directory, *self.disks)))
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.command, *run_python("sheepdog_cli.sheep", *arguments, *options), path],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.directory.parent,
                start_new_session=True,  # Ctrl-C in the terminal is for the program that runs the cluster
            )

    def move(self) -> None:
        """Gives the sheep another port for its next start. It must not be running."""
        assert not self.running, f"sheep {self.index} runs"
        former, self._port_holder = self._port_holder, reserve_port()
        former.close()

    def signal(self, number: int) -> None:
        """Sends the signal to the process, if it is running."""
        if self.running:
            assert self.process is not None
            self.process.send_signal(number)

    def end(self, number: int, *, timeout_s: float = START_S) -> int:
        """Ends the process with the signal, and resumes it if it is paused. Returns its exit code, or minus the signal.

        :raises ClusterFailure: it did not end in time; it was killed then, and the message has its stacks.
        """
        assert self.process is not None
        self.killed = number == signal.SIGKILL
        self.signal(number)
        if self.paused and number != signal.SIGKILL:
            self.signal(signal.SIGCONT)
        self.paused = False
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.process.send_signal(signal.SIGABRT)  # makes it log the stacks of its threads
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(ABORT_S)
            self.process.kill()
            self.process.wait()
            raise ClusterFailure(
                f"sheep {self.index} did not end within {timeout_s:.0f} s of signal {number}\n{self.log_tail()}"
            ) from None

    def release(self) -> None:
        """Kills the process, and releases its ports."""
        if self.running:
            self.end(signal.SIGKILL)
        for holder in (self._port_holder, self._nbd_holder, self._nvme_holder):
            if holder is not None:
                holder.close()

    def log_bytes(self) -> int:
        """How much it has logged."""
        return self.log_path.stat().st_size if self.log_path.exists() else 0

    def log_since(self, position: int) -> bytes:
        """What it logged after ``log_bytes`` gave ``position``."""
        with self.log_path.open("rb") as log:
            log.seek(position)
            return log.read()

    def log_tail(self, size: int = LOG_TAIL_BYTES) -> str:
        """The end of what it logged."""
        if not self.log_path.exists():
            return f"(sheep {self.index} logged nothing)"
        tail = self.log_since(max(0, self.log_bytes() - size))
        return f"---- end of the log of sheep {self.index}\n{tail.decode('utf-8', 'replace')}"
