"""Released programs for ``Hosts``, the steps of docs/upgrade.md, and guests that outlast the restart of their node."""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sysconfig
import threading
import tomllib
import venv
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from sheepdog.client.nbd import NbdClient
from sheepdog.errors import SheepdogError, TransportError
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

from .hosts import Hosts

CHECKOUT = Path(__file__).resolve().parents[2]
COMMITS = {"1.1.0": "e60f7d8", "1.2": "70bbe5d0"}
BLOCK = 4096
WAIT_S = 180.0


def install_release(version: str, place: Path) -> Path:
    """Makes a virtual environment with a release from the git history. Returns the directory of its programs.

    It uses the libraries of the running environment, and runs without the C extensions.
    """
    source, environment = place / "source", place / "venv"
    source.mkdir(parents=True)
    command = [
        "git",
        "-c",
        "safe.directory=*",
        "-C",
        str(CHECKOUT),
        "archive",
        COMMITS[version],
        "core",
        "cli",
        "plugins",
    ]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        missing_service(f"the git history of release {version}: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", str(source)], input=archive.stdout, check=True)
    venv.create(environment, symlinks=True)
    (packages,) = environment.glob("lib/python*/site-packages")
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if "sheepdog" not in entry.name and entry.suffix != ".pth" and entry.name != "__pycache__":
            (packages / entry.name).symlink_to(entry)
    for path in sorted([*source.glob("*/pyproject.toml"), *source.glob("plugins/*/pyproject.toml")]):
        _install(path, packages, environment / "bin")
    return environment / "bin"


def _install(pyproject: Path, packages: Path, programs: Path) -> None:
    project = tomllib.loads(pyproject.read_text())["project"]
    name = project["name"].replace("-", "_")
    (packages / f"{name}.pth").write_text(f"{pyproject.parent / 'src'}\n")
    info = packages / f"{name}-{project['version']}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n")
    with (info / "entry_points.txt").open("w") as file:
        for group, points in project.get("entry-points", {}).items():
            file.writelines([f"[{group}]\n", *(f"{key} = {target}\n" for key, target in points.items())])
    for program, target in project.get("scripts", {}).items():
        module, function = target.split(":")
        text = f"#!{programs / 'python'}\nfrom {module} import {function}\nraise SystemExit({function}())\n"
        (programs / program).write_text(text)
        (programs / program).chmod(0o755)


def restart_with(hosts: Hosts, host: int, programs: Path | None = None, *, members: int = 0) -> None:
    """The host runs those programs, by default the checkout's, and the cluster is healthy again.

    :param members: of the cluster, if not all hosts are.
    """
    hosts.send(host, signal.SIGTERM)
    hosts.wait_exit(host)
    hosts.programs.pop(host, None)
    hosts.programs.update({} if programs is None else {host: programs})
    hosts.start(host)

    def healthy() -> bool:
        assert hosts.runs(host), f"the sheep of host {host} has not started; see {hosts.logs(host)}"
        done = hosts.run(host, "dog", "cluster", "health", "--json")
        return done.returncode == 0 and len(json.loads(done.stdout)["nodes"]) == (members or len(hosts.all))

    wait_until(healthy, f"a healthy cluster with host {host}", timeout_s=WAIT_S)


def upgrade(hosts: Hosts, members: Iterable[int]) -> None:
    """Restarts the members one by one with the programs of the checkout, and finishes the upgrade."""
    members = list(members)
    for host in members:
        restart_with(hosts, host, members=len(members))
    assert "The upgrade is finished." in hosts.must(members[0], "dog", "cluster", "finish-upgrade", "-f")


class Guest:
    """Writes and reads a volume through one host. It reconnects and resends as QEMU does with ``reconnect-delay``.

    Any error reply or wrong byte is a failure. It expects the volume to be empty at first.
    """

    def __init__(self, hosts: Hosts, host: int, volume: str) -> None:
        self._hosts, self._host, self._volume = hosts, host, volume
        self._client: NbdClient | None = None
        self.content = bytearray()
        self.writes = 0

    def run(self, done: threading.Event) -> None:
        chance = random.Random(self._host)
        while not done.wait(0.02):
            if self._client is None:
                wait_until(self._connect, f"the NBD server of host {self._host}", timeout_s=WAIT_S)
            written, read = (chance.randrange(len(self.content) // BLOCK) * BLOCK for _ in range(2))
            self.content[written : written + BLOCK] = chance.randbytes(BLOCK)
            while not self._exchange(written, read):
                wait_until(self._connect, f"the NBD server of host {self._host}", timeout_s=WAIT_S)
            self.writes += 1
        if self._client is not None:
            self._client.close()

    def _connect(self) -> bool:
        with suppress(SheepdogError, OSError):  # a node that is starting refuses exports
            client = self._hosts.nbd(self._host)
            try:
                size_bytes = client.go(self._volume).size_bytes
            except BaseException:
                client.close()
                raise
            self._client, self.content = client, self.content or bytearray(size_bytes)
        return self._client is not None

    def _exchange(self, written: int, read: int) -> bool:
        """Returns False if the connection was lost."""
        assert self._client is not None
        try:
            self._client.write(written, bytes(self.content[written : written + BLOCK]))
            assert self._client.read(read, BLOCK) == self.content[read : read + BLOCK], f"{self._volume} at {read}"
        except TransportError:
            self._client.close()
            self._client = None
        return self._client is not None


@contextmanager
def guests(hosts: Hosts, volumes: Mapping[int, str]) -> Iterator[None]:
    """A ``Guest`` runs on each of these hosts throughout the block. Its whole volume is compared afterwards."""
    done, running = threading.Event(), {host: Guest(hosts, host, name) for host, name in volumes.items()}

    def all_write() -> None:
        counts = {host: guest.writes for host, guest in running.items()}

        def have_written() -> bool:
            return any(one.done() for one in working) or all(running[host].writes > counts[host] for host in counts)

        wait_until(have_written, "the guests to write", timeout_s=WAIT_S)

    with ThreadPoolExecutor(len(running)) as pool:
        working = [pool.submit(guest.run, done) for guest in running.values()]
        try:
            all_write()
            yield
            all_write()
        finally:
            done.set()
    for one in working:
        one.result()
    for host, guest in running.items():
        assert hosts.image(host, volumes[host]) == guest.content, f"{volumes[host]} differs"
