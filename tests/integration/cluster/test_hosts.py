"""What ``dog`` says about hosts and capacity. ``tests/faults/test_hosts.py`` takes hosts away for real."""

from __future__ import annotations

import json

import pytest
from scenes import MiB, write

from sheepdog.client.management import Client, Unsafe
from sheepdog.testing.processes.cluster import SheepCluster

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster) -> SheepCluster:
    cluster = start_cluster(3)
    cluster.format()
    cluster.dog("vdi", "create", "disk", "1G")
    write(cluster, "disk", 0, b"x" * MiB)
    return cluster


def test_maintenance(cluster: SheepCluster) -> None:
    """It shows in the list and in the health report, and a second host is refused with the reason."""
    one, other = cluster.address(1), cluster.address(2)
    begun = cluster.dog("node", "maintenance", f"localhost:{cluster.sheep[1].port}", "on", "--for", "30 MIN")
    assert begun.stdout.decode() == f"{one} is in maintenance for 30 min. You can take it down now.\n"

    with Client(cluster.address(0)) as client:
        assert [node.name for node in client.node_states() if node.maintenance_s] == [one]
        with pytest.raises(Unsafe, match=f"only 1 of 3 raft voters .* End the maintenance of {one} first"):
            client.start_maintenance(other)
    assert f"0 maintenance {one} is in maintenance" in cluster.dog("cluster", "health", "-r").stdout.decode()
    assert not json.loads(cluster.dog("node", "maintenance", one, "off", "--json").stdout)[0]["maintenance_s"]


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("maintenance NODE maybe", 64, "either 'on'"),
        ("maintenance NODE on --for soon", 64, "Invalid duration 'soon'"),
        ("maintenance NODE on --for 25h", 64, "from 1 s to 24 h"),
        ("remove 2", 64, "ids change when a node joins or leaves"),
        ("states 127.0.0.9", 64, "the cluster has no host '127.0.0.9'"),
        ("drain NODE", 1, "volumes need 3 zones"),
        ("drain NODE --disk obj", 64, "obj; the disks in use are /"),
    ],
)
def test_refusals(cluster: SheepCluster, words: str, code: int, message: str) -> None:
    """Bad input is named, with the exit code for a wrong use."""
    done = cluster.dog("node", *words.replace("NODE", cluster.address(2)).split(), check=False)

    assert done.returncode == code and message in done.stderr.decode()


def test_capacity(cluster: SheepCluster) -> None:
    """The report has the volume's size and what was written, and three hosts cannot rebuild three replicas."""
    found = json.loads(cluster.dog("cluster", "df", "--json").stdout)
    text = cluster.dog("cluster", "df").stdout.decode()

    assert found["provisioned_bytes"] == 1024 * MiB and found["used_bytes"] >= 3 * MiB
    assert found["usable_bytes"] == pytest.approx(found["raw_bytes"] / 3, rel=0.05)
    assert "Provisioned   1.0 GB\n" in text and "volumes need 3 zones, and 2 would be left" in text
    assert b"other weights would not lower it" in cluster.dog("cluster", "balance").stdout


def test_kill_makes_the_check_of_maintenance(start_cluster) -> None:
    """In a thin cluster, the second of three nodes is stopped only with ``--force``."""
    cluster = start_cluster(3, setup="init", thin=True, driver="raft")
    cluster.format()
    cluster.dog("node", "kill", "-l", node=2)
    assert cluster.sheep[2].process.wait(30) == 0
    cluster.wait_members()

    refused = cluster.dog("node", "kill", "-l", node=1, check=False)

    assert refused.returncode == 1 and b"cannot do without" in refused.stderr
    assert not any(node["maintenance_s"] for node in json.loads(cluster.dog("node", "states", "--json").stdout))
    cluster.dog("node", "kill", "-l", "--force", node=1)
    assert cluster.sheep[1].process.wait(30) == 0
