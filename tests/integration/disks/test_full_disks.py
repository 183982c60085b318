"""Disks without any space left, and disks that promise space and do not have it."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from load import Load
from loop_disk import ThinDisk, why_not
from recovery_scenes import fill, same_everywhere
from scenes import MiB, pattern, write

from sheepdog.client.volume import ObjectWriteError
from sheepdog.model.ids import is_data
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.server import missing_service
from sheepdog.wire.results import Result

pytestmark = [pytest.mark.processes, pytest.mark.slow]

Start = Callable[..., SheepCluster]


@pytest.fixture
def small_disks(tmp_path: Path) -> Iterator[Path]:
    """The directory of a cluster in which the first three sheep have file systems of 72 MiB each."""
    base = tmp_path / "cluster"
    places = [base / f"sheep{index}" for index in range(3)]
    for place in places:
        place.mkdir(parents=True)
        done = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=72M", "tmpfs", str(place)], capture_output=True, check=False
        )
        if done.returncode:
            missing_service("file systems cannot be mounted here")
    yield base
    for place in places:
        subprocess.run(["umount", "-l", str(place)], check=False)


def eat(directory: Path) -> Path:
    """Not a byte is left on the disk; returns the file that has them."""
    eater = directory / "something-else"
    with eater.open("wb", buffering=0) as file:
        for size in (1 << 20, 1 << 12, 1):
            try:
                while file.write(bytes(size)):
                    pass
            except OSError:
                continue
    return eater


def test_no_byte_left(fresh_cluster: Start, small_disks: Path) -> None:
    """Sheep survive on disks that another program has filled to the last byte.

    They handle changes of membership, serve what they have, refuse what needs space, stop and start again. When there
    is space, all work resumes.
    """
    cluster = fresh_cluster(3, copies=2, redundancy="2", disks=(), base=small_disks)
    cluster.format()
    contents = {"a": fill(cluster, "a", 1, size=16 * MiB)}
    eaters = [eat(sheep.directory) for sheep in cluster.sheep]

    cluster.kill(1)
    cluster.wait_members()
    same_everywhere(cluster, contents)
    refused = cluster.dog("vdi", "create", "-P", "--no-space-check", "new", "32M", check=False)
    assert refused.returncode != 0
    for index in (0, 2):
        assert cluster.stop(index) == 0
    for index in (0, 1, 2):
        cluster.restart(index, wait=False)
    cluster.wait_members()
    same_everywhere(cluster, contents)
    assert b"Traceback" not in b"".join(sheep.log_path.read_bytes() for sheep in cluster.sheep)

    for eater in eaters:
        eater.unlink()
    cluster.wait_recovered()
    contents["b"] = fill(cluster, "b", 2, size=8 * MiB)
    same_everywhere(cluster, contents)


def test_filled_by_volumes(fresh_cluster: Start, small_disks: Path) -> None:
    """Volumes fill all disks and a node dies: the others survive and keep some room, and deleting makes space."""
    cluster = fresh_cluster(3, copies=2, redundancy="2", disks=(), base=small_disks)
    cluster.format()
    contents = {"a": fill(cluster, "a", 1, size=12 * MiB)}
    assert b"95 %" in cluster.dog("vdi", "create", "-P", "filler", "128M", check=False).stderr
    forced = cluster.dog("vdi", "create", "-P", "--no-space-check", "filler", "128M", check=False)
    assert forced.returncode == 1
    assert b"filler exists, but is not fully preallocated" in forced.stderr
    failed = cluster.dog("vdi", "write", "filler", "0", str(128 * MiB), input=pattern(1, 128 * MiB), check=False)
    assert b"no space" in failed.stdout + failed.stderr
    cluster.kill(1)
    cluster.wait_members()
    same_everywhere(cluster, contents)
    for sheep in cluster.live:
        room = os.statvfs(sheep.directory)
        assert room.f_bavail * room.f_frsize > MiB
    cluster.dog("vdi", "delete", "filler")

    def writes() -> bool:
        failed = cluster.dog("vdi", "create", "-P", "b", "8M", check=False).returncode
        if failed:  # a preallocation that fails leaves the volume, and so its name
            cluster.dog("vdi", "delete", "b", check=False)
        return not failed

    wait_until(writes, "space for something new", timeout_s=60)
    cluster.restart(1)
    cluster.wait_recovered()
    same_everywhere(cluster, contents)


def test_a_thin_write_finds_the_cluster_full(fresh_cluster: Start, small_disks: Path) -> None:
    """Writes that need a new block get ENOSPC. A preallocated volume is still written, and a crash loses nothing."""
    cluster = fresh_cluster(3, copies=2, redundancy="2", disks=(), base=small_disks, thin=True)
    cluster.format()
    contents = {"a": fill(cluster, "a", 1, size=8 * MiB), "reserved": pattern(2, 8 * MiB)}
    cluster.dog("vdi", "create", "-P", "reserved", "8M")
    cluster.dog("vdi", "snapshot", "a")
    contents["a"] = b"x" * 4096 + contents["a"][4096:]
    write(cluster, "a", 0, contents["a"][:4096])
    eaters = [eat(sheep.directory) for sheep in cluster.sheep]

    for offset in (MiB, 5 * MiB):  # in an object of the volume, and in one of the snapshot
        with pytest.raises(ObjectWriteError) as refused:
            write(cluster, "a", offset, b"y" * 4096)
        assert refused.value.result == Result.NO_SPACE
    write(cluster, "reserved", 0, contents["reserved"])
    for end in (cluster.pause, cluster.kill):  # so that none of them sees another one die
        for index in range(3):
            end(index)
    for eater in eaters:
        eater.unlink()
    for index in range(3):
        cluster.restart(index, wait=False)
    cluster.wait_recovered()

    same_everywhere(cluster, contents)
    write(cluster, "a", MiB, b"y" * 4096)


@pytest.fixture
def thin_disk(tmp_path: Path) -> Iterator[ThinDisk]:
    """That of the first sheep."""
    reason = why_not()
    if reason is not None:
        missing_service(reason)
    with ThinDisk(tmp_path / "cluster" / "sheep0", 256 * MiB) as disk:
        yield disk


def drop_cached(directory: Path) -> None:
    """What memory alone has of these files is gone. The rest of the machine keeps its cache."""
    for parent, _, names in os.walk(directory):
        for name in names:
            # It may be a socket, the sheep may have removed it, or the file system may have given up.
            with suppress(OSError), Path(parent, name).open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@pytest.mark.parametrize("options", [(), ("-j", "size=64M")], ids=["log", "journal"])
def test_write_errors_for_a_moment(fresh_cluster: Start, thin_disk: ThinDisk, options: tuple[str, ...]) -> None:
    """A disk fails writes for a moment, and would answer the next flush with success.

    No read through any sheep returns the old data, and the sheep starts again.
    """
    cluster = fresh_cluster(
        3, copies=2, redundancy="2", sync=True, disks=(), base=thin_disk.place.parent,
        options=options,
    )  # fmt: skip
    cluster.format()
    victim = cluster.sheep[0]
    with Load(cluster, "t", guests=2, size=8 * MiB, answer_s=20.0) as load:
        load.progress(30)
        thin_disk.starve()
        enough = load.writes + 50
        wait_until(lambda: not victim.running or load.writes > enough, "the sheep to end, or writes to go on")
        subprocess.run(["sync", "-f", str(thin_disk.place)], check=False, capture_output=True)
        thin_disk.feed()
        time.sleep(1)
        load.progress(20)
    drop_cached(thin_disk.place)
    if victim.running:
        cluster.stop(0)
    assert victim.process is not None and victim.process.returncode >= 0, victim.log_tail()
    thin_disk.mend()
    cluster.restart(0, wait=False)
    cluster.wait_recovered()
    load.verify()


def test_import_of_too_much(fresh_cluster: Start, small_disks: Path) -> None:
    """An image that does not fit ends with the reason, and its space is free again."""
    cluster = fresh_cluster(3, copies=2, redundancy="2", disks=(), base=small_disks)
    cluster.format()

    refused = cluster.dog("vdi", "import", "-", "big", input=pattern(1, 200 * MiB), check=False)

    assert refused.returncode == 1
    assert b"Failed to import stdin: Server has no space for new objects" in refused.stderr
    assert cluster.dog("vdi", "list", "-r").stdout == b""
    wait_until(lambda: not any(is_data(oid) for oid, _ in cluster.census()), "the space to be free")
    same_everywhere(cluster, {"small": fill(cluster, "small", 1, size=8 * MiB)})
