"""The disk of a container on a real kernel. The node, the plugin and the mapper all run in a virtual machine."""

import json
import shlex
import subprocess
import sys
from contextlib import closing

import pytest

from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.linux_guest import LinuxGuest, build_guest_image
from sheepdog.testing.processes.services import missing_service

from .proxmox_hosts import PERL, PROGRAMS, MiB, arguments_of

pytestmark = [pytest.mark.processes, pytest.mark.vm, pytest.mark.timeout(1800)]

VOLUME = "vm-300-disk-0"


def command(method, *arguments):
    return shlex.join([*PERL, "/run", method, json.dumps(arguments_of(method, "sd", {}, arguments))])


@pytest.fixture
def guest(tmp_path):
    # The guest is slow to compile, so this machine writes the byte code.
    modules = "sheepdog_proxmox.__main__, sheepdog_map.process, sheepdog.daemon.process"
    subprocess.run([sys.executable, "-E", "-c", f"import {modules}"], check=True)
    (tmp_path / "image").mkdir()
    try:
        made = LinuxGuest(build_guest_image(tmp_path / "image"), tmp_path)
    except NoBootImage as error:
        missing_service(f"no guest: {error}")
    with closing(made):
        made.boot(systemd=False)
        made.run(f"{PROGRAMS}/sheep init --yes --no-service --address 10.0.2.15 --copies 1 --local-access socket")
        yield made


def test_disk_of_a_container(guest):
    """ext4 grows while it is mounted, a snapshot can be mounted beside it, and a rollback removes the idle device."""

    def call(method, *arguments):
        return json.loads(guest.run(command(method, *arguments)))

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
    assert guest.run("ls /dev/sheepdog; dmesg | grep 'EXT4-fs error' || true") == ""
