"""One of three hosts is a virtual machine with systemd and udev, whose only data disk is pulled, dead and late.

Its processor is emulated, so it runs as little Python as possible: its node joins outside of it, it boots once, and the
test asks the other hosts what it can.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.linux_guest import LinuxGuest, Wire, build_guest_image

from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.services import missing_service
from sheepdog_cli import devices
from sheepdog_cli.service import unit_text

from .clock import say
from .hosts import Hosts, empty_hosts, wait_for

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(2400)]

MACHINE = 2
LATE_S = 120  # systemd waits 90 s for the device of a line in fstab
SESSION_MS = 30_000  # for an emulated processor on a busy machine
UID = 4711
OF_EMULATION = {"clock", "sick", "stuck"}  # findings about a slow host


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    """A cluster whose last host is stopped. Its nodes have written the byte code, which is slow to compile."""
    for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"):
        monkeypatch.delenv(name, raising=False)
    subprocess.run([sys.executable, "-c", "import sheepdog_cli.service"], check=True)
    with empty_hosts(3, tmp_path) as made:
        made.new_disk(MACHINE)
        made.set_up("3")
        made.must(0, "dog", "cluster", "sick-hosts", "off")
        made.must(0, "dog", "vdi", "create", "vm", "8M")
        made.must(0, "dog", "cluster", "shutdown")
        for host in made.all:
            made.wait_exit(host)
            text = made.config(host).read_text().replace(",password-file=", f",timeout={SESSION_MS},password-file=")
            made.config(host).write_text(text.replace("resume-after = 30", "resume-after = 1"))
            if host != MACHINE:
                made.start(host)
        yield made


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[LinuxGuest]:
    (tmp_path / "image").mkdir()
    try:
        made = LinuxGuest(build_guest_image(tmp_path / "image"), tmp_path)
    except NoBootImage as error:
        missing_service(f"no guest: {error}")
    with closing(made):
        yield made


class Guest:
    """QEMU's NBD client in the machine, on one connection for all its requests."""

    def __init__(self, machine: LinuxGuest) -> None:
        self._machine, self._requests = machine, 0
        client = "stdbuf -oL qemu-io -f raw nbd://127.0.0.1/vm"
        machine.run(f"mkfifo /run/orders; {client} <>/run/orders >/run/answers 2>&1 &")

    def does(self, request: str) -> None:
        self._requests += 1
        self._machine.run(f"echo '{request}' >/run/orders")
        self._machine.until(f"[ $(grep -c ' ops; ' /run/answers) = {self._requests} ] || grep -qi fail /run/answers")
        assert "fail" not in (answers := self._machine.run("cat /run/answers")).lower(), answers


def wait_whole(hosts: Hosts) -> None:
    """All three hosts store all data."""

    def is_whole() -> bool:
        health = json.loads(hosts.run(0, "dog", "cluster", "health", "--json").stdout or "{}")
        wrong = {one["about"] for one in health.get("problems", ()) if one["severity"]}
        return len(health.get("nodes", ())) == len(hosts.all) and wrong <= OF_EMULATION

    wait_for(is_whole, "a healthy cluster")


def install(hosts: Hosts, machine: LinuxGuest) -> None:
    """Gives the machine the user, the unit and the line in fstab that setup makes. It sees all files of its node."""
    (disk,), config = hosts.disks[MACHINE], hosts.config(MACHINE)
    uuid = subprocess.check_output(["blkid", "--probe", "-o", "value", "-s", "UUID", disk.image], text=True).strip()
    for path in (disk.place, *disk.place.rglob("*")):
        os.chown(path, UID, UID)
    disk.unmount()
    unit = unit_text(str(Path(sys.executable).with_name("sheep")), str(config), user=False, account="node")
    machine.boot(systemd=False)
    machine.run(f"""
        echo node:x:{UID}:{UID}::/:/bin/false >>/etc/passwd; echo node:x:{UID}: >>/etc/group
        chmod o+x {" ".join(map(str, config.parents))}; chown -R node: {config.parent} {base_of(hosts)}
        echo UUID={uuid} {disk.place} {devices.FILESYSTEM} {devices.OPTIONS} 0 2 >/etc/fstab
        cd /etc/systemd/system; echo {shlex.quote(unit)} >sheepdog.service
        ln -s ../sheepdog.service multi-user.target.wants
        sync
    """)


def base_of(hosts: Hosts) -> Path:
    return hosts.config(MACHINE).parents[1] / "data"


def test_dead_late_and_pulled_disk(hosts: Hosts, machine: LinuxGuest) -> None:
    """The service serves its guest without the disk, and mounts it again without a command, but only while it runs."""
    address, disk = hosts.network.host(MACHINE), hosts.disks[MACHINE][0].image
    returns = f"$(grep -c 'uses its disks again' {base_of(hosts)}/sheep.log)"
    install(hosts, machine)

    say("the disk is dead at boot")
    # Its node needs a good part of a core to stay a member.
    prefix = ["nice", "-n", "-15", *hosts.network.command(MACHINE)]
    machine.boot(systemd=True, wire=Wire(prefix, hosts.network.make_tap(MACHINE), address))
    machine.until(f"grep -q 'the node runs without its disks' {base_of(hosts)}/sheep.log")
    hosts.wait_health(f"{address}:7000 stores nothing", asked=0)
    machine.run("systemctl start sheepdog")  # waits for the job of the boot
    guest = Guest(machine)
    guest.does("write -P 1 0 64k")

    say("the disk is late")
    machine.run(f"left=$(({LATE_S} - $(cut -d. -f1 /proc/uptime))); [ $left -le 0 ] || sleep $left")
    machine.until("! systemctl list-jobs | grep -q device")
    machine.plug_disk(disk)
    machine.until(f"[ {returns} = 1 ]")
    wait_whole(hosts)
    guest.does("read -P 1 0 64k")

    say("the disk is pulled, and comes back under another name")
    machine.pull_disk()
    machine.until("[ ! -e /dev/vdb ]")
    guest.does("write -P 2 0 64k")
    hosts.wait_health(f"{address}:7000 stores nothing", asked=0)
    machine.plug_disk(disk)
    machine.until(f"[ {returns} = 2 ]")
    wait_whole(hosts)
    guest.does("read -P 2 0 64k")
    hosts.must(0, "dog", "vdi", "check", "--dry-run", "vm")
    assert machine.run("systemctl show --value -p NRestarts sheepdog").strip() == "0"

    say("the disk of the stopped service is checked, and comes back")
    place, settle = hosts.disks[MACHINE][0].place, "udevadm settle; ! systemctl list-jobs | grep -q sheepdog-disk"
    device = machine.run("echo /dev/disk/by-uuid/$(grep -o '^UUID=[^ ]*' /etc/fstab | cut -d= -f2)").strip()
    machine.run(f"systemctl stop sheepdog; umount {place}; e2fsck -f -p {device} || [ $? = 1 ]")
    machine.until(settle)
    assert machine.attempt(f"findmnt {place}")[0]
    machine.pull_disk()
    machine.until(f"[ ! -e {device} ]")
    machine.plug_disk(disk)
    machine.until(f"[ -e {device} ]")
    machine.until(settle)
    assert machine.attempt(f"findmnt {place}")[0]


def test_a_mounted_disk_grows(machine: LinuxGuest, tmp_path: Path) -> None:
    """The step of ``dog node md grow`` that needs a privilege which some containers lack."""
    (image := tmp_path / "disk").touch()
    os.truncate(image, 64 << 20)
    machine.boot(systemd=False)
    machine.plug_disk(image)
    machine.until("[ -e /dev/vdb ]")
    machine.run("mkfs.ext4 -q /dev/vdb && mkdir /run/disk && mount -t ext4 /dev/vdb /run/disk")
    machine._tell_qemu("block_resize disk1 256M")
    machine.until("[ $(blockdev --getsize64 /dev/vdb) = $((256 << 20)) ]")

    machine.run(f"{sys.executable} -c 'from sheepdog_cli import devices; devices.grow(\"/run/disk\")'")

    assert int(machine.run("df --output=size -m /run/disk").split()[-1]) > 200
