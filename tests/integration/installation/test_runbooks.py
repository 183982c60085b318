"""The commands of the tutorial and of the runbooks, read from their pages and run on the hosts of ``guide_hosts``.

The tests do what a page tells the operator to do by hand, such as swapping a disk. A guest that writes meanwhile
must see no error.
"""

import shutil
import signal
from dataclasses import replace

import pytest
from guide_hosts import HEALTHY, IMAGE, WAIT_S, bare_hosts
from tests.guides import blocks
from writing_guest import guest

from sheepdog.testing.processes.cluster import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1500)]


@pytest.fixture
def hosts(tmp_path):
    with bare_hosts(tmp_path) as made:
        yield made


def start_four(hosts, disks=None):
    """The tutorial's cluster and volume, with a fourth host. That one has no vote."""
    hosts.options = dict.fromkeys(range(1, 5), disks) if disks else {}
    hosts.start_tutorial()
    hosts.join(4)
    assert hosts.json(4, "dog cluster driver")["status"]["role"] == "follower"


def replace_directories(hosts, host):
    """The host's own file system /disk2 is replaced by another one, and that by a blank device."""
    hosts.cast = {2: host}
    for old, new in (("/disk2", "/disk3"), ("/disk3", "/dev/sdc")):
        hosts.run(host, "mkdir -p /disk3")
        hosts.values["/dev/sdb /dev/sdc"] = f"{old} {new}"
        hosts.follow(*blocks("runbooks.md", "## Replace a disk"))
        paths = [disk["path"] for disk in hosts.json(host, "dog node md info")]
        assert len(paths) == 2 and old not in paths
    hosts.cast = {}


def replace_base_disk(hosts, host):
    hosts.stop(host, by=signal.SIGTERM)
    hosts.swap(host, "/var/lib/sheepdog")
    hosts.cast = {3: host}
    hosts.follow(*blocks("runbooks.md", "## Replace the disk of the base directory"), anywhere=host)


def test_tutorial_and_repairs(hosts):
    """The tutorial's cluster is restarted, gets new disks and hosts, and loses its quorum. Its volume stays intact."""
    hosts.options[2] = "--disk /disk1 --disk /disk2"
    hosts.start_tutorial()

    shut_down, start = blocks("runbooks.md", "## Shut down and start the whole cluster")
    hosts.follow(shut_down)
    hosts.stop(1, 2, 3, by=0)
    hosts.follow(start)

    with guest(hosts, 1):
        replace_directories(hosts, 2)
        replace_base_disk(hosts, 3)

        working, lost = blocks("runbooks.md", "## Replace a host")
        hosts.follow(working)
        assert not hosts.path(3, "/etc/sheepdog/sheep.toml").exists()
        hosts.stop(2)
        hosts.wait_health("is down")
        hosts.follow(lost)
        assert hosts.has_image(5)

        (restore,) = blocks("runbooks.md", "## Recover from a lost quorum")
        hosts.stop(4, 5)
        hosts.wait_health("broken")
        hosts.follow(restore)
    hosts.run(1, "dog vdi import debian.qcow2 new")
    assert hosts.has_image(1) and hosts.has_image(1, "new")


FIRST, VOTER, NO_VOTE = 1, 2, 4


def test_base_disk_and_address_of_the_first_host(hosts):
    """The host of ``sheep init`` gets a new base disk and a new address. Then all hosts lose their addresses.

    Its guest's volume is attached to it throughout.
    """
    start_four(hosts)
    one, everyone = blocks("runbooks.md", "## Change addresses")
    zones = {node["zone"] for node in hosts.json(VOTER, "dog node list")}
    with guest(hosts, FIRST) as works:
        hosts.run(FIRST, "dog vdi attach guest 10.0.0.1")
        replace_base_disk(hosts, FIRST)
        works()

        hosts.run(FIRST, "ip address add 10.0.0.23/15 dev wire")
        hosts.stop(3, by=signal.SIGTERM)
        hosts.wait_health("is down")
        for line in ("sheep readdress 10.0.0.23", "dog node kill -l"):
            assert "cannot do without" in hosts.type(FIRST, line, expected=1)
        hosts.run(3, f"systemctl start sheepdog; {HEALTHY}")

        hosts.cast = {3: FIRST}
        hosts.follow(one)
        assert hosts.is_whole(FIRST) and "10.0.0.23:7100" in hosts.json(VOTER, "dog cluster driver")["status"]["voters"]
        works()

        for host in hosts.running:
            hosts.renumber(host, f"10.1.0.{host}")
        hosts.cast = {1: 23}
        hosts.follow(replace(everyone, text=everyone.text.replace("10.1.0.3", "10.1.0.3 10.0.0.4=10.1.0.4")))
        assert hosts.is_whole(VOTER) and zones == {node["zone"] for node in hosts.json(VOTER, "dog node list")}
        assert [one["hosts"] for one in hosts.json(VOTER, "dog vdi attachments")] == [["10.1.0.1"]]
        hosts.stop(3)
    hosts.run(FIRST, "dog vdi import debian.qcow2 new")
    assert hosts.has_image(NO_VOTE, "new")


def test_commands_beside_a_host_that_is_down(hosts):
    """Each command of the runbooks either refuses, or costs a guest nothing."""
    start_four(hosts)
    refused = [
        (2, "dog node maintenance 10.0.0.2 on"), (2, "sheep leave --yes"), (1, "dog node drain 10.0.0.2"),
        (1, "dog node remove 10.0.0.2"), (1, "dog node remove --lost --force 10.0.0.2"), (1, "dog cluster balance"),
    ]  # fmt: skip
    harmless = [
        "dog cluster restore-quorum", "dog cluster df", "dog vdi trash purge --all", "dog vdi delete -s monday web01",
        "dog backup run /mnt/backups guest --snapshots", "dog cluster settings save /mnt/settings.json",
        "dog cluster settings restore /mnt/settings.json", "mkdir /disk3 && dog node md plug /disk3",
    ]  # fmt: skip
    with guest(hosts, 1) as works:
        hosts.stop(3)
        hosts.wait_health("is down")
        for host, line in refused:
            assert hosts.run(host, line, check=False).returncode, line
            works()
        for line in harmless:
            hosts.type(1, line)
            works()
        # This waits for the absent host, so the operator interrupts it, and repeats it at the end.
        replacing = "dog node md replace --erase /dev/sdb /dev/sdc"
        under_way = "dog node states | grep draining || grep Filling /run/shown"  # a drain may end between two polls
        waiting = "kill -0 $! && sleep 1 || { cat /run/shown; exit 1; }"
        hosts.run(2, f"{replacing} >/run/shown 2>&1 & until {under_way}; do {waiting}; done; kill $!")
        works()
        hosts.cast = {2: 3}
        hosts.follow(blocks("runbooks.md", "## Replace a host")[1])
        hosts.type(2, replacing)
        assert len(hosts.json(2, "dog node md info")) == 1

    assert hosts.is_whole(1)


def test_disks_and_address_of_each_host(hosts):
    """The runbooks hold on the first host, on a voter that has joined, and on a host without a vote."""
    start_four(hosts, "--disk /disk1 --disk /disk2")
    shut_down, start = blocks("runbooks.md", "## Shut down and start the whole cluster")
    for host in (FIRST, VOTER, NO_VOTE):
        hosts.cast = {2: host, 3: host}
        hosts.follow(shut_down, anywhere=host)
        hosts.stop(*hosts.running, by=0)
        hosts.follow(start, anywhere=host)
        replace_directories(hosts, host)
        replace_base_disk(hosts, host)
        for address in (23, host):  # the way back leads to an address that the cluster has removed
            hosts.renumber(host, f"10.0.0.{address}")
            hosts.cast[23] = address
            hosts.follow(blocks("runbooks.md", "## Change addresses")[0])
        assert hosts.is_whole(host)


@pytest.mark.parametrize("runbook", ["working", "lost"])
def test_replace_each_host(hosts, runbook):
    """A host without a vote, a voter that has joined, and the first host are replaced in turn."""
    start_four(hosts)
    working, lost = blocks("runbooks.md", "## Replace a host")
    for new, old in enumerate((NO_VOTE, VOTER, FIRST), 5):
        if runbook == "lost":
            hosts.stop(old)
            hosts.wait_health("is down", 3)
        hosts.cast = {2: old, 3: old, 4: new, 5: new}
        hosts.follow(working if runbook == "working" else lost, anywhere=3)
        assert hosts.is_whole(new)


@pytest.mark.parametrize("survivor", [FIRST, VOTER, NO_VOTE])
def test_lost_quorum_on_each_host(hosts, survivor):
    """Two of three voters are lost, and the command runs on a survivor of each kind."""
    start_four(hosts)
    lost = (3, VOTER if survivor == FIRST else FIRST)
    hosts.stop(*lost)
    hosts.wait_health("no quorum", survivor)
    hosts.cast = dict(zip((4, 5), lost, strict=True))

    hosts.follow(*blocks("runbooks.md", "## Recover from a lost quorum"), anywhere=survivor)

    assert hosts.has_image(survivor)


def test_some_hosts_lose_their_addresses(hosts):
    """Two of three voters move at once. The hosts that keep their addresses need the command too, and are named."""
    start_four(hosts)
    for host in (1, 2):
        hosts.renumber(host, f"10.0.0.2{host}")
    command = "sheep readdress 10.0.0.1=10.0.0.21 10.0.0.2=10.0.0.22"

    said = [hosts.run(host, command).stdout for host in hosts.running]

    assert b"10.0.0.22" in said[0].partition(b"too:")[0] and b"The cluster runs" in said[-1]
    assert hosts.is_whole(4)


def test_a_drained_host_stays_drained_at_its_new_address(hosts):
    """So does the operator's choice that it is never put aside."""
    start_four(hosts)
    hosts.type(1, "dog node drain 10.0.0.4")
    hosts.run(1, "dog cluster sick-hosts --serve 10.0.0.4")
    hosts.run(4, "ip address add 10.0.0.24/15 dev wire")

    hosts.type(4, "sheep readdress 10.0.0.24")

    assert hosts.json(1, "dog node states 10.0.0.24")[0]["draining"]
    assert b"10.0.0.24" in hosts.run(1, "dog cluster sick-hosts --json").stdout


def test_full_cluster(hosts):
    """A guest can write again after the deletions, and the new disk makes the cluster healthy."""
    hosts.run(1, "mkdir /disk1 && mount -t tmpfs -o size=32M tmpfs /disk1")
    disk = hosts.path(1, "/disk1")
    hosts.start_alone(1, "--disk /disk1 --trash 7d")
    hosts.run(1, "dog vdi import debian.qcow2 web01 && dog vdi snapshot -s monday web01")
    full = hosts.run(1, "dog vdi create old 64M && dog vdi write old < /dev/urandom", check=False)
    assert b"no space" in full.stdout + full.stderr
    hosts.run(1, "dog vdi delete old")

    free, add = blocks("runbooks.md", "## The cluster is full")
    hosts.follow(free)
    wait_until(lambda: shutil.disk_usage(disk).free > 2 * len(IMAGE), "the space to be free", timeout_s=WAIT_S)
    hosts.run(1, "dog vdi import debian.qcow2 new")
    hosts.path(1, "/disk3").mkdir()
    hosts.follow(add)

    assert hosts.has_image(1) and hosts.has_image(1, "new")


def test_rebuild_from_backups(hosts):
    """A new cluster gets the volume with its snapshot, and the tokens, attachments and schedules."""
    save, restore = blocks("runbooks.md", "## Rebuild a lost cluster from backups")
    lists = ("dog token list", "dog vdi attachments")
    hosts.run(1, "mkdir /mnt/records")
    hosts.start_alone(1)
    hosts.run(1, "dog vdi import debian.qcow2 web01 && dog vdi snapshot -s monday web01")
    hosts.run(1, "dog token create deploy && dog vdi attach web01 10.0.0.1")
    hosts.run(1, "dog cluster schedule offsite 'backup run /mnt/backups --daily 30' --every year")
    before = [hosts.json(1, line) for line in lists]
    hosts.follow(save)
    hosts.stop(1)

    hosts.start_alone(2)
    hosts.follow(restore, anywhere=2)

    assert [hosts.json(2, line) for line in lists] == before and all(before)
    assert [one["name"] for one in hosts.json(2, "dog cluster schedule list")] == ["offsite"]
    assert hosts.has_image(2) and hosts.has_image(2, "-s monday web01")
