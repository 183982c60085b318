"""``sheep --processes``: one command, one sheep for each PATH."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.testing.processes.cluster import HOST, run_python, wait_until
from sheepdog.testing.processes.sheep import ports_in_a_row
from sheepdog.toolkit.net.handovers import HostSiblings

pytestmark = [pytest.mark.processes]

COUNT = 3
SERVED = re.compile(r"nbd client \S+ opened (\w+)")
HOMES = {HostSiblings("", 0, COUNT, None).home_of(name.encode()): name for name in map("disk{}".format, range(20))}
"""A volume's name for each sheep."""


def sheep_with(module: str, constant: str, value: int) -> list[str]:
    """The command ``sheep``, with another value for a constant that has no option."""
    patch = f"import sheepdog_cli.sheep.{module} as module; module.{constant} = {value}"
    return [sys.executable, "-c", f"{patch}; from sheepdog_cli.sheep import __main__ as program; program.main()"]


class Family:
    """The sheep of one command, in the background."""

    def __init__(self, place: Path, port: int, nbd_port: int) -> None:
        self.paths = [place / f"disk{number}" for number in range(COUNT)]
        self.port = port
        self.nbd_port = nbd_port
        self.pid_path = place / "pid"
        self.nbd_socket = f"unix:{place / 'nbd'}"
        self.command = run_python(
            "sheepdog_cli.sheep", "--processes", "-n", "-c", f"local:{place / 'cluster'}", "-b", HOST, "-y", HOST,
            "-p", str(port), "--nbd", f"{HOST}:{nbd_port}", "--nbd", self.nbd_socket, "-P", str(self.pid_path),
            *map(str, self.paths),
        )  # fmt: skip

    def start(self) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.command, capture_output=True, text=True, timeout=60, check=False)

    def dog(self, *words: str, number: int = 0) -> str:
        """What that one of the sheep is asked."""
        command = [sys.executable, "-m", "sheepdog_cli.dog", *words, "-a", HOST, "-p", str(self.port + number)]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout

    def processes(self) -> list[int]:
        """Of the sheep, without the one that looks after them."""
        parent = self.pid_path.read_text().strip()
        children = Path(f"/proc/{parent}/task/{parent}/children")
        return [int(pid) for pid in children.read_text().split()]

    def members(self) -> int:
        return len(self.dog("node", "list", "-r", number=1).splitlines())

    def wait_members(self, count: int) -> None:
        """The sheep that is asked need not listen yet."""

        def there() -> bool:
            with suppress(subprocess.CalledProcessError):
                return self.members() == count
            return False

        wait_until(there, f"{count} members")

    def logs(self) -> list[str]:
        return [(path / "sheep.log").read_text() for path in self.paths]


@pytest.fixture
def family(tmp_path: Path) -> Iterator[Family]:
    """Three sheep of a formatted cluster."""
    with ports_in_a_row(COUNT) as port, ports_in_a_row(1) as nbd_port:
        one = Family(tmp_path, port, nbd_port)
        started = one.start()
        assert (started.returncode, started.stderr) == (0, "")
        try:
            one.dog("cluster", "format", "-c", "1")
            yield one
        finally:
            if one.pid_path.exists():
                os.kill(int(one.pid_path.read_text()), signal.SIGTERM)
                wait_until(lambda: not one.pid_path.exists(), "the end of all sheep")


def test_guests_are_dealt_out(family: Family) -> None:
    """By the shared port or by the socket, all connections of a volume reach one sheep, and each sheep has volumes.

    After a shutdown of the cluster, no sheep is started again.
    """
    assert len(family.processes()) == family.members() == COUNT
    for name in HOMES.values():
        family.dog("vdi", "create", name, "16M")
        for number in range(8):
            address = family.nbd_socket if number % 2 else f"{HOST}:{family.nbd_port}"
            with NbdClient.connect(address, structured=number % 4 < 2) as guest:
                guest.go(name + "+reconnect" * (number == 7))
                if number:
                    assert guest.read((number - 1) * 4096, 4096) == bytes([number - 1]) * 4096
                guest.write(number * 4096, bytes([number]) * 4096)
                assert number % 4 >= 2 or guest.block_status(0, 4096) == [(4096, 0)]

    assert [SERVED.findall(log) for log in family.logs()] == [[HOMES[number]] * 8 for number in range(COUNT)]

    family.dog("cluster", "shutdown")
    wait_until(lambda: not family.pid_path.exists(), "the end of all sheep")


@pytest.mark.slow
def test_one_that_dies_comes_back(family: Family) -> None:
    """The others stay, and the log says what happened. SIGTERM ends all in order."""
    first, *others = family.processes()
    parent = int(family.pid_path.read_text())
    os.kill(parent, signal.SIGSTOP)  # it would start the sheep again after a second
    try:
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: family.members() < COUNT, "the others to notice")
    finally:
        os.kill(parent, signal.SIGCONT)
    wait_until(lambda: len(set(family.processes()) - {first}) == COUNT, "the sheep to be started again")
    wait_until(lambda: family.members() == COUNT, "it to be a member again")
    assert set(others) < set(family.processes())
    os.kill(int(family.pid_path.read_text()), signal.SIGHUP)
    wait_until(lambda: all(list(path.glob("sheep.log.*")) for path in family.paths), "new logs of all")
    (log,) = family.paths[0].glob("processes.log.*")
    assert re.search(r"the sheep at port \d+ \(.*disk0\) died \(signal 9\)", log.read_text())

    os.kill(int(family.pid_path.read_text()), signal.SIGTERM)
    wait_until(lambda: not family.pid_path.exists(), "the end of all sheep")
    assert all(log.rstrip().endswith("shutdown") for log in family.logs())


@pytest.mark.slow
def test_nobody_is_left(family: Family) -> None:
    """Even when the command was killed, its sheep end in order."""
    sheep = family.processes()
    os.kill(int(family.pid_path.read_text()), signal.SIGKILL)
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in sheep), "the end of all sheep")
    family.pid_path.unlink()
    assert all(log.rstrip().endswith("shutdown") for log in family.logs())


@pytest.mark.slow
def test_first_sheep_stands_in(family: Family) -> None:
    """It serves a volume whose key only it has, and reports a missing one. Further connections stay with the first."""
    passphrase = family.pid_path.with_name("passphrase")
    passphrase.touch(0o600)
    passphrase.write_text("for the test only\n")
    with NbdClient.connect(family.nbd_socket) as guest, pytest.raises(NbdError):
        guest.go(HOMES[1])
    family.dog("vdi", "create", "--encrypted", "--passphrase-file", str(passphrase), HOMES[1], "16M")
    family.dog("vdi", "key", "load", "--passphrase-file", str(passphrase), HOMES[1])

    with NbdClient.connect(family.nbd_socket) as guest, NbdClient.connect(family.nbd_socket) as second:
        guest.go(HOMES[1])
        guest.write(0, b"x" * 4096)
        family.dog("vdi", "key", "load", "--passphrase-file", str(passphrase), HOMES[1], number=1)
        second.go(HOMES[1])
        assert second.read(0, 4096) == b"x" * 4096

    assert [SERVED.findall(log) for log in family.logs()] == [[HOMES[1]] * 2, [], []]


@pytest.mark.slow
def test_first_host(tmp_path: Path) -> None:
    """``sheep init --processes`` has a sheep on each disk, and the first one votes for all."""
    with ports_in_a_row(2) as port, ports_in_a_row(1) as raft, ports_in_a_row(1) as nbd_port:
        disks = [str(tmp_path / name) for name in ("one", "two")]
        words = [
            "init", "--processes", "--disk", disks[0], "--disk", disks[1], "--address", HOST, "--port", str(port),
            "--driver", f"raft:{raft}", "--copies", "1", "--no-tls", "--no-service", "--yes",
            "--config", str(tmp_path / "etc" / "sheep.toml"),
        ]  # fmt: skip
        command = [*sheep_with("setup.choices", "NBD_PORT", nbd_port), *words]  # the usual port is not reserved
        done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
        ask = [sys.executable, "-m", "sheepdog_cli.dog", "-a", HOST, "-p", str(port)]
        try:
            assert done.returncode == 0, done.stdout + done.stderr
            assert ", ".join(disks) in done.stdout and f"nbd://{HOST}:{nbd_port}/" in done.stdout
            listed = [*ask, "node", "list", "-r"]
            wait_until(lambda: len(subprocess.check_output(listed, text=True).splitlines()) == 2, "both to be members")
        finally:
            subprocess.run([*ask, "cluster", "shutdown"], capture_output=True, check=False, timeout=60)


@pytest.mark.slow
def test_one_that_cannot_start(tmp_path: Path) -> None:
    """The others serve, the terminal says why it does not, and it comes as soon as it can."""
    with ports_in_a_row(COUNT) as port, ports_in_a_row(1) as nbd_port:
        family = Family(tmp_path, port, nbd_port)
        family.paths[0] = tmp_path / "not mounted" / "disk0"
        family.command[-COUNT] = str(family.paths[0])
        started = family.start()
        try:
            assert started.returncode == 0
            assert "cannot create the directory" in started.stderr
            assert f"({family.paths[0]}) cannot start (exit code 1); restarting it in" in started.stderr
            family.wait_members(COUNT - 1)
            family.paths[0].parent.mkdir()
            wait_until(lambda: family.members() == COUNT, "the last one")
        finally:
            os.kill(int(family.pid_path.read_text()), signal.SIGTERM)
            wait_until(lambda: not family.pid_path.exists(), "the end of all")


@pytest.mark.slow
def test_none_can_start(tmp_path: Path) -> None:
    """That is said at once."""
    with ports_in_a_row(COUNT) as port, ports_in_a_row(1) as nbd_port:
        family = Family(tmp_path, port, nbd_port)
        for path in family.paths:
            path.mkdir()
            (path / "config").write_bytes(b"no configuration")
        begin = time.monotonic()
        started = family.start()

        assert started.returncode == 1
        assert len(started.stderr.splitlines()) >= COUNT
        assert time.monotonic() - begin < 30


@pytest.mark.slow
def test_service_manager(tmp_path: Path) -> None:
    """It hears when all serve, and that they stop; from the one process that it started."""
    with (
        ports_in_a_row(COUNT) as port,
        ports_in_a_row(1) as nbd_port,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager,
    ):
        manager.bind(f"{tmp_path}/notify")
        manager.settimeout(60)
        command = [*Family(tmp_path, port, nbd_port).command, "-f"]
        sheep = subprocess.Popen(
            command, env={**os.environ, "NOTIFY_SOCKET": f"{tmp_path}/notify"}, stderr=subprocess.DEVNULL
        )
        try:
            assert manager.recv(4096) == f"READY=1\nSTATUS={COUNT} sheep".encode()
            sheep.send_signal(signal.SIGTERM)
            assert manager.recv(4096) == b"STOPPING=1\nSTATUS=stopping"
            assert sheep.wait(30) == 0
        finally:
            sheep.kill()
            sheep.wait()
