"""Years of a cluster's life in a few minutes, under guests that check what they read."""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from sheepdog.contracts.store import REPLICA
from sheepdog.model.ids import data_oid
from sheepdog_store_packs.testing import packed_shards

from .hosts import Hosts, empty_hosts
from .upgrades import guests, install_release, restart_with, upgrade_stopped

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1800)]

MiB = 1 << 20
OBJECTS = 12
STILL = random.Random(1).randbytes(OBJECTS * MiB)
DATA_SHARDS, LOSSES = 2, 2  # three replicas and the code 2:2 both survive the loss of two hosts
ADMIN = 1  # the host on which the operator works


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Release 1.1.0 has set up three of five hosts. Nothing writes to the volume ``still`` again."""
    with empty_hosts(5, tmp_path) as made:
        made.programs = dict.fromkeys(range(3), install_release("1.1.0", tmp_path / "released"))
        made.set_up("3", 3)
        for name in ("still", "web", "archive"):
            dog(made, "vdi", "create", "-z", "20", name, str(len(STILL)))
        with made.nbd(0) as client:
            client.go("still")
            client.write(0, STILL)
        dog(made, "vdi", "snapshot", "-s", "old", "still")
        yield made


def dog(hosts: Hosts, *words: str) -> str:
    return hosts.must(ADMIN, "dog", *words)


def test_life(hosts: Hosts) -> None:
    """No guest sees an error or a wrong byte, and the disks always hold enough to survive the loss of two hosts."""
    upgrade_stopped(hosts, range(3))
    with guests(hosts, {1: "web", 2: "archive"}):
        dog(hosts, "cluster", "thin", "convert", "-f")
        with redundancy_watched(hosts):
            for host in (3, 4):
                hosts.join(host)
            hosts.wait_healthy(5, asked=ADMIN)
            reboot_two(hosts)
            replace_a_disk(hosts)
            move_to_erasure_coding(hosts)
            remove_the_first(hosts)
            for host in (2, 3):  # as for the next release; host 2 has the new disk
                restart_with(hosts, host, members=4)

    assert hosts.image(4, "still") == hosts.image(3, "still@old") == STILL
    dog(hosts, "cluster", "check", "--dry-run")


def reboot_two(hosts: Hosts) -> None:
    for host in (1, 4):  # an upgraded voter with a guest, and a new host that is no voter
        dog(hosts, "node", "maintenance", hosts.network.host(host), "on")
        restart_with(hosts, host)
        dog(hosts, "node", "maintenance", hosts.network.host(host), "off")


def replace_a_disk(hosts: Hosts) -> None:
    old, new = hosts.base / "host2" / "data" / "obj", hosts.base / "host2" / "new"
    new.mkdir()
    hosts.must(2, "dog", "node", "md", "plug", "-f", str(new))
    assert f"no longer uses {old}" in dog(hosts, "node", "drain", hosts.network.host(2), "--disk", str(old))
    hosts.wait_healthy(5, asked=ADMIN)


def move_to_erasure_coding(hosts: Hosts) -> None:
    dog(hosts, "vdi", "snapshot", "-s", "before", "archive")
    before = hosts.image(3, "archive@before")
    dog(hosts, "vdi", "move", "--no-wait", "-c", "2:2", "still")
    for name in ("archive", "still"):
        dog(hosts, "vdi", "move", "-c", "2:2", name)
        assert {one["redundancy"] for one in json.loads(dog(hosts, "vdi", "list", "--json", name))} == {"2:2"}
    assert hosts.image(3, "archive@before") == before


def remove_the_first(hosts: Hosts) -> None:
    assert "is drained" in dog(hosts, "node", "drain", hosts.network.host(0))
    assert "was removed" in dog(hosts, "node", "remove", hosts.network.host(0))
    hosts.wait_exit(0)
    hosts.wait_healthy(4, asked=ADMIN)


@contextmanager
def redundancy_watched(hosts: Hosts) -> Iterator[None]:
    """Reads the indexes on all disks throughout the block, and fails if an object of ``still`` has lost redundancy."""
    (vid,) = (
        int(one["vid"], 16) for one in json.loads(dog(hosts, "vdi", "list", "--json", "still")) if one["snapshot"]
    )
    oids, done = [data_oid(vid, index) for index in range(OBJECTS)], threading.Event()

    def short() -> set[int]:
        stored: dict[int, set[tuple[int, int]]] = {oid: set() for oid in oids}
        for host in hosts.all:
            for disk in (hosts.base / f"host{host}" / "data" / "obj", hosts.base / f"host{host}" / "new"):
                for oid, index in (shard.name.key for shard in packed_shards(disk)):
                    stored.get(oid, set()).add((host, index))
        return {oid for oid, shards in stored.items() if losses_survived(shards) < LOSSES}

    def watch() -> int:
        looks = 0
        while not done.wait(0.25):
            # One look can miss a shard that moves from a disk which it reads later to one that it has read.
            lost = short()
            for _ in range(3):
                lost = lost and not done.wait(0.05) and lost & short()
            assert not lost, f"these objects have too little redundancy: {[f'{oid:016x}' for oid in lost]}"
            looks += 1
        return looks

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            yield
        finally:
            done.set()
    assert watching.result() > 10


def losses_survived(shards: set[tuple[int, int]]) -> int:
    """How many hosts may fail, by the hosts and indexes of the live and stale shards of an object."""
    replicas = {host for host, index in shards if index == REPLICA}
    coded = {(host, index) for host, index in shards if index != REPLICA}
    spread = min(len({host for host, _ in coded}), len({index for _, index in coded}))
    return max(len(replicas) - 1, spread - DATA_SHARDS)
