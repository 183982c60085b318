"""A real QEMU with what the plugin returns: the options for ``-blockdev``, and the path for ``-drive``."""

import json
import socket
import subprocess
from contextlib import ExitStack, contextmanager, suppress

import pytest
from tests.support.virtual_machine import SOCKET, VirtualMachine

from sheepdog.testing.processes.boot_image import IMAGE_BYTES, NoBootImage, build_boot_image
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.services import missing_service

from .proxmox_hosts import DEADLINE_S, MiB, Refused

pytestmark = [pytest.mark.processes, pytest.mark.vm, pytest.mark.timeout(900)]


def by_blockdev(host, volname):
    """As Proxmox VE does it from machine version 10.0 on, with a format node and a throttle node on top."""
    disk = {"driver": "raw", "file": host.call("qemu_blockdev_options", volname, "10.0+pve0", {})}
    top = {"driver": "throttle", "throttle-group": "limits", "node-name": "disk", "file": disk}
    return ["-object", "throttle-group,id=limits", "-blockdev", json.dumps(top)]


def by_drive(host, volname, path=None):
    """As it does it for older machine versions."""
    path = path or host.call("path", volname)[0]
    return ["-drive", f"file={path},if=none,id=disk,format=raw,cache=none,aio=io_uring,detect-zeroes=on"]


class IdleMachine:
    """A QEMU without a guest, which makes only the requests that its monitor asks for."""

    def __init__(self, monitor, output):
        self._monitor = monitor
        self._output = output

    def send(self, command, **arguments):
        """Starts a command, and returns a function that waits for its result and frees the monitor."""
        with socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(DEADLINE_S)
            stream.connect(str(self._monitor))
            lines = stream.makefile("rw")
        print(json.dumps({"execute": "qmp_capabilities"}), file=lines)
        print(json.dumps({"execute": command, "arguments": arguments, "id": 1}), file=lines, flush=True)

        def result():
            with lines:
                answer = next(message for message in map(json.loads, lines) if "id" in message)
            assert "return" in answer, answer
            return answer["return"]

        return result

    def listens(self):
        with suppress(FileNotFoundError, ConnectionRefusedError):
            return bool(self.send("query-status")())
        assert self._output.read_text() == ""
        return False

    def io(self, command):
        return self.send("human-monitor-command", **{"command-line": f'qemu-io -d device "{command}"'})

    def resize(self, size_bytes):
        (block,) = self.send("query-block")()
        self.send("block_resize", **{"node-name": block["inserted"]["node-name"], "size": size_bytes})()


@contextmanager
def idle_machine(host, vmid, disk):
    monitor, output = host.directory / f"{vmid}.qmp", host.directory / f"{vmid}.output"
    command = ["qemu-system-x86_64", "-S", "-nodefaults", "-display", "none", "-m", "32", *disk]
    command += ["-device", "virtio-scsi-pci", "-device", "scsi-hd,id=device,drive=disk"]
    command += ["-qmp", f"unix:{monitor},server=on,wait=off"]
    with output.open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            machine = IdleMachine(monitor, output)
            wait_until(machine.listens, "the monitor", timeout_s=DEADLINE_S)
            yield machine
        finally:
            process.kill()


@pytest.mark.parametrize(("vmid", "way"), [(200, by_blockdev), (201, by_drive)])
def test_write_resize_and_restart(host, vmid, way):
    """The disk of an idle machine grows at the first ``block_resize``, and a write waits for a node that is down."""
    volname = host.allocate(vmid)
    host.call("activate_volume", volname)
    with idle_machine(host, vmid, way(host, volname)) as machine:
        machine.io("write -P 1 0 64k")()

        host.call("volume_resize", volname, 16 * MiB, 1)
        machine.resize(16 * MiB)
        machine.io("write -P 2 15M 64k")()

        host.kill_sheep()
        written = machine.io("write -P 3 1M 64k")
        with pytest.raises(Refused, match="systemctl status sheepdog"):
            host.call("status")
        host.start_sheep()
        written()

    assert host.qemu_io(volname, "read -P 1 0 64k", "read -P 2 15M 64k", "read -P 3 1M 64k")
    host.wait_healthy()


def test_resize_that_qemu_would_miss(host):
    """A machine that got the path without its options, as the target of a move does, keeps the size of its disk."""
    volname = host.allocate(202)
    with pytest.raises(Refused, match="cannot reach the virtual machine"):
        host.call("volume_resize", volname, 16 * MiB, 1)
    with idle_machine(host, 202, by_drive(host, volname, host.call("path", volname)[0].replace(",", ",,"))):
        with pytest.raises(Refused, match="first migrate the machine"):
            host.call("volume_resize", volname, 16 * MiB, 1)

    assert host.call("volume_size_info", volname)[0] == 8 * MiB


def test_live_migration(hosts, tmp_path):
    """A guest that verifies its writes boots from a linked clone, gets a snapshot, and moves to another host."""
    source, target, _ = hosts
    (tmp_path / "work").mkdir()
    try:
        build_boot_image(tmp_path / "disk.img", tmp_path / "work", secret="of the template")
    except NoBootImage as error:
        missing_service(f"no boot image: {error}")
    volname = source.allocate(203, IMAGE_BYTES)
    source.run("qemu-img", "convert", "-n", "-O", "raw", tmp_path / "disk.img", source.call("path", volname)[0])
    volname = source.call("clone_image", source.call("create_base", volname), 204)
    config = f"virtio0: sd:{volname},size=64M\n"

    with ExitStack() as stack:

        def start(host, **how):
            host.call("activate_volume", volname)
            drive = f"file={host.call('path', volname)[0]},format=raw"
            return stack.enter_context(VirtualMachine(drive, host.directory, name="204", **how))

        source.own(204, config)
        before = start(source)
        before.wait_line(lambda line: line == "vm booted, secret of the template", DEADLINE_S)
        source.call("volume_snapshot", volname, "running")

        source.own(204, f"lock: migrate\n{config}")
        after = start(target, incoming=SOCKET)
        after.monitor("query-status")  # it has opened the disk
        before.wait_rounds(before.rounds() + 2)
        before.migrate(after.incoming)
        source.own(204, None)
        target.own(204, config)
        source.call("deactivate_volume", volname)

        after.wait_rounds(before.rounds() + 3)
        assert [line for line in before.lines + after.lines if "FAILED" in line or "BAD" in line] == []
        assert target.attached(volname) == {target.address}
