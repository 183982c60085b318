"""Sheep die by ``kill -9`` and come back while clients write: no client error, nothing acknowledged is lost, every copy
is where it belongs."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from load import Load
from scenes import (
    KiB,
    MiB,
    live_inodes,
    only,
    pattern,
    read_all,
    referenced,
    rows,
    stored,
    vid_of_name,
    wait_stored,
    write,
)

from sheepdog.client import admin
from sheepdog.errors import TransportError
from sheepdog.model.ids import data_oid
from sheepdog.model.ring import Ring
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.matrix]


def writers(cluster: SheepCluster, prefix: str, *, first: int, guests: int = 1, size: int = 4 * MiB) -> Load:
    """Guests that create their objects as they go, and whose writes are not aligned to sectors or stripes."""
    return Load(cluster, prefix, guests=guests, size=size, first=first, filled=False, block_bytes=500)


def written(load: Load) -> dict[str, bytes]:
    """The checked contents of the volumes. The guests have lost connections at most, and got no other error."""
    assert not load.refusals()
    assert all(isinstance(error, TransportError) for guest in load.guests for error in guest.breaks)
    load.disconnect()
    return load.verify()


def check_everything(cluster: SheepCluster, contents: dict[str, bytes]) -> None:
    """Every node reads the same, every replica or shard is exactly where the ring says, and dog repairs nothing."""
    for name, content in contents.items():
        for sheep in cluster.live:
            assert read_all(cluster, name, node=sheep.index) == content, f"{name} through sheep {sheep.index}"
        assert cluster.dog("vdi", "check", name).stdout == f"finish check&repair {name}\n".encode()
    with cluster.connect(cluster.live[0].index) as connection:
        nodes = admin.node_list(connection.request)
    ring = Ring(nodes)
    by_port = {sheep.port: sheep.index for sheep in cluster.sheep}
    wanted: dict[tuple[int, int], set[int]] = {}
    for oid in referenced(live_inodes(cluster)):
        for position, node in enumerate(ring.holders(oid, cluster.shards)):
            strip = position if cluster.needed > 1 else -1
            wanted.setdefault((oid, strip), set()).add(by_port[node.id.port])
    oids = {oid for oid, _ in wanted}

    def placed() -> dict[tuple[int, int], set[int]]:
        live = {sheep.index for sheep in cluster.live}
        census = {key: live & set(holders) for key, holders in cluster.census().items() if key[0] in oids}
        return {key: holders for key, holders in census.items() if holders}

    try:
        wait_until(lambda: placed() == wanted, "every copy in its place")
    except AssertionError as error:
        have = placed()
        wrong = {key for key in have.keys() | wanted.keys() if have.get(key) != wanted.get(key)}
        for oid, strip in sorted(wrong):
            key = (oid, strip)
            error.add_note(f"oid={oid:016x} strip={strip}: is at {have.get(key)}, belongs to {wanted.get(key)}")
        raise


@pytest.fixture(scope="module")
def cluster(start_cluster: Callable[..., SheepCluster]) -> SheepCluster:
    """Three nodes in three zones, 2 replicas or 2:1 shards, objects of 1 MiB."""
    cluster = start_cluster(3, copies=2)
    cluster.format("-z", "20")
    return cluster


def test_written_here_read_everywhere(cluster: SheepCluster) -> None:
    """What one gateway acknowledged every other one returns at once, new objects and overwritten ones."""
    cluster.dog("vdi", "create", "every", "2M")
    content = bytearray(2 * MiB)
    for number in range(4):
        data = pattern(number, 40 * KiB)
        offset = (number * 777_777) % (2 * MiB - len(data))
        write(cluster, "every", offset, data, node=number % 3)
        content[offset : offset + len(data)] = data
        for node in range(3):
            assert read_all(cluster, "every", node=node) == content
    check_everything(cluster, {"every": bytes(content)})


@pytest.mark.covering
@pytest.mark.parametrize("victim", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_kill_while_writing(cluster: SheepCluster, victim: int) -> None:
    """A member (the oldest, then another) is killed while one client writes through it and one through another.

    Both clients continue, the epoch rises by one for the death and by one for the return, and nothing is lost.
    """
    epoch = cluster.epoch((victim + 1) % 3)
    with writers(cluster, f"kill{victim}-", first=victim, guests=2) as load:
        load.progress(10)
        cluster.kill(victim)
        load.progress(30)
        cluster.wait_recovered()
        assert cluster.epoch((victim + 1) % 3) == epoch + 1
        load.progress(10)
        cluster.restart(victim)
        load.progress(20)
    through, beside = load.guests
    assert through.breaks
    assert not beside.breaks, "a client of a living sheep notices nothing"
    cluster.wait_recovered()
    assert cluster.epoch(victim) == epoch + 2
    check_everything(cluster, written(load))


@pytest.mark.slow
def test_orderly_stop_while_writing(cluster: SheepCluster) -> None:
    """The same with SIGTERM, down to as few sheep as serve; each ends with 0."""
    leaving = (2, 1)[: 3 - cluster.fewest]
    with writers(cluster, "stop", first=1) as load:
        load.progress(10)
        for index in leaving:
            assert cluster.stop(index) == 0
            load.progress(20)
            cluster.wait_recovered()  # what only it and the next one had must be elsewhere before that leaves
        for index in reversed(leaving):
            cluster.restart(index)
            load.progress(10)
    cluster.wait_recovered()
    check_everything(cluster, written(load))


@pytest.mark.covering
@pytest.mark.slow
def test_everybody_crashes(cluster: SheepCluster) -> None:
    """All sheep are killed at once and come back one after the other: until the last is back the
    cluster waits, then it runs in the epoch it had, with all that was acknowledged."""
    with writers(cluster, "crash", first=0, size=6 * MiB) as load:
        load.progress(40)
    listed, epoch = rows(cluster), cluster.epoch(0)
    for index in range(3):
        cluster.pause(index)  # so that none of them sees another one die
    for index in range(3):
        cluster.kill(index)
    for index in (2, 0):
        cluster.restart(index, wait=False)
    wait_until(lambda: _status(cluster, 2) == b"Waiting for other nodes to join cluster", "the cluster to wait")
    refused = cluster.dog("vdi", "create", "x", "1M", node=2, check=False)
    assert refused.stderr == b"Failed to create VDI x: Waiting for other nodes to join cluster\n"
    cluster.restart(1)
    wait_until(lambda: _status(cluster, 0).startswith(b"running"), "the cluster to run")
    assert {cluster.epoch(index) for index in range(3)} == {epoch}
    cluster.wait_recovered()
    assert rows(cluster) == listed
    check_everything(cluster, written(load))


def _status(cluster: SheepCluster, node: int) -> bytes:
    done = cluster.dog("cluster", "info", node=node, check=False)
    return done.stdout.partition(b"Cluster status: ")[2].partition(b"\n")[0].partition(b",")[0]


@pytest.mark.slow
def test_strips_survive_a_death(fresh_cluster: Callable[..., SheepCluster]) -> None:
    """A volume (2:1 on four nodes) that is written while a node dies and returns has all its shards afterwards."""
    cluster = fresh_cluster(4, redundancy="2:1")
    cluster.format("-z", "20")
    with writers(cluster, "strips", first=1) as load:
        load.progress(10)
        cluster.kill(0)
        load.progress(10)
        cluster.wait_recovered()
        load.progress(5)
        cluster.restart(0)
        load.progress(10)
    cluster.wait_recovered()
    (name,) = written(load)
    vid = vid_of_name(cluster, name)
    objects = [data_oid(vid, index) for index in range(4)]
    try:
        wait_until(lambda: all(_strips(cluster, oid) == [0, 1, 2] for oid in objects), "every strip once")
    except AssertionError as error:
        error.add_note(str({f"{oid:016x}": _strips(cluster, oid) for oid in objects}))
        raise
    assert cluster.dog("vdi", "check", name).stdout == f"finish check&repair {name}\n".encode()


def _strips(cluster: SheepCluster, oid: int) -> list[int]:
    return sorted(strip for (found, strip), holders in cluster.census().items() if found == oid for _ in holders)


@pytest.mark.slow
def test_gateways_hold_nothing(fresh_cluster: Callable[..., SheepCluster]) -> None:
    """A gateway shows no virtual nodes, serves clients like any other, and never has an object."""
    cluster = fresh_cluster(3, gateways=1, copies=2)
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "gate", "4M", node=2)
    write(cluster, "gate", 0, pattern(1, 4 * MiB), node=2)
    cluster.dog("vdi", "snapshot", "-s", "s", "gate", node=2)
    write(cluster, "gate", MiB, b"changed", node=2)
    content = pattern(1, 4 * MiB)[:MiB] + b"changed" + pattern(1, 4 * MiB)[MiB + 7 :]
    for node in range(3):
        assert read_all(cluster, "gate", node=node) == content
        assert read_all(cluster, "gate", node=node, tag="s") == pattern(1, 4 * MiB)
    assert not [oid for (oid, _), holders in cluster.census().items() if 2 in holders]
    vnodes = {
        line.split()[1]: line.split()[2] for line in cluster.dog("node", "list", "-r").stdout.decode().splitlines()
    }
    assert vnodes[cluster.address(2)] == "0"
    wanted = dict.fromkeys(referenced(live_inodes(cluster)), cluster.shards)
    wait_stored(cluster, wanted, only({oid >> 32 for oid in stored(cluster)}))
