"""Bytes that change on disk behind a sheep: never served, found, repaired from good ones, or reported."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterable
from typing import Any

import pytest
from on_disk import Shard, replicas
from scenes import KiB, MiB, pattern, read, vid_of_name, wait_serving, write

from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.on_disk, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster: Callable[..., SheepCluster]) -> SheepCluster:
    """Four nodes, 3 copies, objects of 1 MiB."""
    cluster = start_cluster(4, store="plain", redundancy="3")
    cluster.format("-z", "20")
    return cluster


def contents(found: Iterable[Shard]) -> list[bytes | None]:
    return [shard.content() for shard in found]


def status(cluster: SheepCluster, node: int) -> dict[str, Any]:  # Any: a JSON document
    found: dict[str, Any] = json.loads(cluster.dog("node", "scrub", "status", "--json", node=node).stdout)
    return found


def scrub(cluster: SheepCluster) -> list[dict[str, Any]]:  # Any: JSON documents
    """All nodes look at everything; what they say afterwards."""
    logged = {sheep: sheep.log_bytes() for sheep in cluster.live}
    cluster.dog("node", "scrub", "start", "-A", "-R", "1000")

    entries: list[dict[str, Any]] = []  # Any: JSON documents

    def ended() -> bool:
        entries[:] = json.loads(cluster.dog("node", "scrub", "status", "-A", "--json").stdout)
        assert all(entry["started"] for entry in entries)
        return not any(entry["running"] or entry["repairing"] for entry in entries)

    # A sheep that is still saving the notes of its former pass reports that one as ended.
    wait_until(lambda: all(b"scrub: done" in sheep.log_since(at) for sheep, at in logged.items()), "the passes end")
    wait_until(ended, "the scrub ends")
    assert {entry["node"] for entry in entries} == {sheep.address for sheep in logged}
    return entries


def disk(cluster: SheepCluster, name: str, seed: int, size: int = 3 * MiB) -> tuple[bytes, list[int]]:
    """A volume with content; its data objects."""
    cluster.dog("vdi", "create", name, f"{size // MiB}M")
    content = pattern(seed, size)
    write(cluster, name, 0, content)
    vid = vid_of_name(cluster, name)
    return content, [data_oid(vid, index) for index in range(size // MiB)]


def test_read_of_a_flipped_byte(cluster: SheepCluster) -> None:
    """Through any node a client gets the right bytes, and the wrong ones are replaced at once."""
    content, oids = disk(cluster, "flipped", 1)
    for oid, index in zip(oids, (0, 1, 2), strict=True):
        shard = replicas(cluster, oid)[index]
        holder, before = shard.node, shard.flip(70_000)
        found = status(cluster, holder)["found"]

        for node in range(4):
            assert read(cluster, "flipped", 0, len(content), node=node) == content

        wait_until(lambda shard=shard, before=before: shard.content() == before, "the copy is repaired")
        wait_until(lambda holder=holder: not status(cluster, holder)["repairing"], "the repair ends")
        assert status(cluster, holder)["found"] == found + 1
        assert f"oid={oid:016x} is corrupt" in cluster.sheep[holder].log_tail(1 << 20)


def test_small_reads_and_truncation(cluster: SheepCluster) -> None:
    """A few bytes are compared as well, and a copy that was cut short is not read as zeros."""
    content, oids = disk(cluster, "short", 2)
    for shard in replicas(cluster, oids[0])[:2]:
        shard.flip(5000)
    for shard in replicas(cluster, oids[1])[:2]:
        shard.cut_short(100 * KiB)

    for node in range(4):
        assert read(cluster, "short", 4999, 3, node=node) == content[4999:5002]
        assert read(cluster, "short", MiB + 200 * KiB, 512, node=node) == content[MiB + 200 * KiB :][:512]


def test_scrub_repairs(cluster: SheepCluster) -> None:
    """What no client reads is found and repaired by the scrub, in inodes too, and said by status."""
    _, oids = disk(cluster, "rotten", 3)
    copies = [replicas(cluster, oid)[0] for oid in oids]
    copies.append(replicas(cluster, inode_oid(vid_of_name(cluster, "rotten")))[1])
    before = [shard.flip(4664 + 1000) for shard in copies]

    after = scrub(cluster)

    assert contents(copies) == before
    assert sum(entry["found"] for entry in after) >= 4
    assert sum(entry["repaired"] for entry in after) >= 4
    assert not any(entry["unrepairable"] for entry in after)
    text = cluster.dog("node", "scrub").stdout.decode()
    assert "State:          idle" in text, text
    assert "Unrepairable:   0" in text, text
    raw = cluster.dog("node", "scrub", "status", "-r").stdout.decode().splitlines()
    assert "state idle" in raw, raw


def test_all_copies_corrupt(cluster: SheepCluster) -> None:
    """If no good replica is left, that is reported, clients get an error, and all replicas are kept for a rescue."""
    content, oids = disk(cluster, "lost", 4)
    copies = replicas(cluster, oids[1])
    before = [shard.flip(123_456) for shard in copies]
    flipped = contents(copies)

    with pytest.raises(SheepdogError):
        read(cluster, "lost", MiB, MiB)
    after = scrub(cluster)

    bad = {entry["node"]: entry["unrepairable"] for entry in after if entry["unrepairable"]}
    assert len(bad) == 3, bad
    assert all(
        rows == [[f"{oids[1]:016x}", -1, "the block at 122880 differs from its checksum"]] for rows in bad.values()
    )
    assert f"  {oids[1]:016x}: the block" in cluster.dog("node", "scrub", node=copies[0].node).stdout.decode()
    assert contents(copies) == flipped
    assert read(cluster, "lost", 0, MiB) == content[:MiB]
    checked = cluster.dog("vdi", "check", "lost", check=False)
    assert f"no good copy of {oids[1]:016x}".encode() in checked.stderr
    assert contents(copies) == flipped

    # One good replica repairs all.
    copies[0].overwrite(before[0])
    after = scrub(cluster)

    assert not any(entry["unrepairable"] for entry in after)
    assert contents(copies) == before
    assert read(cluster, "lost", 0, len(content)) == content


def test_check_repairs(cluster: SheepCluster) -> None:
    """``vdi check`` repairs two corrupt copies from one good one, though they are the majority."""
    content, oids = disk(cluster, "checked", 5)
    copies = replicas(cluster, oids[0])
    before = [shard.flip(999) for shard in copies[:2]]

    checked = cluster.dog("vdi", "check", "checked")

    assert f"fixed replica {oids[0]:016x}" in checked.stdout.decode()  # the other one perhaps by the scrub already
    assert contents(copies[:2]) == before
    assert read(cluster, "checked", 0, len(content)) == content


def test_rate_and_stop(cluster: SheepCluster) -> None:
    """A pass keeps to its rate, can be stopped, and resumes where it stopped."""
    disk(cluster, "slow", 6, 12 * MiB)
    cluster.dog("node", "scrub", "start", "-R", "1")
    wait_until(lambda: status(cluster, 0)["bytes"] > 0, "something is read")
    assert status(cluster, 0)["rate"] == 1_000_000
    cluster.dog("node", "scrub", "stop")
    wait_until(lambda: not status(cluster, 0)["running"], "the pass stops")
    stopped = status(cluster, 0)
    assert stopped["stopped"]
    started = stopped["started"]

    cluster.dog("node", "scrub", "start", "--rate", "1000")
    wait_until(lambda: not status(cluster, 0)["stopped"] and not status(cluster, 0)["running"], "it goes on and ends")

    assert status(cluster, 0)["started"] == started
    assert status(cluster, 0)["done"] > stopped["done"]
    bad = cluster.dog("node", "scrub", "start", "-R", "0", check=False)
    assert (bad.returncode, b"Invalid rate" in bad.stderr) == (64, True)


def test_recovery_takes_the_good_copy(cluster: SheepCluster) -> None:
    """A corrupt replica is no source, even on the primary: a node that recovers the object gets the right bytes."""
    content, oids = disk(cluster, "moved", 7)
    spoilt = {oid: replicas(cluster, oid)[0] for oid in oids}
    for shard in spoilt.values():
        shard.flip(300_000)
    gone = 3

    cluster.stop(gone)
    cluster.wait_members()
    cluster.wait_recovered()

    for number, oid in enumerate(oids):
        copies = [shard for shard in replicas(cluster, oid) if shard.node != gone]  # which keeps what it had
        good = content[number * MiB :][:MiB]
        assert len(copies) == 3
        assert all(shard.read_bytes() == good for shard in copies if shard.node != spoilt[oid].node)
    scrub(cluster)
    for number, oid in enumerate(oids):
        copies = [shard for shard in replicas(cluster, oid) if shard.node != gone]
        assert all(shard.read_bytes() == content[number * MiB :][:MiB] for shard in copies)
    cluster.restart(gone)
    cluster.wait_members()
    cluster.wait_recovered()
    assert read(cluster, "moved", 0, len(content), node=gone) == content


def test_damage_while_down(cluster: SheepCluster) -> None:
    """Checksums outlast a shutdown. What was edited meanwhile is taken as it is, and a store without any checksums, as
    the original leaves it, is compared, and gets them."""
    content, oids = disk(cluster, "down", 8)
    copies = [replicas(cluster, oid) for oid in oids]
    cluster.dog("cluster", "shutdown")
    for sheep in cluster.sheep:
        assert sheep.process is not None
        sheep.process.wait(30)
    before = [copies[0][0].flip(10), copies[0][1].flip(10)]
    for shard in copies[2]:
        shard.edit(b"edited", 20)
    edited = copies[2][0].read_bytes()
    content = content[: 2 * MiB] + edited
    cluster_start(cluster)

    for node in range(4):
        assert read(cluster, "down", 0, len(content), node=node) == content
    wait_until(lambda: contents(copies[0][:2]) == before, "both copies are repaired")
    scrub(cluster)
    assert contents(copies[2]) == [edited] * 3
    found = [status(cluster, node)["found"] for node in range(4)]
    copies[2][1].flip(30)
    for node in range(4):
        assert read(cluster, "down", 0, len(content), node=node) == content
    wait_until(lambda: copies[2][1].content() == edited, "what was edited has checksums of its own by now")
    assert [status(cluster, node)["found"] for node in range(4)] != found

    cluster.dog("cluster", "shutdown")
    for sheep in cluster.sheep:
        assert sheep.process is not None
        sheep.process.wait(30)
        shutil.rmtree(sheep.directory / "sums")
    unknown = copies[1][0].now().flip(10)
    cluster_start(cluster)
    scrub(cluster)

    assert copies[1][0].content() == unknown
    copies[2][0].now().flip(10)
    for node in range(4):
        assert read(cluster, "down", 0, len(content), node=node) == content


def cluster_start(cluster: SheepCluster) -> None:
    for sheep in cluster.sheep:
        cluster.restart(sheep.index, wait=False)
    cluster.wait_members()
    for sheep in cluster.sheep:
        wait_serving(cluster, sheep.index)
    cluster.wait_recovered()


def test_strips(fresh_cluster: Callable[..., SheepCluster]) -> None:
    """With checksums, reads avoid a shard with a flipped byte, and it is rebuilt; two of 2:1 are reported."""
    cluster = fresh_cluster(3, store="tree", redundancy="2:1")
    cluster.format("-z", "20")
    content, oids = disk(cluster, "strips", 9)
    copies = {(oid, strip): replicas(cluster, oid, strip)[0] for oid in oids for strip in range(3)}
    before = {(oids[at], at): copies[oids[at], at].flip(50_000) for at in range(3)}

    for node in range(3):
        assert read(cluster, "strips", 0, len(content), node=node) == content
    write(cluster, "strips", 99_000, b"new")
    content = content[:99_000] + b"new" + content[99_003:]
    after = scrub(cluster)

    assert not any(entry["unrepairable"] for entry in after)
    assert all(copies[at].content() == before[at] for at in before if at[0] != oids[0])
    assert cluster.dog("vdi", "check", "strips").returncode == 0
    for node in range(3):
        assert read(cluster, "strips", 0, len(content), node=node) == content
    lost = {strip: copies[oids[2], strip].now().flip(7) for strip in (0, 1)}
    after = scrub(cluster)
    bad = [row for entry in after for row in entry["unrepairable"]]
    assert sorted((row[0], row[1]) for row in bad) == [(f"{oids[2]:016x}", 0), (f"{oids[2]:016x}", 1)]
    with pytest.raises(SheepdogError):
        read(cluster, "strips", 2 * MiB, MiB)
    copies[oids[2], 0].now().overwrite(lost[0])
    scrub(cluster)
    assert copies[oids[2], 1].content() == lost[1]
    assert read(cluster, "strips", 0, len(content)) == content


def test_all_killed(fresh_cluster: Callable[..., SheepCluster]) -> None:
    """After ``kill -9`` of all replica nodes, no replica has checksums. They are compared soon, without a scrub pass.

    One that went bad is repaired from the others, and later damage is detected.
    """
    cluster = fresh_cluster(3, store="plain", redundancy="3", options=("--scrub", "interval=10,rate=1000"))
    cluster.format("-z", "20")
    content, oids = disk(cluster, "killed", 10)
    for sheep in cluster.sheep:
        cluster.kill(sheep.index)
    first, second = (replicas(cluster, oid)[0] for oid in oids[:2])
    before = first.flip(40_000)
    logged = [sheep.log_bytes() for sheep in cluster.sheep]
    cluster_start(cluster)

    for sheep in cluster.sheep:
        wait_until(
            lambda s=sheep: b"objects without checksums" in s.log_since(logged[s.index]), "it looks for unknown copies"
        )
        wait_until(lambda sheep=sheep: not status(cluster, sheep.index)["unknown"], "they were compared")
    assert first.content() == before
    assert [status(cluster, node)["started"] for node in range(3)] == [0, 0, 0], "no pass has begun"
    before = second.now().flip(7)
    for node in range(3):
        assert read(cluster, "killed", 0, len(content), node=node) == content
    wait_until(lambda: second.content() == before, "the copy is repaired")
