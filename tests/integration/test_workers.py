"""A host that ``sheep init --workers`` has set up uses several processes, and is still one host to its operator."""

from __future__ import annotations

import json
import os
import pty
import re
import shutil
import signal
import ssl
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from sheepdog.client.nbd import NbdClient
from sheepdog.errors import SheepdogError
from sheepdog.testing.processes.cluster import HOST, run_python, wait_until
from sheepdog.testing.processes.sheep import ports_in_a_row
from sheepdog_cli.sheep.setup.leave import _running

pytestmark = [pytest.mark.processes]

WORKERS = 3
BLOCK = b"guest" * 1024


class Host:
    """The only host of a cluster with Raft, TLS and local access by socket."""

    def __init__(self, place: Path, port: int) -> None:
        self.place, self.port = place, port
        self.config, self.data = place / "sheep.toml", place / "data"

    def run(self, program: str, *words: object, stdout: int = subprocess.PIPE) -> subprocess.CompletedProcess[str]:
        command = run_python(f"sheepdog_cli.{program}", *map(str, words))
        environment = {**os.environ, "SHEEPDOG_CONFIG": str(self.config)}
        return subprocess.run(
            command,
            env=environment,
            input="",
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            timeout=180,
            check=False,
        )

    def dog(self, *words: object) -> str:
        done = self.run("dog", *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def on_terminal(self, *words: str) -> str:
        ours, theirs = pty.openpty()
        shown = b""
        with open(ours, "rb", buffering=0) as terminal, suppress(OSError):  # as a terminal ends
            self.run("dog", *words, stdout=theirs)
            os.close(theirs)
            while more := terminal.read(1 << 16):
                shown += more
        return shown.decode()

    def pid(self, number: int) -> int | None:
        return _running(str(self.data / f"worker{number}" if number else self.data))

    def send(self, number: int, how: signal.Signals) -> None:
        pid = self.pid(number)
        assert pid is not None
        os.kill(pid, how)

    def supervisor(self) -> int | None:
        pid = next(filter(None, map(self.pid, range(WORKERS))), None)
        return None if pid is None else int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])

    def stop(self) -> None:
        """Stops the supervisor, as a service manager does."""
        if (supervisor := self.supervisor()) is not None:
            os.kill(supervisor, signal.SIGTERM)
            wait_until(lambda: not any(map(self.pid, range(WORKERS))), "the end of all workers")

    def wait_members(self, count: int) -> None:
        def there() -> bool:
            nodes = json.loads(self.run("dog", "status", "--json").stdout or "{}").get("nodes", ())
            return sum(node["state"] == "up" for node in nodes) == count

        wait_until(there, f"{count} members", timeout_s=120)

    def guest(self, volume: str) -> NbdClient:
        client = NbdClient.connect(f"unix:{self.place}/nbd.sock")
        with ExitStack() as on_error:
            on_error.enter_context(client).go(volume)
            on_error.pop_all()
        return client

    def servers(self, volume: str) -> list[int]:
        """The worker of each connection to the volume so far, as the one log has it."""
        lines = re.findall(rf"\[(\d+) main\].* opened {volume}$", (self.data / "sheep.log").read_text(), re.MULTILINE)
        return [int(port) - self.port for port in lines]

    def spread(self, prefix: str, *options: object) -> list[str]:
        """New volumes, as many as there are workers."""
        names = [f"{prefix}{number}" for number in range(WORKERS)]
        for name in names:
            self.dog("vdi", "create", *options, name, "16M")
        return names


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    with ports_in_a_row(WORKERS) as port, ports_in_a_row(1) as raft:
        one = Host(tmp_path_factory.mktemp("w"), port)
        try:
            done = one.run(
                "sheep", "init", "--workers", WORKERS, "--address", HOST, "--port", port, "--driver", f"raft:{raft}",
                "--directory", one.data, "--copies", 1, "--local-access", "socket", "--no-service", "--yes",
            )  # fmt: skip
            assert done.returncode == 0, done.stdout + done.stderr
            yield one
        finally:
            one.stop()


def test_guests_are_spread_behind_one_socket(host: Host) -> None:
    """Each worker gets one of the volumes with all its connections. Attachments treat all as the one host."""
    names = host.spread("vm")
    with ExitStack() as stack:
        guests = {name: [stack.enter_context(host.guest(name)) for _ in range(3)] for name in names}
        for name, (first, second, _) in guests.items():
            host.dog("vdi", "attach", name)
            first.write(0, BLOCK)
            assert second.read(0, len(BLOCK)) == BLOCK
        assert [volume["hosts"] for volume in json.loads(host.dog("vm", "list", "--json"))] == [[HOST]] * WORKERS
        host.dog("vdi", "detach", names[-1], HOST)
        with pytest.raises(SheepdogError):
            guests[names[-1]][2].write(0, BLOCK)

    assert sorted(map(host.servers, names)) == [[number] * 3 for number in range(WORKERS)]


def test_one_host_with_the_space_of_its_disk(host: Host) -> None:
    """Programs see each node with its share, and a terminal gets one row."""
    capacity = json.loads(host.dog("cluster", "df", "--json"))
    assert len(capacity["nodes"]) == WORKERS
    assert capacity["raw_bytes"] == pytest.approx(shutil.disk_usage(host.data).free, rel=0.3)
    for command in ("status", "node list", "node states", "cluster df"):
        table = re.split(r"(?m)^ *(?:Host|Node|Id)  .*\n", host.on_terminal(*command.split()))[1]
        assert len(table.replace("\r", "").split("\n\n")[0].splitlines()) == 1, table


def test_keys_reach_every_worker_and_outlast_a_crash(host: Host) -> None:
    """The guest of a killed worker connects again, and the worker comes back with the key."""
    (passphrase := host.place / "passphrase").touch(0o600)
    passphrase.write_text("for the test only\n")
    host.dog("vdi", "create", "--encrypted", "--passphrase-file", passphrase, "locked", "16M")
    host.dog("vdi", "key", "load", "--passphrase-file", passphrase, "locked")
    with host.guest("locked") as guest:
        guest.write(0, BLOCK)
    before = host.pid(1)
    host.send(1, signal.SIGKILL)
    wait_until(lambda: host.pid(1) not in (None, before), "the restart of the worker")
    host.wait_members(WORKERS)

    def loaded() -> list[bool]:
        ask = ("vdi", "key", "list", "--json", "locked", "-a", HOST, "-p")
        return [json.loads(host.dog(*ask, host.port + number))["loaded"] for number in range(WORKERS)]

    assert loaded() == [True] * WORKERS
    with host.guest("locked") as guest:
        assert guest.read(0, len(BLOCK)) == BLOCK
    host.dog("vdi", "key", "unload", "locked")
    assert loaded() == [False] * WORKERS


@pytest.mark.slow
def test_an_absent_worker_costs_no_data(host: Host) -> None:
    """On a single host it has the only replicas. Writes can fail meanwhile, and every acknowledged one stays."""
    host.dog("vdi", "create", "-z", "20", "single", "64M")
    expected = {number << 20: bytes([number + 1]) * 4096 for number in range(32)}
    with host.guest("single") as guest:
        for offset, data in expected.items():
            guest.write(offset, data)
        victim, supervisor = 2 if host.servers("single") == [1] else 1, host.supervisor()
        assert supervisor is not None
        os.kill(supervisor, signal.SIGSTOP)  # it would start the worker again after a second
        try:
            host.send(victim, signal.SIGKILL)
            wait_until(lambda: len(host.dog("node", "list", "-r").splitlines()) < WORKERS, "the others to notice")
            for offset in range(4096, 64 << 20, 1 << 20):
                with suppress(SheepdogError):
                    guest.write(offset, BLOCK)
                    expected[offset] = BLOCK
        finally:
            os.kill(supervisor, signal.SIGCONT)
    host.wait_members(WORKERS)

    with host.guest("single") as guest:
        assert [offset for offset, data in expected.items() if guest.read(offset, len(data)) != data] == []


@pytest.mark.slow
def test_a_disk_is_plugged_and_drained_for_all(host: Host) -> None:
    """The commands take the directory as the operator knows it."""
    (disk := host.place / "disk").mkdir()
    host.dog("vdi", "create", "moved", "64M")
    with host.guest("moved") as guest:
        guest.write(0, BLOCK * 8192)

    def disks() -> Counter[str]:
        return Counter(one["path"] for one in json.loads(host.dog("node", "md", "info", "--all", "--json")))

    host.dog("node", "md", "plug", "-f", disk)
    host.dog("node", "drain", HOST, "--disk", host.data / "obj")

    assert sorted(disks()) == [f"{disk}/worker{number}" for number in range(WORKERS)]
    with host.guest("moved") as guest:
        assert guest.read(0, len(BLOCK) * 8192) == BLOCK * 8192


@pytest.mark.slow
def test_rotation_and_restart(host: Host) -> None:
    """All workers follow new secrets and a new log, and start again with them, but not in another number.

    One of them gets all TLS connections of a client, whose volumes are not known in time.
    """
    host.dog("cluster", "rotate", "secret")
    host.dog("cluster", "rotate", "authority")
    host.send(1, signal.SIGHUP)
    wait_until(lambda: bool(list(host.data.glob("sheep.log.*"))), "a new log")
    host.stop()
    assert len(set(re.findall(r"\[(\d+) main\]", (host.data / "sheep.log").read_text()))) == WORKERS
    assert not (host.place / "nbd.sock").exists()

    for number in (1, WORKERS + 1):
        done = host.run("sheep", "--config", host.config, "--workers", number)
        assert done.returncode == 1 and f"has the data of {WORKERS} workers" in done.stderr
    address, certificate = f"unix:{host.place}/nbd.sock", host.place / "nbd.pem"
    host.dog("cluster", "certificate", "node", certificate, "--host", "localhost")
    assert host.run("sheep", "--config", host.config, "--nbd", f"{address},tls-cert={certificate}").returncode == 0
    host.wait_members(WORKERS)
    names = host.spread("later")
    for name in names:
        with NbdClient.connect(address, tls=ssl.create_default_context(cafile=certificate)) as guest:
            guest.go(name)
            guest.write(0, BLOCK)

    assert len({number for name in names for number in host.servers(name)}) == 1
