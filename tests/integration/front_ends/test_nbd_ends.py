"""Ends of NBD connections with requests under way, on a real cluster: what was asked for before is done."""

import socket
import struct
import time

import pytest

from sheepdog.client.management import Client
from sheepdog.client.nbd import NbdClient
from sheepdog.model.settings import INCOMPLETE
from sheepdog.wire import commands

MiB = 1 << 20
WRITE, DISC = 1, 2
REQUEST = struct.Struct(">IHHQQI")
COUNT = 64
STRIDE = 4 * MiB  # each write creates an object of its own and notes it in the inode

pytestmark = [pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(2, nbd=True)
    cluster.format()
    return cluster


def rest(stream):
    """What the server still says before it closes."""
    return b"".join(iter(lambda: stream.recv(1 << 16), b""))


def right(address, name, length):
    """How many of the writes are there."""
    with NbdClient.connect(address) as client:
        client.go(name)
        return sum(client.read(index * STRIDE, length) == bytes([index + 1]) * length for index in range(COUNT))


@pytest.mark.parametrize(
    ("end", "length"), [("farewell", 4096), ("farewell", 256 * 1024), ("half-closed", 256 * 1024), ("deaf", 512)]
)
def test_nothing_is_dropped_at_the_end(cluster, end, length):
    """Writes before DISC or the last byte of a half-closed socket are applied, and answered if the client listens."""
    name = f"{end}{length}"
    address = f"127.0.0.1:{cluster.sheep[0].nbd_port}"
    cluster.dog("vdi", "create", name, str(COUNT * STRIDE))
    with NbdClient.connect(address) as client:
        client.go(name)
        stream = client._socket
        writes = b"".join(
            REQUEST.pack(0x25609513, 0, WRITE, index, index * STRIDE, length) + bytes([index + 1]) * length
            for index in range(COUNT)
        )
        if end == "half-closed":
            stream.sendall(writes)
            stream.shutdown(socket.SHUT_WR)
        else:
            # In one piece: closing with unread answers resets the connection, and TCP drops what is still on its way.
            stream.sendall(writes + REQUEST.pack(0x25609513, 0, DISC, 0, 0, 0))
        if end == "deaf":
            client.close()
        else:
            assert sorted(struct.iter_unpack(">IIQ", rest(stream))) == [(0x67446698, 0, i) for i in range(COUNT)]

    deadline = time.monotonic() + 30  # the deaf client gets no answer when its writes are done
    while end == "deaf" and right(address, name, length) < COUNT and time.monotonic() < deadline:
        time.sleep(0.1)
    assert right(address, name, length) == COUNT


def test_every_listed_export_opens(cluster):
    """The listing leaves out a volume that is being filled, and names a snapshot by its id if a volume has its name."""
    for name in ("listed", "listed@monday", "filling"):
        cluster.dog("vdi", "create", name, "1000001")
    cluster.dog("vdi", "snapshot", "-s", "monday", "listed")
    with Client(cluster.sheep[0].address) as api:
        api.send_command(commands.Set(changes=[[INCOMPLETE, b"filling", "is being imported", None]]))

    with NbdClient.connect(address := f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
        names = [name for name, _ in client.list_exports()]

    assert [name for name in names if name.startswith(("list", "fill"))] == ["listed@1", "listed", "listed@monday"]
    for name in names:
        with NbdClient.connect(address) as client:
            size = client.query(name).size_bytes
            assert client.go(name).size_bytes == size == sum(length for _, length, _ in client.map())
            assert len(client.read(size - 1, 1)) == 1
