"""The life of the hosts of a cluster that ``sheep init`` makes, under a guest that checks what it reads."""

from __future__ import annotations

import json
import random
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

from .hosts import NBD_PORT, Hosts

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

MiB, BLOCK = 1 << 20, 4096
SIZE = 32 * MiB
WAIT_S = 180.0
STILL = random.Random(1).randbytes(SIZE)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Four hosts with three copies. The volume ``still`` is never written again, and ``vm`` is for the guest."""
    if (reason := network.why_not()) is not None:
        missing_service(reason)
    with network.Network(4) as net, Hosts(net, tmp_path) as made:
        made.set_up("3", None, "--trash", "7d")
        for name in ("still", "vm"):
            made.must(0, "dog", "vdi", "create", "-z", "20", name, str(SIZE))
        with connect(made, 0, "still") as client:
            client.write(0, STILL)
        yield made


def connect(hosts: Hosts, host: int, volume: str) -> NbdClient:
    with hosts.network.beside(host):
        client = NbdClient.connect(f"127.0.0.1:{NBD_PORT}", timeout_s=WAIT_S)
    client.go(volume)
    return client


@contextmanager
def guest(hosts: Hosts, host: int) -> Iterator[None]:
    """It writes and reads throughout the block. Any error or wrong byte fails the test."""
    done, chance, content = threading.Event(), random.Random(2), bytearray(SIZE)

    def work() -> None:
        while not done.wait(0.02):
            written, read = (chance.randrange(SIZE // BLOCK) * BLOCK for _ in range(2))
            content[written : written + BLOCK] = chance.randbytes(BLOCK)
            client.write(written, bytes(content[written : written + BLOCK]))
            assert client.read(read, BLOCK) == content[read : read + BLOCK]
        assert client.read(0, SIZE) == content

    with connect(hosts, host, "vm") as client, ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        try:
            yield
        finally:
            done.set()
        working.result()


def dog(hosts: Hosts, *words: str) -> str:
    return hosts.must(1, "dog", *words)


def refused(hosts: Hosts, host: int, *words: str) -> str:
    done = hosts.run(host, *words)
    assert done.returncode and not done.stdout, done
    return done.stderr


def wait_health(hosts: Hosts, text: str) -> None:
    wait_until(lambda: text in hosts.run(1, "dog", "cluster", "health").stdout, text, timeout_s=WAIT_S)


def wait_healthy(hosts: Hosts, members: int) -> None:
    def healthy() -> bool:
        done = hosts.run(1, "dog", "cluster", "health", "--json")
        return done.returncode == 0 and len(json.loads(done.stdout)["nodes"]) == members

    wait_until(healthy, f"a healthy cluster of {members}", timeout_s=WAIT_S)


def stop(hosts: Hosts, host: int, number: signal.Signals) -> None:
    hosts.send(host, number)
    hosts.wait_exit(host)


def test_reboot_replace_a_disk_and_remove_the_first_host(hosts: Hosts) -> None:
    """The guest notices none of it, and the other hosts can restart without the one that they joined."""
    with guest(hosts, 1):
        reboot(hosts)
        replace_a_disk(hosts)
        remove_the_first(hosts)
    for host in (1, 2, 3):
        stop(hosts, host, signal.SIGKILL)
    for host in (1, 2, 3):
        hosts.start(host)
    wait_healthy(hosts, 3)

    assert hosts.image(3, "still") == STILL
    dog(hosts, "cluster", "check")


def reboot(hosts: Hosts) -> None:
    first, third, fourth = (hosts.network.host(host) for host in (0, 2, 3))
    wait_healthy(hosts, 4)
    assert "is in maintenance for 2.0 h. You can" in dog(hosts, "node", "maintenance", first, "ON", "--for", "2h")
    assert "only 1 of 3 raft voters" in refused(hosts, 1, "dog", "node", "maintenance", third, "on")
    stop(hosts, 0, signal.SIGTERM)
    wait_health(hosts, f"{first}:7000 is down for maintenance, and the cluster waits")
    assert "down, in maintenance for" in dog(hosts, "node", "states", first)
    assert f"recovery, which waits for {first}:7000" in dog(hosts, "cluster", "jobs")
    hosts.start(0)
    wait_healthy(hosts, 4)
    dog(hosts, "node", "maintenance", first, "off")

    stop(hosts, 3, signal.SIGKILL)
    wait_health(hosts, f"{fourth}:7000 is down, and the cluster waits")
    assert "Nothing was checked" in refused(hosts, 1, "dog", "cluster", "check")
    hosts.start(3)
    wait_healthy(hosts, 4)


def replace_a_disk(hosts: Hosts) -> None:
    third, old, new = hosts.network.host(2), hosts.base / "host2" / "data" / "obj", hosts.base / "host2" / "new"
    assert "is the only disk" in refused(hosts, 1, "dog", "node", "drain", third, "--disk", str(old))
    new.mkdir()
    hosts.must(2, "dog", "node", "md", "plug", "-f", str(new))
    assert f"no longer uses {old}" in dog(hosts, "node", "drain", third, "--disk", str(old))
    assert [disk["path"] for disk in json.loads(hosts.must(2, "dog", "node", "md", "info", "--json"))] == [str(new)]
    wait_healthy(hosts, 4)


def remove_the_first(hosts: Hosts) -> None:
    first, etc = hosts.network.host(0), hosts.base / "host0" / "etc"
    assert "is a member of its cluster" in refused(hosts, 0, "sheep", "leave", "--yes")
    assert "still has data" in refused(hosts, 1, "dog", "node", "remove", first)
    assert "is drained" in hosts.must(0, "dog", "node", "drain", first)
    stop(hosts, 0, signal.SIGKILL)
    hosts.start(0)
    wait_healthy(hosts, 4)
    assert json.loads(dog(hosts, "cluster", "df", "--json"))["nodes"][0]["share"] == 0
    assert "add a host first" in refused(hosts, 1, "dog", "node", "drain", hosts.network.host(2))

    assert "was removed, and its certificate is revoked" in dog(hosts, "node", "remove", first)
    hosts.wait_exit(0)
    wait_healthy(hosts, 3)
    voters = dog(hosts, "cluster", "driver", "-r")
    assert f"{first}:" not in voters and f"{hosts.network.host(3)}:7100" in voters
    assert "is revoked" in hosts.run(0, "sheep", "--foreground", "--config", str(etc / "sheep.toml")).stderr
    assert "--yes" in refused(hosts, 0, "sheep", "leave")
    assert str(hosts.base / "host0" / "data") in hosts.must(0, "sheep", "leave", "--yes")
    assert not list(etc.iterdir()) and (hosts.base / "host0" / "data" / "epoch").is_dir()


def test_a_lost_host(hosts: Hosts) -> None:
    """Its removal ends the grace period and moves its vote. When it comes back, it is locked out.

    ``sheep leave`` stops a sheep that keeps trying to join. The trash that ``sheep init`` has turned on survives.
    """
    third = hosts.network.host(2)
    dog(hosts, "vdi", "delete", "still")
    stop(hosts, 2, signal.SIGKILL)
    wait_health(hosts, "before it rebuilds its data")
    assert "use --lost" in refused(hosts, 1, "dog", "node", "remove", third)

    assert "revoked" in dog(hosts, "node", "remove", "--lost", third)
    wait_healthy(hosts, 3)
    assert f"{third}:" not in dog(hosts, "cluster", "driver", "-r")
    assert "for 7 days" in dog(hosts, "vdi", "trash", "keep")
    dog(hosts, "vdi", "trash", "restore", "still")
    assert f"{third}:7000 " in dog(hosts, "node", "states", "-r") and hosts.image(1, "still") == STILL
    hosts.start(2)
    hosts.wait_exit(2)
    assert " removed " in dog(hosts, "node", "states", "-r", third)

    hosts.network.split((0, 1, 3), (2,))
    hosts.start(2)
    wait_until(lambda: "The cluster is" in hosts.run(2, "dog", "cluster", "health").stdout, "its sheep to answer")
    hosts.must(2, "sheep", "leave", "--yes")
    hosts.wait_exit(2)
    wait_healthy(hosts, 3)
