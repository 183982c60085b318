"""Mapped disks on a real kernel. The node, the plugin and the mapper all run in a virtual machine."""

import json
import shlex
import subprocess
import sys
from contextlib import closing

import pytest
from tests.support.linux_guest import LinuxGuest, build_guest_image

from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.services import missing_service

from .proxmox_hosts import PERL, PROGRAMS, MiB, arguments_of

pytestmark = [pytest.mark.processes, pytest.mark.vm, pytest.mark.timeout(1800)]

VOLUME = "vm-300-disk-0"


def command(method, *arguments):
    return shlex.join([*PERL, "/run", method, json.dumps(arguments_of(method, "sd", {}, arguments))])


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    tmp_path = tmp_path_factory.mktemp("guest")
    # The guest is slow to compile, so this machine writes the byte code.
    modules = "sheepdog_proxmox.__main__, sheepdog_map.host, sheepdog_map.process, sheepdog.daemon.process"
    subprocess.run([sys.executable, "-E", "-c", f"import {modules}"], check=True)
    (tmp_path / "image").mkdir()
    try:
        made = LinuxGuest(build_guest_image(tmp_path / "image"), tmp_path)
    except NoBootImage as error:
        missing_service(f"no guest: {error}")
    with closing(made):
        made.boot(systemd=True)
        made.run(f"{PROGRAMS}/sheep init --yes --no-service --address 10.0.2.15 --copies 1 --local-access socket")
        yield made


@pytest.fixture
def call(guest):
    return lambda method, *arguments: json.loads(guest.run(command(method, *arguments)))


def test_a_call_starts_the_server(guest, call):
    """Also after a crash. The later calls need no program."""
    call("list_images")
    guest.until("[ -S /run/sheepdog-proxmox/sock ]")
    guest.run("kill -9 $(systemctl show --value --property MainPID sheepdog-proxmox)")
    guest.until("[ ! -e /run/sheepdog-proxmox ]")
    call("list_images")
    guest.until("[ -S /run/sheepdog-proxmox/sock ]")

    guest.until(command("list_images").replace(sys.executable, "/bin/false"))
    assert guest.run("stat -c '%U %a' /run/sheepdog-proxmox") == "root 700\n"


def test_live_restore(guest, call):
    """QEMU opens the disk below the layer that tracks a restore or import, for which raw stands in, and without it."""
    volname = "vm-301-disk-0"
    call("alloc_image", 301, "raw", volname, 1024)

    def path_with(config):
        guest.run(f"mkdir -p /run/qemu-server; printf '{config}' >/run/qemu-server/301.conf")
        return call("path", volname)[0]

    disk = f"scsi0: sd:{volname}\\n"
    assert path_with("lock: create\\n").startswith("nbd+unix:")  # an ordinary restore, or a clone
    path = path_with(f"{disk}lock: create\\n")
    guest.run(f"qemu-io -n -c 'write -P 5 0 4k' --image-opts driver=raw,file.driver=raw,file.file.filename={path}")
    assert path_with(f"{disk}lock: import\\n") == path
    uri = path_with(f"{disk}\\n[before]\\nlock: create\\n")
    assert uri.startswith("nbd+unix:")
    guest.run(f"qemu-io -r -f raw -c 'read -P 5 0 4k' '{uri}'")
    call("deactivate_volume", volname)
    guest.run(f"[ ! -e {path} ]")


def test_disk_of_a_container(guest, call):
    """ext4 grows while it is mounted, a snapshot can be mounted beside it, and a rollback removes the idle device."""
    call("alloc_image", 300, "raw", VOLUME, 16 * 1024)
    call("activate_volume", VOLUME)
    (device,) = call("map_volume", VOLUME)
    guest.run(f"mkfs.ext4 -q -b 4096 {device}; mount {device} /mnt; echo before >/mnt/note; fsfreeze -f /mnt")
    call("volume_snapshot", VOLUME, "vzdump")
    guest.run("fsfreeze -u /mnt; echo after >/mnt/note")

    call("volume_resize", VOLUME, 32 * MiB, 0)
    assert int(guest.run(f"blockdev --getsize64 {device}")) == 32 * MiB
    guest.run(f"resize2fs {device}")

    (snapshot,) = call("map_volume", VOLUME, "vzdump")
    assert guest.run(f"mount -o ro,noload {snapshot} /media; cat /media/note; umount /media") == "before\n"
    code, message = guest.attempt(command("deactivate_volume", VOLUME))
    assert code and "mounted on /mnt" in message

    guest.run("umount /mnt")
    call("volume_snapshot_rollback", VOLUME, "vzdump")
    guest.run(f"[ ! -e {device} ]")
    call("free_image", VOLUME)
    assert guest.run("find /dev -path '/dev/sheepdog/*'; dmesg | grep 'EXT4-fs error' || true") == ""


def test_mapping_again_leaves_the_unit_alone(guest, call):
    """Proxmox VE maps a volume several times in one task, and each new unit costs a reload of systemd."""
    volname = "vm-302-disk-0"
    call("alloc_image", 302, "raw", volname, 1024)
    stamp = f"stat -c '%i %z' /run/systemd/system/sheepdog-map@sd.{volname}.service"
    before = call("map_volume", volname), guest.run(stamp)

    assert (call("map_volume", volname), guest.run(stamp)) == before
    call("free_image", volname)


@pytest.mark.parametrize(("vmid", "last"), [(303, ["deactivate_volume"]), (304, ["rename_volume", 305])])
def test_no_device_of_a_snapshot_stays(guest, call, vmid, last):
    """A full clone leaves its snapshot mapped. The device goes when the volume leaves, but not during the copy."""
    (volname,) = call("alloc_image", vmid, "raw", None, 1024)
    call("volume_snapshot", volname, "copied")
    (device,) = call("map_volume", volname, "copied")
    guest.run(f"{command('deactivate_volume', volname)} <{device}; [ -e {device} ]")

    call(last[0], volname, *last[1:])

    guest.run(f"[ ! -e {device} ]")
