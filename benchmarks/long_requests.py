"""Measures how long the largest requests of each front end hold a node's event loop.

    python -m benchmarks.long_requests [WORD]

A second process keeps asking the node a trivial question. The figure is the most CPU time that the loop's thread has
used between one question and its answer, as the smallest of three runs. A run fails above 50 ms, or if the node ends.
"""

from __future__ import annotations

import http.client
import json
import multiprocessing
import re
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import cbor2
from tests.support.nvme_host import HOST_NQN, NvmeHost

from sheepdog.client.connection import Connection
from sheepdog.client.management import Client
from sheepdog.client.nbd import NbdClient
from sheepdog.errors import SheepdogError
from sheepdog.testing.processes.cluster import SheepCluster
from sheepdog.testing.processes.sheep import free_ports
from sheepdog.wire import extensions
from sheepdog.wire.opcodes import Op, op_name

MiB, TiB = 1 << 20, 1 << 40
LIMIT_MS = 50
VOLUMES = 1000
SPARED = (Op.MAKE_FS, Op.SHUTDOWN, Op.KILL_NODE, Op.SET_LOGLEVEL, Op.MD_PLUG, Op.MD_UNPLUG, extensions.DRIVER_REPLACE)

type Requests = Iterator[tuple[str, Callable[[], object]]]


def watch(address: str, pid: int, longest_ns: Any) -> None:  # Any: a shared number
    """Runs in the second process."""
    times = Path(f"/proc/{pid}/task/{pid}/schedstat")
    with suppress(SheepdogError, OSError), Connection(address) as connection:
        while True:
            before = int(times.read_text().split()[0])
            connection.request(Op.GET_LOGLEVEL, data_length=4)
            longest_ns.value = max(longest_ns.value, int(times.read_text().split()[0]) - before)
            time.sleep(0.001)


def send(address: str, opcode: int, **fields: Any) -> None:  # Any: those of Connection.request
    with suppress(SheepdogError), Connection(address) as connection:
        connection.request(opcode, **fields)


def fetch(port: int, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None) -> bytes:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=300)
    with suppress(ConnectionError):
        connection.request(method, path, body, headers or {})
        return connection.getresponse().read()
    return b""


def of_the_protocol(address: str) -> Requests:
    bodies = {"2 MiB": bytes(range(1, 129)) * (MiB // 64), "64 MiB": bytes(range(1, 129)) * (MiB // 2)}
    own = [value for name, value in vars(extensions).items() if name.isupper() and value in range(0xD0, 0x100)]
    for opcode in sorted({*Op, *own} - {*SPARED}):
        yield f"{op_name(opcode)}, asking for 4 GiB", partial(send, address, opcode, data_length=0xFFFFFFFF)
        for size, body in bodies.items():
            yield f"{op_name(opcode)}, with {size}", partial(send, address, opcode, body=body)


def of_management(address: str, api: Client) -> Requests:
    many = [[b"a", ""]] * 20_000
    for what, fields in {
        "many items": {"do": "delete", "name": [0] * 65_000},
        "a long name": {"do": "describe", "name": b"a" * (2 * MiB - 99)},
        "long names": {"do": "if", "expect": [[b"a" * 16_000, 0, None]] * 128},
        "long labels": {"do": "list", "labels": json.dumps({str(n): "" for n in range(100_000)})},
        "many volumes": {"do": "take", "volumes": many},
        "many settings": {"do": "set", "changes": [["labels", b"%d" % n, '{"a":""}', None] for n in range(2500)]},
        "many preconditions": {"do": "if", "expect": [[b"a", 0, None]] * 4096},
        "many names": {"do": "list", "scope": [b"", {}, [b"%d" % n for n in range(10_000)], None]},
        "many numbers": {"do": "find-attributes", "numbers": list(range(65_000))},
        "a long redundancy": {"do": "recode", "redundancy": "9" * (2 * MiB - 99)},
        "a long host": {"do": "attach", "host": "nqn.2014-08." + "a" * (2 * MiB - 99)},
        "a long secret": {"do": "host-secrets", "host": HOST_NQN, "secrets": "a " * (MiB - 99)},
    }.items():
        body = cbor2.dumps({**fields, "room": bytes(max(0, 256 * 1024 - len(cbor2.dumps(fields))))})
        yield f"management, {what}", partial(send, address, extensions.VOLUME_ORDER, body=body)
    yield "management, a list", api.list_volumes
    yield "management, a group snapshot", lambda: api.take_group_snapshot([f"v{n}" for n in range(256)], "")


def of_volumes(api: Client, nbd: str, nvme: str) -> Requests:
    def by_nbd(action: Callable[[NbdClient], object]) -> None:
        with NbdClient.connect(nbd) as client:
            client.go("large")
            action(client)

    def by_nvme(ranges: bytes) -> None:
        with NvmeHost(nvme, api.nvme_target("large").nqn) as host:
            host.io.call(0x09, 255, 4, nsid=1, data=ranges)

    def by_the_api(action: Callable[[Any], object]) -> None:  # Any: an open volume
        with api.open_volume("large") as volume:
            action(volume)

    def discover() -> None:
        with NvmeHost(nvme) as host:
            host.log(0x70, 1024 * (VOLUMES + 2))

    yield "NBD, a write of 32 MiB", partial(by_nbd, lambda client: client.write(0, b"x" * (32 * MiB)))
    yield "NBD, a read of 32 MiB", partial(by_nbd, lambda client: client.read(0, 32 * MiB))
    yield "NBD, a trim of 4 GiB", partial(by_nbd, lambda client: client.trim(0, 0xFFFFF000))
    yield "NVMe, 256 ranges of 2 TiB", partial(by_nvme, struct.pack("<4xIQ", 0xFFFFFFFF, 0) * 256)
    yield "NVMe, the whole discovery log", discover
    yield "API, zeroing 4 TiB", partial(by_the_api, lambda volume: volume.write_zeroes(0, 4 * TiB, may_free=True))
    yield "API, the extents of 4 TiB", partial(by_the_api, lambda volume: volume.extents(0, 4 * TiB))


def of_http(ports: dict[str, int], token: str) -> Requests:
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    rest, s3 = partial(fetch, ports["rest"], headers=headers), partial(fetch, ports["http"])
    for what, body in {
        "wrong fields": {f"{n:x}": 0 for n in range(28_000)},
        "wrong labels": {"name": "a", "size_bytes": 1, "labels": {f"{n:x}": 0 for n in range(28_000)}},
        "many labels": {"name": "a", "size_bytes": 1, "labels": {f"{n:x}": "" for n in range(25_000)}},
        "many lists": {"name": [[]] * 85_000},
    }.items():
        yield f"REST, {what}", partial(rest, "POST", "/v1/volumes", json.dumps(body, separators=(",", ":")).encode())
    yield "REST, a long number", partial(rest, "POST", "/v1/volumes", b'{"size_bytes":%s}' % (b"9" * 250_000))
    yield "REST, a long query", partial(rest, "GET", "/v1/volumes?" + "label&" * 5000)
    yield "REST, many parameters", partial(rest, "GET", "/v1/volumes?" + "&".join(f"{n:x}" for n in range(7000)))
    yield "REST, a page", partial(rest, "GET", "/v1/volumes?limit=1000")
    yield "REST, its description", partial(rest, "GET", "/v1/openapi.json")
    yield "metrics", partial(fetch, ports["metrics"], "GET", "/metrics")
    yield "the web page", partial(fetch, ports["web"], "GET", "/")
    s3("PUT", "/bucket")
    part = b"<Part><PartNumber>%d</PartNumber><ETag>0123456789abcdef0123456789abcdef</ETag></Part>"
    for what, root, inside in (
        ("a million elements", b"Delete", b"<a/>" * (MiB - 9)),
        ("many attributes", b"Delete", b"<a %s/>" % b" ".join(b"a%x=''" % n for n in range(400_000))),
        ("many references", b"Delete", b"<Object><Key>%s</Key></Object>" % (b"&#1000;" * 590_000)),
        ("1000 keys", b"Delete", b"<Object><Key>%s</Key></Object>" % (b"&amp;" * 800) * 1000),
        ("10,000 parts", b"CompleteMultipartUpload", b"".join(part % n for n in range(1, 10_001))),
    ):
        path = "/bucket?delete" if root == b"Delete" else "/bucket/key?uploadId=0"
        yield f"S3, {what}", partial(s3, "POST", path, b"<%s>%s</%s>" % (root, inside, root))
    chunks = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-decoded-content-length": "200000"}
    yield "S3, tiny chunks", partial(s3, "PUT", "/bucket/key", b"1\r\nx\r\n" * 200_000 + b"0\r\n\r\n", chunks)
    chunked = {"Transfer-Encoding": "chunked"}
    yield "HTTP, tiny chunks", partial(s3, "PUT", "/bucket/key", b"1\r\nx\r\n" * 200_000 + b"0\r\n\r\n", chunked)
    yield "S3, an object of 64 MiB", partial(s3, "PUT", "/bucket/key", b"x" * (64 * MiB))


def main(wanted: str = "") -> int:
    """Prints the requests above a fifth of the limit, and returns the exit code."""
    ports = dict(zip(("rest", "web", "metrics", "http"), free_ports(4), strict=True))
    options = [word for name in ("rest", "web", "metrics") for word in (f"--{name}", str(ports[name]))]
    options += ["-l", "dst=stdout,level=info", "--http", f"host=127.0.0.1,port={ports['http']},s3,anonymous"]
    with SheepCluster(1, setup="classic", thin=True, nbd=True, nvme="", options=options, copies=1) as cluster:
        cluster.format()
        sheep, address, worst = cluster.sheep[0], cluster.address(), 0.0
        api = Client(address)
        assert sheep.process is not None, "the cluster has started it"
        for host in (HOST_NQN, "127.0.0.1"):
            api.attach(api.create_volume("large", 4 * TiB), host, shared=True)
        for number in range(VOLUMES):
            api.attach(api.create_volume(f"v{number}", MiB, labels={"team": "web"}), HOST_NQN)
        forking = multiprocessing.get_context("fork")  # the child watches at once, without imports
        longest_ns = forking.Value("q", 0)
        forking.Process(target=watch, args=(address, sheep.process.pid, longest_ns), daemon=True).start()
        for group in (
            of_management(address, api),
            of_volumes(api, f"127.0.0.1:{sheep.nbd_port}", sheep.nvme_address),
            of_http(ports, api.create_token("benchmark")),
            of_the_protocol(address),
        ):
            for what, request in filter(lambda one: re.search(wanted, one[0]), group):
                figures: list[float] = []
                while len(figures) < 3 and min(figures, default=LIMIT_MS) > LIMIT_MS / 5:
                    longest_ns.value = 0
                    request()
                    time.sleep(0.02)
                    figures.append(longest_ns.value / 1e6)
                worst = max(worst, min(figures))
                if min(figures) > LIMIT_MS / 5:
                    sys.stdout.write(f"{min(figures):7.0f} ms  {what}\n")
                    sys.stdout.flush()
        api.get_volume("large")
    return int(worst > LIMIT_MS)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
