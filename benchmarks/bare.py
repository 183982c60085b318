"""Bare loops that move the bytes of large requests and do nothing else: what that costs without a sheep around it.

Processes with blocking sockets on the loopback, and one buffer each. They store, cut, encode and make checksums with
the code that sheep use, and copy writes into sockets where sheep may splice. They have no protocol, order,
threads or records, and survive no accident. ``aims.py`` and ``recovery.py`` put them beside sheep.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from sheepdog.builtin.copies import CopiesFactory
from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.store import Buffer
from sheepdog.daemon.runtime.memory import keep_freed
from sheepdog.daemon.storage.block_sums import sums_of
from sheepdog.model.policy import CopyPolicy
from sheepdog.toolkit.filestore.io import reserve, write_file
from sheepdog_redundancy_ec import sheepdog_redundancy

OBJECT_BYTES = 4 << 20
PIECE_BYTES = 1 << 20  # of a copy


def writes(redundancy: str, count: int, objects: int) -> tuple[float, float]:
    """Objects are overwritten ``count`` times through a gateway that is a holder: rate, and µs of CPU for each."""
    policy = CopyPolicy.parse(redundancy)
    scheme = (sheepdog_redundancy() if policy.policy else CopiesFactory()).scheme(policy.policy, policy.copies)
    shard_bytes = scheme.shard_bytes(OBJECT_BYTES)
    data = os.urandom(OBJECT_BYTES)
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        files = [[Path(directory, f"{shard}.{n % objects}") for n in range(count)] for shard in range(scheme.shards)]
        for path in set().union(*files):
            path.write_bytes(data[:shard_bytes])
        sending, receiving = zip(*(_connection(stack) for _ in files), strict=True)
        loops = [partial(_gateway, receiving[0], sending[1:], files[0], scheme)]
        loops += [partial(_holder, receiving[shard], files[shard], shard_bytes) for shard in range(1, scheme.shards)]

        def client() -> None:
            for _ in range(count):
                sending[0].sendall(data)

        seconds, cpu_s = _run(loops, client)
    return count / seconds, cpu_s / count * 1e6


def copy(sources: Sequence[Path], targets: Sequence[Path], *, sync: bool) -> tuple[float, float]:
    """Objects go through sockets into new files, two at a time: seconds, and seconds of CPU."""
    with ExitStack() as stack:
        loops = []
        for first in range(2):
            sending, receiving = _connection(stack)
            loops += [partial(_serve, sending, sources[first::2]), partial(_fetch, receiving, targets[first::2], sync)]
        return _run(loops, lambda: None)


def _gateway(
    client: socket.socket, holders: Sequence[socket.socket], files: Sequence[Path], scheme: RedundancyScheme
) -> None:
    keep_freed()
    buffer = memoryview(bytearray(OBJECT_BYTES))
    for path in files:
        own, *others = scheme.split(_receive(client, buffer), offset_bytes=0)
        for holder, shard in zip(holders, others, strict=True):
            holder.sendall(shard.data)
        _store(path, own.data)


def _holder(gateway: socket.socket, files: Sequence[Path], shard_bytes: int) -> None:
    buffer = memoryview(bytearray(shard_bytes))
    for path in files:
        _store(path, _receive(gateway, buffer))


def _serve(peer: socket.socket, files: Sequence[Path]) -> None:
    for path in files:
        with path.open("rb") as file:
            peer.sendfile(file)


def _fetch(peer: socket.socket, files: Sequence[Path], sync: bool) -> None:
    buffer = memoryview(bytearray(PIECE_BYTES))
    for path in files:
        with path.open("wb") as file:
            reserve(file.fileno(), OBJECT_BYTES)
            for _ in range(OBJECT_BYTES // PIECE_BYTES):
                sums_of(_receive(peer, buffer))
                file.write(buffer)
            if sync:
                os.fsync(file.fileno())


def _receive(peer: socket.socket, buffer: memoryview) -> memoryview:
    count = peer.recv_into(buffer, len(buffer), socket.MSG_WAITALL)
    assert count == len(buffer), f"{count} bytes of {len(buffer)}"
    return buffer


def _store(path: Path, data: Buffer) -> None:
    write_file(str(path), memoryview(data), 0)
    sums_of(memoryview(data))


def _connection(stack: ExitStack) -> tuple[socket.socket, socket.socket]:
    """Its sending end, which gives up when a loop at the other end has failed, and that other end."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        sending = stack.enter_context(socket.create_connection(server.getsockname(), timeout=60))
        sending.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sending, stack.enter_context(server.accept()[0])


def _run(loops: Sequence[Callable[[], None]], meanwhile: Callable[[], None]) -> tuple[float, float]:
    """Each loop has run in a process of its own: seconds, and seconds of their CPU.

    :raises SystemExit: one has failed.
    """
    processes = [multiprocessing.get_context("fork").Process(target=loop, daemon=True) for loop in loops]
    begun, worked = time.perf_counter(), _children_cpu_s()
    for process in processes:
        process.start()
    meanwhile()
    for process in processes:
        process.join()
        if process.exitcode:
            raise SystemExit(f"bare loops: a process ended with {process.exitcode}")
    return time.perf_counter() - begun, _children_cpu_s() - worked


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
