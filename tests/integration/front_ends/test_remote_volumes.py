"""Volumes for processes that outlive their sheep: the kit, and what only a cluster shows."""

import os
import socket
import threading
import time

import pytest
from scenes import most_may_die
from tests.support.kits.remote_volumes import RemoteVolumesKit

from sheepdog.client import gateways
from sheepdog.client.nbd import NbdClient
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.errors import ConfigError, TransportError, VdiLocked
from sheepdog.testing.processes.sheep import reserve_port

pytestmark = [pytest.mark.processes, pytest.mark.slow]
MiB = 1024 * 1024


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3, nbd=True)
    cluster.format()
    return cluster


class TestInACluster(RemoteVolumesKit):
    @pytest.fixture
    def volumes(self, cluster):
        volumes = ClusterVolumes(cluster.address(), user="the kit")
        volumes.check()
        yield volumes
        volumes.close()


def test_one_disk(cluster):
    """What was answered is read at once through another sheep and over NBD, also while snapshots are made."""
    here, there = (ClusterVolumes(cluster.address(index), user="a test") for index in (0, 1))
    here.create("one", 16 * MiB)
    first, second = here.open("one"), there.open("one")
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[2].nbd_port}") as nbd:
        nbd.go("one")
        for turn in range(12):
            at, data = turn * MiB, os.urandom(4096)
            (first, second, nbd)[turn % 3].write(at, data)
            if turn % 4 == 3:
                cluster.dog("vdi", "snapshot", "one", "-s", f"t{turn}")

            assert {bytes(reader.read(at, 4096)) for reader in (first, second, nbd)} == {data}, turn
    assert bytes(here.open("one", snapshot="t3").read(4 * MiB, 4096)) == bytes(4096)
    with pytest.raises(VdiLocked, match="a test"):
        there.delete("one")
    first.close()
    second.close()


def test_keeps_its_volume_through_a_rename(cluster):
    """A new connection leads to the volume that was opened, also when another one has taken its name."""
    volumes = ClusterVolumes(cluster.address(), user="a test")
    volumes.create("live", 4 * MiB)
    with volumes.open("live") as disk:
        disk.write(0, b"old")
        cluster.dog("vdi", "rename", "live", "former")
        volumes.create("live", 4 * MiB)
        volumes.address = cluster.address(1)

        disk.write(3, b" and more")

        with volumes.open("former") as former, volumes.open("live") as other:
            assert (bytes(former.read(0, 12)), bytes(other.read(0, 12))) == (b"old and more", bytes(12))
    volumes.close()


def test_its_sheep_dies(start_cluster):
    """Requests of all threads continue through the next sheep, and nothing that was answered is lost."""
    cluster = start_cluster(3)
    cluster.format()
    volumes = ClusterVolumes(cluster.address(), user="a test")
    volumes.create("v", 64 * MiB)
    disk = volumes.open("v")
    written: dict[int, bytes] = {}
    done = threading.Event()
    failed: list[Exception] = []

    def work(number: int) -> None:
        turn = 0
        try:
            while not done.is_set():
                at = (number * 8 + turn % 8) * MiB
                data = number.to_bytes(2, "big") + turn.to_bytes(4, "big")
                disk.write(at, data)
                written[at] = data
                assert bytes(disk.read(at, 6)) == data
                turn += 1
        except Exception as error:
            failed.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    time.sleep(0.5)
    cluster.kill(0)
    before = dict(written)
    deadline = time.monotonic() + 30
    while any(written.get(at) == data for at, data in before.items()) and not failed and time.monotonic() < deadline:
        time.sleep(0.1)
    done.set()
    for thread in threads:
        thread.join()

    assert not failed, failed
    assert {at: bytes(disk.read(at, 6)) for at in written} == written
    assert volumes.address != cluster.address(0)
    disk.close()


def test_who_comes_later(start_cluster, monkeypatch):
    """A sheep that joined since is known when it is needed: here no other sheep is left."""
    monkeypatch.setattr(gateways, "LEARN_S", 0.1)
    cluster = most_may_die(start_cluster)(3)
    cluster.format()
    cluster.stop(2)
    volumes = ClusterVolumes(cluster.address(), user="a test")
    volumes.create("v", MiB)
    disk = volumes.open("v")
    disk.write(0, b"data")
    cluster.kill(0)
    disk.write(4, b"more")
    assert volumes.address == cluster.address(1)

    cluster.restart(2)
    cluster.wait_recovered()
    time.sleep(0.1)
    disk.read(0, 8)
    cluster.kill(1)

    assert bytes(disk.read(0, 8)) == b"datamore"
    assert volumes.address == cluster.address(2)
    disk.close()


def test_nobody_answers():
    """A request waits as long as it was told to, and says so."""
    with reserve_port() as silent:
        volumes = ClusterVolumes(f"127.0.0.1:{silent.getsockname()[1]}", user="a test")
        volumes.patience_s = 0.5

        begin = time.monotonic()
        with pytest.raises(TransportError, match="no sheep answered"):
            volumes.list()
    assert 0.2 < time.monotonic() - begin < 10


def test_an_older_sheep():
    """One that does not know the request is told apart, before anything is mounted."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer() -> None:
            connection, _ = server.accept()
            with connection:
                while head := connection.recv(48, socket.MSG_WAITALL):
                    if head[2] & 1:
                        connection.recv(int.from_bytes(head[12:16], "little"), socket.MSG_WAITALL)
                    connection.sendall(
                        head[:2] + bytes(6) + head[8:12] + bytes(4) + (5).to_bytes(4, "little") + bytes(28)
                    )

        threading.Thread(target=answer, daemon=True).start()
        volumes = ClusterVolumes(f"127.0.0.1:{server.getsockname()[1]}", user="a test")

        with pytest.raises(ConfigError, match="older"):
            volumes.check()
