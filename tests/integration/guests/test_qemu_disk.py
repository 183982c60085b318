"""What docs/nbd.md tells operators of QEMU, done as it stands there, with a machine that runs."""

import fcntl
import json
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.support.virtual_machine import MachineFailure, VirtualMachine, find_qemu

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.vm, pytest.mark.processes]

TEXT = (Path(__file__).parents[3] / "docs/nbd.md").read_text()
MiB = 1 << 20
RESTARTS = 4
RESIZE, READ = 1, 2  # the numbers of the page's QMP commands


@pytest.fixture(scope="module")
def cluster(start_cluster):
    if find_qemu() is None:
        missing_service("no qemu-system-x86_64 here (Debian: apt-get install qemu-system-x86)")
    cluster = start_cluster(1, nbd=True)
    cluster.format()
    return cluster


def documented(cluster, export, name):
    """The page's ``-drive`` for that export over TCP, with our volume and port."""
    (found,) = set(re.findall(rf"-drive (file=nbd://\S+/{re.escape(export)},\S+)", TEXT))
    return found.replace("10809", str(cluster.sheep[0].nbd_port)).replace("web01", name)


def io(machine, words):
    """Reads or writes as the device of the guest does."""
    said = machine.monitor("human-monitor-command", command_line=f'qemu-io virtio0 "{words}"')
    assert "rror" not in said and "failed" not in said, said


def send(machine, number, size=40 * MiB):
    """Sends the QMP command of the page's JSON block with that number. Returns False if the disk cannot grow yet."""
    block = TEXT.split("## Grow the disk")[1].split("```json\n")[number].split("```")[0]
    words = json.loads(block.replace("42949672960", str(size)))
    try:
        assert not machine.monitor(words["execute"], **words["arguments"])
    except MachineFailure as error:
        if "Cannot grow NBD nodes" not in str(error):
            raise
        return False
    return True


@pytest.mark.parametrize("name", ["plain", "encrypted"])
def test_disk_of_an_idle_machine_grows(cluster, tmp_path, name):
    """``block_resize`` fails until QEMU has made a request. Then the disk grows, and its end can be written."""
    (tmp_path / "key").write_text("correct horse")
    secret = ("--passphrase-file", str(tmp_path / "key"))
    cluster.dog("vdi", "create", name, "16M", *(("--encrypted", *secret) if name == "encrypted" else ()))
    if name == "encrypted":
        cluster.dog("vdi", "key", "load", name, *secret)
    drive = documented(cluster, "web01+reconnect", name).partition(",if=")[0]

    with VirtualMachine(drive, tmp_path) as machine:
        machine.monitor("stop")  # the firmware reads the disk, too
        cluster.dog("vdi", "resize", name, "40M")
        assert not send(machine, RESIZE)
        assert b"in use" in cluster.dog("vdi", "delete", name, check=False).stderr
        wait_until(lambda: send(machine, READ) and send(machine, RESIZE), "QEMU to learn the size")

        assert [one["inserted"]["image"]["virtual-size"] for one in machine.monitor("query-block")] == [40 * MiB]
        io(machine, "write -P 7 39M 64k")
        io(machine, "flush")

    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
        client.go(name)
        assert client.read(39 * MiB, 64 * 1024) == b"\7" * 64 * 1024


def test_other_clients_stay_connected(cluster, tmp_path):
    """A QEMU without the suffix, and without reconnect-delay, gets no error from a resize."""
    cluster.dog("vdi", "create", "spared", "16M")
    with (
        VirtualMachine(f"file={cluster.sheep[0].nbd_uri('spared')},format=raw,node-name=disk", tmp_path) as machine,
        NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client,
    ):
        client.go("spared")
        machine.monitor("query-status")  # QEMU answers only when it has opened the disk
        cluster.dog("vdi", "resize", "spared", "40M")
        with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as later:
            assert later.go("spared").size_bytes == 40 * MiB

        io(machine, "write -P 4 0 4k")
        assert client.read(0, 4096) == b"\4" * 4096
        assert not send(machine, RESIZE)


def test_resizes_in_the_middle_of_writes(cluster, tmp_path):
    """With many requests in flight at each reconnect, every write is answered once and is in the volume."""
    cluster.dog("vdi", "create", "moving", "64M")
    server = f"file.server.type=inet,file.server.host=127.0.0.1,file.server.port={cluster.sheep[0].nbd_port}"
    options = f"driver=raw,file.driver=nbd,{server},file.export=moving+reconnect,file.reconnect-delay=60"
    slot_bytes, slots = 128 * 1024, {}
    heard, done = tmp_path / "heard", threading.Event()

    def reconnects():
        return cluster.sheep[0].log_path.read_text().count("learn the new size of moving")

    def resize():
        try:
            wait_until(lambda: "wrote" in heard.read_text(), "the first write")
            for count in range(1, RESTARTS + 1):
                cluster.dog("vdi", "resize", "moving", "+1M")
                wait_until(lambda count=count: reconnects() == count, "the disconnect")
                wait_until(lambda count=count: opens() == count + 1, "the new connection")
        finally:
            done.set()

    def opens():
        return cluster.sheep[0].log_path.read_text().count("opened moving")

    sent = 0
    with heard.open("wb") as output, ThreadPoolExecutor(1) as pool, subprocess.Popen(
        ["qemu-io", "--image-opts", options], stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT
    ) as guest:  # fmt: skip
        fcntl.fcntl(guest.stdin, fcntl.F_SETPIPE_SZ, 4096)  # so that little is left to do at the end
        resizes = pool.submit(resize)
        while not done.is_set():
            for _ in range(32):
                slot, byte, length = sent % 512, sent % 251, 4096 if sent % 2 else slot_bytes
                slots[slot] = byte, length
                guest.stdin.write(f"aio_write -P {byte} {slot * slot_bytes} {length}\n".encode())
                sent += 1
            guest.stdin.write(b"aio_flush\n")
            guest.stdin.flush()
        guest.stdin.close()
        assert guest.wait(120) == 0
        resizes.result()

    text = heard.read_text()
    assert (text.count("wrote "), text.count("failed")) == (sent, 0)
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
        client.go("moving")
        for slot, (byte, length) in slots.items():
            assert set(client.read(slot * slot_bytes, length)) == {byte}, slot


def test_disk_survives_a_restart_of_its_sheep(cluster, tmp_path):
    """With the documented reconnect-delay what is written while the sheep is away waits, and nothing fails."""
    cluster.dog("vdi", "create", "waits", "16M")
    drive = documented(cluster, "web01", "waits").partition(",if=")[0]

    with VirtualMachine(f"{drive},node-name=disk", tmp_path) as machine:
        io(machine, "write -P 1 0 64k")
        cluster.stop(0)
        restarts = threading.Timer(0.5, cluster.restart, (0,))
        restarts.start()
        io(machine, "write -P 2 64k 64k")
        io(machine, "flush")
        restarts.join()

    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
        client.go("waits")
        assert client.read(0, 128 * 1024) == b"\1" * 64 * 1024 + b"\2" * 64 * 1024


def test_restarts_in_the_middle_of_writes(cluster, tmp_path):
    """A sheep that is stopped in order never answers a write with an error because of that: QEMU sends it again."""
    cluster.dog("vdi", "create", "busy", "1G")
    server = f"file.server.type=inet,file.server.host=127.0.0.1,file.server.port={cluster.sheep[0].nbd_port}"
    heard = tmp_path / "heard"
    sent = 0
    with heard.open("wb") as output, subprocess.Popen(
        ["qemu-io", "--image-opts", f"driver=raw,file.driver=nbd,{server},file.export=busy,file.reconnect-delay=60"],
        stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT,
    ) as guest:  # fmt: skip
        fcntl.fcntl(guest.stdin, fcntl.F_SETPIPE_SZ, 4096)  # or thousands of writes are queued at the end
        ended = threading.Event()

        def restart():
            for _ in range(RESTARTS):
                time.sleep(0.5)
                cluster.restart(0)
            ended.set()

        restarts = threading.Thread(target=restart)
        restarts.start()
        while not ended.is_set() and sent < 1 << 18:
            guest.stdin.write(f"write -P 5 {sent * 4}k 4k\n".encode())
            guest.stdin.flush()
            sent += 1
        guest.stdin.close()
        guest.wait(60)
        restarts.join()

    text = heard.read_text()
    assert (text.count("wrote "), text.count("failed")) == (sent, 0)


def test_printed_drive_and_the_last_sector(cluster, tmp_path):
    """QEMU takes what ``dog vdi drive`` prints, whatever the name, and can write all that it shows of an odd size."""
    name, size, nbd = "odd, 100%?", 100_000_000, f"127.0.0.1:{cluster.sheep[0].nbd_port}"
    last = size - size % 512
    cluster.dog("vdi", "create", name, str(size))
    drive = cluster.dog("vdi", "drive", name, "--nbd", nbd).stdout.decode()
    assert set(re.findall(r"reconnect-delay=(\d+)", drive + TEXT)) == {"7200"}

    with VirtualMachine(drive.partition(",if=")[0], tmp_path) as machine:
        for words in ("read -P 0", "write -P 0", "write -z", "discard"):
            io(machine, f"{words} {last} 512")
        assert len(cluster.dog("vdi", "read", name, str(last)).stdout) == size % 512
        io(machine, f"write -P 7 {last} 512")
        io(machine, f"read -P 7 {last} 512")
    assert cluster.dog("vdi", "read", name, str(last)).stdout == b"\7" * 512

    cluster.dog("vdi", "snapshot", "-s", "a@b", name)
    drive = cluster.dog("vdi", "drive", "-s", "1", name, "--nbd", nbd).stdout.decode()
    assert drive.endswith("readonly=on\n") and "@1," in drive
