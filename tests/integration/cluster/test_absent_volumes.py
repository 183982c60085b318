"""A volume that is currently unreadable is not gone.

It keeps its name while its nodes are away, and returns with them, even if their addresses have changed.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from recovery_scenes import MiB, fill, same_everywhere, wait_status
from scenes import read_all, rows, vid_of_name, write
from thrift import dog_with_cheap_keys

from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.errors import ObjectAbsent
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

Start = Callable[..., SheepCluster]


def spread(cluster: SheepCluster) -> dict[str, bytes]:
    """Volumes with one copy of everything; sheep 0 and sheep 1 have the inodes of some each."""
    contents: dict[str, bytes] = {}
    owners: set[int] = set()
    while owners != {0, 1} or len(contents) < 4:
        name = f"v{len(contents)}"
        contents[name] = fill(cluster, name, len(contents), size=2 * MiB)
        owners.update(owner(cluster, name))
    return contents


def owner(cluster: SheepCluster, name: str) -> list[int]:
    """Who has the inode."""
    return cluster.census()[inode_oid(vid_of_name(cluster, name)), -1]


def shutdown(cluster: SheepCluster) -> None:
    cluster.dog("cluster", "shutdown")
    for sheep in cluster.sheep:
        assert sheep.process is not None
        sheep.process.wait(30)


def answers(cluster: SheepCluster, index: int) -> bool:
    return cluster.dog("node", "list", node=index, check=False).returncode == 0


def start(cluster: SheepCluster, *indexes: int) -> None:
    """These sheep answer."""
    for index in indexes:
        cluster.restart(index, wait=False)
        wait_until(partial(answers, cluster, index), "an answer")


def test_a_dead_node(fresh_cluster: Start) -> None:
    """Volumes whose only copy was on a node that died are listed as unavailable, with the name of the node; their names
    are not given away; one of them can be deleted and made again; the others are whole when the node is back."""
    cluster = fresh_cluster(2, redundancy="1")
    cluster.format("-z", "20")
    contents = spread(cluster)
    away = sorted(name for name in contents if owner(cluster, name) == [1])
    vids = {name: vid_of_name(cluster, name) for name in contents}
    cluster.kill(1)
    cluster.wait_recovered()

    listed = cluster.dog("vdi", "list")
    marked = sorted(line.split()[1] for line in listed.stdout.decode().splitlines() if line.startswith("!"))
    assert marked == away
    assert f"{away[0]} (vid={vids[away[0]]:x}) waits for {cluster.address(1)}" in listed.stderr.decode()
    with closing(ClusterVolumes(cluster.address(0), user="test")) as mounted:
        for look in (mounted.list, partial(mounted.find, away[0])):
            with pytest.raises(ObjectAbsent, match=cluster.address(1)):
                look()
    assert {row["name"]: row["state"] for row in json.loads(cluster.dog("vdi", "list", "--json").stdout)} == {
        name: "unavailable" if name in away else "available" for name in contents
    }
    refused = cluster.dog("vdi", "create", away[0], "4M", check=False)
    assert (refused.returncode, refused.stderr) == (1, f"Failed to create VDI {away[0]}: VDI exists already\n".encode())
    given_up = away[-1]
    cluster.dog("vdi", "delete", given_up)
    assert given_up.encode() not in cluster.dog("vdi", "list").stdout
    cluster.dog("vdi", "create", given_up, "4M")
    write(cluster, given_up, 0, b"anew")
    contents[given_up] = b"anew" + bytes(4 * MiB - 4)

    cluster.restart(1)
    cluster.wait_recovered()
    assert b"!" not in cluster.dog("vdi", "list").stdout
    same_everywhere(cluster, contents)


def test_an_absent_encryption_header(fresh_cluster: Start, tmp_path: Path) -> None:
    """The volume does not pass for a plain one, which would grow by too little."""
    cluster, secret = fresh_cluster(2, redundancy="1"), tmp_path / "secret"
    cluster.format()
    secret.write_text("correct horse\n")
    for name in (f"v{number}" for number in range(99)):
        dog_with_cheap_keys(cluster, "vdi", "create", "--encrypted", name, "8M", "--passphrase-file", str(secret))
        vid, nodes = vid_of_name(cluster, name), cluster.census()
        if (nodes[inode_oid(vid), -1], nodes[data_oid(vid, 0), -1]) == ([0], [1]):
            break
    cluster.kill(1)
    cluster.wait_recovered()

    with closing(ClusterVolumes(cluster.address(0), user="test")) as mounted, pytest.raises(ObjectAbsent):
        mounted.grow(name, 32 * MiB)


@pytest.mark.parametrize("redundancy", ["1", "2"])
def test_new_addresses(fresh_cluster: Start, redundancy: str) -> None:
    """All nodes get new addresses: ``cluster recover force`` leads to a running cluster with all volumes, also if it
    is shut down before they have been brought back."""
    cluster = fresh_cluster(2, redundancy=redundancy)
    cluster.format("-z", "20")
    contents = spread(cluster) if redundancy == "1" else {"vm": fill(cluster, "vm", 1, size=3 * MiB)}
    cluster.dog("vdi", "snapshot", "-s", "s", next(iter(contents)))
    names = [row[:3] for row in rows(cluster)]
    for soon in (False, True):
        shutdown(cluster)
        for sheep in cluster.sheep:
            sheep.move()
        start(cluster, 0, 1)
        cluster.wait_members()
        wait_status(cluster, 0, "Waiting")
        cluster.dog("cluster", "recover", "force", "-f")
        if soon:
            shutdown(cluster)
            start(cluster, 0, 1)
        cluster.wait_recovered()

        assert [row[:3] for row in rows(cluster)] == names
        for name in contents:
            assert b"exists already" in cluster.dog("vdi", "create", name, "4M", check=False).stderr
        same_everywhere(cluster, contents)


def test_one_new_address(fresh_cluster: Start) -> None:
    """A node that comes back under another address, while the others run, brings back what only it has."""
    cluster = fresh_cluster(2, redundancy="1")
    cluster.format("-z", "20")
    contents = spread(cluster)
    cluster.stop(1)
    cluster.wait_recovered()
    cluster.sheep[1].move()
    cluster.restart(1)
    cluster.wait_recovered()

    same_everywhere(cluster, contents)
    assert read_all(cluster, "v0", node=1) == contents["v0"]
