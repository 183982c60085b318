"""Released programs for ``Hosts``, the steps of docs/upgrade.md, and guests that outlast the restart of their node."""

from __future__ import annotations

import signal
import subprocess
import sysconfig
import tomllib
import venv
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.guest_threads import GuestThreads, RunningGuest

from sheepdog.errors import SheepdogError, TransportError
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

from .hosts import WAIT_S, Hosts

CHECKOUT = Path(__file__).resolve().parents[2]
COMMITS = {"1.1.0": "e60f7d8", "1.2": "70bbe5d0", "1.3.0": "adf09411", "1.4.0": "30560078", "1.5.0": "e191e71a"}
# Release 1.1.0 needs these calls, which conda-forge's builds of Python lack. It copes with a system that refuses two.
_MISSING_CALLS = """
import errno, os

def memfd_create(name):
    import ctypes
    return ctypes.CDLL(None).memfd_create(name.encode(), 1)

def refuse(*_):
    raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

def preadv(fd, buffers, offset, flags=0, real=os.preadv):
    return refuse() if flags else real(fd, buffers, offset)

for name, value in {"memfd_create": memfd_create, "copy_file_range": refuse}.items():
    vars(os).setdefault(name, value)
if not hasattr(os, "RWF_NOWAIT"):
    vars(os).update(RWF_NOWAIT=8, preadv=preadv)
"""


def unpack_release(version: str, source: Path, *paths: str) -> Path:
    """Makes the directory ``source`` with these paths of a release from the git history, by default all. Returns it."""
    source.mkdir(parents=True)
    command = ["git", "-c", "safe.directory=*", "-C", str(CHECKOUT), "archive", COMMITS[version], *paths]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        missing_service(f"the git history of release {version}: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", str(source)], input=archive.stdout, check=True)
    return source


def install_release(version: str, place: Path) -> Path:
    """Makes a virtual environment with a release from the git history. Returns the directory of its programs.

    It uses the libraries of the running environment, and runs without the C extensions.
    """
    source, environment = unpack_release(version, place / "source", "core", "cli", "plugins"), place / "venv"
    venv.create(environment, symlinks=True)
    (packages,) = environment.glob("lib/python*/site-packages")
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        if "sheepdog" not in entry.name and entry.suffix != ".pth" and entry.name != "__pycache__":
            (packages / entry.name).symlink_to(entry)
    if version == "1.1.0":
        (packages / "sitecustomize.py").write_text(_MISSING_CALLS)
        _await_admission(source / "cli/src/sheepdog_cli/setup/voters.py")
    for path in sorted([*source.glob("*/pyproject.toml"), *source.glob("plugins/*/pyproject.toml")]):
        _install(path, packages, environment / "bin")
    return environment / "bin"


def _await_admission(voters: Path) -> None:
    """``sheep join`` of 1.1.0 adds no voters if it asks its node before that is a member. It now waits, as 1.2 does."""
    text, answered = voters.read_text(), "len(heard) == len(session.nodes)"
    assert text.count(answered) == 1
    voters.write_text(text.replace(answered, f"0 < {answered}"))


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
    hosts.stop(host, number=signal.SIGTERM)
    hosts.programs.pop(host, None)
    hosts.programs.update({} if programs is None else {host: programs})
    hosts.start(host)
    hosts.wait_healthy(members, asked=host)


def upgrade_stopped(hosts: Hosts, members: Sequence[int], programs: Path | None = None) -> None:
    """Shuts the cluster down, and starts its members with those programs, by default the checkout's."""
    hosts.must(members[0], "dog", "cluster", "shutdown")
    for host in members:
        hosts.wait_exit(host)
    hosts.programs = {} if programs is None else dict.fromkeys(members, programs)
    for host in members:
        hosts.start(host)
    hosts.wait_healthy(len(members), asked=members[0])


class NbdLink:
    """To a volume on one host, as QEMU has it with ``reconnect-delay``. An error reply fails the test."""

    breaks = (TransportError,)

    def __init__(self, hosts: Hosts, host: int, volume: str) -> None:
        self.node, self._hosts, self._volume = host, hosts, volume
        wait_until(self.reconnect, f"the NBD server of host {host}", timeout_s=WAIT_S)

    def reconnect(self) -> bool:
        with suppress(SheepdogError, OSError), ExitStack() as opened:  # a node that is starting refuses exports
            client = opened.enter_context(self._hosts.nbd(self.node))
            self.size_bytes, self._client = client.go(self._volume).size_bytes, client
            opened.pop_all()
            return True
        return False

    def write(self, offset: int, data: bytes) -> None:
        self._client.write(offset, data)

    def read(self, offset: int, length: int) -> bytes | None:
        try:
            return self._client.read(offset, length)
        except TransportError:
            self.close()  # the next write fails, so the guest reconnects
            return None

    def close(self) -> None:
        self._client.close()


@contextmanager
def guests(hosts: Hosts, volumes: Mapping[int, str]) -> Iterator[GuestThreads]:
    """A guest runs on each of these hosts throughout the block. Its whole volume is checked afterwards."""
    links = {name: NbdLink(hosts, host, name) for host, name in volumes.items()}
    running = [RunningGuest(name, link.size_bytes, link) for name, link in links.items()]
    try:
        with GuestThreads(running) as threads:
            threads.progress(timeout_s=WAIT_S)
            yield threads
            threads.progress(timeout_s=WAIT_S)
    finally:
        for link in links.values():
            link.close()
    for guest in running:
        guest.check(hosts.image(guest.link.node, guest.name), guest.size)
