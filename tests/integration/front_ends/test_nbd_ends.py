"""Ends of NBD connections with requests under way, on a real cluster: what was asked for before is done."""

import socket
import struct
import time

import pytest

from sheepdog.client.nbd import NbdClient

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
