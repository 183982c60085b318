"""dog changes volumes while other clients do too, and no acknowledged change is lost (VDI, SNAP)."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import cbor2
import pytest
from scenes import MiB, rows, stored, vid_of_name, wait_stored, write
from thrift import wait_patiently

from sheepdog.client.nbd import NbdClient
from sheepdog.model.ids import is_data, vid_of
from sheepdog.testing.processes.cluster import SheepCluster, run_python, wait_until
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.opcodes import Op

pytestmark = [pytest.mark.processes, pytest.mark.slow]

USED = "it is in use by nbd "


@pytest.fixture(scope="module")
def cluster(start_cluster: Callable[..., SheepCluster]) -> SheepCluster:
    """Two nodes that serve NBD, objects of 1 MiB; each test has names of its own."""
    cluster = start_cluster(2, store="plain", redundancy="2", nbd=True)
    cluster.format("-z", "20")
    return cluster


def nbd(cluster: SheepCluster, name: str, *, node: int = 0) -> NbdClient:
    disk = NbdClient.connect(f"127.0.0.1:{cluster.sheep[node].nbd_port}")
    disk.go(name)
    return disk


@contextmanager
def held_back(cluster: SheepCluster, held: int | str) -> Iterator[tuple[int, threading.Event, threading.Event]]:
    """A proxy to the first sheep that holds back requests of that kind. Yields (port, ``arrived``, ``go_on``).

    :param held: the name of a management command; or an opcode, and then the sheep seems too old for the API.
    """
    arrived, go_on = threading.Event(), threading.Event()
    streams: list[socket.socket] = []

    def pump(source: socket.socket, target: socket.socket, *, watched: bool) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 20):
                if watched and isinstance(held, int) and data[1] == VOLUME_ORDER:
                    data = re.sub(rb"(?<=bdo.)(take|resize)", lambda name: name[0].upper(), data)
                if watched and (data[1] == held or (isinstance(held, str) and b"bdo" + cbor2.dumps(held) in data)):
                    arrived.set()
                    go_on.wait(60)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def serve(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                near = listener.accept()[0]
                far = socket.create_connection((cluster.sheep[0].host, cluster.sheep[0].port))
                streams.extend((near, far))
                threading.Thread(target=pump, args=(near, far), kwargs={"watched": True}, daemon=True).start()
                threading.Thread(target=pump, args=(far, near), kwargs={"watched": False}, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        try:
            yield listener.getsockname()[1], arrived, go_on
        finally:
            go_on.set()
            listener.shutdown(socket.SHUT_RDWR)
            for stream in streams:
                stream.close()


@contextmanager
def running_dog(*words: str, port: int, stdin: bytes = b"") -> Iterator[subprocess.Popen[bytes]]:
    """dog as a process of its own, which has ended at the end."""
    environment = {**os.environ, "SHEEPDOG_DOG_ADDR": "127.0.0.1", "SHEEPDOG_DOG_PORT": str(port)}
    process = subprocess.Popen(
        run_python("sheepdog_cli.dog", *words),
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment,
    )  # fmt: skip
    assert process.stdin is not None
    process.stdin.write(stdin)
    process.stdin.close()
    process.stdin = None
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate()


def listing(cluster: SheepCluster, name: str) -> list[tuple[str, str, str]]:
    """(flag, size, tag) of all of that name, oldest first."""
    return [(row[0], row[3], row[9]) for row in sorted(rows(cluster, name), key=lambda row: int(row[7], 16))]


@pytest.mark.parametrize("held", [Op.NEW_VDI, "take"], ids=["classic", "api"])
def test_two_snapshots_at_once(cluster: SheepCluster, held: int | str) -> None:
    """Both have their tag, and what a guest wrote between them is in the volume and in the second one."""
    name = f"twice-{held}"
    cluster.dog("vdi", "create", name, "4M")
    first = vid_of_name(cluster, name)
    with (
        nbd(cluster, name, node=1) as disk,
        held_back(cluster, held) as (port, arrived, go_on),
        running_dog("vdi", "snapshot", "-v", "-r", "-s", "hourly", name, port=port) as hourly,
    ):
        assert arrived.wait(60)
        cluster.dog("vdi", "snapshot", "-s", "daily", name)
        disk.write(0, b"acknowledged")
        go_on.set()
        output, errors = hourly.communicate(timeout=60)
        assert (hourly.returncode, errors) == (0, b"")
        assert output == f"{first + 2:x} {first + 1:x}\n".encode()
        assert disk.read(0, 12) == b"acknowledged"

    assert [(flag, tag) for flag, _, tag in listing(cluster, name)] == [("s", "daily"), ("s", "hourly"), ("=", "")]
    assert cluster.dog("vdi", "read", name, "0", "12").stdout == b"acknowledged"
    assert cluster.dog("vdi", "read", "-s", "hourly", name, "0", "12").stdout == b"acknowledged"
    assert cluster.dog("vdi", "read", "-s", "daily", name, "0", "12").stdout == bytes(12)


@pytest.mark.parametrize("held", [Op.WRITE_OBJ, "resize"], ids=["classic", "api"])
def test_resize_during_a_snapshot(cluster: SheepCluster, held: int | str) -> None:
    """The volume is larger, the snapshot is not, and the name is there once."""
    name = f"grown-{held}"
    cluster.dog("vdi", "create", name, "4M")
    with (
        held_back(cluster, held) as (port, arrived, go_on),
        running_dog("vdi", "resize", name, "8M", port=port) as resize,
    ):
        assert arrived.wait(60)
        cluster.dog("vdi", "snapshot", "-s", "daily", name)
        go_on.set()
        assert (resize.communicate(timeout=60), resize.returncode) == ((b"", b""), 0)

    assert listing(cluster, name) == [("s", str(4 * MiB), "daily"), ("=", str(8 * MiB), "")]


def test_alter_copy_during_a_snapshot(cluster: SheepCluster) -> None:
    """What is no stand-alone volume any more keeps its copies, and the snapshot stays one."""
    cluster.dog("vdi", "create", "copied", "4M")
    with (
        held_back(cluster, Op.WRITE_OBJ) as (port, arrived, go_on),
        running_dog("vdi", "alter-copy", "-f", "-c", "1", "copied", port=port) as alter,
    ):
        assert arrived.wait(60)
        cluster.dog("vdi", "snapshot", "-s", "daily", "copied")
        go_on.set()
        assert alter.communicate(timeout=60)[1].endswith(b"Changing copied's redundancy level failure.\n")
        assert alter.returncode == 1

    assert [(row[0], row[8], row[9]) for row in rows(cluster, "copied")] == [("s", "2", "daily"), ("=", "2", "")]


def test_an_interrupted_deletion(fresh_cluster: Callable[..., SheepCluster]) -> None:
    """Ctrl-C, and the death of the sheep that was asked, end no deletion: the volume is gone, and so is its data."""
    cluster = fresh_cluster(3, store="plain", redundancy="2")
    cluster.format("-z", "20")
    cluster.dog("vdi", "create", "-P", "big", "100M")
    cluster.dog("vdi", "create", "small", "1M")
    write(cluster, "small", 0, b"stays")
    vid = vid_of_name(cluster, "big")

    def left() -> int:
        """Where sheep are running; what a dead one has is of no use."""
        live = {sheep.index for sheep in cluster.live}
        return sum(
            is_data(oid) and vid_of(oid) == vid and bool(live & set(holders))
            for (oid, _), holders in cluster.census().items()
        )

    words = ("vdi", "delete", "-B", "10", "-I", "1", "big")
    with running_dog(*words, port=cluster.sheep[2].port) as delete:
        wait_until(lambda: left() < 100, "the deletion to begin")
        delete.send_signal(signal.SIGINT)
        delete.wait(30)
    assert left()
    assert [row[1] for row in rows(cluster)] == ["small"]
    cluster.dog("vdi", "create", "big", "2M")
    assert cluster.dog("vdi", "read", "big", "0", "4").stdout == bytes(4)
    cluster.kill(2)
    wait_patiently(lambda: not left(), "the rest to go", timeout_s=90)
    cluster.restart(2)
    wait_patiently(lambda: not left(), "what the dead sheep had to go", timeout_s=90)
    assert cluster.dog("vdi", "read", "small", "0", "5").stdout == b"stays"


def test_a_deletion_is_over_when_dog_returns(cluster: SheepCluster) -> None:
    """Scripts find the space free, also after the options that slow the deletion down; ``-m`` keeps the volume."""
    cluster.dog("vdi", "create", "-P", "full", "40M")
    vid = vid_of_name(cluster, "full")

    def left() -> int:
        return sum(vid_of(oid) == vid for oid in stored(cluster, is_data))

    cluster.dog("vdi", "delete", "-m", "15", "full")
    assert (left(), len(rows(cluster, "full"))) == (25, 1)
    began = time.monotonic()
    cluster.dog("vdi", "delete", "-B", "10", "-I", "1", "full")
    assert (left(), rows(cluster, "full")) == (0, [])
    assert time.monotonic() - began >= 2


@pytest.mark.parametrize("command", ["clone", "restore"])
def test_an_interrupted_copy(cluster: SheepCluster, command: str) -> None:
    """Ctrl-C while data is copied leaves no part that looks like the whole, and the name means what it did before."""
    name = f"cut-{command}"
    cluster.dog("vdi", "create", name, "4M")
    for number, tag in enumerate(("old", "new")):
        write(cluster, name, number * MiB, tag.encode())
        cluster.dog("vdi", "snapshot", "-s", tag, name)
    stream = cluster.dog("vdi", "backup", "-F", "old", "-s", "new", name).stdout
    write(cluster, name, 0, b"now")
    before = listing(cluster, name)
    words = {"clone": ("clone", "-n", "-s", "new", name, "part"), "restore": ("restore", "-s", "old", name)}[command]
    with (
        held_back(cluster, Op.CREATE_AND_WRITE_OBJ) as (port, arrived, go_on),
        running_dog("vdi", *words, port=port, stdin=stream) as copy,
    ):
        assert arrived.wait(60)
        copy.send_signal(signal.SIGINT)
        time.sleep(0.5)
        go_on.set()
        assert copy.wait(60) == 130

    assert rows(cluster, "part") == []
    assert cluster.dog("vdi", "read", name, "0", "3").stdout == b"now"
    assert [row[2] for row in listing(cluster, name) if row[2]] == [row[2] for row in before if row[2]]


def test_what_is_in_use(cluster: SheepCluster) -> None:
    """Deletion and rollback say who has the volume open, wherever that is, and change nothing; ``-f`` does it."""
    cluster.dog("vdi", "create", "used", "4M")
    vid = vid_of_name(cluster, "used")
    write(cluster, "used", 0, b"good")
    cluster.dog("vdi", "snapshot", "-s", "good", "used")
    with nbd(cluster, "used", node=1) as disk:
        disk.write(0, b"new!")
        where = f" at node {cluster.sheep[1].address}. Use -f to "
        for words in (("delete", "used"), ("delete", "-m", "1", "used"), ("rollback", "-s", "good", "used")):
            refused = cluster.dog("vdi", *words, check=False, input=b"yes\n")
            assert (refused.returncode, refused.stdout) == (1, b""), "nor is anything asked"
            assert USED in refused.stderr.decode()
            assert where in refused.stderr.decode()
        assert disk.read(0, 4) == b"new!"
        cluster.dog("vdi", "rollback", "-f", "-s", "good", "used")
    assert cluster.dog("vdi", "read", "used", "0", "4").stdout == b"good"
    with nbd(cluster, "used", node=1):
        cluster.dog("vdi", "delete", "-f", "used")
    assert [row[0] for row in rows(cluster, "used")] == ["s"]
    cluster.dog("vdi", "delete", "-s", "good", "used")
    wait_stored(cluster, {}, lambda oid: is_data(oid) and vid_of(oid) == vid)
