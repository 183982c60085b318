"""A node that runs out of file descriptors or inodes still stores the next epoch, and health warns before that."""

import itertools
import resource
import socket
import subprocess
from contextlib import ExitStack, suppress

import pytest
from scenes import MiB, write

from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow]

DESCRIPTORS = 400


@pytest.fixture
def base(tmp_path):
    """The directory of a cluster whose second node has a file system with few inodes."""
    (place := tmp_path / "sheep1").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1G,nr_inodes=2000", "tmpfs", place], check=False).returncode:
        missing_service("file systems cannot be mounted here")
    yield tmp_path
    subprocess.run(["umount", "-l", place], check=False)


def health(cluster):
    return cluster.dog("cluster", "health", check=False).stdout.decode()


def prepared(cluster):
    cluster.format()
    cluster.dog("vdi", "create", "disk", "4M")
    write(cluster, "disk", 0, b"x" * 4 * MiB)
    assert " left" not in health(cluster)
    return cluster


def outlasts_an_epoch(cluster):
    """The first two nodes keep the quorum, and take writes."""
    cluster.kill(2)
    write(cluster, "disk", 0, b"y" * 4096)
    assert cluster.dog("vdi", "read", "disk", "0", "8192").stdout == b"y" * 4096 + b"x" * 4096
    assert len(cluster.dog("node", "list", "-r").stdout.splitlines()) == 2


def test_clients_cannot_take_the_last_descriptors(fresh_cluster):
    """The node refuses them, and accepts connections again when they are gone."""
    cluster = prepared(fresh_cluster(3, setup="init"))
    sheep = cluster.sheep[1]
    resource.prlimit(sheep.process.pid, resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))

    with ExitStack() as clients:
        for _ in range(DESCRIPTORS):
            with suppress(ConnectionError):
                clients.enter_context(socket.create_connection((sheep.host, sheep.port)))

        wait_until(lambda: f"of {DESCRIPTORS} file descriptors left" in health(cluster), "the warning")
        outlasts_an_epoch(cluster)
    wait_until(lambda: cluster.dog("node", "list", node=1, check=False).returncode == 0, "a connection")
    assert "file descriptors" not in health(cluster)


def test_no_inode_left(base, fresh_cluster):
    """Another program has taken them all."""
    cluster = prepared(fresh_cluster(3, setup="init", base=base, disks=()))
    names = (base / "sheep1" / f"other-{number}" for number in itertools.count())

    def takes_the_last():
        with suppress(OSError):
            for name in names:
                name.touch()
        return "has 0 inodes left" in health(cluster)

    wait_until(takes_the_last, "the warning")  # the node may delete a file of its own meanwhile
    outlasts_an_epoch(cluster)
