"""A working guest moves between hosts, back and forth: whatever it wrote, wherever it ran, it reads again.

Each QEMU uses a sheep of its own, as on two hosts. The destination has the disk open while the guest still writes at
the source, so its sheep has known the volume in a state that is long out of date when the guest arrives.
"""

import secrets
import shutil
import subprocess

import pytest
from tests.support.virtual_machine import SOCKET, VirtualMachine, find_qemu

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.boot_image import IMAGE_BYTES, NoBootImage, build_boot_image, fresh_slot, written_slot
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.vm, pytest.mark.processes]

MiB = 1 << 20
BOOT_S = 120  # five seconds here; an emulated processor on a loaded machine may need a minute
MOVES = 3
SLOTS = 192
DISK_BYTES = IMAGE_BYTES + SLOTS * MiB


@pytest.fixture(scope="module")
def booted(tmp_path_factory):
    """(disk, state) of a guest that has booted: each test resumes it from there."""
    if find_qemu() is None or shutil.which("qemu-img") is None:
        missing_service("no qemu here (Debian: apt-get install qemu-system-x86 qemu-utils)")
    directory = tmp_path_factory.mktemp("boot")
    work = directory / "work"
    work.mkdir()
    try:
        build_boot_image(directory / "disk.img", work, secret=secrets.token_hex(8))
    except NoBootImage as error:
        missing_service(f"no boot image: {error}")
    shutil.rmtree(work)
    image, state = directory / "disk.img", directory / "state"
    with image.open("r+b") as disk:
        disk.truncate(DISK_BYTES)
        for slot in range(SLOTS):
            disk.seek(IMAGE_BYTES + slot * MiB)
            disk.write(fresh_slot(slot))
    with VirtualMachine(f"file={image},format=raw", directory) as machine:
        machine.save(state)
        machine.check()
    return image, state


def make_disk(cluster, image):
    """The volume ``vm`` exists, a clone of a template with the content of the image."""
    cluster.dog("vdi", "create", "template", str(DISK_BYTES))
    place = cluster.sheep[0].nbd_uri("template")
    command = ["qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", "--target-is-zero", str(image), place]
    subprocess.run(command, check=True, timeout=120)
    cluster.dog("vdi", "snapshot", "-s", "gold", "template")
    cluster.dog("vdi", "clone", "-s", "gold", "template", "vm")


@pytest.mark.parametrize(("redundancy", "options"), [("2", ()), ("2:1", ("-l",))], ids=["copies", "strips and locks"])
def test_guest_moves_back_and_forth(booted, fresh_cluster, tmp_path, redundancy, options):
    """A guest that writes and checks all the time never reads zeros, old bytes or its template's where it wrote."""
    cluster = fresh_cluster(3 if ":" in redundancy else 2, nbd=True, redundancy=redundancy)
    cluster.format("-z", "20", *options)
    image, state = booted
    make_disk(cluster, image)
    drives = [f"file={sheep.nbd_uri('vm')},file.reconnect-delay=7200,format=raw" for sheep in cluster.sheep]

    machine = VirtualMachine(drives[0], tmp_path, name="vm0", incoming=f"exec:cat {state}")
    try:
        machine.wait_line(lambda line: line.startswith("vm booted"), BOOT_S)
        machine.wait_rounds(3)
        for move in range(1, MOVES + 1):
            target = VirtualMachine(drives[move % 2], tmp_path, name=f"vm{move}", incoming=SOCKET)
            try:
                target.monitor("query-status")  # it has opened the disk
                machine.wait_rounds(machine.rounds() + 3)
                machine.migrate(target.incoming)
                machine.check()
            finally:
                machine.close()
                machine = target
            machine.wait_rounds(machine.rounds() + 1)
        machine.wait_rounds(machine.rounds() + 10)
        rounds = machine.rounds()
    finally:
        machine.close()

    for sheep in cluster.sheep:
        with NbdClient.connect(f"127.0.0.1:{sheep.nbd_port}") as client:
            client.go("vm")
            for slot in range(1, rounds + 1):
                pages = written_slot(slot, rounds)
                assert client.read(IMAGE_BYTES + slot * MiB, 4096 * len(pages)) == b"".join(pages), slot
            assert client.read(IMAGE_BYTES + (rounds + 3) * MiB, 4096) == fresh_slot(rounds + 3).ljust(4096, b"\0")
