"""``dog vdi map`` against real sheep, with a fake kernel. ``test_vm_map`` has the real one."""

from __future__ import annotations

import json
import os
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from time import sleep

import pytest
from tests.support.fakes.nbd_kernel import FakeKernel, InlineLauncher

from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.services import missing_service
from sheepdog_cli.dog import classic
from sheepdog_map import commands as vdi_map
from sheepdog_map import source
from sheepdog_map.host import Mappings
from sheepdog_map.kernel import FLAG_READ_ONLY, KernelError
from sheepdog_map.launchers import Background
from sheepdog_map.records import MappingError, Records, State, VolumeGone
from sheepdog_map.threads import Threads

pytestmark = [pytest.mark.processes]

MiB = 1 << 20


@pytest.fixture(scope="module")
def cluster(start_cluster) -> SheepCluster:
    made = start_cluster(1, nbd=True)
    made.format()
    return made


class Host:
    """A host whose configuration describes the cluster's sheep. Its dog runs in this process."""

    def __init__(self, tmp_path, capsys) -> None:
        self.records = Records(str(tmp_path / "run"), str(tmp_path / "etc"), str(tmp_path / "links"))
        self.kernel = FakeKernel()
        self.launcher = InlineLauncher(self.records, self.kernel)
        self.mappings = Mappings(self.records, self.kernel, self.launcher)
        self._capsys = capsys

    def dog(self, *words: str, code: int = 0) -> str:
        """The output of ``dog vdi``; for a failure, that on stderr."""
        found = classic.run(["dog", "vdi", *words])
        out, err = self._capsys.readouterr()
        assert found == code, out + err
        return err if code else out

    def step(self, name: str) -> None:
        self.launcher.mappers[name].step()

    def read(self, index: int, offset: int = 0) -> bytes:
        """Reads four bytes as the kernel would."""
        stream = self.kernel.devices[index].stream
        stream.sendall(struct.pack(">IHHQQI", 0x25609513, 0, 0, 1, offset, 4))
        assert struct.unpack(">IIQ", stream.recv(16, socket.MSG_WAITALL)) == (0x67446698, 0, 1)
        return stream.recv(4, socket.MSG_WAITALL)


@pytest.fixture
def host(cluster, tmp_path, capsys, monkeypatch) -> Iterator[Host]:
    sheep, made = cluster.sheep[0], Host(tmp_path, capsys)
    (tmp_path / "sheep.toml").write_text(
        f'directory = "{sheep.directory}"\nport = {sheep.port}\nnbd = {sheep.nbd_port}\n'
    )
    monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "sheep.toml"))
    monkeypatch.setattr(vdi_map, "Mappings", lambda: made.mappings)
    yield made
    for name in made.records.names():
        made.mappings.unmap(name, force=True)
    made.kernel.close()


def test_map_list_unmap(host: Host) -> None:
    """Mapping can be repeated, also after the mapper has died. A device in use is unmapped only by force."""
    host.dog("create", "plain", "4M")
    link = host.records.link("plain")
    assert host.dog("map", "--timeout", "9", "plain") == f"{link}\n"
    host.launcher.stop(host.records.read("plain"))
    assert f"{link}: no mapper runs" in host.dog("mapped")
    assert host.dog("map", "--persistent", "plain") == f"{link}\n"

    assert host.dog("mapped").splitlines()[1].split() == [
        link,
        "/dev/nbd0",
        "4.0",
        "MB",
        "rw",
        "yes",
        "connected",
        "plain",
    ]
    (listed,) = json.loads(host.dog("mapped", "--json"))
    assert (listed["size"], listed["timeout"], listed["pid"]) == (4 * MiB, 9, os.getpid())
    assert "already mapped read-write" in host.dog("map", "--read-only", "plain", code=3)
    host.kernel.devices[0].users.append("mounted on /mnt")
    assert "/dev/nbd0 is mounted on /mnt. Stop using it first" in host.dog("unmap", "plain", code=1)
    assert host.read(0) == bytes(4)
    host.dog("unmap", "--force", "/dev/nbd0")
    assert (host.kernel.devices[0].stream, os.path.lexists(link), host.dog("mapped", "--json")) == (None, False, "[]\n")
    assert "not mapped on this host" in host.dog("unmap", "plain", code=5)


def test_follows_the_volume_and_not_its_name(host: Host, cluster: SheepCluster) -> None:
    """Mappings of a volume and its snapshot survive a rename, and never reach a namesake, even after a deletion."""
    host.dog("create", "old", "4M")
    host.dog("map", "old")
    host.dog("snapshot", "-s", "empty", "old")
    cluster.dog("vdi", "write", "old", input=b"mine")
    host.dog("map", "-s", "empty", "old")
    host.dog("rename", "old", "new")
    host.dog("create", "old", "4M")
    for index, name in enumerate(["old", "old@empty"]):
        host.kernel.break_connection(index)
        host.step(name)

    assert (host.read(0), host.read(1), host.kernel.devices[1].flags & FLAG_READ_ONLY) == (b"mine", bytes(4), 2)
    assert [one.status.volume for one in host.mappings.list()] == ["new", "new@empty"]
    assert "belongs to another volume" in host.dog("map", "old", code=3)
    host.dog("map", "--as", "second", "old")
    assert "ambiguous" in host.dog("unmap", "old", code=3)

    host.kernel.break_connection(0)
    host.kernel.break_connection(1)
    host.dog("delete", "-f", "-s", "empty", "new")
    host.dog("delete", "-f", "new")
    host.dog("create", "new", "4M")
    host.dog("snapshot", "-s", "empty", "new")
    for index, name in enumerate(["old", "old@empty"]):
        host.step(name)
        assert (host.mappings.get(name).status.state, host.kernel.devices[index].stream) == (State.MISSING, None)


def test_connection_is_verified(host: Host, monkeypatch) -> None:
    """The source refuses a volume that takes the name between the lookup and the connection, and another cluster."""
    host.dog("create", "swapped", "4M")
    host.dog("map", "swapped")
    mapping, connect = host.records.read("swapped"), source.NbdClient.connect

    def swap_first(*arguments, **options):
        host.dog("rename", "swapped", "away")
        host.dog("create", "swapped", "4M")
        return connect(*arguments, **options)

    monkeypatch.setattr(source.NbdClient, "connect", swap_first)
    with pytest.raises(MappingError, match="renamed while it was being opened"):
        source.ClusterSource(mapping.endpoint, mapping.volume).open()
    with pytest.raises(VolumeGone, match="another cluster"):
        source.ClusterSource(mapping.endpoint, replace(mapping.volume, cluster="0" * 16)).open()


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_grows_on_the_same_connection(host: Host, tmp_path, encrypted: bool) -> None:
    """The kernel's connection serves the new end of the volume, also after a snapshot has changed the volume's vid."""
    name = f"growing-{encrypted}"
    (tmp_path / "key").write_text("a passphrase")
    key = ("--passphrase-file", str(tmp_path / "key"))
    host.dog("create", name, "4M", *(("--encrypted", *key) if encrypted else ()))
    if encrypted:
        host.dog("key", "load", name, *key)
    host.dog("map", name)
    host.step(name)
    host.dog("snapshot", name)
    host.dog("resize", name, "12M")
    host.step(name)

    assert host.kernel.devices[0].device.size_bytes == 12 * MiB
    assert host.read(0, 12 * MiB - 4) == bytes(4)


def test_mappers_as_threads(host: Host, monkeypatch) -> None:
    """A thread reconnects its device, also after a failure. It ends with its mapping, and no other program kills it."""
    wait_broken = host.kernel.wait_broken
    monkeypatch.setattr(host.kernel, "wait_broken", lambda device, wait_s: wait_broken(device, 0) or sleep(wait_s / 10))
    mappings = Mappings(host.records, host.kernel, Threads(host.records, lambda: nullcontext(host.kernel)))
    host.dog("create", "threaded", "4M")
    host.dog("map", "threaded")
    mapping = host.records.read("threaded")
    host.launcher.stop(mapping)
    failures, reconnect = [KernelError("not now")], host.kernel.reconnect

    def reconnect_at_last(device, stream):
        if failures:
            raise failures.pop()
        reconnect(device, stream)

    mappings.map(mapping.endpoint, "threaded")
    try:
        monkeypatch.setattr(host.kernel, "reconnect", reconnect_at_last)
        host.kernel.break_connection(0)
        wait_until(lambda: not failures and host.kernel.devices[0].stream is not None, "a new connection")
        assert host.read(0) == bytes(4)
        with pytest.raises(MappingError, match="unmap it where it was mapped"):
            Background(host.records).stop(mapping)
    finally:
        mappings.unmap("threaded")

    assert "threaded" not in [thread.name for thread in threading.enumerate()]
    assert (host.kernel.devices, os.listdir(host.records.run)) == ({}, [".lock"])


def test_refusals(host: Host, monkeypatch) -> None:
    """Each error names its cause, and leaves no mapping behind."""
    host.dog("create", "refused", "4M")
    host.dog("snapshot", "refused")
    host.dog("create", "refused@1", "4M")

    assert "map no\\u001b: " in host.dog("map", "no\x1b", code=5)
    assert "'dog vdi list'" in host.dog("map", "-s", "none", "refused", code=5)
    assert "is ambiguous" in host.dog("map", "-s", "1", "refused", code=1)
    assert "the name of a link" in host.dog("map", "--as", "../sda", "refused", code=1)
    assert "Invalid --timeout" in host.dog("map", "--timeout", "0", "refused", code=64)
    assert "Invalid --nbd" in host.dog("map", "--nbd", "nowhere", "refused", code=64)
    assert "does not serve NBD" in host.dog("map", "--nbd", f"unix:{host.records.run}/none", "refused", code=2)
    host.kernel.refusal = "no driver"
    assert "no driver" in host.dog("map", "refused", code=1)
    host.launcher.persists = False
    assert "needs systemd" in host.dog("map", "--persistent", "refused", code=1)
    monkeypatch.setenv("SHEEPDOG_CONFIG", f"{host.records.run}/none")
    assert "sheep join --gateway" in host.dog("map", "refused", code=1)
    assert host.records.names() == [] and host.kernel.devices == {}


@pytest.mark.slow
def test_compute_host_joins_as_a_gateway(tmp_path, capsys, monkeypatch) -> None:
    """``sheep join --gateway`` gives a node without data and without a vote, whose configuration suffices to map."""
    if (lacking := network.why_not()) is not None:
        missing_service(lacking)
    with network.Network(3) as wires, ExitStack() as stack:

        def run(index: int, program: str, *words: str, check: bool = True) -> str:
            command = [*wires.command(index), os.path.join(os.path.dirname(sys.executable), program), *words]
            environment = {**os.environ, "SHEEPDOG_CONFIG": str(tmp_path / f"{index}" / "sheep.toml")}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            assert done.returncode == 0 or not check, done.stdout + done.stderr
            return done.stdout

        def set_up(index: int, *words: str) -> str:
            stack.callback(_kill_sheep, tmp_path / f"{index}.data")
            return run(index, "sheep", *words, "--no-service", "--directory", str(tmp_path / f"{index}.data"))

        token = set_up(0, "init", "--local-access", "socket").split("sheep join ")[1].split()[0]
        set_up(1, "join", token)
        said = set_up(2, "join", "--gateway", token)
        run(2, "dog", "vdi", "create", "-P", "disk", "8M")
        host = Host(tmp_path, capsys)
        stack.callback(host.kernel.close)
        monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "2" / "sheep.toml"))
        monkeypatch.setattr(vdi_map, "Mappings", lambda: host.mappings)
        host.dog("map", "disk")  # through the gateway's Unix sockets, which work across network namespaces

        assert "This host is a gateway" in said and host.read(0) == bytes(4)
        assert [bool(node["vnodes"]) for node in json.loads(run(0, "dog", "node", "list", "--json"))] == [
            True,
            True,
            False,
        ]
        assert f"{wires.host(2)}:7100" not in run(0, "dog", "cluster", "driver")
        assert host.dog("unmap", "disk") == ""
        health = json.loads(run(0, "dog", "cluster", "health", "--json", check=False))
        assert "disk" not in [problem["about"] for problem in health["problems"]]


def _kill_sheep(directory) -> None:
    """Kills the sheep that holds the lock of this directory."""
    if (directory / "lock").exists():
        inode = f":{(directory / 'lock').stat().st_ino} "
        with open("/proc/locks") as locks:
            for line in locks:
                if inode in line:
                    os.kill(int(line.split()[4]), 9)
