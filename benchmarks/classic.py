"""The classic configuration: three sheep with ``-n`` and the ``local`` driver on loopback, and the classic protocol.

The client shares the machine with the sheep, so it uses as little CPU as Python can: it packs headers directly, sends
all requests that one receive frees in one write, and skips the data of reads without copying it.
"""

from __future__ import annotations

import random
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from sheepdog.testing.processes.sheep import hold_ports

from .programs import BenchmarkError, Checkout, attached, cpu_s, run
from .rows import OBJECT_BYTES, MiB, Plan, Row, Sample

# version, opcode, flags, id, length, object id, replicas, offset
REQUEST = struct.Struct("<BBH4xIIQ8xB7xI4x")
RESPONSE = struct.Struct("<8xIII28x")  # id, length, result
VERSION, READ_OBJ, WRITE_OBJ, FLAG_WRITE = 2, 0x02, 0x03, 0x01
SHEEP = 3
TIMEOUT_S = 60
FILL = Row("fill", "fills the volume", "write", OBJECT_BYTES, 1)


@dataclass(frozen=True)
class Formatted:
    """A running cluster. ``port`` and ``dog`` reach its first sheep."""

    port: int
    pids: list[int]
    dog: Callable[..., str]


@contextmanager
def formatted_cluster(
    directory: Path, checkout: Checkout, *first_options: str, thin: bool = False, durable: bool = False
) -> Iterator[Formatted]:
    """
    :param first_options: more options for the first sheep.
    :param thin: the cluster is thin, unless the checkout is too old for that.
    :param durable: the sheep run without ``-n``.
    """

    def dog(*words: object) -> str:
        return run(checkout.dog, *words, "-a", "127.0.0.1", "-p", ports[0], environment=checkout.environment)

    def members() -> int:
        with suppress(BenchmarkError):
            return len(dog("node", "list", "-r").splitlines())
        return 0

    with ExitStack() as stack:
        ports, processes = hold_ports(SHEEP, stack), []
        for zone, port in enumerate(ports):
            command = [
                str(checkout.sheep), "-f", *(() if durable else ("-n",)), "-c", f"local:{directory}/cluster",
                "-b", "127.0.0.1", "-y", "127.0.0.1", "-p", str(port), "-z", str(zone),
                *(() if zone else first_options), str(directory / f"sheep{zone}"),
            ]  # fmt: skip
            with (directory / "output").open("ab") as output:
                process = subprocess.Popen(command, stdout=output, stderr=output, env=checkout.environment)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        deadline = time.monotonic() + TIMEOUT_S
        while members() < SHEEP:
            if time.monotonic() > deadline or any(process.poll() is not None for process in processes):
                raise BenchmarkError(f"the sheep did not start:\n{(directory / 'output').read_text()[-1000:]}")
            time.sleep(0.2)
        kind = ["--thin"] if thin and "--thin" in dog("cluster", "format", "--help") else []
        dog("cluster", "format", "-c", SHEEP, *kind)
        yield Formatted(ports[0], [process.pid for process in processes], dog)


@contextmanager
def classic_cluster(directory: Path, checkout: Checkout, size_bytes: int) -> Iterator[Classic]:
    """A formatted cluster with a filled volume."""
    with formatted_cluster(directory, checkout) as cluster:
        cluster.dog("vdi", "create", "-P", "bench", size_bytes)
        vid = int(cluster.dog("vdi", "list", "-r", "bench").split()[7], 16)
        yield Classic(cluster.port, cluster.pids, vid, size_bytes)


def sample(pids: list[int], row: Row, plan: Plan, load: Callable[[], list[float]]) -> Sample:
    """Runs a load that returns the latency of each request, and accounts for the CPU time of the servers."""
    with attached(plan.attach, pids, row.name):
        before_s, start = cpu_s(pids), time.perf_counter()
        latencies = load()
        seconds, used_s = time.perf_counter() - start, cpu_s(pids) - before_s
    count = len(latencies)
    return Sample(count / seconds, sorted(latencies)[count * 99 // 100] * 1e3, used_s / count * 1e6)


class Classic:
    """Loads one volume through the sheep at ``port``."""

    def __init__(self, port: int, pids: list[int], vid: int, size_bytes: int) -> None:
        self.port, self.pids, self.vid, self.size_bytes = port, pids, vid, size_bytes
        self._load(replace(FILL, depth=size_bytes // OBJECT_BYTES), 0)

    def measure(self, row: Row, plan: Plan) -> Sample:
        return sample(self.pids, row, plan, lambda: self._load(row, plan.seconds))

    def _load(self, row: Row, seconds: float) -> list[float]:
        """Keeps ``row.depth`` requests in flight for so long, and returns the latency of each. Their ids are slots."""
        size, blocks, base = row.block_bytes, self.size_bytes // row.block_bytes, self.vid << 32
        writes, sequential = "write" in row.pattern, not row.pattern.startswith("rand")
        opcode, flags, body = (WRITE_OBJ, FLAG_WRITE, random.randbytes(size)) if writes else (READ_OBJ, 0, b"")
        started, free, in_flight, issued = [0.0] * row.depth, list(range(row.depth)), 0, 0
        latencies: list[float] = []
        with socket.create_connection(("127.0.0.1", self.port)) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):  # settimeout() would add a poll to every call
                connection.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", TIMEOUT_S, 0))
            responses = _responses(connection)
            now = time.perf_counter()
            deadline = now + seconds
            while True:
                if free and now <= deadline:
                    pieces: list[bytes] = []
                    for slot in free:
                        block = issued % blocks if sequential else int(random.random() * blocks)
                        index, offset = divmod(block * size, OBJECT_BYTES)
                        pieces += REQUEST.pack(VERSION, opcode, flags, slot, size, base | index, SHEEP, offset), body
                        started[slot] = now
                        issued += 1
                    for first in range(0, len(pieces), 128):  # a blocking socket sends all of it
                        connection.sendmsg(pieces[first : first + 128])
                    in_flight += len(free)
                if not in_flight:
                    return latencies
                free = next(responses)
                now = time.perf_counter()
                latencies += [now - started[slot] for slot in free]
                in_flight -= len(free)


def _responses(connection: socket.socket) -> Iterator[list[int]]:
    """For each receive, the ids of the responses that it completed."""
    buffer = memoryview(bytearray(MiB))
    end = body_left = current = 0
    while True:
        received = connection.recv_into(buffer[end:])
        if not received:
            raise BenchmarkError("the sheep closed the connection")
        end += received
        position, completed = 0, []
        while True:
            if body_left:
                skipped = min(body_left, end - position)
                position, body_left = position + skipped, body_left - skipped
                if body_left:
                    break
                completed.append(current)
            if end - position < RESPONSE.size:
                break
            current, body_left, result = RESPONSE.unpack_from(buffer, position)
            position += RESPONSE.size
            if result:
                raise BenchmarkError(f"the sheep answered a request with result {result:#x}")
            if not body_left:
                completed.append(current)
        end -= position
        buffer[:end] = buffer[position : position + end]
        yield completed
