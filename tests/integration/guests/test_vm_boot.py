"""A virtual machine lives on a Sheepdog volume: it boots from it, works on it, and does not notice a dead sheep."""

import secrets
import shutil
import subprocess
import time

import pytest
from tests.support.virtual_machine import MachineFailure, VirtualMachine, find_qemu

from sheepdog.testing.processes.boot_image import IMAGE_BYTES, NoBootImage, build_boot_image
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.vm]

BOOT_S = 120  # five seconds here; an emulated processor on a loaded machine may need a minute


@pytest.fixture(scope="module")
def secret():
    return secrets.token_hex(8)


@pytest.fixture(scope="module")
def boot_image(tmp_path_factory, secret):
    """A bootable raw disk with a secret on it."""
    if find_qemu() is None:
        missing_service("no qemu-system-x86_64 here (Debian: apt-get install qemu-system-x86)")
    directory = tmp_path_factory.mktemp("boot")
    image = directory / "disk.img"
    work = directory / "work"
    work.mkdir()
    try:
        build_boot_image(image, work, secret=secret)
    except NoBootImage as error:
        missing_service(f"no boot image: {error}")
    shutil.rmtree(work)
    return image


def test_image_boots(boot_image, secret, tmp_path):
    """The image itself is good: qemu boots it from a plain NBD server and the guest does its rounds."""
    nbdkit = shutil.which("nbdkit")
    if nbdkit is None:
        missing_service("no nbdkit here (Debian: apt-get install nbdkit)")
    path = tmp_path / "nbd.sock"
    # nothing that the guest writes reaches the file: the other test uses it as well
    server = subprocess.Popen([nbdkit, "-f", "-U", str(path), "--filter=cow", "file", str(boot_image)])
    try:
        deadline = time.monotonic() + 10
        while not path.exists():
            assert server.poll() is None and time.monotonic() < deadline, "nbdkit does not listen"
            time.sleep(0.02)
        with VirtualMachine(f"file=nbd+unix:///?socket={path},format=raw", tmp_path) as machine:
            machine.wait_line(lambda line: line == f"vm booted, secret {secret}", BOOT_S)
            machine.wait_rounds(3)
    finally:
        server.kill()
        server.wait()


@pytest.mark.processes
def test_disk_of_a_working_guest_grows(boot_image, secret, sheep_cluster, tmp_path):
    """``block_resize`` is the only command that QEMU needs, and the guest's file system sees no error."""
    cluster = sheep_cluster(2, nbd=True)
    cluster.format("-l")
    cluster.dog("vdi", "import", str(boot_image), "boot")
    drive = f"file={cluster.sheep[0].nbd_uri('boot+reconnect')},file.reconnect-delay=60,format=raw,node-name=disk"

    with VirtualMachine(drive, tmp_path) as machine:
        machine.wait_line(lambda line: line == f"vm booted, secret {secret}", BOOT_S)
        for size in (2 * IMAGE_BYTES, 3 * IMAGE_BYTES):
            cluster.dog("vdi", "resize", "boot", str(size), node=1)
            wait_until(lambda size=size: resized(machine, size), "QEMU to learn the size")
            machine.wait_rounds(machine.rounds() + 3)

        assert [one["inserted"]["image"]["virtual-size"] for one in machine.monitor("query-block")] == [size]


def resized(machine, size):
    try:
        machine.monitor("block_resize", node_name="disk", size=size)
    except MachineFailure as error:
        if "Cannot grow NBD nodes" not in str(error):
            raise
        return False
    return True


@pytest.mark.processes
def test_vm_survives_a_dead_sheep(boot_image, secret, sheep_cluster, tmp_path):
    """Booted from a volume by NBD, the guest keeps working when one of three sheep is killed, and nothing is lost."""
    qemu_img = shutil.which("qemu-img")
    if qemu_img is None:
        missing_service("no qemu-img here (Debian: apt-get install qemu-utils)")
    cluster = sheep_cluster(3, nbd=True)
    cluster.format()
    cluster.dog("vdi", "create", "boot", str(IMAGE_BYTES))
    disk = cluster.sheep[0].nbd_uri("boot")
    done = subprocess.run(
        [qemu_img, "convert", "-n", "-f", "raw", "-O", "raw", str(boot_image), disk], capture_output=True, timeout=120
    )
    assert done.returncode == 0, done.stderr.decode()

    with VirtualMachine(f"file={disk},format=raw", tmp_path) as machine:
        machine.wait_line(lambda line: line == f"vm booted, secret {secret}", BOOT_S)
        machine.wait_rounds(3)

        cluster.kill(1)
        machine.wait_rounds(machine.rounds() + 10)
        cluster.wait_recovered()
        machine.wait_rounds(machine.rounds() + 3)

    cluster.restart(1)
    cluster.wait_recovered()
    report = cluster.dog("vdi", "check", "boot", timeout_s=120)
    assert b"fixed" not in report.stdout and b"fixed" not in report.stderr, report
