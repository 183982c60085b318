"""A node that ``sheep init`` or ``sheep join`` has made outlives its data disks, which are real file systems."""

from __future__ import annotations

import os
import re
import resource
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from sheepdog.client.nbd import NbdClient
from sheepdog.daemon.data.storage.identity_files import read_identity
from sheepdog.errors import SheepdogError

from .hosts import Hosts, empty_hosts, three_with_disks, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

OBJECT = 4 << 20
OBJECTS = 12
SIZE = OBJECTS * OBJECT
LACKS = "stores nothing, because it has lost disks"


class Volume:
    """Knows what the first block of each object must hold."""

    def __init__(self, hosts: Hosts, name: str = "vm", *options: str) -> None:
        self.hosts, self.name, self.blocks = hosts, name, dict[int, bytes]()
        hosts.must(0, "dog", "vdi", "create", *options, name, str(SIZE))
        with self.guest(0) as guest:
            self.write(guest)

    def guest(self, host: int) -> NbdClient:
        client = self.hosts.nbd(host)
        client.go(self.name)
        return client

    def write(self, guest: NbdClient, count: int = OBJECTS) -> None:
        for offset in range(0, count * OBJECT, OBJECT):
            self.blocks[offset] = os.urandom(4096)
            guest.write(offset, self.blocks[offset])

    def is_intact(self, guest: NbdClient) -> bool:
        return all(guest.read(offset, 4096) == block for offset, block in self.blocks.items())

    def check(self, host: int) -> None:
        """Waits for a healthy cluster, in which all replicas are equal and have what was written."""
        self.hosts.wait_healthy()
        self.hosts.must(host, "dog", "vdi", "check", "--dry-run", self.name)
        with self.guest(host) as guest:
            assert self.is_intact(guest)


@pytest.fixture
def three(tmp_path: Path) -> Iterator[Hosts]:
    """Host 1 has two data disks, and the others have one."""
    with three_with_disks(tmp_path, 0, 1, 1, 2) as hosts:
        yield hosts


def log_of(hosts: Hosts, host: int) -> str:
    return (hosts.base / f"host{host}" / "data" / "sheep.log").read_text()


def recorded(hosts: Hosts, host: int) -> int:
    """The generation that the node expects of its only disk."""
    _, disks = read_identity(str(hosts.base / f"host{host}" / "data")) or (None, {})
    return min(disk.generation for disk in disks.values())


def set_seconds(hosts: Hosts, host: int, setting: str, seconds: int) -> None:
    path = hosts.base / f"host{host}" / "etc" / "sheep.toml"
    path.write_text(re.sub(rf"{setting} = \d+", f"{setting} = {seconds}", path.read_text()))


def fetched(log: str) -> int:
    """The most objects that one recovery has listed."""
    return max(map(int, re.findall(r"(\d+) objects? to recover", log)), default=0)


def test_the_only_disk(three: Hosts) -> None:
    """A guest keeps its connection and its cached writes. The node takes only its own disk back, or a plugged one."""
    hosts, (disk,), volume, cached = three, three.disks[0], Volume(three), Volume(three, "cached")
    hosts.must(0, "dog", "vdi", "cache", "cached", "write-back")
    old = (disk.place / "sheepdog.id").read_text()
    with volume.guest(0) as guest, cached.guest(0) as caching:
        cached.write(caching)
        wait_for(lambda: volume.write(guest, 1) or recorded(hosts, 0) > int(old.split()[-1]), "a newer label")
        cached.write(caching)
        disk.fail()
        volume.write(guest, 2)
        caching.flush()
        hosts.wait_health(LACKS, asked=1)
        assert "voter" not in hosts.run(1, "dog", "cluster", "health").stdout
        disk.unmount()
        hosts.wait_health("it is empty or missing", asked=1)
        assert not list(disk.place.iterdir())
        foreign = (hosts.disks[2][0].place / "sheepdog.id").read_text()
        for label, finding in ((foreign, "belongs to another host"), (old, "is an old copy")):
            (disk.place / "sheepdog.id").write_text(label)
            (disk.place / "object").touch()
            hosts.wait_health(finding, asked=1)
        for path in disk.place.iterdir():
            path.unlink()
        disk.mend()
        volume.check(0)
        cached.check(0)

        disk.fail()
        volume.write(guest)
        hosts.must(0, "dog", "node", "md", "unplug", "-f", str(disk.place))
        assert volume.is_intact(guest)
    hosts.stop(0, number=signal.SIGTERM)
    disk.mend()
    hosts.start(0)
    hosts.wait_health("stores nothing, because it has no disk in use", asked=1)
    assert str(disk.place) not in hosts.run(1, "dog", "cluster", "health").stdout
    hosts.must(0, "dog", "node", "md", "plug", "-f", str((new := hosts.new_disk(0)).place))
    volume.check(0)
    hosts.stop(0)
    hosts.start(0)
    volume.check(0)
    assert hosts.must(0, "dog", "node", "md", "info", "-r").split()[6:] == [str(new.place)]


def test_one_of_two_disks(three: Hosts) -> None:
    """Nothing is rebuilt for a late disk. After the grace period, only its objects are, and it may still return."""
    hosts, (_, disk), volume = three, three.disks[1], Volume(three)
    hosts.stop(1, number=signal.SIGTERM)
    disk.unmount()
    before = len(log_of(hosts, 1))
    hosts.start(1)
    hosts.wait_health("more before it continues with its other disks", asked=0)
    disk.mount()
    volume.check(1)
    assert fetched(log_of(hosts, 1)[before:]) <= 1, "more than the inode, which has changed lately"

    set_seconds(hosts, 1, "recovery-delay", 1)
    hosts.stop(1, number=signal.SIGTERM)
    hosts.start(1)
    hosts.wait_healthy()
    before = len(log_of(hosts, 1))
    disk.unmount()  # while no request needs it
    wait_for(
        lambda: "all nodes are recovered" in log_of(hosts, 1)[before:].partition("its disks again")[2], "a rebuild"
    )
    assert fetched(log_of(hosts, 1)[before:]) <= OBJECTS, "the objects of the other disk were compared too"
    with volume.guest(1) as guest:
        volume.write(guest)
    disk.mend()
    volume.check(1)
    assert str(disk.place) in hosts.must(1, "dog", "node", "md", "info")


def test_a_disk_that_the_store_cannot_open(three: Hosts) -> None:
    """Its label is intact. The node waits for it as for a missing one, and then continues with the other."""
    hosts, (_, disk), volume = three, three.disks[1], Volume(three)
    packs, hidden = disk.place / "packs", disk.place / "hidden"

    def start_without_packs() -> None:
        hosts.stop(1, number=signal.SIGTERM)
        packs.rename(hidden)
        packs.symlink_to(packs)
        hosts.start(1)

    start_without_packs()
    hosts.wait_health(LACKS, asked=0)
    packs.unlink()
    hidden.rename(packs)
    volume.check(1)
    assert str(disk.place) in hosts.must(1, "dog", "node", "md", "info")

    set_seconds(hosts, 1, "recovery-delay", 1)
    before = len(log_of(hosts, 1))
    start_without_packs()
    wait_for(lambda: "its disks again" in log_of(hosts, 1)[before:], "the other disk")
    with volume.guest(1) as guest:
        assert volume.is_intact(guest)


def test_a_late_disk_of_a_node_that_may_lack_writes(three: Hosts) -> None:
    """No epoch vouches for the shards of that disk. The node still uses it again by itself, and fills it."""
    hosts, (_, disk), volume = three, three.disks[1], Volume(three)
    hosts.wait_healthy()
    set_seconds(hosts, 1, "recovery-delay", 1)
    hosts.stop(*hosts.all)
    (hosts.base / "host1" / "data" / "recovery.active").unlink()
    disk.unmount()
    hosts.start(1)
    wait_for(lambda: "continues without the disk" in log_of(hosts, 1), "the end of the grace period")
    for host in (0, 2):
        hosts.start(host)
    hosts.wait_health(f"disk {disk.place} was removed", asked=0)

    disk.mend()

    wait_for(lambda: f"the disk {disk.place} is back" in log_of(hosts, 1), "the disk's return")
    volume.check(1)


def test_outage_with_late_disks(three: Hosts) -> None:
    """The cluster waits while it lacks data, and continues without a disk once the others have it all."""
    hosts, volume = three, Volume(three)
    hosts.wait_healthy()
    for host in hosts.all:
        hosts.send(host, signal.SIGSTOP)
    hosts.stop(*hosts.all)
    for host in hosts.all:
        hosts.disks[host][0].unmount()
        set_seconds(hosts, host, "resume-after", 1)
        hosts.start(host)
    hosts.wait_health("need data that", asked=0)
    hosts.wait_health("the cluster waits for the disks of", asked=0)
    before = len(log_of(hosts, 0))
    hosts.disks[2][0].mount()
    wait_for(lambda: "zones=1" in log_of(hosts, 0)[before:], "a start")
    with volume.guest(0) as guest:
        assert volume.is_intact(guest)
        volume.write(guest)
    for host in (0, 1):
        hosts.disks[host][0].mount()
    volume.check(0)


def test_a_single_host(tmp_path: Path) -> None:
    """Without other replicas, a pulled disk brings its data back, and guests wait for a late or the last one."""
    with empty_hosts(1, tmp_path) as hosts:
        one, two = hosts.new_disk(0), hosts.new_disk(0)
        hosts.set_up("1")
        volume = Volume(hosts)
        two.unmount()
        wait_for(lambda: "its disks again" in log_of(hosts, 0), "the node to continue with one disk")
        hosts.wait_health(f"disk {two.place} was removed", asked=0)
        two.mend()
        volume.check(0)

        hosts.stop(0)
        one.unmount()
        hosts.start(0)
        hosts.wait_health("more before it continues with its other disks", asked=0)
        with pytest.raises(SheepdogError):
            volume.guest(0).close()
        one.mount()
        volume.check(0)

        hosts.must(0, "dog", "node", "drain", hosts.network.host(0), "--disk", str(two.place))
        refused = hosts.run(0, "dog", "node", "md", "unplug", "-f", "--lose-data", str(one.place))
        assert refused.returncode and "is the last disk of this node" in refused.stderr
        with volume.guest(0) as guest:
            one.fail()
            with ThreadPoolExecutor() as pool:
                writing = pool.submit(volume.write, guest)
                hosts.wait_health(LACKS, asked=0)
                one.mend()
                writing.result()
        volume.check(0)
        assert "Traceback" not in log_of(hosts, 0)


def test_attributes_on_an_absent_disk(tmp_path: Path) -> None:
    """No other host has them, and they must not pass for deleted ones."""
    with empty_hosts(1, tmp_path) as hosts:
        _, disk = hosts.new_disk(0), hosts.new_disk(0)
        hosts.set_up("1")
        volume, keys = Volume(hosts), [f"{number}" * 3 for number in range(12)]
        for key in keys:
            hosts.must(0, "dog", "vdi", "setattr", "vm", key, "value")
        disk.unmount()
        wait_for(lambda: "its disks again" in log_of(hosts, 0), "the node to continue with one disk")
        hosts.wait_health(f"disk {disk.place} was removed", asked=0)

        errors = {hosts.run(0, "dog", "vdi", "getattr", "vm", key).stderr for key in keys} - {""}
        assert errors and all(f"the data may be on the disk {disk.place}" in error for error in errors)

        disk.mend()
        volume.check(0)
        assert hosts.must(0, "dog", "vdi", "getattr", "vm", keys[0]) == "value"


def test_lack_of_memory(three: Hosts) -> None:
    """A node that cannot get memory exits, so that no guest of another host waits for it."""
    hosts, volume = three, Volume(three)
    resource.prlimit(hosts.pids[1], resource.RLIMIT_AS, (1 << 20, resource.RLIM_INFINITY))
    hosts.wait_exit(1)
    with volume.guest(0) as guest:
        volume.write(guest)
    (hosts.base / "host1" / "data" / "sheep.log").unlink()  # it may have tracebacks
