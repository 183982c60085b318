"""What docs/libvirt.md tells operators, done as it stands there with two libvirtd, each with its own sheep."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import ClusterFailure, Sheep, SheepCluster, reserve_port, wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.vm, pytest.mark.processes]

TEXT = (Path(__file__).parents[3] / "docs/libvirt.md").read_text()
NOBODY = 65534
MiB = 1 << 20
DISK = "/machine/peripheral/virtio-disk{}/virtio-backend"
DOMAIN = """<domain type='qemu'><name>alice</name><uuid>{uuid}</uuid><memory unit='MiB'>64</memory>
<os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features><on_poweroff>destroy</on_poweroff>
<devices><emulator>{emulator}</emulator>{disk}</devices></domain>"""


class Host:
    """A libvirtd without rights, with its files in one directory, and the sheep of its host."""

    def __init__(self, directory: Path, sheep: Sheep) -> None:
        self.sheep = sheep
        self.directory = directory
        places = {f"XDG_{name}_HOME": str(directory / name.lower()) for name in ("CONFIG", "CACHE", "DATA")}
        self.environment = {**os.environ, **places, "HOME": str(directory), "XDG_RUNTIME_DIR": str(directory)}
        settings = directory / "libvirtd.conf"
        settings.write_text(f'host_uuid = "{uuid.uuid4()}"\n')  # both daemons are on one machine, as it happens
        self.emulator = directory / "qemu-reconnect"
        self.emulator.write_text(re.findall(r"```bash\n(#!.*?)```", TEXT, re.DOTALL)[0])
        self.emulator.chmod(0o755)
        self._as: tuple[str, ...] = ()
        if os.getuid() == 0:  # as root it would be the daemon of the machine
            self._as = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
            for path in (directory, *directory.rglob("*")):
                os.chown(path, NOBODY, NOBODY)
        self.log = (directory / "libvirtd.log").open("wb")
        self.uri = f"qemu+unix:///session?socket={directory}/libvirt/libvirt-sock"
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(
            [*self._as, "libvirtd", "--config", self.directory / "libvirtd.conf"],
            cwd=self.directory,
            env=self.environment,
            stdout=self.log,
            stderr=self.log,
        )
        try:
            wait_until(lambda: self.run("virsh", "uri", check=False).returncode == 0, "libvirtd")
        except ClusterFailure as error:
            self.process.kill()
            raise AssertionError(f"{self.run('virsh', 'uri', check=False).stderr}\n{self.tell()}") from error

    def tell(self) -> str:
        return (self.directory / "libvirtd.log").read_text(errors="replace")[-2000:]

    def run(self, *words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs the command as an operator of this host does."""
        words = (*self._as, *words)
        environment = {**self.environment, "LIBVIRT_DEFAULT_URI": self.uri}
        done = subprocess.run(
            words, cwd=self.directory, env=environment, check=False, capture_output=True, text=True, timeout=90
        )
        assert done.returncode == 0 or not check, f"{words}: {done.stderr}\n{self.tell()}"
        return done

    def io(self, words: str, disk: int = 0) -> None:
        """Reads or writes as the device of the guest does."""
        command = f'qemu-io -d {DISK.format(disk)} "{words}"'
        said = self.run("virsh", "qemu-monitor-command", "alice", "--hmp", command)
        assert "rror" not in said.stdout and "failed" not in said.stdout, said.stdout

    def disk(self) -> str:
        """The disk of the page, at this host's sheep, as it was before libvirt had ``<reconnect>``."""
        disk = TEXT.split("```xml\n")[1].split("```")[0].replace("web01", "alice")
        disk = re.sub("<host .*", f"<host name='127.0.0.1' port='{self.sheep.nbd_port}'/>", disk)
        return re.sub("<reconnect .*", "", disk)

    def close(self) -> None:
        self.run("virsh", "destroy", "alice", check=False)
        self.process.terminate()
        self.process.wait(30)
        self.log.close()


@pytest.fixture(scope="module")
def cluster(start_cluster: Callable[..., SheepCluster]) -> SheepCluster:
    for program in ("libvirtd", "virsh", "qemu-system-x86_64"):
        if shutil.which(program) is None:
            reason = f"no {program} here (Debian: libvirt-daemon libvirt-clients libvirt-daemon-driver-qemu)"
            missing_service(reason)
    cluster = start_cluster(2, nbd=True)
    cluster.format()
    return cluster


@pytest.fixture
def hosts(cluster: SheepCluster) -> Iterator[list[Host]]:
    with tempfile.TemporaryDirectory(prefix="virt-") as place:
        Path(place).chmod(0o755)
        found: list[Host] = []
        try:
            for sheep in cluster.sheep:
                directory = Path(place) / str(len(found))
                directory.mkdir()
                found.append(Host(directory, sheep))
            yield found
        finally:
            for host in found:
                host.close()


def test_a_guest_lives_as_documented(cluster: SheepCluster, hosts: list[Host]) -> None:
    """With the shell wrapper, a restart of its sheep costs it nothing, its disk grows, and it moves to another host."""
    here, there = hosts
    cluster.dog("vdi", "create", "alice", "16M")
    identity = uuid.uuid4()
    for host in hosts:
        domain = DOMAIN.format(uuid=identity, emulator=host.emulator, disk=host.disk())
        (host.directory / "alice.xml").write_text(domain)
    here.run("virsh", "define", f"{here.directory}/alice.xml")
    here.run("virsh", "start", "alice")
    here.io("write -P 1 0 64k")

    cluster.stop(0)
    cluster.restart(0)
    here.io("read -P 1 0 64k")

    blocks = re.findall(r"```bash\n(.*?)```", TEXT.split("## Grow a disk")[1].replace("40G", "40M"), re.DOTALL)
    (resize, blockresize), when_idle = ([shlex.split(line) for line in block.splitlines()] for block in blocks)
    here.run("virsh", "suspend", "alice")  # the firmware reads the disk, too
    cluster.dog(*resize[1:])
    assert "Cannot grow NBD nodes" in here.run(*blockresize, check=False).stderr
    here.run("virsh", "resume", "alice")
    wait_until(lambda: not [here.run(*words, check=False) for words in when_idle][-1].returncode, "the new size")
    here.io("write -P 2 39M 64k")

    (command,) = re.findall(r"^(virsh migrate .*) qemu\+ssh:", TEXT, re.MULTILINE)
    with reserve_port() as held:
        port = held.getsockname()[1]
    place = ["--migrateuri", f"tcp:127.0.0.1:{port}", "--listen-address", "127.0.0.1"]
    place += ["--xml", f"{there.directory}/alice.xml"]
    here.run(*shlex.split(command), there.uri, *place, "--persistent-xml", f"{there.directory}/alice.xml")
    assert here.run("virsh", "list", "--all", "--name").stdout.split() == []
    there.io("read -P 1 0 64k")
    there.io("read -P 2 39M 64k")
    there.io("write -P 3 38M 64k")
    there.io("flush")

    with NbdClient.connect(f"127.0.0.1:{here.sheep.nbd_port}") as client:
        client.go("alice")
        assert client.read(38 * MiB, 64 * 1024) == b"\3" * 64 * 1024


@pytest.mark.parametrize("way", ["element", "wrapper"])
def test_hot_plugged_disk_waits(cluster: SheepCluster, hosts: list[Host], way: str) -> None:
    """The disks that ``dog`` describes lose no write to a resize or a restart, whenever they were attached.

    A libvirt before 9.2 can use only the wrapper.
    """
    host, names = hosts[0], [f"{way}-boot", f"{way} & 'plugged'"]
    disks = []
    for name, target in zip(names, ("vda", "vdb"), strict=True):
        cluster.dog("vdi", "create", name, "16M")
        said = cluster.dog("vdi", "drive", name, "--libvirt", target, "--nbd", f"127.0.0.1:{host.sheep.nbd_port}")
        disks.append(said.stdout.decode())
    assert ("<reconnect" in disks[0]) != (b"dog vm wrapper" in said.stderr)
    if way == "element" and "<reconnect" not in disks[0]:
        pytest.skip("this libvirt is older than 9.2")
    host.emulator.write_bytes(cluster.dog("vm", "wrapper").stdout)
    emulator = host.emulator if way == "wrapper" else shutil.which("qemu-system-x86_64")
    (host.directory / "alice.xml").write_text(DOMAIN.format(uuid=uuid.uuid4(), emulator=emulator, disk=disks[0]))
    (host.directory / "disk.xml").write_text(disks[1])
    host.run("virsh", "create", "--validate", "alice.xml")
    host.process.terminate()  # the monitor must take a second connection
    host.process.wait(30)
    host.start()
    host.run("virsh", "attach-device", "alice", "disk.xml", "--live")

    for name in names:
        cluster.dog("vdi", "resize", name, "32M")
    for disk in (0, 1):
        host.io("write -P 1 0 4k", disk)
    cluster.stop(0)
    cluster.restart(0)
    for disk in (0, 1):
        host.io("write -P 2 4k 4k", disk)
    host.run("virsh", "save", "alice", "saved")  # sends a file descriptor through the monitor

    for name in names:
        assert cluster.dog("vdi", "read", name, "0", "8192").stdout == b"\1" * 4096 + b"\2" * 4096
