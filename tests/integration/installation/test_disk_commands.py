"""Disks are checked, replaced, grown and released by the real commands, on hosts with systemd."""

import json
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from guide_hosts import DISK_BYTES, ENVIRONMENT, HEALTHY, WAIT_S, bare_hosts

from sheepdog.testing.processes.cluster import wait_until
from sheepdog_cli.sheep.setup.files import marked

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

OTHER_LINE = "# a line of the operator\r\nLABEL=other /srv/other xfs noauto 0 0\n"


@pytest.fixture
def hosts(tmp_path):
    with bare_hosts(tmp_path) as made:
        made.path(1, "/etc/fstab").write_bytes(OTHER_LINE.encode())
        yield made


def disks(hosts):
    return [disk["path"] for disk in hosts.json(1, "dog node md info")]


def mounted(hosts):
    """The disks that are mounted, which must be those in fstab and those with a mount point."""
    table = hosts.path(1, "/etc/fstab").read_bytes().decode()
    listed = sorted(line.split()[1] for line in table.removeprefix(OTHER_LINE).splitlines())
    found = hosts.run(1, "findmnt --raw --noheadings --output TARGET").stdout.decode().split()
    points = hosts.path(1, "/var/lib/sheepdog-disks").glob("*")

    assert table.startswith(OTHER_LINE)
    assert listed == sorted(one for one in found if "-disks/" in one)
    assert listed == sorted(f"/var/lib/sheepdog-disks/{one.name}" for one in points)
    return listed


def refusal(hosts, line):
    done = hosts.run(1, line, check=False)
    assert done.returncode, done.stdout
    return done.stderr.decode()


def start(hosts, options="--disk /dev/sdb"):
    hosts.start_alone(1, options)
    hosts.run(1, "dog vdi import debian.qcow2 web01")
    return disks(hosts)


def main_pid(hosts):
    return hosts.run(1, "systemctl show -P MainPID sheepdog").stdout


@contextmanager
def opened_by_qemu(hosts, device):
    enter, shell = hosts._command(1, f"exec qemu-io -f qcow2 {device}")
    with subprocess.Popen(enter + shell, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as guest:
        guest.stdout.read(1)  # its prompt
        yield
        guest.communicate(b"quit\n", timeout=WAIT_S)


def test_every_command_checks_its_disk_first(hosts):
    """A device of a guest, the disk of another node, and a node that is down: nothing is formatted or erased."""
    hosts.run(1, "qemu-img create -f qcow2 /dev/sdc 1G && qemu-io -f qcow2 -c 'write -P 7 0 1M' /dev/sdc")
    with opened_by_qemu(hosts, "/dev/sdc"):
        assert "in use by the process" in refusal(hosts, "sheep init --yes --copies 1 --erase --disk /dev/sdc")
        (own,) = start(hosts)
        for command in ("plug", "replace /dev/sdb"):
            assert "(qemu-io)" in refusal(hosts, f"dog node md {command} --erase /dev/sdc")
    asked = hosts.run(1, "echo no | dog node md plug /dev/sdc 2>&1").stdout.decode()
    assert asked.index("may hold data") < asked.index("Are you sure")
    other = "--config /root/b/sheep.toml --directory /var/lib/b --port 7001 --driver raft:7101"
    assert "may hold data" in refusal(hosts, f"sheep init --yes {other} --disk /dev/sdc")
    hosts.run(1, "systemctl stop sheepdog")
    refusal(hosts, "dog node md plug --erase /dev/sdc")
    hosts.run(1, "systemctl start sheepdog && qemu-io -f qcow2 -c 'read -P 7 0 1M' /dev/sdc")
    assert mounted(hosts) == [own]

    hosts.run(1, f"sheep init --yes --no-service --copies 1 {other} --erase --disk /dev/sdc &>said || ! cat said")
    there = "SHEEPDOG_CONFIG=/root/b/sheep.toml dog"
    for line in ("node md plug --erase /dev/sdb", f"node md plug -f {own}", f"node md replace -f /dev/sdc {own}/packs"):
        assert "runs on this host, and stores its objects" in refusal(hosts, f"{there} {line}")
    refusal(hosts, f"{there} node md unplug -f /dev/sdb")
    assert hosts.has_image(1) and disks(hosts) == [own] and own in hosts.path(1, "/etc/fstab").read_text()


def test_setup_resumes_on_the_disk_of_its_running_node(hosts):
    """The node that an interrupted run has started does not count as another user of the device."""
    own, config = start(hosts), hosts.path(1, "/etc/sheepdog/sheep.toml")
    config.write_text(marked(config.read_text(), "init"))
    assert b"Resuming" in hosts.run(1, "sheep init --yes --disk /dev/sdb").stdout
    assert hosts.has_image(1) and disks(hosts) == own


def test_a_working_disk_is_replaced_and_taken_out(hosts):
    """The only replica moves to a larger disk while the node runs, although the command is interrupted."""
    (old,) = start(hosts)
    hosts.grow_disk(1, "sdc", 4 << 20)
    assert "too small" in refusal(hosts, "dog node md replace --erase /dev/sdb /dev/sdc")
    assert f"Its disks are: {old} (/dev/loop" in refusal(hosts, "dog node md replace --erase /dev/sdx /dev/sdc")
    hosts.grow_disk(1, "sdc", 2 * DISK_BYTES)
    pid, replace = main_pid(hosts), "dog node md replace --erase /dev/sdb /dev/sdc"

    hosts.run(1, f"{replace} >said & until grep -q Moving said; do kill -0 $! || exit; sleep 0.05; done; kill -9 $!")
    assert len(mounted(hosts)) == 2
    assert "The cluster is healthy" in hosts.type(1, replace)

    (new,) = disks(hosts)
    assert mounted(hosts) == [new] != [old] and main_pid(hosts) == pid
    assert new in hosts.path(1, "/etc/sheepdog/sheep.toml").read_text()
    assert weight(hosts) > 1.5 * DISK_BYTES
    assert "already" in hosts.type(1, replace) and mounted(hosts) == [new]
    hosts.reboot(1, without=["sdb"])
    hosts.run(1, HEALTHY)
    assert hosts.has_image(1) and disks(hosts) == [new]


def weight(hosts):
    """What the node has announced as its size."""
    script = """python - <<END
from sheepdog_cli.dog.session import Session
from sheepdog_cli.sheep.setup.sheep import opener
session = Session("10.0.0.1", 7000, opener())
session.load_nodes()
print(session.nodes[0].space)
END"""
    return json.loads(hosts.run(1, script).stdout)


def may_resize_mounted():
    """Some sandboxes deny root CAP_SYS_RESOURCE, which ext4 asks for."""
    return int(re.search(r"CapBnd:\s*(\w+)", Path("/proc/self/status").read_text())[1], 16) >> 24 & 1


def test_mounts_go_with_their_disks(hosts):
    """A drain, an unplug and ``sheep leave`` remove what setup and plug have added, and a grown device is used."""
    (first,) = start(hosts)
    pid = main_pid(hosts)
    for take_out in ("dog node drain 10.0.0.1 --disk /dev/sdc", "dog node drain 10.0.0.1 --disk /dev/sdc --no-wait"):
        hosts.type(1, "dog node md plug /dev/sdc")
        assert len(mounted(hosts)) == 2
        if "md unplug" in hosts.type(1, take_out):
            wait_until(lambda: disks(hosts) == [first], "the end of the drain", timeout_s=WAIT_S)
            hosts.type(1, "dog node md unplug /dev/sdc")
        assert mounted(hosts) == [first] and hosts.has_image(1)

    hosts.grow_disk(1, "sdb", 2 * DISK_BYTES)
    assert b"dog node md grow" in hosts.run(1, "dog cluster health").stdout
    if not may_resize_mounted():  # test_udev_host.py grows it in a virtual machine
        assert "Permission denied" in refusal(hosts, "dog node md grow")
        offline = f"umount {first} && e2fsck -fp /dev/sdb; resize2fs /dev/sdb && mount /dev/sdb {first}"
        hosts.run(1, f"systemctl stop sheepdog && {offline} && systemctl start sheepdog")
        pid = main_pid(hosts)
    assert f"{first} has 7." in hosts.type(1, "dog node md grow")
    assert weight(hosts) > 1.5 * DISK_BYTES and b"md grow" not in hosts.run(1, HEALTHY).stdout

    hosts.run(1, "dog vdi trash keep 7d && dog vdi delete web01")
    assert "web01 (in the trash)" in refusal(hosts, "dog node md unplug -f /dev/sdb")
    hosts.run(1, "dog vdi trash purge --all -f")
    hosts.type(1, "dog node md plug /dev/sdc")
    hosts.type(1, "dog node md unplug /dev/sdb")
    (second,) = mounted(hosts)
    hosts.type(1, "dog node md plug /dev/sdb")
    assert main_pid(hosts) == pid
    hosts.run(1, "dog cluster shutdown")
    hosts.stop(1, by=0)
    said = hosts.type(1, "sheep leave")

    assert first in said and second in said and mounted(hosts) == []
    assert b"sheepdog.id" in hosts.run(1, "debugfs -R ls /dev/sdc").stdout
