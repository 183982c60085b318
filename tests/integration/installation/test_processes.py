"""Real sheep processes, on the driver, store and redundancy that the environment names (see the test matrix)."""

import random
import signal

import pytest

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import ClusterFailure

pytestmark = [pytest.mark.processes, pytest.mark.matrix, pytest.mark.slow]

MiB = 1 << 20


@pytest.fixture
def data():
    """12 MiB: three objects."""
    return random.Random(12).randbytes(12 * MiB)


@pytest.fixture
def cluster(sheep_cluster):
    """Three formatted sheep with NBD."""
    cluster = sheep_cluster(3, nbd=True)
    cluster.format()
    return cluster


def read(cluster, name, size, node):
    return cluster.dog("vdi", "read", name, "0", str(size), node=node).stdout


def test_every_gateway_reads_the_same(cluster, data):
    """What one gateway wrote every other one reads at once."""
    cluster.dog("vdi", "create", "a", "16M")
    cluster.dog("vdi", "write", "a", "0", str(len(data)), input=data, node=0)

    assert [read(cluster, "a", len(data), node) == data for node in range(3)] == [True] * 3


def test_term_is_an_orderly_end(cluster):
    """SIGTERM ends a sheep with 0, removes its pid file, and the others see it leave."""
    assert cluster.sheep[2].pid_path.exists()

    assert cluster.stop(2) == 0
    cluster.wait_members()

    assert not cluster.sheep[2].pid_path.exists()
    assert cluster.members(0) == {cluster.sheep[0].port, cluster.sheep[1].port}


def test_nbd_and_dog_see_one_volume(cluster, data):
    """What is written through the NBD of one sheep is read by dog from another, and the other way round."""
    cluster.dog("vdi", "create", "a", "16M")
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as disk:
        disk.go("a")
        disk.write(0, data)
        disk.flush()
    assert read(cluster, "a", len(data), 2) == data

    cluster.dog("vdi", "write", "a", "4096", "512", input=b"w" * 512, node=1)
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[2].nbd_port}") as disk:
        disk.go("a")
        assert disk.read(4000, 700) == data[4000:4096] + b"w" * 512 + data[4608:4700]


def test_fixture_tells_of_a_sheep_that_ends(sheep_cluster):
    """A sheep that cannot start fails the wait at once, with its log."""
    with pytest.raises(ClusterFailure, match=r"ended with 1(.|\n)*log of sheep"):
        sheep_cluster(1, options=["-b", "192.0.2.77"])


def test_fixture_tells_where_a_sheep_hangs(sheep_cluster):
    """A sheep that does not end has its stacks in the failure."""
    sheep = sheep_cluster(1).sheep[0]

    with pytest.raises(ClusterFailure, match=r'did not end within(.|\n)*process.py", line \d+ in main'):
        sheep.end(signal.SIGWINCH, timeout_s=0.1)


def test_fixture_leaves_nothing(sheep_cluster):
    """Closing kills what runs, also what is stopped by a signal, and frees the ports."""
    cluster = sheep_cluster(2)
    cluster.grow()
    processes = [sheep.process for sheep in cluster.sheep]
    cluster.pause(0)

    cluster.close()

    assert [process.returncode for process in processes] == [-signal.SIGKILL] * 2
    assert not cluster.base.exists()
