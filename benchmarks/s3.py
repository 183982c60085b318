"""Small S3 objects on a thin cluster with durable writes. Threads send unsigned requests to one sheep."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from sheepdog.testing.processes.sheep import reserve_port

from .classic import TIMEOUT_S, formatted_cluster, sample
from .programs import BenchmarkError, Checkout
from .rows import S3_ROWS, Plan, Row, Sample

KEYS = 4  # of each client, which it replaces and reads in turn


@contextmanager
def s3_bucket(directory: Path, checkout: Checkout) -> Iterator[Bucket]:
    """A formatted cluster with a bucket that has the objects for every row."""
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
        service = f"host=127.0.0.1,port={port},s3,anonymous"
        with formatted_cluster(directory, checkout, "-r", service, thin=True, durable=True) as cluster:
            yield Bucket(port, cluster.pids)


class Bucket:
    """Loads one bucket through the HTTP service at ``port``."""

    def __init__(self, port: int, pids: list[int]) -> None:
        self.port, self.pids = port, pids
        self._new_keys = itertools.count()
        widest = max(S3_ROWS, key=lambda row: row.depth)
        with self._connect() as connection:
            _request(connection, "PUT", "/bench", None)
            for client, key in itertools.product(range(widest.depth), range(KEYS)):
                _request(connection, "PUT", f"/bench/{client}-{key}", random.randbytes(widest.block_bytes))

    def _connect(self) -> closing[HTTPConnection]:
        return closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S))

    def put_new(self, count: int, size_bytes: int) -> int:
        """Stores objects under new keys, and returns their bytes."""
        with self._connect() as connection:
            for number in itertools.islice(self._new_keys, count):
                _request(connection, "PUT", f"/bench/new-{number}", random.randbytes(size_bytes))
        return count * size_bytes

    def measure(self, row: Row, plan: Plan) -> Sample:
        def load() -> list[float]:
            deadline = time.perf_counter() + plan.seconds
            with ThreadPoolExecutor(row.depth) as pool:
                clients = pool.map(lambda client: self._client(row, client, deadline), range(row.depth))
                return list(itertools.chain.from_iterable(clients))

        return sample(self.pids, row, plan, load)

    def _client(self, row: Row, client: int, deadline: float) -> list[float]:
        """Sends one request after another until the deadline, and returns the latency of each."""
        body = random.randbytes(row.block_bytes) if row.pattern == "PUT" else None
        latencies: list[float] = []
        with self._connect() as connection:
            while (start := time.perf_counter()) < deadline or not latencies:
                key = f"new-{next(self._new_keys)}" if row.volume == "new" else f"{client}-{len(latencies) % KEYS}"
                _request(connection, row.pattern, f"/bench/{key}", body)
                latencies.append(time.perf_counter() - start)
        return latencies


def _request(connection: HTTPConnection, method: str, path: str, body: bytes | None) -> None:
    connection.request(method, path, body)
    response = connection.getresponse()
    response.read()
    if response.status != 200:
        raise BenchmarkError(f"{method} {path} got {response.status} {response.reason}")
