"""Hosts in network namespaces, set up by ``sheep init`` and ``sheep join`` as docs/getting-started.md describes."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.integration import loop_disk
from tests.integration.loop_disk import LoopDisk

from sheepdog.client.connection import Connection, open_socket
from sheepdog.client.management import Client
from sheepdog.client.nbd import NbdClient
from sheepdog.errors import SheepdogError, TransportError
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.network import Network, why_not
from sheepdog.testing.processes.services import missing_service

from .clock import now, say

DATA_PORT = 7000
RAFT_PORT = 7100
NBD_PORT = 10809
DISK_BYTES = 8 << 30  # of a sparse file
COMMAND_S = 120.0
EXIT_S = 60.0
WAIT_S = 180.0
PAUSE_MAX_S = 1.0
TIMED_OUT = 124  # the exit code that timeout(1) uses


@contextmanager
def empty_hosts(count: int, base: Path) -> Iterator[Hosts]:
    """Hosts on a network of their own, on which nothing runs yet."""
    if (reason := why_not()) is not None:
        missing_service(reason)
    with Network(count) as network, Hosts(network, base) as hosts:
        yield hosts


@contextmanager
def three_with_disks(base: Path, *owners: int) -> Iterator[Hosts]:
    """A cluster with three replicas, and a data disk on each of these hosts. No node may log a traceback."""
    with empty_hosts(3, base) as hosts:
        for host in owners:
            hosts.new_disk(host)
        hosts.set_up("3")
        yield hosts
        assert not [log for host in hosts.all for log in hosts.logs(host) if "Traceback" in log.read_text()]


def wait_for(true: Callable[[], bool], what: str) -> None:
    """As ``wait_until``, for a condition that starts a program: the pauses grow, to leave the CPU to the sheep."""
    start = now()
    while not true():
        assert now() - start < WAIT_S, f"waited {WAIT_S:.0f} s for {what}"
        time.sleep(min(PAUSE_MAX_S, (now() - start) / 3))
    say(f"waited {now() - start:.1f} s for {what}")


def _connect(address: str) -> socket.socket:
    connected = open_socket(address)
    connected.settimeout(30)
    return connected


class Hosts:
    """Use it in a ``with`` block inside that of the network. The logs and data stay in ``base``."""

    def __init__(self, network: Network, base: Path) -> None:
        self.network = network
        self.base = base
        self.all = tuple(range(network.count))
        self.pids: dict[int, int] = {}
        self.programs: dict[int, Path] = {}  # the directory of sheep and dog, on hosts that run another release
        self.witness: int | None = None  # the host that joins as one
        self.disks: dict[int, list[LoopDisk]] = {}  # the data disks of the hosts that have any
        self._mounted = ExitStack()
        self.token = ""
        self._trouble = ""  # what ``healthy`` has last found
        self._children: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Hosts:
        return self

    def __exit__(self, *_: object) -> None:
        with self._mounted:
            for disk in (disk for disks in self.disks.values() for disk in disks):
                disk.thaw()
            self.kill_all()

    def new_disk(self, host: int) -> LoopDisk:
        """A mounted file system, which becomes a data disk when the host is set up. All hosts see each mount."""
        if (reason := loop_disk.why_not()) is not None:
            missing_service(reason)
        if not self.disks:
            self._mounted.enter_context(loop_disk.shared_mounts(self.base))
        self._directory(host).mkdir(exist_ok=True)
        disks = self.disks.setdefault(host, [])
        disks.append(self._mounted.enter_context(LoopDisk(self._directory(host) / f"disk{len(disks)}", DISK_BYTES)))
        return disks[-1]

    @property
    def with_nbd(self) -> tuple[int, ...]:
        """The hosts that can have guests."""
        return tuple(host for host in self.all if host != self.witness)

    def kill_all(self) -> None:
        """No process is left on any host."""
        for host in self.all:
            for pid in self.network.pids(host):  # only this object starts processes in these namespaces
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        for child in self._children:
            child.kill()
            child.wait()

    def set_up(self, redundancy: str, count: int | None = None, *options: str) -> None:
        """The first host has made a cluster with these further options, and the others have joined it.

        :param count: of the hosts that take part, if not all do.
        """
        self.token = re.findall(r"sheep1_\S+", self._set_up(0, "init", "--copies", redundancy, *options))[0]
        for host in self.all[1:count]:
            self.join(host)

    def join(self, host: int) -> None:
        self._set_up(host, "join", *["--witness"] * (host == self.witness), self.token)

    def setup_options(self, host: int) -> list[str]:
        """Those of ``sheep init`` and ``sheep join`` on that host."""
        self.config(host).parent.mkdir(parents=True)
        place = ("--address", self.network.host(host), "--directory", str(self._directory(host) / "data"))
        disks = [word for disk in self.disks.get(host, ()) for word in ("--disk", str(disk.place))]
        return ["--yes", "--no-service", *place, *disks]

    def _set_up(self, host: int, *words: str) -> str:
        output = self.must(host, "sheep", *words, *self.setup_options(host))
        self.pids[host] = self.network.pids(host)[0]
        return output

    # ---- processes

    def start(self, host: int) -> None:
        """Starts the sheep of a host, and does not wait for it."""
        with (self._directory(host) / "stderr.log").open("ab") as log:
            command = self._command(host, "sheep", "--foreground", "--config", str(self.config(host)))
            child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        self._children.append(child)
        self.pids[host] = child.pid

    def runs(self, host: int) -> bool:
        try:
            state = Path(f"/proc/{self.pids[host]}/stat").read_text().rpartition(")")[2].split()[0]
        except FileNotFoundError, ProcessLookupError:
            return False
        # The main thread can be a zombie while other threads still hold the lock and the ports.
        with suppress(FileNotFoundError, ProcessLookupError):
            return state != "Z" or len(os.listdir(f"/proc/{self.pids[host]}/task")) > 1
        return False

    def send(self, host: int, number: signal.Signals) -> None:
        assert self.runs(host), f"the sheep of host {host} has exited by itself"
        os.kill(self.pids[host], number)

    def wait_exit(self, host: int) -> None:
        wait_until(lambda: not self.runs(host), f"the sheep of host {host} to exit", timeout_s=EXIT_S)

    def stop(self, *hosts: int, number: signal.Signals = signal.SIGKILL) -> None:
        """All get the signal before one of them is waited for."""
        for host in hosts:
            self.send(host, number)
        for host in hosts:
            self.wait_exit(host)

    def logs(self, host: int) -> list[Path]:
        return sorted([*self._directory(host).glob("stderr.log"), *self._directory(host).glob("data/sheep.log*")])

    # ---- commands

    def run(
        self, host: int, *words: str, timeout_s: float = COMMAND_S, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Runs ``sheep`` or ``dog`` on a host. A command that takes too long ends with ``TIMED_OUT``."""
        command = self._command(host, *words)
        environment = {**os.environ, "SHEEPDOG_CONFIG": str(self.config(host))}
        try:
            return subprocess.run(
                command, env=environment, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(command, TIMED_OUT, "", f"no answer within {timeout_s:.0f} s")

    def must(self, host: int, *words: str) -> str:
        """The output of a command that has to succeed."""
        done = self.run(host, *words)
        assert done.returncode == 0, f"host {host}: {' '.join(words[:3])} failed:\n{done.stdout}{done.stderr}"
        return done.stdout

    def healthy(self, members: int = 0, *, asked: int = 0) -> bool:
        """Whether the cluster has so many members, by default all hosts, and ``dog cluster health`` finds nothing."""
        assert self.runs(asked), f"the sheep of host {asked} does not run; see {self.logs(asked)}"
        if self._reports_trouble(asked):
            return False
        done = self.run(asked, "dog", "cluster", "health", "--json", timeout_s=30)
        return done.returncode == 0 and len(json.loads(done.stdout)["nodes"]) == (members or len(self.all))

    def _reports_trouble(self, host: int) -> bool:
        """Whether the sheep does not listen or reports a problem. Asking it is much cheaper than starting dog."""
        address = f"{self.network.host(host)}:{DATA_PORT}"
        try:
            with self.network.beside(host), Connection(address, connect=_connect) as connection:
                if self.programs:
                    return False
                problems = Client(connection.request).health().problems
        except (SheepdogError, OSError) as error:
            return isinstance(error, TransportError)
        trouble = "; ".join(one.text for one in problems if one.severity)
        if trouble != self._trouble:
            self._trouble = trouble
            say(f"  host {host} reports: {trouble[:300] or 'no problem'}")
        return bool(trouble)

    def wait_healthy(self, members: int = 0, *, asked: int = 0) -> None:
        wait_for(lambda: self.healthy(members, asked=asked), "a healthy cluster")

    def wait_health(self, text: str, *, asked: int) -> None:
        """The health report of that host contains the text."""
        wait_for(lambda: text in self.run(asked, "dog", "cluster", "health").stdout, repr(text))

    def is_member(self, host: int, *, asked: int) -> bool:
        return f"{self.network.host(host)}:" in self.run(asked, "dog", "node", "list", "-r", timeout_s=10).stdout

    def leader(self) -> int | None:
        """The host that leads the Raft cluster."""
        status = self.run(0, "dog", "cluster", "driver", "-r", timeout_s=10).stdout
        return next((host for host in self.all if f"\nleader {self.network.host(host)}:" in status), None)

    # ---- NBD

    def nbd_socket(self, host: int) -> socket.socket:
        """A connection from a program on that host to the NBD port of its own sheep."""
        with self.network.beside(host):
            connected = socket.create_connection(("127.0.0.1", NBD_PORT), COMMAND_S)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connected

    def nbd(self, host: int, timeout_s: float = COMMAND_S) -> NbdClient:
        """As ``nbd_socket``, as a client that has yet to choose an export."""
        with self.network.beside(host):
            return NbdClient.connect(f"127.0.0.1:{NBD_PORT}", timeout_s=timeout_s)

    def image(self, host: int, export: str) -> bytes:
        """All bytes of a volume or snapshot.

        :raises SheepdogError: they cannot be read.
        """
        with self.nbd(host) as client:
            return client.read(0, client.go(export).size_bytes)

    def _command(self, host: int, program: str, *words: str) -> list[str]:
        programs = self.programs.get(host, Path(sys.executable).parent)
        return [*self.network.command(host), str(programs / program), *words]

    def _directory(self, host: int) -> Path:
        return self.base / f"host{host}"

    def config(self, host: int) -> Path:
        return self._directory(host) / "etc" / "sheep.toml"
