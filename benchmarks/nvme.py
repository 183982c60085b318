"""NVMe over TCP beside NBD, on one cluster. One client loop drives both, so that the sheep see the same batches."""

from __future__ import annotations

import random
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.support.nvme_host import HOST_NQN, NvmeHost, blocks, entry, pdu

from sheepdog.client.nbd import NbdClient

from .classic import sample
from .fio import FILL
from .product import Sheepdog
from .programs import BenchmarkError, run
from .rows import MiB, Plan, Row, Sample

PORT = 4420
NBD_REQUEST = struct.Struct(">IHHQQI")  # magic, flags, command, cookie, offset, length
NBD_REPLY = struct.Struct(">4xIQ")  # error, cookie
NVME_HEADER = struct.Struct("<B3xI12xHH")  # type, length, and in a completion the command and its status


@dataclass
class Client:
    """A connection that is ready for requests.

    :param request: encodes a request from its slot, offset and length, and the data of a write.
    :param reply: takes the received bytes and the data length of a reply. It returns the length of the next message
        and the slot that it completes, or -1 if it completes none.
    """

    stream: socket.socket
    request: Callable[[int, int, int, bytes], bytes]
    reply: Callable[[memoryview, int], tuple[int, int]]
    header_bytes: int


class Load:
    """Loads the volume through one protocol."""

    def __init__(self, cluster: Sheepdog, client: Client, size_bytes: int) -> None:
        self._cluster, self._client, self._size_bytes = cluster, client, size_bytes

    def measure(self, row: Row, plan: Plan) -> Sample:
        return sample(self._cluster.pids(), row, plan, lambda: self._run(row, plan.seconds))

    def _run(self, row: Row, seconds: float) -> list[float]:
        """Keeps ``row.depth`` requests in flight for so long, and returns the latency of each."""
        client, size = self._client, row.block_bytes
        data = random.randbytes(size) if "write" in row.pattern else b""
        replies = _completed(client, 0 if data else size)
        started: dict[int, float] = {}
        latencies: list[float] = []
        free, deadline = list(range(row.depth)), time.perf_counter() + seconds
        while True:
            now = time.perf_counter()
            latencies += [now - started.pop(slot) for slot in free if slot in started]
            if free and (now <= deadline or not latencies):
                started |= dict.fromkeys(free, now)
                places = ((slot, size * random.randrange(self._size_bytes // size)) for slot in free)
                client.stream.sendall(b"".join(client.request(*place, size, data) for place in places))
            if not started:
                return latencies
            free = next(replies)


def _completed(client: Client, data_bytes: int) -> Iterator[list[int]]:
    """For each receive, the slots that it has completed."""
    rest = memoryview(b"")
    while received := client.stream.recv(MiB):
        rest, slots = memoryview(bytes(rest) + received), []
        while len(rest) >= client.header_bytes:
            length, slot = client.reply(rest, data_bytes)
            if length > len(rest):
                break
            rest = rest[length:]
            slots += [slot] * (slot >= 0)
        yield slots
    raise BenchmarkError("the sheep closed the connection")


def _nbd_request(slot: int, offset: int, length: int, data: bytes) -> bytes:
    return NBD_REQUEST.pack(0x25609513, 0, bool(data), slot, offset, length) + data


def _nbd_reply(received: memoryview, data_bytes: int) -> tuple[int, int]:
    error, slot = NBD_REPLY.unpack_from(received)
    if error:
        raise BenchmarkError(f"an NBD request failed with error {error}")
    return NBD_REPLY.size + data_bytes, slot


def _nvme_request(slot: int, offset: int, length: int, data: bytes) -> bytes:
    return pdu(4, entry(1 if data else 2, slot, 1, blocks(offset, length), length, in_capsule=bool(data)), data)


def _nvme_reply(received: memoryview, _: int) -> tuple[int, int]:
    kind, length, slot, status = NVME_HEADER.unpack_from(received)
    if kind != 7 and (kind != 5 or status):
        raise BenchmarkError(f"an NVMe request failed with a PDU of type {kind} and status {status:#x}")
    return length, slot if kind == 5 else -1


@contextmanager
def loads(cluster: Sheepdog, size_bytes: int) -> Iterator[dict[str, Load]]:
    """Both protocols on the same filled volume, through the first sheep of a cluster that serves NVMe at ``PORT``."""
    cluster.create("bench", size_bytes)
    run(*cluster.fio_command("bench", size_bytes, FILL, None))
    for host in (cluster.network.host(0), HOST_NQN):
        cluster.dog("vdi", "attach", "--shared", "bench", host)
    portal = f"{cluster.network.host(0)}:{PORT}"
    with cluster.network.beside(0):
        with NvmeHost(portal) as discovery:
            nvme = NvmeHost(portal, discovery.discover()[0][0])
        nbd = NbdClient.connect(cluster.nbd, structured=False)
    nbd.go("bench")
    with nvme, nbd.detach() as stream:
        clients = {
            "NBD": Client(stream, _nbd_request, _nbd_reply, NBD_REPLY.size),
            "NVMe": Client(nvme.io.socket, _nvme_request, _nvme_reply, NVME_HEADER.size),
        }
        yield {name: Load(cluster, client, size_bytes) for name, client in clients.items()}
