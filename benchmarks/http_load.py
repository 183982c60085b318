"""Objects over HTTP, small and large, beside other servers of S3 that keep them in memory or in plain files.

Three sheep with ``-n`` and three copies on one disk; requests go to one of them. Clients are threads with plain
connections and unsigned requests, so little of the time is theirs.

    python benchmarks/http_load.py                      # sheep, and of the others what is installed
    python benchmarks/http_load.py --seconds 5 --servers sheep --copies 1
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass

from cpu import used_s

from sheepdog.testing.processes.cluster import SheepCluster, wait_until

MiB = 1024**2
LOGIN: dict[str, str] = {}  # headers of every request
MOTO_LOGIN = {"Authorization": "AWS4-HMAC-SHA256 Credential=a/20260101/us-east-1/s3/aws4_request, Signature=unchecked"}
SMALL = 4096
LARGE = 32 * MiB


@dataclass
class Row:
    """One load on one server; CPU is that of all its processes."""

    server: str
    load: str
    clients: int
    per_s: float
    median_ms: float
    cpu_ms: float


@contextmanager
def sheep(copies: int) -> Iterator[tuple[str, list[int]]]:
    """(host:port, processes)"""
    with SheepCluster(3, copies=copies, options=("-r", "host=127.0.0.1,port=0,s3,anonymous")) as cluster:
        cluster.format()
        found = re.search("http service listen at ([0-9.:]+)", cluster.sheep[0].log_tail(1_000_000))
        assert found is not None, "no sheep serves HTTP"
        yield found[1], [one.process.pid for one in cluster.sheep if one.process is not None]


@contextmanager
def program(*command: str) -> Iterator[tuple[str, list[int]]]:
    """A server that is told its port by the word PORT. (host:port, processes)"""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment = {**os.environ, "AWS_EC2_METADATA_DISABLED": "true"}
    words = [word.replace("PORT", str(port)) for word in command]
    with subprocess.Popen(words, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:

        def listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            wait_until(listens, f"{command[0]} to listen")
            yield f"127.0.0.1:{port}", [server.pid]
        finally:
            server.terminate()


def ask(connection: http.client.HTTPConnection, method: str, path: str, body: bytes | None = None) -> int:
    """Bytes of the answer."""
    connection.request(method, path, body=body, headers=LOGIN)
    answer = connection.getresponse()
    length = len(answer.read())
    if answer.status >= 300:
        raise RuntimeError(f"{method} {path}: {answer.status} {answer.reason}")
    return length


def load(
    host: str, pids: list[int], method: str, size: int, clients: int, seconds: float
) -> tuple[float, float, float]:
    """(requests per second, median milliseconds, milliseconds of CPU for each); ``NEW`` is a PUT of a new key."""
    body = None if method == "GET" else os.urandom(size)
    times: list[float] = []
    until = time.perf_counter() + seconds

    def work(number: int) -> None:
        connection = http.client.HTTPConnection(host, timeout=60)
        for step in range(1_000_000):
            started = time.perf_counter()
            if started > until:
                break
            key = f"new-{clients}-{number}-{step}" if method == "NEW" else f"{size}-{number}-{step % 16}"
            ask(connection, "PUT" if method == "NEW" else method, f"/load/{key}", body)
            times.append(time.perf_counter() - started)
        connection.close()

    before, began = used_s(pids), time.perf_counter()
    threads = [threading.Thread(target=work, args=(number,)) for number in range(clients)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    elapsed = time.perf_counter() - began
    return len(times) / elapsed, 1000 * statistics.median(times), 1000 * (used_s(pids) - before) / len(times)


def measure(name: str, host: str, pids: list[int], seconds: float) -> Iterator[Row]:
    """Writes, then reads of what was written."""
    ask(http.client.HTTPConnection(host, timeout=60), "PUT", "/load")
    for size, clients in ((SMALL, 1), (SMALL, 16), (LARGE, 1)):
        connection = http.client.HTTPConnection(host, timeout=60)
        for number in range(clients):
            for step in range(16 if size == SMALL else 1):
                ask(connection, "PUT", f"/load/{size}-{number}-{step}", bytes(size))
        for method in ("PUT", "GET", "NEW") if size == SMALL else ("PUT", "GET"):
            label = f"{method} {size // 1024} KiB" if size < MiB else f"{method} {size // MiB} MiB"
            label = label.replace("NEW", "PUT new")
            if size == LARGE and method == "GET":
                for step in range(16):
                    ask(connection, "PUT", f"/load/{size}-0-{step}", bytes(size))
            yield Row(name, label, clients, *load(host, pids, method, size, clients, seconds))


def main() -> None:
    """Prints a table, or JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--servers", default="sheep,moto,rclone", help="which of them, between commas")
    parser.add_argument("--copies", type=int, default=3, help="of each object, on three sheep")
    parser.add_argument("--seconds", type=float, default=3, help="for each load")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    rows: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="http-load-") as directory:
        servers = {
            "sheep": lambda: sheep(arguments.copies),
            "moto": lambda: program(sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "PORT"),
            "rclone": lambda: program("rclone", "serve", "s3", "--addr", "127.0.0.1:PORT", directory),
        }
        for name in arguments.servers.split(","):
            if not installed(name):
                print(f"{name} is not installed, or cannot serve S3", file=sys.stderr)
                continue
            LOGIN.clear()
            LOGIN.update(MOTO_LOGIN if name == "moto" else {})  # it looks only whether there is one
            with servers[name]() as (host, pids):
                rows += measure(name, host, pids, arguments.seconds)
    if arguments.json:
        print(json.dumps([asdict(row) for row in rows]))
        return
    print("| load | clients | " + " | ".join(dict.fromkeys(row.server for row in rows)) + " |")
    for key in dict.fromkeys((row.load, row.clients) for row in rows):
        cells = [f"{row.per_s:,.0f} /s, {row.median_ms:.1f} ms, CPU {row.cpu_ms:.1f} ms" for row in rows
                 if (row.load, row.clients) == key]  # fmt: skip
        print(f"| {key[0]} | {key[1]} | " + " | ".join(cells) + " |")


def installed(name: str) -> bool:
    """Whether that server can be started."""
    if name == "moto":
        from importlib.util import find_spec

        return find_spec("moto") is not None and find_spec("flask") is not None
    if name == "rclone":
        path = shutil.which("rclone")
        return path is not None and b"S3" in subprocess.run([path, "serve", "--help"], capture_output=True).stdout
    return True


if __name__ == "__main__":
    main()
