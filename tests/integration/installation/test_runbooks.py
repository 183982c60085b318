"""The commands of the tutorial and of the runbooks, read from their pages and run on hosts in network namespaces.

A line ``# on HOST`` in a block says where the following commands run. The test does what a page tells the operator to
do by hand, such as swapping a disk, and stands in for systemd.
"""

import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1500)]

DOCS = Path(__file__).parents[3] / "docs"
MiB = 1 << 20
WAIT_S = 300
IMAGE = random.Random(1).randbytes(5 * MiB)
NOT_RUN = ("chown ", "usermod ", "qemu-system-x86_64 ")  # they need the service's user, or have tests of their own


def blocks(page, heading):
    """The shell blocks between a heading and the next one of its level."""
    level = heading.split()[0]
    section = (DOCS / page).read_text().split(f"\n{heading}\n")[1].split(f"\n{level} ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


class Hosts:
    """Host N has the address 10.0.0.N on the pages, and a directory that stands for its root."""

    def __init__(self, wires, base):
        self.wires, self.base = wires, base
        self.options = {}  # further answers to sheep init and sheep join, by host
        self.token = ""
        self.running = [1, 2, 3]
        self.cast = {}  # the host that plays the part of another one on the page

    def path(self, host, name):
        return self.base / str(host) / name.lstrip("/")

    def run(self, host, line, check=True):
        """Runs a command line of a page. It answers a question with yes, and repeats the line if that is asked for."""
        line = re.sub(r"(?<= )/(disk\d|var/lib/sheepdog)", lambda found: str(self.path(host, found[0])), line)
        line = line.replace("/mnt/", f"{self.base}/").replace("10.0.0.", network.PREFIX).replace("sheep1_…", self.token)
        line = line.replace("10.1.0.", network.SECOND_PREFIX)
        environment = {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "SHEEPDOG_CONFIG": str(self.path(host, "etc/sheep.toml")),
        }
        command = [*self.wires.command(host - 1), "bash", "-c", line.replace("sleep 5", "sleep 3")]
        deadline = time.monotonic() + WAIT_S
        while True:
            done = subprocess.run(
                command,
                env=environment,
                cwd=self.base,
                input=b"yes\n",
                capture_output=True,
                timeout=WAIT_S,
                check=False,
            )
            if not (done.returncode and b"try again" in done.stderr and time.monotonic() < deadline):
                break
        assert not (check and done.returncode), f"host {host}: {line}\n{(done.stdout + done.stderr).decode()}"
        if tokens := re.findall(rb"sheep1_\S+", done.stdout):
            self.token = tokens[0].decode()
        return done

    def follow(self, block, anywhere=1):
        chosen = [anywhere]
        block = re.sub(r"(?<=10\.0\.0\.)\d+", lambda number: str(self.cast.get(int(number[0]), number[0])), block)
        for line in block.replace("\\\n", "").splitlines():
            if place := re.fullmatch(r"# on (?:10\.0\.0\.(\d)|(any|each) host)", line):
                chosen = [int(place[1])] if place[1] else {"any": [anywhere], "each": self.running}[place[2]]
            elif not line.startswith(NOT_RUN):
                for host in chosen:
                    self.run(host, self._without_terminal_or_systemd(host, line.partition("  #")[0].strip()))
                # systemd waits until the node is a member. The command sheep ends earlier after a warning.
                if line == "systemctl start sheepdog" and len(chosen) == 1:
                    self.run(chosen[0], "until dog cluster info | grep 'status: running'; do sleep 0.2; done")

    def _without_terminal_or_systemd(self, host, line):
        if line == "systemctl start sheepdog":
            return 'sheep --config "$SHEEPDOG_CONFIG"'
        if line == "sheep leave":
            return f"{line} --yes"
        if re.match("sheep (join|init(?! --show-token))", line):
            self.path(host, "var/lib").mkdir(parents=True)
            place = f"--address 10.0.0.{host} --directory /var/lib/sheepdog"
            return f"{line} --yes --no-service {place} {self.options.get(host, '')}"
        return line

    def stop(self, *hosts, by=signal.SIGKILL):
        """No process is left on these hosts. With signal 0, they have ended by themselves."""
        for pid in [pid for host in hosts for pid in self.wires.pids(host - 1)]:  # only this test starts any there
            with suppress(ProcessLookupError):
                os.kill(pid, by)
        for host in hosts:
            wait_until(lambda host=host: self._ended(host), f"the end of host {host}", timeout_s=WAIT_S)

    def _ended(self, host):
        lock = self.path(host, "var/lib/sheepdog/lock")
        held = lock.exists() and f":{lock.stat().st_ino} " in Path("/proc/locks").read_text()
        return not held and not self.wires.pids(host - 1)

    def swap(self, host, name):
        shutil.rmtree(self.path(host, name))
        self.path(host, name).mkdir()

    def wait_health(self, text, host=1):
        wait_until(
            lambda: text in self.run(host, "sleep 2; dog cluster health", check=False).stdout.decode(),
            text,
            timeout_s=WAIT_S,
        )

    def json(self, host, line):
        return json.loads(self.run(host, f"{line} --json").stdout)

    def has_image(self, host, volume="web01"):
        return self.run(host, f"dog vdi read {volume} 0 {len(IMAGE)}").stdout == IMAGE

    def start_four(self, options=""):
        """The tutorial's cluster and volume, with a fourth host. That one has no vote."""
        self.options = dict.fromkeys(range(1, 5), options)
        for heading in ("## Create the cluster", "## Start a virtual machine"):
            for block in blocks("getting-started.md", heading):
                self.follow(block)
        self.follow("sheep join sheep1_…\nuntil dog cluster health; do sleep 5; done", 4)
        self.running = [1, 2, 3, 4]
        assert self.json(4, "dog cluster driver")["status"]["role"] == "follower"

    def renumber(self, host, address):
        self.run(host, f"ip address flush dev wire && ip address add {address}/24 dev wire")

    def is_whole(self, host):
        """The cluster becomes healthy, has the volume, and misses no node."""
        self.run(host, "until dog cluster health; do sleep 5; done")
        states = self.json(host, "dog node states")
        return self.has_image(host) and all(node["present"] != node["removed"] for node in states)

    def start_alone(self, host, options=""):
        """A cluster of that host."""
        self.options[host] = f"--copies 1 {options}"
        self.follow("sheep init --local-access socket", host)


@pytest.fixture
def hosts(tmp_path_factory):
    if (reason := network.why_not()) is not None:
        missing_service(reason)
    base = tmp_path_factory.mktemp("run")  # short, for the paths of the sockets
    (base / "debian.qcow2").write_bytes(IMAGE)
    with network.Network(7) as wires:
        made = Hosts(wires, base)
        try:
            yield made
        finally:
            made.stop(*range(1, 8))


def test_tutorial_and_repairs(hosts):
    """The tutorial's cluster is restarted, gets new disks and hosts, and loses its quorum. Its volume stays intact."""
    hosts.options[2] = "--disk /disk1 --disk /disk2"
    for heading in ("## Create the cluster", "## Start a virtual machine"):
        for block in blocks("getting-started.md", heading):
            hosts.follow(block)

    shut_down, start = blocks("runbooks.md", "## Shut down and start the whole cluster")
    hosts.follow(shut_down)
    hosts.stop(1, 2, 3, by=0)
    hosts.follow(start)

    drain, unplug, plug, accept = blocks("runbooks.md", "## Replace a disk")
    for take_out in (drain, unplug):
        hosts.follow(take_out)
        hosts.stop(2, by=signal.SIGTERM)
        hosts.swap(2, "disk2")
        hosts.follow(plug)
        assert b"/disk2" in hosts.run(2, "dog node md info").stdout
    hosts.stop(3, by=signal.SIGTERM)
    hosts.swap(3, "var/lib/sheepdog")
    hosts.follow(accept)

    working, lost = blocks("runbooks.md", "## Replace a host")
    hosts.follow(working)
    assert not hosts.path(3, "etc/sheep.toml").exists()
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
    """The host of ``sheep init`` gets a new base disk and a new address. Then all hosts lose their addresses."""
    hosts.start_four()
    hosts.stop(FIRST, by=signal.SIGTERM)
    hosts.swap(FIRST, "var/lib/sheepdog")
    hosts.cast = {3: FIRST}
    hosts.follow(blocks("runbooks.md", "## Replace a disk")[-1], FIRST)
    one, everyone = blocks("runbooks.md", "## Change addresses")
    zones = {node["zone"] for node in hosts.json(VOTER, "dog node list")}

    hosts.renumber(FIRST, "10.0.0.23")
    hosts.follow(one)
    assert hosts.is_whole(FIRST) and "10.199.7.23:7100" in hosts.json(VOTER, "dog cluster driver")["status"]["voters"]

    for host in hosts.running:
        hosts.renumber(host, f"10.1.0.{host}")
    hosts.cast = {1: 23}
    hosts.follow(everyone.replace("10.1.0.3", "10.1.0.3 10.0.0.4=10.1.0.4"))
    assert hosts.is_whole(VOTER) and zones == {node["zone"] for node in hosts.json(VOTER, "dog node list")}
    hosts.stop(3)
    hosts.run(FIRST, "dog vdi import debian.qcow2 new")
    assert hosts.has_image(NO_VOTE, "new")


def test_disks_and_address_of_each_host(hosts):
    """The runbooks hold on the first host, on a voter that has joined, and on a host without a vote."""
    hosts.start_four("--disk /disk1 --disk /disk2")
    shut_down, start = blocks("runbooks.md", "## Shut down and start the whole cluster")
    drain, unplug, plug, accept = blocks("runbooks.md", "## Replace a disk")
    for host in (FIRST, VOTER, NO_VOTE):
        hosts.cast = {2: host, 3: host}
        hosts.follow(shut_down, host)
        hosts.stop(*hosts.running, by=0)
        hosts.follow(start, host)
        for take_out in (drain, unplug):
            hosts.follow(take_out)
            hosts.stop(host, by=signal.SIGTERM)
            hosts.swap(host, "disk2")
            hosts.follow(plug)
        hosts.stop(host, by=signal.SIGTERM)
        hosts.swap(host, "var/lib/sheepdog")
        hosts.follow(accept)
        for address in (23, host):  # the way back leads to an address that the cluster has removed
            hosts.renumber(host, f"10.0.0.{address}")
            hosts.cast[23] = address
            hosts.follow(blocks("runbooks.md", "## Change addresses")[0])
        assert hosts.is_whole(host)


@pytest.mark.parametrize("runbook", ["working", "lost"])
def test_replace_each_host(hosts, runbook):
    """A host without a vote, a voter that has joined, and the first host are replaced in turn."""
    hosts.start_four()
    working, lost = blocks("runbooks.md", "## Replace a host")
    for new, old in enumerate((NO_VOTE, VOTER, FIRST), 5):
        if runbook == "lost":
            hosts.stop(old)
            hosts.wait_health("is down", 3)
        hosts.cast = {2: old, 3: old, 4: new, 5: new}
        hosts.follow(working if runbook == "working" else lost, 3)
        assert hosts.is_whole(new)


@pytest.mark.parametrize("survivor", [FIRST, VOTER, NO_VOTE])
def test_lost_quorum_on_each_host(hosts, survivor):
    """Two of three voters are lost, and the command runs on a survivor of each kind."""
    hosts.start_four()
    lost = (3, VOTER if survivor == FIRST else FIRST)
    hosts.stop(*lost)
    hosts.wait_health("no quorum", survivor)
    hosts.cast = dict(zip((4, 5), lost, strict=True))

    hosts.follow(*blocks("runbooks.md", "## Recover from a lost quorum"), survivor)

    assert hosts.has_image(survivor)


def test_some_hosts_lose_their_addresses(hosts):
    """Two of three voters move at once. The hosts that keep their addresses need the command too, and are named."""
    hosts.start_four()
    for host in (1, 2):
        hosts.renumber(host, f"10.0.0.2{host}")
    command = "sheep readdress 10.0.0.1=10.0.0.21 10.0.0.2=10.0.0.22"

    said = [hosts.run(host, command).stdout for host in hosts.running]

    assert b"10.199.7.22" in said[0].partition(b"too:")[0] and b"The cluster runs" in said[-1]
    assert hosts.is_whole(4)


def test_full_cluster(hosts):
    """A guest can write again after the deletions, and the new disk makes the cluster healthy."""
    disk = hosts.path(1, "disk1")
    disk.mkdir(parents=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32M", "tmpfs", disk], check=False).returncode:
        missing_service("file systems cannot be mounted here")
    try:
        hosts.start_alone(1, "--disk /disk1 --trash 7d")
        hosts.run(1, "dog vdi import debian.qcow2 web01 && dog vdi snapshot -s monday web01")
        full = hosts.run(1, "dog vdi create old 64M && dog vdi write old < /dev/urandom", check=False)
        assert b"no space" in full.stdout + full.stderr
        hosts.run(1, "dog vdi delete old")

        free, add = blocks("runbooks.md", "## The cluster is full")
        hosts.follow(free)
        wait_until(lambda: shutil.disk_usage(disk).free > 2 * len(IMAGE), "the space to be free", timeout_s=WAIT_S)
        hosts.run(1, "dog vdi import debian.qcow2 new")
        hosts.path(1, "disk3").mkdir()
        hosts.follow(add)

        assert hosts.has_image(1) and hosts.has_image(1, "new")
    finally:
        hosts.stop(1)
        subprocess.run(["umount", "-l", disk], check=False)


def test_rebuild_from_backups(hosts):
    """A new cluster gets the volume with its snapshot, and the tokens, attachments and schedules."""
    save, restore = blocks("runbooks.md", "## Rebuild a lost cluster from backups")
    lists = ("dog token list", "dog vdi attachments")
    (hosts.base / "records").mkdir()
    hosts.start_alone(1)
    hosts.run(1, "dog vdi import debian.qcow2 web01 && dog vdi snapshot -s monday web01")
    hosts.run(1, "dog token create deploy && dog vdi attach web01 10.0.0.1")
    hosts.run(1, "dog cluster schedule offsite 'backup run /mnt/backups --daily 30' --every year")
    before = [hosts.json(1, line) for line in lists]
    hosts.follow(save)
    hosts.stop(1)

    hosts.start_alone(2)
    hosts.follow(restore, 2)

    assert [hosts.json(2, line) for line in lists] == before and all(before)
    assert [one["name"] for one in hosts.json(2, "dog cluster schedule list")] == ["offsite"]
    assert hosts.has_image(2) and hosts.has_image(2, "-s monday web01")
