"""Unused space is reclaimed: what deleted volumes and snapshots leave, and what guests discard."""

from __future__ import annotations

import random
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from loop_disk import SharingDisk, why_not
from on_disk import allocated_bytes
from scenes import KiB, MiB, pattern, read_all, rows, wait_serving, wait_stored, write

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import SheepCluster, run_python, wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.on_disk, pytest.mark.slow]


@contextmanager
def nbd(cluster: SheepCluster, node: int) -> Iterator[NbdClient]:
    """The volume vm, open through that sheep."""
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[node].nbd_port}") as client:
        client.go("vm")
        yield client


def restart_all(cluster: SheepCluster) -> None:
    """Every sheep was stopped, then all came back."""
    cluster.dog("cluster", "shutdown")
    for sheep in cluster.sheep:
        assert sheep.process is not None
        sheep.process.wait(30)
    for sheep in cluster.sheep:
        cluster.restart(sheep.index, wait=False)
    cluster.wait_members()
    for sheep in cluster.sheep:
        wait_serving(cluster, sheep.index)


def test_deleted_snapshots_are_small(start_cluster: Callable[..., SheepCluster]) -> None:
    """Of a deleted snapshot of a large volume a header is left, and a new one takes what its map has to say."""
    cluster = start_cluster(1, store="plain", redundancy="1", disks=())
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "v", "1T")
    for offset in (0, (1 << 40) - MiB):
        write(cluster, "v", offset, b"data")
    before = allocated_bytes(cluster)
    for number in range(5):
        cluster.dog("vdi", "snapshot", "-s", f"day{number}", "v")
    assert allocated_bytes(cluster) - before < 5 * 64 * KiB

    for number in range(5):
        cluster.dog("vdi", "delete", "-s", f"day{number}", "v")
    cluster.dog("vdi", "delete", "v")

    assert not rows(cluster)
    assert allocated_bytes(cluster) <= 6 * 32 * KiB
    cluster.restart(0)
    assert not rows(cluster)
    cluster.dog("vdi", "create", "v", "1M")
    assert [row[1] for row in rows(cluster)] == ["v"]


@pytest.mark.parametrize(("count", "redundancy", "store"), [(3, "2", "tree"), (6, "4:2", "plain")])
def test_discards_in_pieces(
    start_cluster: Callable[..., SheepCluster], count: int, redundancy: str, store: str
) -> None:
    """Pieces in any order, through two sheep, with a restart of all between: what was discarded takes no space, and an
    object of which nothing is left is no object of the volume any more."""
    cluster = start_cluster(count, store=store, redundancy=redundancy, nbd=True, disks=())
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "vm", "8M")
    data = pattern(1, 8 * MiB)
    pieces = list(range(0, 8 * MiB, 64 * KiB))
    random.Random(2).shuffle(pieces)
    kept = pieces.pop()
    half = len(pieces) // 2
    empty = allocated_bytes(cluster)

    with nbd(cluster, 0) as one, nbd(cluster, 1) as other:
        one.write(0, data)
        full = allocated_bytes(cluster) - empty
        for number, at in enumerate(pieces[:half]):
            (one, other)[number % 2].trim(at, 64 * KiB)
        assert allocated_bytes(cluster) - empty < full * 2 // 3
    restart_all(cluster)
    with nbd(cluster, 2) as disk:
        for at in pieces[half:]:
            disk.trim(at, 64 * KiB)

        assert disk.read(kept, 64 * KiB) == data[kept : kept + 64 * KiB]
        assert [row[4] for row in rows(cluster)] == [str(MiB)]
        wait_until(lambda: allocated_bytes(cluster) - empty < 512 * KiB, "the empty objects to go")
        disk.trim(kept, 64 * KiB)
        assert [row[4] for row in rows(cluster)] == ["0"]
        wait_stored(cluster, {})
        disk.write(kept, b"again")
        assert disk.read(kept - kept % MiB, MiB).strip(b"\0") == b"again"


def test_discards_and_snapshots(start_cluster: Callable[..., SheepCluster]) -> None:
    """A snapshot keeps what the volume discards, nothing is copied for it, and with the snapshot it goes."""
    cluster = start_cluster(1, store="plain", redundancy="1", nbd=True, disks=())
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "vm", "8M")
    data = pattern(1, 8 * MiB)
    pieces = list(range(0, 8 * MiB, 64 * KiB))
    random.Random(3).shuffle(pieces)
    with nbd(cluster, 0) as disk:
        disk.write(0, data)
        for at in pieces[:64]:
            disk.trim(at, 64 * KiB)
        kept = disk.read(0, 8 * MiB)
        cluster.dog("vdi", "snapshot", "-s", "s", "vm")
        before = allocated_bytes(cluster)
        for at in pieces[64:]:
            disk.trim(at, 64 * KiB)
            assert allocated_bytes(cluster) - before < 64 * KiB

    assert {(row[9], row[4], row[5]) for row in rows(cluster)} == {("s", str(8 * MiB), "0"), ("", "0", "0")}
    assert read_all(cluster, "vm", tag="s") == kept
    assert read_all(cluster, "vm") == bytes(8 * MiB)
    cluster.dog("vdi", "delete", "-s", "s", "vm")
    wait_until(lambda: allocated_bytes(cluster) < 128 * KiB, "the snapshot's objects to go")


def test_a_thin_copy(start_cluster: Callable[..., SheepCluster]) -> None:
    """``dog vdi read | dog vdi write`` copies what is there; what does not fit is refused before anything changes."""
    cluster = start_cluster(1, store="plain", redundancy="1", disks=())
    cluster.format("-z", "20")
    for name, size in (("thin", "32M"), ("copy", "32M"), ("small", "31M")):
        cluster.dog("vdi", "create", name, size)
    write(cluster, "thin", 5 * MiB + 100, b"data")
    write(cluster, "copy", 9 * MiB, b"old")

    content = cluster.dog("vdi", "read", "thin").stdout
    cluster.dog("vdi", "write", "copy", input=content)
    whole = cluster.base / "content"
    whole.write_bytes(content)
    with whole.open("rb") as file:
        words = run_python("sheepdog_cli.dog", "vdi", "write", "-p", str(cluster.sheep[0].port), "small")
        refused = subprocess.run(words, stdin=file, capture_output=True, timeout=60, check=False)

    assert read_all(cluster, "copy") == content
    assert {row[1]: row[4] for row in rows(cluster)} == {"thin": str(MiB), "copy": str(2 * MiB), "small": "0"}
    assert (refused.returncode, refused.stdout) == (1, b"")
    assert b"has no room for 33554432 bytes from 0 on: nothing was written" in refused.stderr


def test_snapshots_share_blocks(start_cluster: Callable[..., SheepCluster], tmp_path: Path) -> None:
    """Where files can share blocks, the first write to an object after a snapshot takes the space of what it wrote."""
    lacking = why_not() or (None if shutil.which("mkfs.xfs") else "no program mkfs.xfs here (Debian: xfsprogs)")
    if lacking is not None:
        missing_service(lacking)
    with SharingDisk(tmp_path / "xfs", 1 << 30) as disk:
        cluster = start_cluster(
            1, store="plain", redundancy="1", disks=(), base=disk.place / "base", nbd=True, thin=False
        )
        cluster.format("-z", "26")
        cluster.dog("vdi", "create", "vm", "64M")
        whole = random.Random(1).randbytes(64 * MiB)
        with nbd(cluster, 0) as client:
            for offset in range(0, len(whole), 4 * MiB):
                client.write(offset, whole[offset : offset + 4 * MiB])
        subprocess.run(["sync", "-f", disk.place], check=True)
        before = shutil.disk_usage(disk.place).used
        for number in range(4):
            cluster.dog("vdi", "snapshot", "-s", f"s{number}", "vm")
            with nbd(cluster, 0) as client:
                client.write(number * MiB, b"new!" * KiB)
        subprocess.run(["sync", "-f", disk.place], check=True)

        assert shutil.disk_usage(disk.place).used - before < 32 * MiB
        for number in range(4):
            data = cluster.dog("vdi", "read", "-s", f"s{number}", "vm", str(number * MiB), str(4 * KiB)).stdout
            assert data == whole[number * MiB : number * MiB + 4 * KiB]
        for sheep in cluster.sheep:
            cluster.stop(sheep.index)
