"""A program walks, checks, saves and loads volumes with ``sheepdog.client`` alone, and the library prints nothing."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from scenes import MiB, pattern, read_all, write

from sheepdog.client.checker import Checker, Cluster, Finding, objects_of
from sheepdog.client.cluster_snapshots import loading, saving
from sheepdog.client.cluster_snapshots.farm import Farm
from sheepdog.client.walker import walk
from sheepdog.testing.processes.cluster import SheepCluster

pytestmark = pytest.mark.processes


def test_check_save_and_load(
    start_cluster: Callable[..., SheepCluster], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A snapshot that was found intact and saved is there again after the cluster was formatted."""
    cluster = start_cluster(1, redundancy="1")
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "disk", "2M")
    write(cluster, "disk", 0, pattern(1, 2 * MiB))
    cluster.dog("vdi", "snapshot", "-s", "good", "disk")
    farm = Farm(str(tmp_path / "farm"))
    findings: list[Finding] = []
    checked: list[int] = []

    with cluster.connect() as connection:
        volumes = list(walk(connection.request, connection.read_all, maps=True, entries=True))
        snapshot = next(volume for volume in volumes if volume.header.tag == b"good")
        target = Cluster.of(connection.request, lambda address: cluster.connect())
        Checker(target, snapshot.header, findings.append, advance=checked.append).check(objects_of(snapshot.inode()))
        saving.save([connection.request], farm, b"all", saving.snapshot_objects(volumes), time_s=1)
    cluster.format("-z", "20", "-f")
    with cluster.connect() as connection:
        assert list(walk(connection.request, connection.read_all)) == []
        loading.load([connection.request], farm, farm.trunk(farm.find(b"all")))

    assert (len(volumes), findings, len(checked)) == (2, [], 3)  # the inode and two data objects
    assert read_all(cluster, "disk") == read_all(cluster, "disk", tag="good") == pattern(1, 2 * MiB)
    assert capsys.readouterr() == ("", "")
