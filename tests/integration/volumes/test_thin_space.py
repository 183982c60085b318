"""Freed space comes back in a thin cluster: after deleted snapshots, after a rebuild, and on btrfs."""

import json
import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from loop_disk import BtrfsDisk, LoopDisk
from on_disk import allocated
from recovery_scenes import fill, in_place, wipe
from scenes import KiB, MiB, pattern, read_all, rows, write

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = pytest.mark.processes

SLACK = 512 * KiB  # inodes, ledgers and the extent trees of the file system


def taken(sheep):
    return allocated(sheep.directory.glob("obj/packs/*.pack"))


def guest_of(sheep, name):
    guest = NbdClient.connect(f"{sheep.host}:{sheep.nbd_port}", timeout_s=120)
    guest.go(name)
    return guest


def once_with_a_snapshot(cluster, size):
    """A full volume whose objects all belong to a deleted snapshot."""
    content = fill(cluster, "disk", 1, size=size)
    cluster.dog("vdi", "snapshot", "-s", "backup", "disk")
    cluster.dog("vdi", "delete", "-s", "backup", "disk")
    return bytearray(content)


def trim_three_quarters(sheep, content):
    """Of each MiB, so that no object becomes empty."""
    with guest_of(sheep, "disk") as guest:
        for at in range(0, len(content), MiB):
            guest.trim(at, 768 * KiB)
            content[at : at + 768 * KiB] = bytes(768 * KiB)
        guest.flush()


@pytest.mark.slow
@pytest.mark.parametrize("redundancy", ["1", "2:1"])
def test_a_trim_after_a_deleted_snapshot(fresh_cluster, redundancy):
    """The objects count as the volume's own, and a trim frees their blocks."""
    cluster = fresh_cluster(1 if redundancy == "1" else 3, redundancy=redundancy, thin=True)
    cluster.format()
    sheep, content = cluster.sheep[0], once_with_a_snapshot(cluster, 8 * MiB)
    assert rows(cluster, "disk")[0][3:6] == [str(8 * MiB), str(8 * MiB), "0"]

    trim_three_quarters(sheep, content)

    wait_until(lambda: taken(sheep) < 2 * MiB // cluster.needed + SLACK, "the space to be free", timeout_s=90)
    assert read_all(cluster, "disk") == content


@pytest.mark.slow
def test_a_trim_leaves_a_snapshot_whole(fresh_cluster):
    """Its blocks are freed when it is deleted later."""
    cluster = fresh_cluster(1, redundancy="1", thin=True)
    cluster.format()
    sheep, old = cluster.sheep[0], fill(cluster, "disk", 1, size=8 * MiB)
    cluster.dog("vdi", "snapshot", "-s", "backup", "disk")

    trim_three_quarters(sheep, content := bytearray(old))
    assert read_all(cluster, "disk", tag="backup") == old and taken(sheep) < 8 * MiB + SLACK
    cluster.dog("vdi", "delete", "-s", "backup", "disk")

    wait_until(lambda: taken(sheep) < 2 * MiB + SLACK, "the space to be free", timeout_s=90)
    assert read_all(cluster, "disk") == content


@pytest.mark.slow
def test_overwrites_on_a_full_disk_after_a_deleted_snapshot(fresh_cluster, loop_devices, tmp_path):
    """They need no space, as in a volume that never had a snapshot."""
    with LoopDisk(tmp_path / "cluster/sheep0", 256 * MiB, image=tmp_path / "image") as disk:
        cluster = fresh_cluster(1, redundancy="1", thin=True, base=tmp_path / "cluster")
        cluster.format()
        content = once_with_a_snapshot(cluster, 16 * MiB)
        with (disk.place / "something-else").open("wb") as file, suppress(OSError):
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk.place).free - 2 * MiB)

        with guest_of(cluster.sheep[0], "disk") as guest:
            for at in range(0, len(content), MiB):
                content[at : at + MiB] = pattern(at, MiB)
                guest.write(at, content[at : at + MiB])

        assert read_all(cluster, "disk") == content
        cluster.close()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_rebuilt_host_shares_the_blocks_of_clones(fresh_cluster):
    """Their template is deleted, and each has changed every object."""
    cluster = fresh_cluster(2, redundancy="2", driver="local", thin=True)
    cluster.format()
    base, contents = fill(cluster, "template", 1, size=8 * MiB), {}
    cluster.dog("vdi", "snapshot", "-s", "base", "template")
    for number in range(10):
        name, content = f"clone{number}", bytearray(base)
        cluster.dog("vdi", "clone", "-s", "base", "template", name)
        for at in range(number * 64 * KiB, len(base), 4 * MiB):
            content[at : at + 64 * KiB] = pattern(number + 2, 64 * KiB)
            write(cluster, name, at, bytes(content[at : at + 64 * KiB]))
        contents[name] = content
    cluster.dog("vdi", "delete", "template")
    cluster.dog("vdi", "delete", "-s", "base", "template")
    before = taken(cluster.sheep[1])

    cluster.kill(1)
    wipe(cluster, 1)
    cluster.wait_members()
    cluster.restart(1)
    in_place(cluster, 2)

    assert taken(cluster.sheep[1]) <= 1.1 * before < 16 * MiB
    cluster.kill(0)
    cluster.wait_members()
    assert all(read_all(cluster, name, node=1) == content for name, content in contents.items())


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_btrfs(fresh_cluster, loop_devices, tmp_path):
    """A trim of parts of its extents frees them, and health says what the operator must know."""
    if shutil.which("mkfs.btrfs") is None:
        missing_service("no program mkfs.btrfs here (Debian: apt-get install btrfs-progs)")
    if "btrfs" not in Path("/proc/filesystems").read_text():
        pytest.skip("this kernel has not loaded btrfs")
    with BtrfsDisk(tmp_path / "cluster/sheep0", 1024 * MiB, image=tmp_path / "image") as disk:
        cluster = fresh_cluster(1, redundancy="1", thin=True, base=tmp_path / "cluster")
        cluster.format()
        content = bytearray(fill(cluster, "disk", 1, size=64 * MiB))

        def used():
            subprocess.run(["sync", "-f", disk.place], check=True)
            return shutil.disk_usage(disk.place).used

        before = used()
        trim_three_quarters(cluster.sheep[0], content)

        wait_until(lambda: before - used() > 40 * MiB, "the space to be free", timeout_s=150)
        assert read_all(cluster, "disk") == content
        health = json.loads(cluster.dog("cluster", "health", "--json").stdout)
        assert [one for one in health["problems"] if one["about"] == "filesystem" and "btrfs" in one["text"]]
        cluster.close()
