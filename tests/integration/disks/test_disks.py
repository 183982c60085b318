"""Disks of one node come, go and fail."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from on_disk import shards
from recovery_scenes import MiB, exited, fill, same_everywhere
from scenes import pattern, write

from sheepdog.model.ids import is_data
from sheepdog.model.ring import DiskRing
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.on_disk, pytest.mark.matrix]

Start = Callable[..., SheepCluster]


@pytest.fixture(scope="module")
def cluster(start_cluster: Start) -> SheepCluster:
    """Three sheep, 2 replicas or 2:1 shards, objects of 1 MiB."""
    cluster = start_cluster(3, copies=2, disks=())
    cluster.format("-z", "20")
    return cluster


def disk(cluster: SheepCluster, name: str) -> str:
    """A directory with something in it that plugging must erase."""
    path = cluster.base / name
    path.mkdir()
    (path / "leftover").write_bytes(b"x")
    return str(path)


def lose(cluster: SheepCluster, path: Path | str) -> None:
    """The disk vanishes in one step. Its sheep may create and remove files there meanwhile."""
    away = cluster.base / f"lost-{Path(path).name}"
    os.rename(path, away)
    shutil.rmtree(away, ignore_errors=True)


def paths(cluster: SheepCluster, index: int) -> list[str]:
    """The disks of one sheep as ``dog node md info`` lists them."""
    text = cluster.dog("node", "md", "info", node=index).stdout.decode()
    return [line.split("\t")[-1] for line in text.splitlines()[1:]]


def complete(cluster: SheepCluster, contents: dict[str, bytes]) -> None:
    """All replicas are present and equal, or all shards are present and consistent."""
    cluster.wait_recovered()
    same_everywhere(cluster, contents)
    if len(cluster.live) < cluster.shards and cluster.needed > 1:
        return  # dog checks shards only where each has a zone
    for name in contents:
        wait_until(partial(clean, cluster, name), "a clean check")


def clean(cluster: SheepCluster, name: str) -> bool:
    """``dog vdi check`` finds nothing to do."""
    return cluster.dog("vdi", "check", name).stdout == f"finish check&repair {name}\n".encode()


def spread(cluster: SheepCluster, prefix: str, index: int, disks: list[str]) -> dict[str, bytes]:
    """Volumes of 12 MiB, as many as it takes until each of these disks of a sheep holds some of their data.

    Where objects lie depends on the paths of the disks, which differ in each run.
    """
    contents: dict[str, bytes] = {}
    before = set(shards(cluster, index))  # these may move to the disks as well
    for number in range(40):
        name = f"{prefix}-{number}"
        contents[name] = fill(cluster, name, number, size=12 * MiB)
        cluster.wait_recovered()
        held = [shard for key, shard in shards(cluster, index).items() if is_data(key[0]) and key not in before]
        if all(any(shard.is_on(disk) for shard in held) for disk in disks):
            return contents
    raise AssertionError(f"there are disks without data of 40 volumes: {disks}")


def rewrite(cluster: SheepCluster, contents: dict[str, bytes], seed: int, node: int = 0) -> None:
    """Every block of these volumes has other contents."""
    for number, name in enumerate(contents):
        contents[name] = pattern(seed + number, len(contents[name]))
        write(cluster, name, 0, contents[name], node=node)


@pytest.mark.slow
def test_plug_and_unplug(cluster: SheepCluster) -> None:
    """Plugged directories are emptied and take their share, unplugged ones give it back; neither makes an epoch; wrong
    paths change nothing; slashes at the end do not matter."""
    contents = {"md9": fill(cluster, "md9", 9, size=10 * MiB)}
    epoch = cluster.epoch(0)
    one, two = disk(cluster, "disk0a"), disk(cluster, "disk0b")
    own = str(cluster.sheep[0].directory / "obj")
    cluster.dog("node", "md", "plug", f"{one}/,{two}//", input=b"yes\n", node=0)
    assert paths(cluster, 0) == sorted([own, one, two])
    assert not Path(one, "leftover").exists()
    cluster.wait_recovered()
    complete(cluster, contents)
    contents |= spread(cluster, "md10", 0, [one, two])
    length = MiB // cluster.needed
    assert {shard.size for (oid, _), shard in shards(cluster, 0).items() if is_data(oid)} == {length}

    assert cluster.dog("node", "md", "plug", one, input=b"yes\n", node=0, check=False).returncode != 0
    assert (
        cluster.dog(
            "node", "md", "unplug", str(cluster.base / "nowhere"), input=b"yes\n", node=0, check=False
        ).returncode
        != 0
    )
    cluster.dog("node", "md", "unplug", f"{one}/", input=b"yes\n", node=0)
    assert paths(cluster, 0) == sorted([own, two])
    complete(cluster, contents)
    cluster.dog("node", "md", "unplug", two, input=b"yes\n", node=0)
    complete(cluster, contents)
    assert cluster.epoch(0) == epoch


def out_of_place(cluster: SheepCluster, index: int) -> list[str]:
    """Objects of one sheep that lie on another disk than they belong on."""
    weights = {path: int.from_bytes(os.getxattr(path, "user.md.size"), "little") for path in paths(cluster, index)}
    ring = DiskRing(weights.items())
    return [
        f"{oid:016x}"
        for (oid, _), shard in shards(cluster, index, weights).items()
        if not shard.is_on(ring.disk_of(oid))
    ]


@pytest.mark.slow
def test_plugged_disk_gets_its_share_at_once(cluster: SheepCluster) -> None:
    """Even idle objects move to a new disk as soon as it is plugged in, and `dog node recovery` shows the progress."""
    contents = {"md1": fill(cluster, "md1", 1, size=20 * MiB)}
    cluster.wait_recovered()
    cluster.dog("node", "recovery", "set-throttle", "1", "3600000", node=0)  # holds all objects but one
    new = disk(cluster, "disk0share")
    cluster.dog("node", "md", "plug", new, input=b"yes\n", node=0)
    begun = out_of_place(cluster, 0)
    shown = cluster.dog("node", "recovery", node=0).stdout.decode()
    cluster.dog("node", "recovery", "set-throttle", "0", "0", node=0)
    cluster.wait_recovered(timeout_s=20)

    assert begun, "there was nothing to move"
    assert str(cluster.sheep[0].port) in shown, shown
    assert not out_of_place(cluster, 0)
    cluster.dog("node", "md", "unplug", new, input=b"yes\n", node=0)
    complete(cluster, contents)


@pytest.mark.slow
def test_failing_disks(cluster: SheepCluster) -> None:
    """Disks that vanish, also two at once, are taken out at the next I/O; the node stays and its copies are rebuilt."""
    extra = [disk(cluster, f"disk1{letter}") for letter in "abc"]
    cluster.dog("node", "md", "plug", ",".join(extra), input=b"yes\n", node=1)
    contents = spread(cluster, "md3", 1, extra)
    complete(cluster, contents)
    epoch = cluster.epoch(0)
    lose(cluster, extra[0])
    rewrite(cluster, contents, 33)
    complete(cluster, contents)
    assert extra[0] not in paths(cluster, 1)

    for path in extra[1:]:
        lose(cluster, path)
    rewrite(cluster, contents, 133, node=1)
    complete(cluster, contents)
    assert paths(cluster, 1) == [str(cluster.sheep[1].directory / "obj")]
    assert cluster.epoch(0) == epoch


@pytest.mark.slow
def test_disk_that_fails_unnoticed(cluster: SheepCluster) -> None:
    """An idle disk that vanishes does not delay the recovery of other nodes.

    It is taken out when they ask for its objects, or by the periodic check of the packs.
    """
    idle = disk(cluster, "disk1idle")
    cluster.dog("node", "md", "plug", idle, input=b"yes\n", node=1)
    cluster.wait_recovered()
    lose(cluster, idle)
    other = disk(cluster, "disk2other")
    cluster.dog("node", "md", "plug", other, input=b"yes\n", node=2)
    cluster.wait_recovered()
    wait_until(lambda: idle not in paths(cluster, 1), "the disk to be taken out", timeout_s=90 if cluster.thin else 0)
    cluster.dog("node", "md", "unplug", other, input=b"yes\n", node=2)
    cluster.wait_recovered()


@pytest.mark.slow
def test_fewer_disks_after_a_restart(cluster: SheepCluster) -> None:
    """A sheep that starts without a disk that it had gets the missing copies from the others."""
    contents = {"md12": fill(cluster, "md12", 12, size=6 * MiB)}
    cluster.dog("node", "md", "plug", disk(cluster, "disk2a"), input=b"yes\n", node=2)
    complete(cluster, contents)
    cluster.kill(2)
    cluster.wait_recovered()
    shutil.rmtree(cluster.base / "disk2a")
    cluster.restart(2)

    complete(cluster, contents)


@pytest.mark.slow
def test_last_disk(cluster: SheepCluster) -> None:
    """When its last disk fails the node leaves in order, and no client of another node notices."""
    obj = cluster.sheep[2].directory / "obj"
    contents = spread(cluster, "md4", 2, [str(obj)])
    epoch = cluster.epoch(0)
    lose(cluster, obj)
    rewrite(cluster, contents, 44)

    assert exited(cluster, 2) == 0
    assert "no disks available, going down" in cluster.sheep[2].log_tail()
    cluster.wait_recovered()
    assert cluster.epoch(0) == epoch + 1
    complete(cluster, contents)
    cluster.dog("vdi", "create", "later", "4M")
    cluster.restart(2)
    complete(cluster, contents)


def weigh(directory: Path, size: int) -> None:
    """A disk that is used for the first time later counts as one of that size."""
    directory.mkdir(parents=True, exist_ok=True)
    os.setxattr(directory, "user.md.size", size.to_bytes(8, "little"))


@pytest.mark.slow
def test_no_recovery_that_would_overfill(fresh_cluster: Start) -> None:
    """Formatted with -F, a classic cluster does not rebuild what the remaining nodes have no space for; everything can
    be read and written, and when a node joins again all copies are made."""

    def prepare(cluster: SheepCluster) -> None:
        for sheep in cluster.sheep:
            weigh(sheep.directory / "obj", 29 * MiB)

    cluster = fresh_cluster(3, redundancy="2", disks=(), prepare=prepare, thin=False)
    cluster.format("-z", "20", "-F")
    content = bytearray(fill(cluster, "f", 14, size=30 * MiB))
    before = copies_by_object(cluster, (0, 1))
    assert any(len(holders) == 1 for holders in before.values())
    cluster.kill(2)
    cluster.wait_recovered()

    assert b"recovery is not started" in cluster.sheep[0].log_since(0) + cluster.sheep[1].log_since(0)
    same_everywhere(cluster, {"f": bytes(content)})
    content[: 2 * MiB] = pattern(15, 2 * MiB)
    write(cluster, "f", 0, bytes(content[: 2 * MiB]))
    after = copies_by_object(cluster, (0, 1))
    assert any(len(holders) == 1 for holders in after.values())
    cluster.restart(2)
    complete(cluster, {"f": bytes(content)})
    assert all(len(holders) == 2 for holders in copies_by_object(cluster, (0, 1, 2)).values())


def copies_by_object(cluster: SheepCluster, members: tuple[int, ...]) -> dict[int, set[int]]:
    """Which of these sheep have each data object."""
    found: dict[int, set[int]] = {}
    for index in members:
        for oid, _ in shards(cluster, index):
            if is_data(oid):
                found.setdefault(oid, set()).add(index)
    return found


@pytest.mark.slow
def test_bigger_disk_lost_with_strips(fresh_cluster: Start) -> None:
    """A node of an erasure-coded cluster loses the bigger of its two disks.

    No read fails, before or after its shards are rebuilt on the smaller one.
    """
    cluster = fresh_cluster(4, redundancy="2:1", disks=())
    cluster.format("-z", "20")
    big = cluster.base / "disk1big"
    weigh(big, 1 << 40)
    cluster.dog("node", "md", "plug", str(big), input=b"yes\n", node=1)
    contents = spread(cluster, "md8", 1, [str(big)])

    lose(cluster, big)
    same_everywhere(cluster, contents)
    complete(cluster, contents)
    assert paths(cluster, 1) == [f"{cluster.sheep[1].directory}/obj"]
    assert [oid for oid, _ in shards(cluster, 1) if is_data(oid)]


@pytest.mark.slow
def test_more_disks_than_the_protocol_can_list(fresh_cluster: Start) -> None:
    """``md info`` shows all of them, though the classic answer has room for 64."""

    def prepare(cluster: SheepCluster) -> None:
        cluster.sheep[0].disks = tuple(cluster.base / f"disk{number:02}" for number in range(70))

    cluster = fresh_cluster(1, store="plain", redundancy="1", prepare=prepare)
    cluster.format("-z", "20")
    assert paths(cluster, 0) == [str(path) for path in cluster.sheep[0].disks]


@pytest.mark.slow
def test_disks_over_a_restart(fresh_cluster: Start) -> None:
    """A plugged disk stays plugged and an unplugged one stays out. An old copy of a disk stops the start, and the
    cluster says why; without that disk the sheep gets its objects from the others."""
    cluster = fresh_cluster(3, copies=2, disks=())
    cluster.format()
    one, two, own = disk(cluster, "stays"), disk(cluster, "goes"), str(cluster.sheep[2].directory / "obj")
    cluster.dog("node", "md", "plug", f"{one},{two}", input=b"yes\n", node=2)
    cluster.dog("node", "md", "unplug", own, input=b"yes\n", node=2)
    contents = {"kept": fill(cluster, "kept", 1, size=16 * MiB)}
    cluster.wait_recovered()
    cluster.stop(2)
    old = shutil.copytree(two, cluster.base / "old")
    cluster.restart(2)
    assert paths(cluster, 2) == sorted([one, two])
    rewrite(cluster, contents, 2)
    cluster.stop(2)
    shutil.rmtree(two)
    os.rename(old, two)

    def refusal_is_reported() -> bool:
        cluster.restart(2, wait=False)
        assert exited(cluster, 2) == 1
        return f"the disk {two} is an old copy" in cluster.dog("cluster", "health", check=False).stdout.decode()

    wait_until(refusal_is_reported, "a line in the health report", timeout_s=90)
    (cluster.sheep[2].directory / "sheepdog-drop-disks").touch()
    cluster.restart(2)

    assert paths(cluster, 2) == [one]
    complete(cluster, contents)


@pytest.mark.slow
def test_disk_is_mounted_under_a_running_sheep(fresh_cluster: Start) -> None:
    """A sheep whose only disk turns into another directory ends with an error, so that systemd starts it again."""
    cluster = fresh_cluster(3, copies=3, disks=())
    cluster.format()
    objects = cluster.sheep[2].directory / "obj"
    (cluster.base / "other").mkdir()
    cluster.pause(2)  # between the two renames it would find no disk at all, and leave in order
    objects.rename(cluster.base / "hidden")
    (cluster.base / "other").rename(objects)
    cluster.resume(2)

    cluster.dog("vdi", "create", "first", "4M")

    assert exited(cluster, 2) == 1
    assert not os.listdir(objects)
