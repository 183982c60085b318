"""What people type at dog does what they mean, with real sheep (VDI, SNAP)."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from scenes import MiB, pattern, read, rows, stderr_on_terminal, write

from sheepdog.client import volume
from sheepdog.testing.processes.cluster import SheepCluster, run_python

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster: Callable[..., SheepCluster]) -> SheepCluster:
    """One node; each test has names of its own."""
    cluster = start_cluster(1, store="plain", redundancy="1")
    cluster.format("-z", "20")
    return cluster


def size_of(cluster: SheepCluster, name: str) -> int:
    (row,) = rows(cluster, name)
    return int(row[3])


def test_sizes_and_words(cluster: SheepCluster) -> None:
    """Sizes as dog prints them, growing by a size, several names to delete; a surplus word changes nothing."""
    cluster.dog("vdi", "create", "v1", "20", "MB")
    cluster.dog("vdi", "create", "v2", "1,5M")
    cluster.dog("vdi", "resize", "v2", "+1MiB")
    refused = cluster.dog("vdi", "snapshot", "v1", "mytag", check=False)
    unknown = cluster.dog("vdi", "delete", "v1", "mytag", check=False)

    assert (size_of(cluster, "v1"), size_of(cluster, "v2")) == (20 * MiB, 5 * MiB // 2)
    assert (refused.returncode, unknown.returncode) == (64, 5)
    assert b"Perhaps you mean: dog vdi snapshot -s mytag v1\n" in refused.stderr
    cluster.dog("vdi", "delete", "v1", "v2")
    assert rows(cluster, "v1") == rows(cluster, "v2") == []


def test_numeric_tag(cluster: SheepCluster) -> None:
    """A snapshot that QEMU tagged with a date is read, rolled back to and deleted by it; the volume stays."""
    cluster.dog("vdi", "create", "dated", "2M")
    write(cluster, "dated", 0, pattern(1, 512))
    with cluster.connect(0) as connection:
        inode = volume.open_vdi(connection.request, b"dated", header_only=True)
        volume.set_tag(inode, b"20261218")
        volume.create_vdi(connection.request, b"dated", size=2 * MiB, base_vid=inode.vid, snap_id=1)
    write(cluster, "dated", 0, pattern(2, 512))

    assert cluster.dog("vdi", "read", "-s", "20261218", "dated", "0", "512").stdout == pattern(1, 512)
    cluster.dog("vdi", "rollback", "-f", "-s", "20261218", "dated")
    assert read(cluster, "dated", 0, 512) == pattern(1, 512)
    cluster.dog("vdi", "delete", "-s", "20261218", "dated")
    assert [row[2] for row in rows(cluster, "dated")] == ["0"]


def test_address_with_port(cluster: SheepCluster) -> None:
    """``-a HOST:PORT`` and ``-p PORT`` before the command reach the sheep."""
    port = cluster.sheep[0].port
    for words in (["node", "list", "-r", "-a", f"127.0.0.1:{port}"], ["-p", str(port), "node", "list", "-r"]):
        done = subprocess.run(run_python("sheepdog_cli.dog", *words), capture_output=True, check=True)
        assert f"127.0.0.1:{port}".encode() in done.stdout


def test_write_of_an_image(cluster: SheepCluster, tmp_path: Path) -> None:
    """A qcow2 file is refused with the command for this very file."""
    image = tmp_path / "debian 12.qcow2"
    image.write_bytes(b"QFI\xfb\0\0\0\3" + bytes(4096))
    cluster.dog("vdi", "create", "img", "1M")
    port = str(cluster.sheep[0].port)
    with image.open("rb") as stdin:
        done = subprocess.run(
            run_python("sheepdog_cli.dog", "vdi", "write", "img", "-p", port),
            stdin=stdin, cwd=tmp_path, capture_output=True, check=False,
        )  # fmt: skip

    assert done.returncode == 1
    assert (
        "\n  qemu-img convert -f qcow2 -O raw 'debian 12.qcow2' 'debian 12.raw' && "
        f"dog vdi write -p {port} img < 'debian 12.raw'\n"
    ) in done.stderr.decode()
    assert not any(read(cluster, "img", 0, 512))


def test_restore_says_how_to_go_back(cluster: SheepCluster) -> None:
    """The volume keeps its state; the command that a terminal shows brings it to the restored one."""
    cluster.dog("vdi", "create", "copy", "2M")
    for number in (1, 2):
        write(cluster, "copy", 0, pattern(number, 512))
        cluster.dog("vdi", "snapshot", "-s", f"b{number}", "copy")
    stream = cluster.dog("vdi", "backup", "-F", "b1", "-s", "b2", "copy").stdout
    write(cluster, "copy", 0, pattern(3, 512))
    words = ("vdi", "restore", "-p", str(cluster.sheep[0].port), "-s", "b1", "copy")
    shown = stderr_on_terminal(run_python("sheepdog_cli.dog", *words), stream)

    assert read(cluster, "copy", 0, 512) == pattern(3, 512)
    command = shown.splitlines()[-1].split()
    assert command[:4] == ["dog", "vdi", "rollback", "-p"]
    cluster.dog(*command[1:], "-f")
    assert read(cluster, "copy", 0, 512) == pattern(2, 512)


def test_a_listing_imports_only_its_own_command(cluster: SheepCluster) -> None:
    """``dog node list`` loads no other command, and none of the libraries that would double its CPU time."""
    script = (
        "import atexit, sys; atexit.register(lambda: print(*sys.modules)); from sheepdog_cli.dog import main; main()"
    )
    command = [sys.executable, "-c", script, "node", "list", "-p", str(cluster.sheep[0].port)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    modules = set(done.stdout.splitlines()[-1].split())

    ours = {name.removeprefix("sheepdog_cli.dog.") for name in modules if name.startswith("sheepdog_cli.dog.")}
    assert {name for name in ours if "." in name} == {"node.listing"}
    assert not ours & {"vdi", "cluster", "completion"}
    assert not modules & {"pydantic", "rich", "stevedore", "pluggy", "anyio", "asyncio", "sheepdog.plugins"}
