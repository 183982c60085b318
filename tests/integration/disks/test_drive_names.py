"""A real node names the device of a disk, also after the disk has failed and after a start without it."""

from __future__ import annotations

import json
import os

import pytest
from loop_disk import LoopDisk
from scenes import MiB

from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.toolkit.linux import mount_source

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_a_failed_disk_keeps_its_device(loop_devices, tmp_path):
    """The listing for scripts stays as it was, and ``--drives`` and health name the device."""
    with (
        LoopDisk(tmp_path / "first", 300 * MiB) as first,
        LoopDisk(tmp_path / "second", 300 * MiB) as disk,
        SheepCluster(2, disks=[[first.place / "obj"]]) as cluster,
    ):
        path, device = str(disk.place / "obj"), mount_source(os.path.realpath(disk.place))

        def info(*words):
            return cluster.dog("node", "md", "info", *words).stdout.decode()

        def has_failed():
            cluster.dog("vdi", "write", "data", input=os.urandom(16 * MiB), check=False)
            return "\tfailed\t" in info("--drives")

        cluster.format()
        cluster.dog("node", "md", "plug", path, input=b"yes\n")
        cluster.dog("vdi", "create", "-z", "20", "data", "16M")
        assert device not in info() and f"{path}\t{device}\n" in info("--drives")
        drives = [{"device": device, "model": "", "serial": ""}]
        assert [one["drives"] for one in json.loads(info("--json")) if one["path"] == path] == [drives]

        disk.fail()
        wait_until(has_failed, "the disk to be taken out")
        cluster.stop(0)
        disk.unmount()
        cluster.restart(0)

        assert path not in info() + info("--json") and f"{path}\twas {device}\n" in info("--drives")
        assert [one["drives"] for one in json.loads(info("--json", "--drives")) if "failure" in one] == [drives]
        health = cluster.dog("cluster", "health", check=False).stdout.decode()
        assert f"; it was {device}\n" in health and f"dog node md replace {path} NEW" in health
