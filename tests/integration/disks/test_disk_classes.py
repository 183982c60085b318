"""Disk classes with the real programs, on hosts that each have disks of two classes."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from sheepdog.client.nbd import NbdClient
from sheepdog.model.ids import is_data
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600), pytest.mark.slow]

SIZE = 8 << 20
DATA = random.Random(1).randbytes(SIZE)
HOSTS = range(3)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SheepCluster]:
    disks = [[tmp_path / kind / str(host) for kind in ("ssd", "hdd")] for host in HOSTS]
    for kind in ("ssd", "hdd"):
        (tmp_path / kind).mkdir()
    options = ["--disk-class", f"{tmp_path}/ssd=SSD", "--disk-class", f"{tmp_path}/hdd=hdd"]
    with SheepCluster(3, disks=disks, options=options, base=tmp_path, thin=True, nbd=True, redundancy="3") as made:
        made.format()
        made.dog("vdi", "create", "-z", "20", "--class", "ssd", "fast", str(SIZE))
        made.dog("vdi", "write", "fast", input=DATA)
        yield made


def objects(cluster: SheepCluster, disk: str) -> int:
    """The number of data objects on the disks in a directory of the test, or on that one disk."""
    paths = [cluster.base / disk] if "/" in disk else sorted((cluster.base / disk).iterdir())
    shards = [shard for path in paths for shard in cluster.packed(int(path.name), [path])]
    return sum(shard.live and is_data(shard.name.oid) for shard in shards)


def refusal(cluster: SheepCluster, *words: str) -> str:
    done = cluster.dog(*words, check=False)
    assert done.returncode, done
    return done.stderr.decode()


def test_create_clone_and_move(cluster: SheepCluster) -> None:
    """The volume, its snapshot and its clones are on the named disks, and the tools find them there."""
    cluster.dog("vdi", "snapshot", "-s", "first", "fast")
    cluster.dog("vdi", "write", "fast", "0", "4096", input=DATA[:4096])
    cluster.dog("vdi", "clone", "-n", "-s", "first", "fast", "copy")
    assert (objects(cluster, "ssd"), objects(cluster, "hdd")) == (3 * 17, 0)
    assert "needs 4 zones, and the disk class hdd has 3" in refusal(
        cluster, "vdi", "create", "-c", "4", "--class", "hdd", "wide", "1M"
    )
    assert "no disk has the class tape" in refusal(cluster, "vdi", "clone", "--class", "tape", "-s", "1", "fast", "x")

    moved = cluster.dog("vdi", "move", "fast", "--class", "HDD")

    assert moved.stdout.endswith(b"The move of fast to class hdd has finished.\n")
    assert (objects(cluster, "ssd"), objects(cluster, "hdd")) == (3 * 8, 3 * 9)
    listed = json.loads(cluster.dog("vdi", "list", "--json").stdout)
    assert sorted((one["name"], one["class"]) for one in listed) == [("copy", "ssd"), ("fast", "hdd"), ("fast", "hdd")]
    assert cluster.dog("vdi", "read", "fast").stdout == DATA
    classes = json.loads(cluster.dog("cluster", "df", "--json").stdout)["classes"]
    assert [(name, its["zones"], its["provisioned_bytes"]) for name, its in classes.items()] == [
        ("hdd", 3, SIZE),
        ("ssd", 3, SIZE),
    ]


def test_replace_a_disk_of_a_class(cluster: SheepCluster) -> None:
    """The last ssd of a host cannot be drained. A plugged one takes over, and keeps its class through a restart."""
    host, old, new = cluster.address(0), cluster.base / "ssd/0", cluster.base / "new/0"
    new.mkdir(parents=True)
    assert "volumes of class ssd need 3 zones" in refusal(cluster, "node", "drain", host, "--disk", str(old))
    cluster.dog("node", "md", "plug", "-f", "--class", "ssd", str(new))
    cluster.dog("node", "drain", host, "--disk", str(old))
    cluster.stop(0)
    cluster.restart(0)
    cluster.wait_recovered()
    assert (objects(cluster, "new/0"), objects(cluster, "hdd")) == (8, 0)
    disks = json.loads(cluster.dog("node", "md", "info", "--json", node=0).stdout)
    assert {disk["path"]: disk["class"] for disk in disks}[str(new)] == "ssd"

    cluster.dog("node", "md", "unplug", "-f", str(new))
    wait_until(lambda: objects(cluster, "hdd/0") == 8, "the other disk to stand in", timeout_s=120)
    said = b"the disk class ssd has 2 zones, and its volumes need 3"
    wait_until(lambda: said in cluster.dog("cluster", "health", check=False).stdout, "health to say so")
    assert cluster.dog("vdi", "read", "fast").stdout == DATA


def test_tools_know_the_placement(cluster: SheepCluster) -> None:
    """With one copy in a class that one host has, the classic placement would name the wrong hosts."""
    disk = cluster.base / "rare/1"
    disk.mkdir(parents=True)
    cluster.dog("node", "md", "plug", "-f", "--class", "rare", str(disk), "-a", cluster.address(1))
    cluster.dog("vdi", "create", "-z", "20", "-c", "1", "--class", "rare", "one", str(SIZE))
    cluster.dog("vdi", "write", "one", input=DATA)

    assert objects(cluster, "rare/1") == 8
    assert b"no object is missing" in cluster.dog("vdi", "check", "-e", "one").stdout
    cluster.dog("cluster", "check", "--dry-run")
    for index in "0123":
        tracked = json.loads(cluster.dog("vdi", "track", "-i", index, "--json", "one").stdout)
        assert max(tracked["epochs"], key=lambda one: one["epoch"])["nodes"] == [cluster.address(1)]
    assert cluster.dog("cluster", "df").stdout.decode().splitlines()[-2].split()[:2] == ["rare", "1"]
    assert "its classes are: hdd, rare, ssd" in refusal(cluster, "cluster", "df", "--class", "tape")


def test_a_move_between_the_disks_of_a_host_under_load(cluster: SheepCluster) -> None:
    """A guest writes over a snapshot, and a host is killed. Nothing stays behind, and shared blocks stay shared."""
    cluster.dog("vdi", "snapshot", "-s", "first", "fast")
    cluster.dog("node", "recovery", "set-throttle", "1", "700")
    content, chance = bytearray(DATA), random.Random(2)

    def write() -> None:
        at = chance.randrange(SIZE // 4096) * 4096
        content[at : at + 4096] = chance.randbytes(4096)
        client.write(at, bytes(content[at : at + 4096]))

    def has_finished() -> bool:
        write()
        return b"move of fast" not in cluster.dog("cluster", "jobs", check=False).stdout

    with NbdClient.connect(f"{cluster.sheep[0].host}:{cluster.sheep[0].nbd_port}", timeout_s=120) as client:
        client.go("fast")
        cluster.dog("vdi", "move", "fast", "--class", "hdd", "--no-wait")
        for _ in range(6):
            write()
        cluster.kill(1)
        write()
        cluster.restart(1)
        wait_until(has_finished, "the move", timeout_s=240)
        cluster.wait_recovered()

        assert client.read(0, SIZE) == content and objects(cluster, "ssd") == 0
    assert cluster.dog("vdi", "read", "-s", "first", "fast").stdout == DATA
    layouts = [shard.layout for shard in cluster.packed(0) if shard.live and is_data(shard.name.oid)]
    blocks = {(layout.slots[layer], at) for layout in layouts for at, layer in enumerate(layout.layers)}
    changed = sum(content[at : at + 4096] != DATA[at : at + 4096] for at in range(0, SIZE, 4096))
    assert len(blocks) - changed < 1.25 * SIZE / 4096
