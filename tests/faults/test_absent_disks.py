"""Disks drop out on more hosts than the volumes tolerate, and return intact. No guest reads older data."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from .hosts import Hosts, three_with_disks, wait_for
from .test_lost_disks import Volume, log_of

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

KEYS = [f"key{number}" for number in range(8)]
WAITS = "keeping the stale objects"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Hosts 0 and 1 have two data disks each."""
    with three_with_disks(tmp_path, 0, 0, 1, 1) as made:
        yield made


def restart(hosts: Hosts, *numbers: int) -> None:
    """The nodes no longer remember which objects were written last."""
    hosts.stop(*numbers, number=signal.SIGTERM)
    for host in numbers:
        hosts.start(host)


def drop_disks(hosts: Hosts) -> None:
    """Returns when hosts 0 and 1 have recovered what they can without their first disks."""
    before = {host: len(log_of(hosts, host)) for host in (0, 1)}
    for host in before:
        hosts.disks[host][0].fail()
        hosts.disks[host][0].unmount()
    for host, at in before.items():
        wait_for(lambda host=host, at=at: "continues without the disk" in log_of(hosts, host)[at:], "the other disk")
    wait_for(lambda: any(WAITS in log_of(hosts, host)[at:] for host, at in before.items()), "the end of a recovery")


def test_the_newest_writes_are_on_absent_disks(hosts: Hosts) -> None:
    """The third host returns first, with older replicas of a volume, a hypervolume and attributes."""
    volumes = [Volume(hosts), Volume(hosts, "hyper", "-y")]
    for key in KEYS:
        hosts.must(0, "dog", "vdi", "setattr", "vm", key, "old")
    hosts.stop(2, number=signal.SIGTERM)
    for volume in volumes:
        with volume.guest(0) as guest:
            volume.write(guest)
    for key in KEYS:
        hosts.must(0, "dog", "vdi", "setattr", "vm", key, "new")
    restart(hosts, 0, 1)
    wait_for(lambda: not hosts.run(0, "dog", "vdi", "getattr", "vm", KEYS[0]).returncode, "the cluster")

    drop_disks(hosts)
    hosts.wait_health("recovery waits for an absent disk or host", asked=0)
    hosts.start(2)
    wait_for(lambda: WAITS in log_of(hosts, 2), "the recovery of the third host")
    assert "old" not in [hosts.run(2, "dog", "vdi", "getattr", "vm", key).stdout for key in KEYS]
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(lambda: volumes[0].is_intact(volumes[0].guest(2)))
        for host in (0, 1):
            hosts.disks[host][0].mend()
        assert reading.result()

    for volume in volumes:
        volume.check(2)
    assert {hosts.must(2, "dog", "vdi", "getattr", "vm", key) for key in KEYS} == {"new"}


def test_two_shards_are_on_absent_disks(hosts: Hosts) -> None:
    """Only the base directories have the last overwrites durably. All nodes are killed while the disks are away."""
    volume = Volume(hosts, "coded", "-c", "2:1")
    with volume.guest(0) as guest:
        volume.write(guest)

    drop_disks(hosts)
    hosts.stop(*hosts.all)
    for host in hosts.all:
        hosts.start(host)
    hosts.wait_health("was removed", asked=0)
    for host in (0, 1):
        hosts.disks[host][0].mend()

    volume.check(2)
    assert not [*hosts.base.glob("host*/data/absent/*")]
