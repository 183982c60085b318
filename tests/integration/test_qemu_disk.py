"""What docs/nbd.md tells operators of QEMU, done as it stands there, with a machine that runs."""

import json
import os
import re
import subprocess
import threading
import time
from pathlib import Path

import pytest

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.virtual_machine import VirtualMachine, find_qemu

pytestmark = [pytest.mark.vm, pytest.mark.processes]

TEXT = (Path(__file__).parents[2] / "docs/nbd.md").read_text()
MiB = 1 << 20
RESTARTS = 4


@pytest.fixture(scope="module")
def cluster(start_cluster):
    if find_qemu() is None:
        if os.environ.get("CI"):
            pytest.fail("no qemu-system-x86_64 here")
        pytest.skip("no qemu-system-x86_64 here (Debian: apt-get install qemu-system-x86)")
    cluster = start_cluster(1, nbd=True)
    cluster.format()
    return cluster


def documented(cluster, start, name):
    """The text behind ``start`` up to the end of its line, for our volume and port."""
    (found,) = set(re.findall(rf"{re.escape(start)}(\S+)", TEXT))
    return found.replace("10809", str(cluster.sheep[0].nbd_port)).replace("alice", name)


def io(machine, words):
    """Reads or writes as the device of the guest does."""
    said = machine.monitor("human-monitor-command", command_line=f'qemu-io virtio0 "{words}"')
    assert "rror" not in said and "failed" not in said, said


def test_disk_grows_while_the_machine_runs(cluster, tmp_path):
    """After the three documented commands the disk is as large as the volume, and its new end can be written."""
    cluster.dog("vdi", "create", "grows", "16M")
    drive = documented(cluster, "    -drive ", "grows").partition(",if=")[0]
    commands = TEXT.split("```json\n")[1].split("```")[0]
    for old, new in (("10809", cluster.sheep[0].nbd_port), ("alice", "grows"), ("42949672960", 40 * MiB)):
        commands = commands.replace(old, str(new))

    with VirtualMachine(drive, tmp_path) as machine:
        cluster.dog("vdi", "resize", "grows", "40M")
        while commands := commands.strip():
            words, end = json.JSONDecoder().raw_decode(commands)
            commands = commands[end:]
            machine.monitor(words["execute"], **words["arguments"])

        assert {
            node["node-name"]: node["image"]["virtual-size"] for node in machine.monitor("query-named-block-nodes")
        } == {"disk": 40 * MiB, "larger": 40 * MiB}
        io(machine, "write -P 7 39M 64k")
        io(machine, "flush")

    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
        client.go("grows")
        assert client.read(39 * MiB, 64 * 1024) == b"\7" * 64 * 1024


def test_disk_survives_a_restart_of_its_sheep(cluster, tmp_path):
    """With the documented reconnect-delay what is written while the sheep is away waits, and nothing fails."""
    cluster.dog("vdi", "create", "waits", "16M")
    drive = documented(cluster, "qemu-system-x86_64 -drive ", "waits").partition(",if=")[0]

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
